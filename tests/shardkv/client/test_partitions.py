"""Partitions and the tables of snapshots, on real processes. The simulation adds faults and changes of shards."""

import os
import pickle
import socket
import subprocess
import sys
from dataclasses import dataclass, replace

import pytest

from shardkv import Admin, AsyncClient, InvalidArgument, SnapshotLost, Table
from shardkv.cli.admin.cluster_status import _snapshots
from shardkv.client.blocking import client_cache
from shardkv.client.core.calls import PageCall
from tests.worlds.waiting import until

ROWS = {b"key:%04d" % number: b"%0100d" % number for number in range(1000)}


def rows_of(partitions):
    return sorted(row for partition in partitions for row in partition)


@pytest.fixture
def no_routed_pages(monkeypatch):
    monkeypatch.setattr("shardkv.client.blocking.client_partitions.CONNECT_WAIT_S", 60)
    monkeypatch.setattr("shardkv.client.aio.client_partitions.CONNECT_WAIT_S", 60)
    monkeypatch.setattr(PageCall, "request", lambda call: pytest.fail("A page goes through a router."))


@pytest.mark.parametrize("partition", ["hash", "range"])
def test_pickled_partitions_have_each_key_once_and_bypass_the_routers(shared_cluster, partition, no_routed_pages):
    with shared_cluster.client(keyspace=shared_cluster.new_keyspace(partition, shards=10), timeout=60) as db:
        db.put_many(ROWS | {b"0": b"", b"z{tag}1": b""})
        live = db.partitions(prefix="key:", size=4000)
        with db.snapshot() as snapshot:
            pickles = [*map(pickle.dumps, snapshot.partitions(size=4000))]
            db.delete_range(prefix="key:00")
            for _ in range(2):
                assert rows_of(map(pickle.loads, pickles)) == [(b"0", b""), *ROWS.items(), (b"z{tag}1", b"")]
            assert rows_of(snapshot.partitions(prefix="z{tag}")) == [(b"z{tag}1", b"")]
            assert rows_of(snapshot.partitions("key:05", "key:05")) == []
        assert max(map(len, pickles)) < 600
        assert rows_of(live) == [*ROWS.items()][100:]


async def test_the_asyncio_client_reads_with_its_codec(shared_cluster, no_routed_pages):
    options = {"keyspace": shared_cluster.new_keyspace(shards=3), "codec": "json", "timeout": 60}
    async with AsyncClient(shared_cluster.address, **options) as db:
        await db.put_many({"a": [1], "b": [2]})
        async with db.snapshot(spare=True) as snapshot:
            assert not snapshot.has_spare
            for partitions in (await db.partitions(), await snapshot.partitions()):
                async with AsyncClient(shared_cluster.address, **options) as reader:
                    found = [row for each in partitions async for row in reader.scan_partition(each)]
                assert sorted(found) == [(b"a", [1]), (b"b", [2])]


def test_routers_serve_a_client_that_is_not_direct_and_mistakes_are_named(shared_cluster):
    with shared_cluster.client(keyspace=shared_cluster.new_keyspace(shards=3), direct=False, timeout=60) as db:
        db.put_many(ROWS)
        with db.snapshot(prefix="key:") as snapshot:
            partitions = snapshot.partitions()
            assert rows_of(partitions) == rows_of(db.partitions()) == [*ROWS.items()]
            with pytest.raises(InvalidArgument, match="outside this snapshot"):
                snapshot.partitions(prefix="other")
        with pytest.raises(SnapshotLost):
            until(lambda: not rows_of(partitions))
        for size in (0, -1, "much", 1.5, True, None, 1 << 70):
            with pytest.raises(InvalidArgument, match="size"):
                db.partitions(size=size)
        with pytest.raises(InvalidArgument, match="one item"):
            db.scan_partition(partitions)
    with shared_cluster.client() as other, pytest.raises(InvalidArgument, match="belongs to keyspace"):
        list(other.scan_partition(partitions[0]))


@pytest.mark.long
def test_sizes_on_disk_and_what_the_status_says_of_a_snapshot(shared_cluster):
    keyspace = shared_cluster.new_keyspace("range", shards=1)
    with shared_cluster.client(keyspace=keyspace, timeout=60) as db, Admin(shared_cluster.address, timeout=90) as admin:

        def load():
            db.put_many({b"%05d" % number: os.urandom(995) for number in range(12_000)})
            admin.compact()

        def listed():
            return [each for each in admin.status().snapshots if each.keyspace == keyspace]

        load()
        with db.snapshot(keep=600) as snapshot:
            partitions = snapshot.partitions(size="3MB")
            sizes = [1000 * len([*each]) for each in partitions]
            assert sizes == pytest.approx([3e6] * 4, rel=0.25)
            assert [each.estimated_bytes for each in partitions] == pytest.approx(sizes, rel=0.1)
            until(listed)
            assert listed()[0].kept_bytes == 0
            load()
            until(lambda: 12e6 < listed()[0].kept_bytes < 13e6)
            assert sum(node.disk_snapshot_bytes for node in admin.nodes()) > 12e6
            assert keyspace in _snapshots(shared_cluster.status()["cluster"])[0]
        until(lambda: not listed())


@pytest.mark.long
def test_libraries_are_imported_only_when_they_are_used(shared_cluster):
    program = """if True:
        import sys, shardkv, shardkv.cli.data.export
        partitions = shardkv.Client(sys.argv[1], timeout=60).partitions(prefix="nothing")
        assert [*partitions[0]] == [] and "pyarrow" not in sys.modules
        from shardkv.contrib.arrow import Dataset
        assert len(Dataset(partitions).to_arrow()) == 0 and "dask" not in sys.modules
    """
    subprocess.run([sys.executable, "-c", program, shared_cluster.address], check=True)


@dataclass
class Account:
    id: int
    owner: str


@dataclass
class CheckedAccount(Account):
    def __post_init__(self):
        self.owner = self.owner.lower()


@pytest.mark.parametrize("read_as", [Account, CheckedAccount])
def test_a_table_and_its_index_in_a_snapshot(shared_cluster, read_as):
    written, read = (Table("accounts", kind, key="id", indexes={"owner": "owner"}) for kind in (Account, read_as))
    with shared_cluster.client(keyspace=shared_cluster.new_keyspace(shards=2), codec="json", timeout=60) as db:
        db.table(written).put_many([Account(1, "ann"), Account(2, "bob")])
        with db.snapshot(prefix="accounts:") as snapshot:
            db.table(written).drop()
            accounts = snapshot.table(read)
            assert [*accounts.scan()] == [read_as(1, "ann"), read_as(2, "bob")]
            assert [*accounts.index("owner").scan("bob")] == [accounts.get(2)]
            assert (accounts.count(), accounts.get(3), db.count()) == (2, None, 0)
        with pytest.raises(SnapshotLost):
            accounts.get(1)


def test_a_worker_on_another_machine_does_not_wait_for_a_local_address(shared_cluster, monkeypatch):
    with shared_cluster.client(keyspace=shared_cluster.new_keyspace(shards=1), timeout=60) as db:
        db.put("a", "1")
        partitions = db.partitions()
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        locator = replace(db._locator, addresses=f"127.0.0.1:{closed.getsockname()[1]}", timeout_s=0.1)
        reachable, unreachable = pickle.loads(pickle.dumps([partitions, replace(partitions[0], _locator=locator)]))
        monkeypatch.setattr(socket, "gethostname", lambda: "other")
        assert rows_of(reachable) == [(b"a", b"1")]  # as in a container with its host's network
        with pytest.raises(InvalidArgument, match="A worker on other finds no router at 127"):
            iter(pickle.loads(pickle.dumps(unreachable)))


def test_a_worker_in_a_container_waits_for_a_router_that_restarts(shared_cluster, monkeypatch):
    with shared_cluster.client(keyspace=shared_cluster.new_keyspace(shards=1), timeout=60) as db:
        db.put("a", "1")
        partitions = pickle.loads(pickle.dumps(db.partitions()))
    refusals = [True]
    monkeypatch.setattr(socket, "gethostname", lambda: "other")
    monkeypatch.setattr(client_cache, "_is_closed_loopback", lambda *_: refusals and refusals.pop())
    assert rows_of(partitions) == [(b"a", b"1")]
    assert not refusals
