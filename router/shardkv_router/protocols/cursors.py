"""Positions of Redis scans, kept under numbers: a Redis cursor has 64 bits, too few for a key.

    cursor = hash of the router's name (16 bits), random (37 bits)      53 bits, which JavaScript holds exactly

A connection pool may send the next page to another router, which then asks the one that the cursor names. A position
is kept after its use, because clients retry.
"""

import os
from collections import OrderedDict
from collections.abc import Callable

import msgspec
from xxhash import xxh3_64_intdigest

from shardkv.errors import ShardKVError
from shardkv.topology.view import Topology
from shardkv.transport.serving.server_connection import OpenRequest
from shardkv.transport.single_call import call_once
from shardkv.wire.frames import Call
from shardkv.wire.hello import Identity
from shardkv.wire.messages import CursorRequest, Op

RANDOM_BITS = 37
POSITIONS_MAX = 10_000
POSITIONS_BYTES_MAX = 8 * 1024 * 1024
LOOKUP_TIMEOUT_S = 3.0


class _Positions:
    """The newest positions, by keyspace and cursor."""

    def __init__(self) -> None:
        self._positions: OrderedDict[tuple[str, int], bytes] = OrderedDict()
        self._bytes = 0

    def add(self, keyspace: str, cursor: int, position: bytes) -> None:
        self._positions[keyspace, cursor] = position
        self._bytes += len(position)
        while len(self._positions) > POSITIONS_MAX or self._bytes > POSITIONS_BYTES_MAX:
            self._bytes -= len(self._positions.popitem(last=False)[1])

    def pop(self, keyspace: str, cursor: int) -> bytes | None:
        position = self._positions.pop((keyspace, cursor), None)
        self._bytes -= len(position or b"")
        return position


class Cursors:
    """The cursors of one router. Used ones are kept apart, so that a fast scan does not evict a slow one."""

    def __init__(self, me: Callable[[], Identity]) -> None:
        self._me = me
        self._unused = _Positions()
        self._used = _Positions()

    def add(self, keyspace: str, position: bytes) -> int:
        """Return a new cursor, never 0, for the key at which a scan continues."""
        cursor = router_tag(self._me().name) << RANDOM_BITS | int.from_bytes(os.urandom(8)) >> 64 - RANDOM_BITS
        self._unused.add(keyspace, cursor, position)
        return cursor

    def find(self, keyspace: str, cursor: int) -> bytes | None:
        """Return the position of a cursor of this router, or None."""
        position = self._unused.pop(keyspace, cursor) or self._used.pop(keyspace, cursor)
        if position is not None:
            self._used.add(keyspace, cursor, position)
        return position

    def answer(self, opened: OpenRequest, request: Call) -> None:
        """Answer the CURSOR call of another router."""
        wanted = CursorRequest.decode(request.payload)
        opened.reply(self.find(wanted.keyspace, wanted.cursor))

    async def fetch(self, topology: Topology, keyspace: str, cursor: int) -> bytes | None:
        """Return the position of another router's cursor; None if that router does not know it or does not answer."""
        for name, router in topology.routers.items():
            if router_tag(name) != cursor >> RANDOM_BITS or name == self._me().name:
                continue
            peer = Identity("router", name)
            wanted = CursorRequest(keyspace, cursor)
            try:
                answer = await call_once(
                    peer, router.address, Op.CURSOR, wanted, me=self._me, timeout_s=LOOKUP_TIMEOUT_S
                )
            except ShardKVError:
                continue
            if isinstance(position := msgspec.msgpack.decode(answer), bytes):
                return position
        return None


def router_tag(name: str) -> int:
    """Return a hash of 16 bits, never 0."""
    return 1 + xxh3_64_intdigest(name.encode()) % 0xFFFF
