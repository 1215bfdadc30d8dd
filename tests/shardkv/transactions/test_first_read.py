"""A block that runs only once repeats its first read only if it has seen nothing of it (T43)."""

from unittest.mock import Mock

import pytest

from shardkv.errors import TransactionConflict
from shardkv.limits import Limits
from shardkv.transactions.attempt import Attempt
from shardkv.transactions.footprint import changed
from shardkv.wire.messages import Page


def page(*versions, frontier=None):
    values, ttls = [b"%d" % each for each in versions], [0] * len(versions)
    return Page([b"key"] * len(versions), values, frontier, None, ttls=ttls, versions=[*versions])


class Backend:
    """The key changes after the first page has been verified."""

    write_bytes_max = None

    def __init__(self):
        self._pages = iter([page(1, frontier=b"l"), page(), page(2)])
        self._checks = 0

    def pages(self, scans):
        yield "a request"
        return [next(self._pages)]

    def verify(self, footprint, omitted):
        yield from ()
        self._checks += 1
        if self._checks == 2:
            raise changed(b"key")

    def end_reservation(self):
        yield from ()


def result_of(steps):
    try:
        while True:
            next(steps)
    except StopIteration as stop:
        return stop.value


def scan_that_waits_for_its_second_page():
    attempt = Attempt(Backend(), Limits())
    attempt.turns = Mock(wait_for_turn=lambda *_, **__: iter(()))
    scanning = attempt.scan_many([(b"a", b"z", None)], {}, reverse=False, keys_only=False)
    next(scanning), next(scanning)
    return attempt, scanning


def test_a_first_read_that_nobody_has_seen_is_repeated():
    _, scanning = scan_that_waits_for_its_second_page()
    [[(_, row)]] = result_of(scanning)
    assert row.value == b"2"


def test_the_conflict_stands_once_another_task_has_got_one_of_its_rows():
    attempt, scanning = scan_that_waits_for_its_second_page()
    assert result_of(attempt.get(b"key")).value == b"1"
    with pytest.raises(TransactionConflict):
        result_of(scanning)
