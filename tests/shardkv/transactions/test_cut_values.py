"""`exists` and `ttl` of a transaction may get only the start of a large value."""

import pytest

from shardkv import InvalidNumber, Limits
from shardkv.transactions.attempt import Attempt
from shardkv.transactions.blocking import drive
from shardkv.transactions.cluster import ClusterBackend
from shardkv.wire.frames import WANT_SMALL_VALUES, Values
from shardkv_node.engine import Engine

LARGE = b"text " * 4000


@pytest.mark.parametrize(("value", "requests"), [(b"", 1), (b"small", 1), (LARGE, 2)], ids=["empty", "small", "large"])
def test_a_later_get_reads_again_only_a_value_that_was_cut(value, requests):
    sent = []

    def send(read, timeout_s):
        sent.append(read)
        return Values(0, 0, [value[:40] if read.want & WANT_SMALL_VALUES else value], [1])

    attempt = Attempt(ClusterBackend(bytes(24), Limits(), 1), Limits())
    drive(attempt.get_many([b"key"], {}, needs_values=False), send)
    assert (drive(attempt.get(b"key"), send).value, len(sent)) == (value, requests)


def test_the_error_of_an_addition_quotes_the_large_value(tmp_path):
    with Engine.open(tmp_path, workers=0, durability="os") as db:
        db.put("key", LARGE)
        db.compact()
    with Engine.open(tmp_path, workers=0) as db, pytest.raises(InvalidNumber, match="text text"):
        db.transact(lambda tx: (tx.add("key"), tx.exists("key")))
