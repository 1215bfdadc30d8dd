"""A transaction that gets no reservation because of overload says so, and does not blame other writers."""

import pytest

from shardkv.errors import DeadlineExceeded, Overloaded, ShardUnavailable, TransactionConflict
from shardkv.limits import Limits
from shardkv.transactions.blocking import drive
from shardkv.transactions.buffered_write import DELETION
from shardkv.transactions.cluster import ClusterBackend
from shardkv.transactions.retries import Retries
from shardkv.wire.frames import Write
from shardkv.wire.transactions import ClaimRequest, Release


@pytest.mark.parametrize(("detail", "last_attempt"), [({"behind": "reads"}, []), ({}, [Write])])
def test_a_refused_reservation_ends_in_overloaded(detail, last_attempt):
    sent = []

    def send(request, timeout_s):
        sent.append(type(request))
        if isinstance(request, Write):
            raise TransactionConflict("Locked.")
        if isinstance(request, ClaimRequest):
            raise Overloaded("Busy.", detail=detail)

    retries = Retries(ClusterBackend(bytes(24), Limits(), 4), Limits(), 4, clock=lambda: len(sent))
    with pytest.raises(Overloaded):
        drive(retries.write({b"k": DELETION}, {}), send)
    assert sent == [Write, ClaimRequest, Release, *last_attempt]


@pytest.mark.parametrize(("detail", "expected"), [({}, DeadlineExceeded), ({"in_doubt": True}, ShardUnavailable)])
def test_a_batch_behind_a_silent_node_ends_at_its_deadline_without_a_conflict(detail, expected):
    timeouts_s = []

    def send(request, timeout_s):
        if not isinstance(request, Release):
            timeouts_s.append(timeout_s)
        if isinstance(request, Write):
            raise TransactionConflict("Locked.", detail={"key": b"k", **detail})
        raise ShardUnavailable("Silent.")

    retries = Retries(ClusterBackend(bytes(24), Limits(), 5), Limits(), 5, clock=lambda: len(timeouts_s))
    with pytest.raises(expected, match="the key b'k' within 5 s") as raised:
        drive(retries.write({b"k": DELETION}, {}, left_s=4), send)
    assert timeouts_s == [4, 3, 2, 1] and "function" not in str(raised.value)
