"""Version 1 of the wire protocol: its frames, and the installed client of the first release."""

import pytest

from tests.router.protocols.old_peer import HELLO, OldPeer, frame
from tests.worlds.releases import FIRST, release


@pytest.fixture
def old(world):
    with OldPeer(world.address) as peer:
        peer.send(HELLO)
        hello = peer.read()[2]
        assert [*hello[:3], *hello[6:]] == ["shardkv", 1, "router", None, True]
        yield peer


def test_conditions_increments_and_write_ids(old):
    _, version, _, _ = old(11, [None, None, 1, [b"old"], [b"41"], False])
    assert old(10, [[b"old", b"none"], True]) == [[b"41", None], [version, 0]]
    swap = [None, [[b"old"], [version]], 1, [b"old"], [b"40"], True, 600_000]
    assert old(11, swap)[0] == b"\1"
    assert old(11, swap)[0] == "condition_failed"
    assert [old(11, [[b"s" * 16, 1, again], None, 5, [b"old"], [b"-3"], False])[3] for again in (False, True)] == [
        37,
        37,
    ]
    assert old(10, "nonsense")[0] == "invalid_argument"


def test_a_write_id_that_returns_with_a_condition_and_another_row_does_not_crash_the_node(world, old):
    pids, write_id, keys = [world.pid("node-1"), world.pid("node-2")], [b"r" * 16, 1], [b"{r}a", b"{r}b"]
    old(11, [write_id, None, 1, keys[:1], [b"1"], False])
    assert old(11, [write_id, [[b"{r}c"], [0]], 1, keys, [b"1", b"2"], False])[0] == b"\0\0"
    assert [world.pid("node-1"), world.pid("node-2")] == pids


def test_the_requests_of_a_frame_keep_their_order(old):
    old.send(frame((1, 11, [None, None, 1, [b"first"], [b"1"], False]), (2, 10, [[b"first"]])))
    assert [old.read()[:2], old.read()] == [[1, 0], [2, 0, [[b"1"]]]]


def test_a_large_frame_is_translated_in_parts(old):
    """An invalid request is refused when it is translated, so its reply shows when that happened."""
    reads = [(number, 10, [[b"none" * 5000]]) for number in range(1, 51)]
    old.send(frame(*reads, (51, 10, "nonsense"), (52, 2, None)))
    replies = [old.read() for _ in range(52)]
    assert replies[0] == [1, 0, [[None]]]
    assert {number: failed for number, failed, _ in replies} == {number: number == 51 for number in range(1, 53)}


def test_routes_do_not_lead_to_nodes(old):
    assert old(21, [None, 0])[7] == [["node-1", ""], ["node-2", ""]]


PROGRAM = """
import asyncio, sys
import pytest
from shardkv import Admin, AsyncClient, Client
from shardkv.errors import ConditionFailed, InvalidNumber
from shardkv.wire.messages import PROTOCOL_VERSION

address, keyspace, direct = sys.argv[1], sys.argv[2], sys.argv[3] == "True"
rows = {b"row%04d" % number: b"%d" % number for number in range(3000)}
with Client(address, keyspace=keyspace, direct=direct) as db:
    db.ping()
    version = db.put("a", "x", if_absent=True, ttl=600)
    assert db.get("a", with_version=True) == (b"x", version)
    assert db.put("a", "y", if_version=version) > version
    pytest.raises(ConditionFailed, db.put, "a", "z", if_version=version)
    pytest.raises(InvalidNumber, db.incr, "a")
    assert [db.incr("n") for _ in range(50)] == list(range(1, 51))
    assert db.delete("a") and not db.delete("a")
    db.put_many(rows)
    assert db.get_many(list(rows)) == rows
    assert list(db.scan(prefix="row", reverse=True)) == list(rows.items())[::-1]
    with db.batch() as batch:
        batch.put("b", "1")
        batch.delete("row0000")
    assert db.count(prefix="row") == db.delete_range("row", "rox") == 2999
    assert db.status()["nodes"]
with Admin(address) as admin:
    assert len(admin.nodes()) == 2

async def main():
    async with AsyncClient(address, keyspace=keyspace, direct=direct) as db:
        await asyncio.gather(*(db.put(*row) for row in rows.items()))
        assert await asyncio.gather(*map(db.get, rows)) == list(rows.values())

asyncio.run(main())
print(PROTOCOL_VERSION)
"""


@pytest.mark.long
@pytest.mark.parametrize(("partition", "direct"), [("hash", True), ("range", False)])
def test_the_client_of_the_first_release(world, partition, direct):
    assert release(FIRST).run(PROGRAM, world.address, world.new_keyspace(partition), str(direct)) == "1\n"
