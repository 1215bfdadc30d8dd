"""Whatever a node takes from the wire, its store opens again and holds the same: a client must not be able to make a
store that never opens."""

import asyncio
import random
from types import SimpleNamespace
from typing import Any

import pytest

from shardkv.errors import ShardKVError
from shardkv.limits import DEFAULT_LIMITS
from shardkv.transport.serving.server_connection import OpenRequest
from shardkv.wire.frames import Refused, Write, decode_request, encode, refused, route_of
from shardkv_node.engine.store import Store
from shardkv_node.ownership import Ownership
from shardkv_node.service import NodeService
from shardkv_node.writes.committer import Committer
from tests.cases import seeds
from tests.node.engine.crash_vfs import CrashVfs, keep_everything
from tests.node.engine.store_driver import TINY, open_store, scan

SHARDS = 3
FRAMES = 400


class Caller:
    """A connection, as the service sees it."""

    limits = DEFAULT_LIMITS
    closed = False
    is_bulk = False
    peer = SimpleNamespace(role="router")
    handshake = SimpleNamespace(rights=None)
    memory = SimpleNamespace(frames={}, replies={})

    def __init__(self) -> None:
        self.answers: list[Any] = []

    def answer(self, reply: Any) -> None:
        self.answers.append(reply)

    def fail(self, request_id: int, error: ShardKVError) -> None:
        self.answer(refused(request_id, 0, error))

    def make_way(self, opened: OpenRequest) -> None:
        """On a busy machine, reads seem slow, and a write then waits for the disk."""

    def return_to_slot(self, opened: OpenRequest) -> None:
        pass


def any_write(chance: random.Random) -> Write:
    """Columns of all kinds, most of which agree."""
    pick, count = chance.choice, chance.choice([1, 1, 2, 5, 20])
    apart = pick([False, False, True])

    def one_or_each(*values: Any) -> Any:
        return pick(values) if chance.random() < 0.6 else [pick(values) for _ in range(count)]

    keys = [pick([b"k%d" % chance.randrange(8), bytes(1), b"\xff" * 9, b"n"]) for _ in range(count)]
    kinds = pick([1, 1, 1, 2, 5, 6, bytes(pick([1, 2]) for _ in keys), bytes(pick([1, 2, 5, 6]) for _ in keys)])
    of_row = [kinds] * count if isinstance(kinds, int) else kinds
    values = [{2: b"", 5: pick([b"1", b"-9223372036854775808"]), 6: b""}.get(kind, b"v" * 9) for kind in of_row]
    session = pick([None, bytes(16), bytes(range(16))])
    return Write(
        1,
        0,
        0,
        None,
        session if session is None or not apart else [session] * count,
        0 if session is None else [chance.randrange(1, 99) for _ in keys] if apart else chance.randrange(1, 2**64),
        kinds,
        keys,
        values,
        [route_of(chance.randrange(SHARDS) + 1, 1)] * count if pick([True, False]) else [route_of(1, 1)] * count,
        pick([0, 1, 2, 3]),
        apart,
        pick([False, True]),
        one_or_each(0, 0, 60_000, 2**52, -1),
        pick([None, None, None, [pick([None, 0, 7]) for _ in keys]]),
    )


async def send_all(store: Store, chance: random.Random) -> int:
    """Have the node take the frames; returns how many were not refused whole."""
    ownership = Ownership("node-1")
    for shard in range(1, SHARDS + 1):
        ownership.serve(shard, 1, shard)
    caller, errors = Caller(), list[ShardKVError]()
    committer = Committer(store, on_fatal=errors.append)
    service = NodeService(store, ownership, committer, DEFAULT_LIMITS)
    for sent in range(0, FRAMES, 5):
        frames = [decode_request(encode(any_write(chance))) for _ in range(5)]
        service.handle([OpenRequest(caller, frame, None) for frame in frames])
        while len(caller.answers) < sent + 5:
            await asyncio.sleep(0)
    assert not errors
    return sum(not isinstance(one, Refused) for one in caller.answers)


@pytest.mark.parametrize("seed", seeds(2, long=38))
def test_a_store_opens_again_whatever_was_written_through_the_wire(seed: int) -> None:
    vfs = CrashVfs()
    store = open_store(vfs, TINY)
    for number in range(1, SHARDS + 1):
        assert store.tablets.create(b"t%d" % number) == number
    assert asyncio.run(send_all(store, random.Random(seed))) > FRAMES / 10
    held = {number: scan(store, number) for number in store.tablets.labels}
    again = open_store(vfs.crash(keep_everything), TINY)
    assert {number: scan(again, number) for number in again.tablets.labels} == held
