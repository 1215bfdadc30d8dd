"""The stored row of holds, and their limits. tests/simulation/scenarios/retention.py has them in a cluster."""

import pytest

from shardkv import InvalidArgument
from shardkv.limits import Limits
from shardkv.wire.watch import WatchPart, WatchRequest, check_watch
from shardkv_node.engine.rows.columns import DELETE
from shardkv_node.engine.writes import history_rows as stored
from shardkv_node.engine.writes.history import History, HistoryWrite
from shardkv_node.watch.retention_holds import HOLDS_MAX, RetentionHolds
from tests.node.engine.crash_vfs import CrashVfs
from tests.node.engine.held_work import paused_store
from tests.node.engine.split_merge.tablets import DEEP
from tests.node.engine.store_driver import commit_write

KEEP_MS = 10_000
GOLDEN_ROW = bytes.fromhex("91 93 c4 01 61 cd 27 10 64")
"""Reader "a", a `keep` of 10 s, until the time 100. Never change it."""


@pytest.fixture
def shard():
    """A history, and a function that applies a `HistoryWrite` to it."""
    store, _ = paused_store(CrashVfs(), DEEP)
    tablet = store.tablets.create(b"t")
    history = store.writer.history.recorded[tablet] = History(5, (b"", None), store.tablets.find(tablet))
    return history, lambda **tasks: commit_write(store, HistoryWrite(tablet, [], DELETE, [], hidden={}, **tasks))


def request_of(reader, start=b""):
    return WatchRequest(start, None, [WatchPart(None, None)], False, KEEP_MS, 0, 0, reader=reader)


def test_the_row_keeps_its_format(shard):
    history, keep_up = shard
    keep_up(hold=[(b"a", KEEP_MS, 100)])
    assert history.get(b"\xff" * 16 + b"k") == GOLDEN_ROW
    assert history.holds() == [(b"a", KEEP_MS, 100)]


def test_overdue_holds_end_and_the_last_one_ends_the_recording(shard):
    history, keep_up = shard
    keep_up(hold=[(b"a", KEEP_MS, 100), (b"b", KEEP_MS, 200)])
    keep_up(end_before_ms=150)
    assert history.holds() == [(b"b", KEEP_MS, 200)] and history.ranges().has(b"key")
    keep_up(end=[(b"", None, KEEP_MS)])
    assert not history.holds() and not history.ranges().entries


def test_a_full_shard_gives_no_hold_to_a_new_reader(shard):
    history, keep_up = shard
    holds = RetentionHolds(history)
    assert holds.are_for(request_of(b"new"))
    keep_up(hold=[(b"%d" % number, KEEP_MS, 100) for number in range(HOLDS_MAX)])
    assert holds.are_for(request_of(b"0")) and not holds.are_for(request_of(b"new"))


def test_a_merge_keeps_a_reader_that_has_reached_only_the_upper_shard():
    lower, upper = [(b"a", KEEP_MS, 100)], [(b"a", KEEP_MS, 101), (b"b", KEEP_MS, 102)]
    merged = stored.merged_row(stored.HOLDS, [stored.encode(lower), stored.encode(upper)], b"m")
    assert stored.decode_holds(merged) == [*lower, upper[1]]


def test_a_reader_must_watch_all_keys():
    check_watch(request_of(b"a"), Limits())
    with pytest.raises(InvalidArgument, match="must cover all keys"):
        check_watch(request_of(b"a", start=b"k"), Limits())
