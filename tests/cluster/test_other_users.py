"""Other users of the machine reach keys and values through the port of the routers, and nothing else of a cluster."""

import contextlib
import stat
from pathlib import Path

import psutil
import pytest

from shardkv import Admin, Client
from shardkv.base.data_directory import make_secret
from shardkv.control.commands.commands import ADMIN_COMMANDS
from shardkv.errors import AuthError
from shardkv.wire.messages import READING_VERBS
from tests.worlds.cluster import ClusterWorld
from tests.worlds.wired_cluster import Wires, wired_cluster


def test_no_port_is_open_but_that_of_the_routers(shared_cluster: ClusterWorld) -> None:
    ports = set()
    for name in shared_cluster.records():
        process = psutil.Process(shared_cluster.pid(name))
        found = process.net_connections("inet")
        for worker in process.children(recursive=True):
            with contextlib.suppress(psutil.NoSuchProcess):  # an idle worker exits
                found += worker.net_connections("inet")
        ports |= {connection.laddr.port for connection in found if connection.status == psutil.CONN_LISTEN}
    assert ports == {shared_cluster.port}


def test_no_file_of_a_cluster_can_be_read(shared_cluster: ClusterWorld) -> None:
    with shared_cluster.client() as db:
        db.put_many({b"private:%d" % number: b"x" * 1000 for number in range(200)})  # more than a memtable holds
        db.delete_range(prefix="private:")
    modes = {}
    for path in shared_cluster.data_dir.rglob("*"):
        with contextlib.suppress(FileNotFoundError):  # merged away in the meantime
            modes[path] = stat.S_IMODE(path.lstat().st_mode)
    assert len(modes) > 20
    assert {path: oct(mode) for path, mode in modes.items() if mode & 0o077} == {}


def test_a_cluster_is_changed_by_its_owner_only(shared_cluster: ClusterWorld) -> None:
    wires = Wires()
    try:
        elsewhere = wires.add(shared_cluster.port).address  # as from another machine: no Unix socket is offered
        with Admin(elsewhere) as admin, Client(elsewhere) as db:
            for change in (
                lambda: admin.create_keyspace("theirs"),
                lambda: admin.remove_node("node-1", force=True),
                admin.compact,
            ):
                with pytest.raises(AuthError, match="Only the owner of this cluster may do that"):
                    change()
            assert [node.wish for node in admin.nodes()] == ["active"] * 3
            assert "theirs" not in [keyspace.name for keyspace in admin.keyspaces()]
            db.put("whose", "anybody's")
            assert db.delete("whose")
        with Admin(elsewhere, secret_file=str(shared_cluster.data_dir / "run" / "secret")) as admin:
            admin.create_keyspace("the-owners", shards=1)
    finally:
        wires.close()
    shared_cluster.new_keyspace()


def test_every_verb_either_reads_or_is_for_the_owner() -> None:
    assert not READING_VERBS & set(ADMIN_COMMANDS)


@pytest.mark.long
def test_between_machines_the_secret_decides_who_changes_a_cluster(tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    make_secret(secret)
    config = f'[cluster]\nsecret_file = "{secret}"\n'
    with wired_cluster(tmp_path, partition="hash", nodes=2, routers=1, config=config) as world:
        with Client(world.addresses, direct=True) as db:
            db.put_many({b"%d" % number: b"x" for number in range(100)})
            with Admin(world.addresses, secret_file=str(secret)) as admin:
                shard = admin.shards()[0]
                there = next(name for name in world.nodes if name != shard.node)
                assert admin.wait_job(admin.move_shard(shard.id, there).id, timeout=60).state == "done"
            assert db.count() == 100
        for address in (*world.addresses, world.proxies["meta"].address):
            with Admin(address) as admin, pytest.raises(AuthError, match="Only the owner"):
                admin.drop_keyspace("default")
        other = tmp_path / "other"
        make_secret(other)
        with (
            pytest.raises(AuthError, match="does not have the secret"),
            Admin(address, secret_file=str(other)) as admin,
        ):
            admin.status()
