"""Scans, counts and checks that one node can answer: what is sent where, and what its answer makes of the call."""

import pytest

from shardkv.client.core.calls import CallState, CountCall, PageCall, complete
from shardkv.client.core.direct import left_for_router, request_to_one_node
from shardkv.client.core.outcome import ConnectionLost
from shardkv.client.core.scan import ScanPlan
from shardkv.client.core.snapshot_calls import SnapshotCount, SnapshotPage
from shardkv.client.core.transaction_calls import call_for
from shardkv.errors import BatchTooLarge, RemoteProtocolError, StaleEpoch, TransactionConflict
from shardkv.wire.frames import RawAnswer
from shardkv.wire.messages import CountReply, CountSoFar, Page, ScanRequest, raw
from shardkv.wire.snapshot import SnapshotName
from shardkv.wire.transactions import ClaimKind, ClaimRequest
from tests.shardkv.client.replies import FIRST, ROUTES, SECOND


def scan_of(start, stop, **options):
    return ScanRequest(start, stop, reverse=False, keys_only=True, limit=5, page_bytes=1000, shards=None, **options)


def claim_of(kind, keys, ranges):
    return ClaimRequest(kind, owner=b"", keys=keys, expected=[1] * len(keys), exclusive=[], ranges=ranges)


def answer(call, message):
    complete(call, RawAnswer(0, 0, raw(message)))


def test_a_page_within_one_shard_names_it_and_its_epoch():
    call = PageCall(scan_of(b"h", b"p"))
    node, request = request_to_one_node(call, ROUTES)
    assert (node, request.payload.shards) == ("node-2", [(2, 5)])
    answer(call, Page([b"i"], None, None, [2]))
    assert (call.state, call.result.keys) == (CallState.DONE, [b"i"])


@pytest.mark.parametrize(
    "call",
    [
        PageCall(scan_of(b"h", b"p\0")),
        PageCall(scan_of(b"h", b"i", partial=True)),
        CountCall(b"g", b"i", partial=False),
        CountCall(b"h", b"i", partial=True),
        SnapshotPage(SnapshotName(b"", None, bytes(16)), scan_of(b"h", b"i")),
        SnapshotCount(SnapshotName(b"", None, bytes(16)), b"h", b"i"),
        call_for(claim_of(ClaimKind.CHECK, [b"a"], [(b"h", b"i")])),
        call_for(claim_of(ClaimKind.RESERVATION, [b"a"], [])),
    ],
)
def test_other_calls_need_a_router(call):
    assert request_to_one_node(call, ROUTES) is None


@pytest.mark.parametrize(
    ("page", "error"),
    [
        (Page([], None, None, [3]), RemoteProtocolError),
        (Page([], None, None, None), RemoteProtocolError),
        (Page([b"i"], None, None, [2]), RemoteProtocolError),
    ],
)
def test_a_page_of_other_shards_or_without_its_versions_fails(page, error):
    call = PageCall(scan_of(b"h", b"p", with_versions=True))
    request_to_one_node(call, ROUTES)
    answer(call, page)
    assert call.state is CallState.FAILED
    assert isinstance(call.error, error)


@pytest.mark.parametrize("outcome", [StaleEpoch("Moved."), ConnectionLost("Lost.", sent=True), BatchTooLarge("Large.")])
def test_a_router_gets_the_same_page_if_the_node_fails(outcome):
    call = PageCall(scan_of(b"h", b"p"))
    request_to_one_node(call, ROUTES)
    complete(call, outcome)
    left_for_router([call])
    assert request_to_one_node(call, ROUTES) is None
    assert call.request().payload == scan_of(b"h", b"p")
    answer(call, Page([b"i"], None, None, None))
    assert call.state is CallState.DONE


@pytest.mark.parametrize(
    ("reverse", "steps"),
    [
        (False, [(1, b"c", b"h", b"d"), (2, b"h", b"p", b"i"), (3, b"p", b"x", b"q")]),
        (True, [(3, b"p", b"x", b"q"), (2, b"h", b"p", b"i"), (1, b"c", b"h", b"d")]),
    ],
)
def test_a_scan_with_a_limit_goes_from_shard_to_shard(reverse, steps):
    request = scan_of(b"c", b"x")
    request.reverse = reverse
    plan = ScanPlan(request, 5, "default")
    for shard, start, stop, key in steps:
        call = plan.call()
        sent = request_to_one_node(call, ROUTES)[1].payload
        assert (sent.shards[0][0], sent.start, sent.stop) == (shard, start, stop)
        answer(call, Page([key], None, None, [shard]))
        plan.take(call.result)
    assert plan.finished


def test_a_router_continues_a_scan_after_an_empty_shard_and_takes_one_without_a_limit():
    assert request_to_one_node(ScanPlan(scan_of(b"c", None), None, "default").call(), ROUTES) is None
    plan = ScanPlan(scan_of(b"c", None), 5, "default")
    call = plan.call()
    request_to_one_node(call, ROUTES)
    answer(call, Page([], None, None, [1]))
    plan.take(call.result)
    call = plan.call()
    assert request_to_one_node(call, ROUTES) is None
    assert (call.request().payload.start, call.request().payload.stop) == (b"h", None)


def test_a_router_gets_the_whole_range_if_the_first_shard_has_moved():
    call = ScanPlan(scan_of(b"c", None), 5, "default").call()
    request_to_one_node(call, ROUTES)
    complete(call, StaleEpoch("Moved."))
    left_for_router([call])
    assert call.request().payload.stop is None
    answer(call, Page([b"d"], None, None, None))
    assert call.result.frontier is None


def test_a_router_finishes_a_count_where_the_node_has_stopped():
    call = CountCall(b"h", b"p", partial=False)
    for start, frontier in [(b"h", b"i"), (b"i", b"j")]:
        _, request = request_to_one_node(call, ROUTES)
        assert (request.route, request.payload.start) == (SECOND, start)
        answer(call, CountReply(10, frontier))
    request_to_one_node(call, ROUTES)
    complete(call, StaleEpoch("Split."))
    count = call.request().payload
    assert (count.start, count.stop, count.so_far) == (b"j", b"p", CountSoFar(0, None))
    answer(call, CountReply(3, None, [], [(7, b"k")]))
    assert request_to_one_node(call, ROUTES) is None, "the router's progress would be counted twice"
    assert call.request().payload.so_far.count == 3
    answer(call, CountReply(5, None))
    assert (call.state, call.result.count) == (CallState.DONE, 25)


def test_a_count_without_progress_fails():
    call = CountCall(b"h", b"p", partial=False)
    request_to_one_node(call, ROUTES)
    answer(call, CountReply(0, b"h"))
    assert isinstance(call.error, RemoteProtocolError)


def test_a_check_goes_to_the_node_of_all_its_shards_and_ends_with_a_conflict():
    call = call_for(claim_of(ClaimKind.CHECK, [b"q"], [(b"a", b"b")]))
    node, request = request_to_one_node(call, ROUTES)
    assert (node, request.payload.shards, request.payload.lease_ms) == ("node-1", [(1, 4), (3, 6)], 0)
    complete(call, TransactionConflict("Locked."))
    assert left_for_router([call]) == []
    assert call.state is CallState.FAILED


def test_a_reservation_is_read_from_its_node_only_if_that_has_all_its_tickets():
    read = claim_of(ClaimKind.READ, [b"a"], [])
    read.tickets = [(FIRST, b"ticket-1")]
    node, request = request_to_one_node(call_for(read), ROUTES)
    assert (node, request.payload.shards, request.payload.tickets) == ("node-1", [(1, 4)], read.tickets)
    read.tickets.append((SECOND, b"ticket-2"))
    assert request_to_one_node(call_for(read), ROUTES) is None
