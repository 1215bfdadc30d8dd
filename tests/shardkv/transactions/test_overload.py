"""A transaction that gets no reservation because of overload says so, and does not blame other writers."""

import pytest

from shardkv.errors import Overloaded, TransactionConflict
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
