"""The check for a serial order tells the known anomalies from their correct twins."""

import pytest

from tests.worlds.linearizability import FOREVER, NotLinearizable, Operation
from tests.worlds.serializability import Add, Effect, check


def ran(start, end, reads, writes=None):
    return Operation("book", Effect(tuple(reads.items()), tuple((writes or {}).items())), None, start, end)


@pytest.mark.parametrize(
    ("first", "right", "wrong"),
    [
        (ran(0, 9, {"a": None}, {"b": b"1"}), ran(0, 9, {"b": b"1"}, {"a": b"1"}), ran(0, 9, {"b": None}, {"a": b"1"})),
        (ran(0, 1, {}, {"a": b"1"}), ran(0.5, 3, {"a": None}), ran(2, 3, {"a": None})),
        (ran(0, FOREVER, {}, {"a": b"1", "b": b"1"}), ran(2, 3, {"a": None}), ran(2, 3, {"a": b"1", "b": None})),
        (ran(0, FOREVER, {}, {"a": Add(2)}), ran(2, 3, {"a": b"2"}), ran(2, 3, {"a": b"4"})),
    ],
    ids=["write skew", "stale read", "half a commit", "applied twice"],
)
def test_an_anomaly_has_no_serial_order(first, right, wrong):
    check([first, right])
    with pytest.raises(NotLinearizable):
        check([first, wrong])
