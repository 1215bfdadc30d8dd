"""Pages of a scan while nodes are away, refuse, or stop: what is told, in how long, and at what cost for the others."""

import asyncio
import time

import pytest

from shardkv.errors import DeadlineExceeded, RemoteProtocolError, ShardUnavailable, WrongShard
from shardkv.topology.pages import frontier_after
from shardkv.transport.serving.server_connection import ServerConnection
from shardkv.wire.frames import Request
from shardkv.wire.messages import Page, ScanRequest
from shardkv_router import retry
from tests.router.world import Node, hold, refuse, reply_ok, router_world
from tests.worlds.waiting import async_until


@pytest.mark.parametrize("partition", ["hash", "range"])
@pytest.mark.parametrize("reverse", [False, True])
async def test_a_page_has_the_rows_of_all_shards_in_order(partition: str, reverse: bool) -> None:
    one, two = Node("node-1"), Node("node-2")
    async with router_world(one, two, partition=partition, shards=5) as world:  # type: ignore[arg-type]
        page = await world.page(reverse=reverse)
        assert page.keys == sorted([b"a", b"b", b"c", b"d", b"e"], reverse=reverse)
        assert page.frontier is None
        asked = 1 if partition == "hash" else 3
        assert len(one.asked) == asked, "a hash scan asks each node once"


def node_with(name: str, keys: list[bytes]) -> Node:
    def answer(node: Node, connection: ServerConnection, request: Request) -> None:
        scan = ScanRequest.decode(request.payload)
        within = [key for key in keys if scan.start <= key and (scan.stop is None or key < scan.stop)]
        rows = sorted(within, reverse=scan.reverse)[: scan.limit]
        frontier = frontier_after(rows[-1], reverse=scan.reverse) if len(rows) == scan.limit else None
        connection.reply(request.id, Page(rows, rows, frontier, [shard for shard, _ in scan.shards]))

    return Node(name, answer)


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize(
    ("owners", "start", "limit", "limits"),
    [
        ("0123", b"", 20, [[11], [11], [11], [11]]),
        ("0" * 14 + "123" + "0" * 14, b"", 20, [[11, 9], [11], [11], [11]]),
        ("0123", b"{", 20, [[20], [20], [20], [20]]),
        ("0123", b"", 201, [[68], [68], [68], [68]]),
        ("0123", b"{", 201, [[68], [68], [68], [68]]),
    ],
    ids=["even", "skewed", "tag", "long", "long with tags"],
)
async def test_each_node_is_asked_for_its_share_of_a_page_and_the_page_is_full(
    owners: str, start: bytes, limit: int, limits: list[list[int]], reverse: bool
) -> None:
    rows = {b"|%04d" % number: int(owner) for number, owner in enumerate(owners * 60)}
    nodes = [node_with(f"node-{place}", [key for key in rows if rows[key] == place]) for place in range(4)]
    async with router_world(*nodes, partition="hash", shards=4) as world:
        page = await world.page(start=start, limit=limit, reverse=reverse)
    assert page.keys == sorted(rows, reverse=reverse)[:limit]
    assert [[ScanRequest.decode(request.payload).limit for request in node.asked] for node in nodes] == limits


async def test_healthy_nodes_make_no_pages_while_one_is_away() -> None:
    one, two = Node("node-1"), Node("node-2")
    async with router_world(one, two, partition="hash") as world:
        await two.stop()
        await async_until(lambda: not world.links.usable("node-2"))
        asking = asyncio.ensure_future(world.page())
        await asyncio.sleep(0.2)
        assert not one.asked
        await two.start()
        assert (await asking).keys == [b"a", b"b"]
        assert len(one.asked) == 1


async def test_a_node_that_refuses_is_asked_less_and_less_often() -> None:
    one, two = Node("node-1"), Node("node-2", refuse(WrongShard("Not mine.")))
    async with router_world(one, two, partition="hash", park_ms=600) as world:
        with pytest.raises(ShardUnavailable, match="Not mine"):
            await world.page()
        assert 3 <= len(one.asked) <= 10


@pytest.mark.parametrize(
    ("reverse", "away", "keys", "frontier"), [(False, "node-2", b"a", b"b"), (True, "node-1", b"b", b"b")]
)
async def test_a_range_scan_ends_its_page_before_a_shard_that_is_away(
    reverse: bool, away: str, keys: bytes, frontier: bytes
) -> None:
    nodes = {"node-1": Node("node-1"), "node-2": Node("node-2")}
    async with router_world(*nodes.values(), park_ms=100) as world:
        await nodes[away].stop()
        await async_until(lambda: not world.links.usable(away))
        page = await world.page(reverse=reverse)
        assert (page.keys, page.values, page.frontier) == ([keys], [keys], frontier)
        with pytest.raises(ShardUnavailable, match="is unavailable"):
            await world.page(reverse=reverse, start=b"" if reverse else frontier, stop=frontier if reverse else None)


@pytest.mark.parametrize("partition", ["hash", "range"])
@pytest.mark.parametrize("reverse", [False, True])
async def test_a_partial_page_does_without_shards_that_are_away_and_names_them(partition: str, reverse: bool) -> None:
    one, two = Node("node-1"), Node("node-2")
    async with router_world(one, two, partition=partition, shards=5, park_ms=3_600_000) as world:  # type: ignore[arg-type]
        await world.stopped(two)
        async with asyncio.timeout(30):  # a page that waited for the node would take an hour
            page = await world.page(reverse=reverse, partial=True, timeout_s=3600)
        assert page.keys == sorted([b"a", b"c", b"e"], reverse=reverse)
        assert page.frontier is None
        assert sorted(problem.shard for problem in page.problems) == [2, 4]
        for problem in page.problems:
            shard = world.topology.shards[problem.shard]
            assert (problem.detail["start"], problem.detail["stop"]) == (shard.start, shard.stop)
            assert problem.code == ShardUnavailable.code


async def test_a_partial_page_waits_for_a_shard_that_is_moving() -> None:
    one, two = Node("node-1"), Node("node-2", refuse(WrongShard("Not mine.")))
    async with router_world(one, two, partition="hash") as world:
        asking = asyncio.ensure_future(world.page(partial=True))
        await async_until(lambda: two.asked)
        two.answers = reply_ok
        page = await asking
        assert (page.keys, page.problems) == ([b"a", b"b"], [])


@pytest.mark.parametrize("partition", ["hash", "range"])
async def test_when_no_shard_can_be_read_a_partial_page_lacks_everything(partition: str) -> None:
    node = Node("node-1", hold)
    async with router_world(node, partition=partition) as world:  # type: ignore[arg-type]
        page = await world.page(timeout_s=0.4, partial=True)
        assert (page.keys, page.frontier) == ([], None)
        assert [problem.shard for problem in page.problems] == [1, 2]


@pytest.mark.parametrize("partition", ["hash", "range"])
async def test_a_stopped_node_is_named_before_the_deadline(partition: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retry, "MARGIN_SHARE", 0.97)
    monkeypatch.setattr(retry, "MARGIN_MAX_S", 100)

    node = Node("node-1", hold)
    async with router_world(node, partition=partition) as world:  # type: ignore[arg-type]
        start = time.monotonic()
        with pytest.raises(DeadlineExceeded, match="Node node-1"):
            await world.page(timeout_s=10)
        assert time.monotonic() - start < 10
        peer = world.links.usable("node-1")
        assert peer is not None
        assert peer._wire is not None
        assert not peer._wire.pending


async def test_a_slow_node_is_waited_for_until_the_callers_deadline() -> None:
    node = Node("node-1", hold)
    async with router_world(node, park_ms=50) as world:
        asking = asyncio.ensure_future(world.page(timeout_s=5))
        await async_until(lambda: node.asked)
        await asyncio.sleep(0.2)
        assert node.connection is not None
        reply_ok(node, node.connection, node.asked[0])
        await async_until(lambda: len(node.asked) == 2)
        reply_ok(node, node.connection, node.asked[1])
        assert (await asking).keys == [b"a", b"b"]


async def test_when_one_node_fails_nobody_waits_for_the_others() -> None:
    one, two = Node("node-1"), Node("node-2")
    one.answers, two.answers = hold, speaks_for_another
    async with router_world(one, two, partition="hash") as world:
        with pytest.raises(RemoteProtocolError, match="answered for"):
            await world.page()
        await async_until(lambda: not world.unanswered(one))


def speaks_for_another(node: Node, connection: ServerConnection, request: Request) -> None:
    connection.reply(request.id, Page([], [], None, [77]))


async def test_a_scan_cut_before_it_left_or_answered_is_asked_again() -> None:
    node = Node("node-1")
    async with router_world(node, partition="hash") as world:
        for _ in range(3):
            asking = asyncio.ensure_future(world.page())
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            peer = world.links.usable("node-1")
            assert peer is not None
            assert peer._wire is not None
            peer._wire.abort()
            assert (await asking).keys == [b"a", b"b"]


@pytest.mark.parametrize("reverse", [False, True])
async def test_a_range_scan_stops_where_a_shards_page_stopped(reverse: bool) -> None:
    node = Node("node-1")
    near = b"b\x80" if reverse else b"a\x01"

    def part_of_it(node: Node, connection: ServerConnection, request: Request) -> None:
        ((shard, _),) = ScanRequest.decode(request.payload).shards or []  # type: ignore[union-attr]
        connection.reply(request.id, Page([near], [b"v"], near, [shard]))

    node.answers = part_of_it
    async with router_world(node) as world:
        page = await world.page(reverse=reverse)
        assert (page.keys, page.frontier) == ([near], near)
        assert len(node.asked) == 1


@pytest.mark.parametrize(("reverse", "keys", "frontier"), [(False, b"a", b"b"), (True, b"c", b"c")])
async def test_a_range_scan_with_rows_enough_ends_at_the_shards_end(
    reverse: bool, keys: bytes, frontier: bytes
) -> None:
    node = Node("node-1")
    async with router_world(node, shards=3) as world:
        page = await world.page(reverse=reverse, limit=1)
        assert (page.keys, page.frontier) == ([keys], frontier)
        assert len(node.asked) == 1


def _with_rows(*rows: bytes, broken: int = 0):
    """A node with these rows. Shard n has the keys that start with the nth letter. It refuses shard `broken`."""

    def answer(node: Node, connection: ServerConnection, request: Request) -> None:
        scan = ScanRequest.decode(request.payload)
        shards = [shard for shard, _ in scan.shards]
        keys = sorted((key for key in rows if key[0] - 96 in shards), reverse=scan.reverse)
        if broken in shards:
            connection.fail(request.id, WrongShard("Not mine."))
        elif len(keys) > scan.limit:
            keys = keys[: scan.limit]
            connection.reply(request.id, Page(keys, keys, frontier_after(keys[-1], reverse=scan.reverse), shards))
        else:
            connection.reply(request.id, Page(keys, keys, None, shards))

    return answer


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("rows", [[], [b"l"], [b"h", b"k1", b"k2", b"r"], [b"a", b"x"]])
async def test_a_range_scan_passes_empty_shards_with_few_requests(reverse: bool, rows: list[bytes]) -> None:
    one, two = Node("node-1", _with_rows(*rows)), Node("node-2", _with_rows(*rows))
    async with router_world(one, two, shards=24) as world:
        page = await world.page(reverse=reverse)
        assert (page.keys, page.frontier) == (sorted(rows, reverse=reverse), None)
        assert len(one.asked) + len(two.asked) <= 3 + 3 * len({key[0] for key in rows})


async def test_a_range_scan_does_not_need_a_shard_behind_its_rows() -> None:
    node = Node("node-1", _with_rows(b"d", broken=9))
    async with router_world(node, shards=10) as world:
        assert (await world.page(limit=1)).keys == [b"d"]


async def test_a_range_scan_does_not_time_out_for_a_silent_shard_behind_its_rows() -> None:
    def answer(node: Node, connection: ServerConnection, request: Request) -> None:
        if 9 not in dict(ScanRequest.decode(request.payload).shards):
            _with_rows(b"d")(node, connection, request)

    async with router_world(Node("node-1", answer), shards=10) as world:
        assert (await world.page(limit=1, timeout_s=2)).keys == [b"d"]
