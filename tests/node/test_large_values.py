"""A node reads a large value only for a call that returns or rewrites it."""

import os
from unittest.mock import Mock

import pytest

from shardkv.wire.checks import DELETE, EXPIRE, POP, PUT
from shardkv.wire.frames import (
    CUT_VALUE_BYTES,
    WANT_EXISTED,
    WANT_NO_VALUES,
    WANT_SMALL_VALUES,
    WANT_TTLS,
    WANT_VERSIONS,
    Call,
    Read,
)
from shardkv.wire.messages import Count, CountReply, DeleteRange, DeleteRangeReply, Op, raw
from shardkv_node.engine.tables.read_counts import BYTES_READ
from shardkv_node.sizes.shard import ShardSize, row_of
from shardkv_node.sizes.unevictable_rows import RowKind
from tests.node.cold_disk import cold_node
from tests.node.committer_world import ONE, write

LARGE = 50_000
DATA = {b"%02d:data" % number: os.urandom(LARGE) for number in range(20)}
REFS = {b"%02d:refs" % number: b"1" for number in range(20)}
FIRST = min(DATA)


def get(keys, want=0):
    return Read(1, 0, 0, None, [*keys], [ONE] * len(keys), want)


def call(op, message):
    return Call(1, 0, 0, None, op, raw(message), ONE)


def change(kind, keys, **more):
    return write(1, kind, dict.fromkeys(keys, b""), [ONE] * len(keys), **more)


REQUESTS = {
    "neighbors": (get(REFS), lambda reply: reply.values == [b"1"] * 20),
    "exists": (get([FIRST], WANT_TTLS | WANT_NO_VALUES), lambda reply: reply.values == [b""]),
    "versions": (get(DATA, WANT_VERSIONS | WANT_NO_VALUES), lambda reply: all(reply.versions)),
    "small values": (
        get([*DATA, *REFS], WANT_SMALL_VALUES),
        lambda reply: reply.values == [value[:CUT_VALUE_BYTES] for value in (DATA | REFS).values()],
    ),
    "count": (call(Op.COUNT, Count(b"", None)), lambda reply: CountReply.decode(reply.payload).count > 1),
    "delete_range": (
        call(Op.DELETE_RANGE, DeleteRange(b"", None, None)),
        lambda reply: DeleteRangeReply.decode(reply.payload).deleted > 1,
    ),
    "deletes": (change(DELETE, DATA, want=WANT_EXISTED), lambda reply: all(reply.existed)),
    "condition": (change(PUT, [FIRST], expected=[0]), lambda reply: "condition_failed" in str(reply)),
}


def bytes_read(node):
    return node.store.catalog.files.descriptors.counts[BYTES_READ]


@pytest.mark.parametrize("name", REQUESTS)
async def test_a_request_that_needs_no_large_value_reads_none(tmp_path, name):
    request, is_right = REQUESTS[name]
    async with cold_node(tmp_path, DATA | REFS) as node:
        before = bytes_read(node)
        assert is_right(reply := await node.ask(request)), reply
        assert 0 < bytes_read(node) - before < LARGE


@pytest.mark.parametrize("kind", [EXPIRE, POP])
async def test_a_write_that_needs_the_value_fetches_it_before_it_is_queued(tmp_path, monkeypatch, kind):
    async with cold_node(tmp_path, DATA) as node:
        tablet = node.store.tablets.find(node.tablet)
        touch = Mock(wraps=tablet.touch)
        monkeypatch.setattr(type(tablet), "touch", touch)
        reply = await node.ask(change(kind, [FIRST]))
        assert touch.called and DATA[FIRST] in (tablet.get(FIRST), *(reply.values or ()))


async def test_a_cache_knows_the_sizes_and_kinds_of_large_rows_without_their_values(tmp_path):
    rows = DATA | REFS | {b"users:7#": b"{" + bytes(LARGE)}
    async with cold_node(tmp_path, rows) as node:
        context = Mock(store=node.store)
        context.views.newest.shards, context.committer.in_flight_for = {}, lambda tablet: []
        shard, before = ShardSize(context, Mock(tablet=node.tablet)), bytes_read(node)
        while not shard.is_counted:
            shard.count_step()
        assert shard.live.total == sum(len(key) + len(value) for key, value in rows.items())
        assert shard.spared_bytes == shard.size_of(b"users:7#") == 9 + LARGE
        assert shard.write({b"users:7#": (0, 0, RowKind.EVICTABLE), FIRST: row_of(FIRST, b"", 0)}) == -9 - 2 * LARGE
        assert shard.spared_bytes == 0 and bytes_read(node) - before < LARGE
