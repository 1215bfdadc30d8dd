"""A short page over all shards of a hash keyspace: what each node is asked, and what the answers make of the call."""

import pytest

from shardkv.client.core.calls import CallState, CountCall, PageCall, complete
from shardkv.client.core.direct import left_for_router, page_of_all_nodes
from shardkv.client.core.direct_page import NODES_MAX
from shardkv.client.core.outcome import ConnectionLost
from shardkv.client.core.scan import ScanPlan
from shardkv.client.core.snapshot_calls import SnapshotPage
from shardkv.errors import BatchTooLarge, RemoteProtocolError, StaleEpoch
from shardkv.topology.documents import ShardDocument
from shardkv.topology.pages import SHORT_PAGE_ROWS
from shardkv.topology.scatter import Routes
from shardkv.topology.view import KeyspaceView
from shardkv.wire.messages import CountReply, CountSoFar, Page, ScanRequest
from shardkv.wire.snapshot import SnapshotName
from tests.shardkv.client.replies import ROUTES, answer, refusal, values


def routes_of(*nodes):
    """Shard 1 is on the first node, and so on. Each has the epoch 7."""
    stops = [*range(1, len(nodes)), None]
    shards = [ShardDocument(place + 1, "default", place, stops[place], 7, node) for place, node in enumerate(nodes)]
    return Routes("c1", 9, KeyspaceView("default", "hash", shards), dict.fromkeys(nodes, "h:1"))


HASHED = routes_of("node-1", "node-2", "node-1")


def scan_of(limit=3, **options):
    return ScanRequest(b"", None, reverse=False, keys_only=True, limit=limit, page_bytes=1000, shards=None, **options)


def exchange(call, *outcomes):
    page = page_of_all_nodes(call, HASHED)
    *early, whole = map(page.take, page.parts, outcomes, strict=False)
    assert early == [None], "the call ends only when no answer is left on a connection"
    complete(call, whole)


def test_each_node_is_asked_once_for_its_shards():
    parts = page_of_all_nodes(PageCall(scan_of()), HASHED).parts
    asked = {part.node: part.request.payload.shards for part in parts}
    assert asked == {"node-1": [(1, 7), (3, 7)], "node-2": [(2, 7)]}


def test_each_node_is_asked_for_its_share_of_the_rows_unless_that_fell_short():
    plan = ScanPlan(scan_of(), 150, "default")
    call = plan.call()
    assert [part.request.payload.limit for part in page_of_all_nodes(call, HASHED).parts] == [125, 68]
    plan.take(Page([b"a"], None, b"b", None))
    assert [part.request.payload.limit for part in page_of_all_nodes(plan.call(), HASHED).parts] == [149, 149]


def test_the_page_ends_where_the_first_node_has_stopped():
    call = PageCall(scan_of())
    exchange(call, answer(Page([b"a", b"x"], None, None, [1, 3])), answer(Page([b"b"], None, b"c", [2])))
    assert (call.state, call.result.keys, call.result.frontier) == (CallState.DONE, [b"a", b"b"], b"c")


@pytest.mark.parametrize("wrong", [answer(Page([], None, None, [1])), values(b"row")])
def test_an_answer_for_other_shards_fails_the_call(wrong):
    call = PageCall(scan_of())
    exchange(call, wrong, answer(Page([b"b"], None, None, [2])))
    assert call.state is CallState.FAILED
    assert isinstance(call.error, RemoteProtocolError)


@pytest.mark.parametrize(
    "failure", [refusal(StaleEpoch("Moved.")), ConnectionLost("Lost.", sent=True), BatchTooLarge("Large.")]
)
def test_a_router_gets_the_same_page_if_one_node_fails(failure):
    call = PageCall(scan_of())
    exchange(call, answer(Page([b"a"], None, None, [1, 3])), failure)
    left_for_router([call])
    assert call.state is CallState.WAITING
    assert page_of_all_nodes(call, HASHED) is None
    assert call.request().payload == scan_of()


@pytest.mark.parametrize(
    ("call", "routes"),
    [
        (PageCall(scan_of(SHORT_PAGE_ROWS + 1)), HASHED),
        (PageCall(scan_of(partial=True)), HASHED),
        (SnapshotPage(SnapshotName(b"", None, bytes(16)), scan_of()), HASHED),
        (PageCall(scan_of()), routes_of(*(f"node-{number}" for number in range(NODES_MAX + 1)))),
        (PageCall(scan_of()), ROUTES),
    ],
    ids=["long", "partial", "snapshot", "many nodes", "range keyspace"],
)
def test_a_router_merges_other_pages(call, routes):
    assert page_of_all_nodes(call, routes) is None


@pytest.mark.parametrize(
    ("first", "left"),
    [
        (CountReply(5, b"k", has_others=True), [(1, b"k"), (3, b"k")]),
        (CountReply(5, None, [], [(3, b"k")], has_others=True), [(3, b"k")]),
    ],
    ids=["merged", "shard by shard"],
)
def test_a_router_counts_what_the_nodes_have_left(first, left):
    call = CountCall(b"a", None, partial=False)
    exchange(call, answer(first), answer(CountReply(2, None)))
    assert (call.state, page_of_all_nodes(call, HASHED)) == (CallState.WAITING, None)
    assert call.request().payload.so_far == CountSoFar(7, None, [], left)
