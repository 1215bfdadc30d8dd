"""The hidden rows of an unfinished commit and format 3 of `node.json`, as 0.3.0 stored them."""

import subprocess
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from shardkv.wire.checks import DELETE, PUT
from shardkv.wire.frames import KEEP_TTL
from shardkv.wire.transactions import CommitTime
from shardkv_node.engine.options import Options
from shardkv_node.engine.store import Store
from shardkv_node.state_files import NodeIdentity
from shardkv_node.transactions.record_format import CommitRecord, PrepareRecord, Slots, WriteSet
from tests.node.transactions.make_golden import AFTER, CENTURY_S
from tests.worlds.cluster import ClusterWorld


@pytest.fixture
def node(tmp_path):
    archive = Path(__file__).with_name("golden") / "unfinished_commit.tar.gz"
    subprocess.run(["tar", "-xf", archive], cwd=tmp_path, check=True)
    return tmp_path / "data" / "node-1"


def test_the_part_the_record_and_the_identity_are_read(node):
    file = NodeIdentity(str(node), "node-1").file
    assert not file.replication_log
    with closing(Store.open(str(node / "store"), Options(workers=0), post=lambda call: None)) as store:
        slots = [Slots(store.tablets.find(number)) for number in store.tablets.labels]
    [part] = [part for each in slots for part in each.prepared.values()]
    [record] = [record for each in slots for record in each.records.values()]
    assert (record.attempt, record.tickets) == (part.attempt, [(b"m", part.ticket)])
    assert (part.home_key, part.shared, part.ranges) == (b"a-home", [b"m-read", b"r-found"], [(b"r-", b"r.")])
    assert part.expiring == [b"m-counter"]
    keys, ttls = [b"m-counter", b"m-deleted", b"m-expiring"], [KEEP_TTL, 0, CENTURY_S * 1000]
    assert part.changes == WriteSet(keys, bytes([PUT, DELETE, PUT]), [b"42", b"", b"new"], ttls)


def test_the_times_that_0_5_0_has_added_are_read():
    """Never change these bytes: they are what nodes have stored."""
    part = bytes.fromhex("98 c40174 c40161 c40168 90 90 90 94 91c4016b c40101 91c40176 9164 cd03e8")
    record = bytes.fromhex("93 c40161 91 92c4016dc40174 92cd07d005")
    rows = WriteSet([b"k"], bytes([PUT]), [b"v"], [100])
    expected = PrepareRecord(b"t", b"a", b"h", [], [], [], rows, prepared_ms=1000)
    assert msgspec.msgpack.decode(part, type=PrepareRecord) == expected
    time = CommitTime(clock_ms=2000, prepare_ms=5)
    assert msgspec.msgpack.decode(record, type=CommitRecord) == CommitRecord(b"a", [(b"m", b"t")], time=time)


def test_the_notes_of_a_part_are_read():
    """Never change these bytes either."""
    part = bytes.fromhex("99 c40174 c40161 c40168 90 90 90 94 90 c400 90 90 cd03e8 91c4016e")
    expected = PrepareRecord(
        b"t", b"a", b"h", [], [], [], WriteSet([], b"", [], []), prepared_ms=1000, tombstones=[b"n"]
    )
    assert msgspec.msgpack.decode(part, type=PrepareRecord) == expected and msgspec.msgpack.encode(expected) == part


@pytest.mark.long
def test_the_commit_is_finished(node, tmp_path):
    with closing(ClusterWorld(tmp_path, "--nodes", "1", "--routers", "1", "--shards", "1")) as world:
        world.run("store", "verify", str(node))
        world.start()
        with world.client(keyspace="bank", timeout=30) as db:
            assert db.get_many(AFTER) == AFTER
            assert all(CENTURY_S / 2 < db.ttl(key) <= CENTURY_S for key in ("m-counter", "m-expiring"))
