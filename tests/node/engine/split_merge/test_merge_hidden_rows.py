"""A merge in passes gives the history that both sides have at the end, and no row of a transaction."""

import random

import pytest

from shardkv_node.engine.rows.columns import DELETE, PUT
from shardkv_node.engine.split_merge import dedupe_merge
from shardkv_node.engine.writes import history_rows as stored
from shardkv_node.engine.writes.hidden_keys import PREPARED, slot_key
from shardkv_node.engine.writes.write_request import WriteRequest
from tests.cases import long_only
from tests.node.engine.crash_vfs import CrashVfs
from tests.node.engine.held_work import paused_store
from tests.node.engine.split_merge.tablets import DEEP, boundary, sides
from tests.node.engine.store_driver import commit_write, scan

KEYS = [b"k%03d" % number for number in range(55, 65)]


@pytest.mark.parametrize("by_token", [False, True])
@pytest.mark.parametrize("seed", [0, *long_only(1)])
def test_rows_written_and_deleted_between_the_passes(by_token, seed, monkeypatch):
    monkeypatch.setattr(dedupe_merge, "SESSIONS_MAX", 0)
    (store, runner), rng = paused_store(CrashVfs(), DEEP), random.Random(seed)
    tablets, at = [store.tablets.create(b"left"), store.tablets.create(b"right")], boundary(by_token=by_token)
    store.tablets.ensure_hidden_tablets(set(tablets))
    hidden = [store.tablets.find(number).records.number for number in tablets]
    lowest = type(at)()

    def write(side, key, value):
        if not store.tablets.is_fenced(tablets[side]):
            commit_write(store, WriteRequest(hidden[side], [key], PUT if value else DELETE, [value]))

    def change_some():
        for _ in range(8):
            side, number = rng.randrange(2), rng.randrange(1, 9)
            write(side, stored.change_key(1, number, 1), rng.choice([b"", b"row %d" % number]))
            write(side, stored.TIMERS + rng.choice(KEYS), rng.choice([b"", stored.encode(rng.randrange(1, 99))]))

    for side in (0, 1):
        write(side, slot_key(PREPARED, 0), b"a part")
        write(side, stored.HEAD, stored.encode(stored.Head(10, [(lowest, None, 2 + side, 7)], 1)))
        write(
            side,
            stored.RANGES,
            stored.RecordedRanges([(b"a", b"b", 10, 5 + side), (b"%d" % side, b"9", 10, 1)]).encode(),
        )
    change_some()
    merge = store.splitter.merge(*tablets, at, b"merged")
    while merge.outcome is None:
        change_some()
        if runner.waiting:
            runner.run_next()
    left, right = (scan(store, number) for number in hidden)
    merged = scan(store, store.tablets.find(merge.outcome[0]).records.number)

    assert stored.decode_head(merged.pop(stored.HEAD)) == stored.Head(
        0, [(lowest, at, 2, 7), (at, None, 3, 7)], 22, [], [(2, 11), (3, 11)]
    )
    ranges = stored.RecordedRanges.decode(merged.pop(stored.RANGES))
    assert ranges.entries == [(b"0", b"9", 10, 1), (b"1", b"9", 10, 1), (b"a", b"b", 10, 6)]
    expected = {key: row for key, row in (left | right).items() if key.startswith(stored.CHANGES)}
    for key in KEYS:
        if row := (right if sides(by_token=by_token)(key) else left).get(stored.TIMERS + key):
            expected[stored.TIMERS + key] = row
    assert merged == expected
