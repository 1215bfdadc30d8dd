"""`tx.add` with `at_least` and `at_most`."""

from itertools import product

import pytest

from shardkv import InvalidArgument, InvalidNumber, OutOfBounds, TransactionConflict
from shardkv.base.units import LEAST, MOST
from shardkv.transactions.buffered_write import BufferedWrite, combined, sum_of
from shardkv.wire.amounts import Amount, is_amount
from shardkv.wire.checks import INCR


def test_a_sum_outside_its_bounds_writes_nothing(db):
    def sell(tx, order, count):
        tx.put_many({f"order:{order}:{line}": count for line in range(5)})
        tx.add("stock", -count, at_least=0, at_most=3)

    with pytest.raises(OutOfBounds, match="must be at least 0") as raised:
        db.transact(sell, "absent", 1)
    assert raised.value.detail.items() >= {"key": b"stock", "value": 0, "amount": -1}.items()
    db.put("stock", 5)
    with pytest.raises(OutOfBounds, match="must be at most 3"):
        db.transact(sell, "few", 1)
    db.transact(sell, "all", 5)
    assert (db.get("stock"), db.count(prefix="order:"), db.count(prefix="order:all")) == (0, 5, 5)


def test_two_additions_fail_if_either_would():
    def outcome(value, *amounts):
        try:
            for amount in amounts:
                value = sum_of(b"key", value, amount())
        except OutOfBounds:
            return None
        return value

    amounts = [Amount(*each).encode for each in product([-2, 1], [LEAST, -1, 1], [1, 2, MOST])]
    for first, second, value in product(amounts, amounts, [b"%d" % number for number in range(-4, 6)]):
        changes = BufferedWrite(INCR, first(), 0), BufferedWrite(INCR, second(), 0)
        both = outcome(value, lambda changes=changes: combined(b"key", *changes).value)
        assert both == outcome(value, first, second), (value, first(), second())


def test_a_bound_cannot_be_overwritten(db):
    db.put("stock", 0)
    with pytest.raises(OutOfBounds), db.transaction() as tx:
        tx.add("stock", -1, at_least=0)
        for overwrite in lambda: tx.put("stock", 5), lambda: tx.delete("stock"), lambda: tx.delete_range(prefix="s"):
            with pytest.raises(InvalidArgument, match="after a bounded addition"):
                overwrite()
        tx.add("stock", 5)
    assert db.get("stock") == 0


def test_a_call_that_needs_the_sum_checks_the_bounds(db):
    with db.transaction() as tx:
        tx.add("quota", at_most=1)
        assert tx.get("quota") == 1 and tx.expire("quota", 600)
    assert db.get("quota") == 1 and db.ttl("quota") <= 600
    for call in "get", "pop", "persist", "incr":
        with db.transaction() as tx:
            tx.add("quota", at_most=1)
            with pytest.raises(OutOfBounds):
                getattr(tx, call)("quota")
            tx.abort()
    with pytest.raises(TransactionConflict), db.transaction() as tx:
        tx.add("quota", at_most=2)
        tx.persist("quota")
        db.incr("quota")


def test_an_overflow_is_not_out_of_bounds(db):
    db.put("large", MOST)
    with pytest.raises(InvalidNumber, match="leave the range"):
        db.transact(lambda tx: tx.add("large", at_least=0))


@pytest.mark.parametrize(
    "bounds", [{"at_least": 1.5}, {"at_most": "3"}, {"at_most": 2**63}, {"at_least": 2, "at_most": 1}]
)
def test_bad_bounds_are_refused(db, bounds):
    with pytest.raises(InvalidArgument, match=next(iter(bounds))):
        db.transact(lambda tx: tx.add("stock", **bounds))


def test_a_server_takes_one_number_or_three():
    assert is_amount(b"-1") and is_amount(b"-1 0 5")
    assert not any(map(is_amount, [b"", b" ", b"1 2", b"1 2 x", b"1 2 3 4", b"1  3", b"1 2 %d" % 2**63]))
