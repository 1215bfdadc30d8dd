"""A partition carries no rights: its reader needs its own."""

import pickle
from dataclasses import replace

import pytest

from shardkv import AuthError, Client, InvalidArgument
from shardkv.wire.snapshot import SnapshotName


def test_partitions_are_read_under_the_login_of_the_reader(world, monkeypatch):
    def read_as(login, partitions):
        monkeypatch.setenv("SHARDKV_USER", login["user"])
        monkeypatch.setenv("SHARDKV_PASSWORD", login["password"])
        return [row for each in pickle.loads(pickle.dumps(partitions)) for row in each]

    writer = world.new_user("write", keyspace="default")
    reader = world.new_user("read", keyspace="default", prefix="parts:")
    neighbor = world.new_user("read", keyspace="default", prefix="else:")
    stranger = world.new_user("read", keyspace="other")
    with Client(world.addresses, timeout=60, **writer) as db:
        db.put("parts:1", "x")
        with db.snapshot(prefix="parts:") as snapshot:
            for partitions in (db.partitions(prefix="parts:"), snapshot.partitions()):
                assert writer["password"].encode() not in pickle.dumps(partitions)
                assert [row for each in partitions for row in each] == [(b"parts:1", b"x")]
                assert read_as(reader, partitions) == [(b"parts:1", b"x")]
                for login in (neighbor, stranger):
                    with pytest.raises(AuthError):
                        read_as(login, partitions)
            # Naming a keyspace or range that the reader may read does not open the snapshot.
            first, shared = partitions[0], partitions[0]._snapshot
            other_range = replace(
                first, _snapshot=shared._replace(name=SnapshotName(b"else:", b"else;", shared.name.id))
            )
            other_keyspace = replace(first, _locator=replace(first._locator, keyspace="other"))
            monkeypatch.setattr(Client, "_renew", lambda *arguments: 0)  # so that the node is asked first
            for login, altered in ((neighbor, other_range), (stranger, other_keyspace)):
                with pytest.raises(InvalidArgument, match="another keyspace or range"):
                    read_as(login, [altered])
        db.delete("parts:1")


@pytest.mark.long
def test_the_processes_of_an_export_inherit_its_login(world, run, tmp_path):
    login = world.new_user("write", keyspace="default", prefix="jobs:")
    url = f"shardkvs://{login['user']}:{login['password']}@{world.addresses[0]}?ca_file={world.ca_file}"
    assert run("put", "jobs:1", "x", "--router", url).code == 0
    login = world.new_user("read", keyspace="default", prefix="jobs:")
    url = f"shardkvs://{login['user']}:{login['password']}@{world.addresses[0]}?ca_file={world.ca_file}"
    assert "Exported 1 row." in run("export", "-", "--prefix", "jobs:", "--router", url).err
    options = ["--format", "parquet", "--jobs", "2", "--prefix", "jobs:", "--router", url]
    assert "Exported 1 row." in run("export", str(tmp_path / "out"), *options).err
