"""Splits that keep the whole, and merges: nothing is lost, and each can be taken back."""

import queue
import random
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path

import pytest

from shardkv.errors import ConditionFailed, InvalidArgument, ShardUnavailable, StorageError
from shardkv_node.engine.compaction.job import DedupeMergeJob
from shardkv_node.engine.files.vfs import OsVfs
from shardkv_node.engine.rows.columns import PUT
from shardkv_node.engine.split_merge import dedupe_merge as uniting
from shardkv_node.engine.split_merge import rewrite
from shardkv_node.engine.store import Store
from shardkv_node.engine.tools.verify import verify_store
from shardkv_node.engine.writes.dedupe import united
from shardkv_node.engine.writes.write_request import WriteRequest
from tests.cases import combinations
from tests.node.engine.crash_vfs import CrashVfs, keep_everything, keep_nothing
from tests.node.engine.held_work import PausedRunner, paused_store
from tests.node.engine.split_merge.tablets import (
    DEEP,
    KEY,
    LABELS,
    TOKEN,
    boundary,
    filled,
    lead_rounds,
    sides,
    table_paths,
    versions,
)
from tests.node.engine.store_driver import STORE, TINY, Rows, commit, commit_write, open_store, scan

LANE = b"L" * 16
LANES = [b"%016d" % n for n in range(12)]


def kept_split(store: Store, tablet: int, *, by_token: bool) -> tuple[int, int]:
    if not by_token:
        store.tablets.fence(tablet)
        store.freezer.flush()
        return store.splitter.split_at_key(tablet, KEY, LABELS, keep_whole=True)
    outcome = store.splitter.split(tablet, TOKEN, LABELS, keep_whole=True).outcome
    assert isinstance(outcome, tuple)
    return outcome[0], outcome[1]


def merged_of(store: Store, left: int, right: int, *, by_token: bool) -> int:
    outcome = store.splitter.merge(left, right, boundary(by_token=by_token), b"merged").outcome
    assert isinstance(outcome, tuple), outcome
    return outcome[0]


@pytest.mark.parametrize("by_token", [False, True])
def test_a_split_that_keeps_the_whole_can_be_taken_back_or_completed(by_token: bool) -> None:
    vfs = CrashVfs()
    store, tablet, rows = filled(vfs)
    expected = versions(store, tablet, rows)
    left, right = kept_split(store, tablet, by_token=by_token)
    assert scan(store, tablet) == rows and scan(store, left) | scan(store, right) == rows
    assert isinstance(commit_write(store, WriteRequest(tablet, [b"k"], PUT, [b"v"])).error, ShardUnavailable)
    commit(store, left, [(b"k000", b"changed")])
    store.request_compaction([left, right])
    store.tablets.drop(left)
    store.tablets.drop(right)
    assert scan(store, tablet) == rows and versions(store, tablet, rows) == expected
    assert table_paths(vfs) == {f"{STORE}/tables/{name}" for name in store.catalog.state.table_names()}
    store.splitter.lift_fence(tablet)
    commit(store, tablet, [(b"k000", b"goes on")])
    rows[b"k000"] = b"goes on"
    left, right = kept_split(store, tablet, by_token=by_token)
    store = open_store(vfs.crash(keep_nothing))
    assert set(store.tablets.labels) == {tablet, left, right}
    store.tablets.drop(tablet)
    is_right = sides(by_token=by_token)
    assert scan(store, left) == {key: value for key, value in rows.items() if not is_right(key)}
    assert scan(store, right) == {key: value for key, value in rows.items() if is_right(key)}
    store.request_compaction()
    assert scan(store, left) | scan(store, right) == rows
    store.close()
    assert verify_store(store.catalog._vfs, STORE).problems == []


@pytest.mark.parametrize("by_token", [False, True])
@pytest.mark.parametrize("strays_in", ["memory", "level 0", "the lowest level"])
def test_a_key_in_the_wrong_tablet_neither_hides_nor_changes_a_key_in_a_merge(by_token: bool, strays_in: str) -> None:
    store, is_right = open_store(CrashVfs()), sides(by_token=by_token)
    numbers = [store.tablets.create(b"left"), store.tablets.create(b"right")]
    keys = [b"k%03d" % n for n in range(50, 70)]
    rows = dict.fromkeys(keys[:-4], b"real")
    for key in rows:
        commit(store, numbers[is_right(key)], [(key, b"real")])
    store.freezer.flush()
    store.request_compaction()
    for n, key in enumerate(keys):
        commit(store, numbers[not is_right(key)], [(key, b"stray" if n % 2 else None)])
    if strays_in != "memory":
        store.freezer.flush()
    if strays_in == "the lowest level":
        store.request_compaction()
    assert scan(store, merged_of(store, *numbers, by_token=by_token)) == rows


def two(vfs: CrashVfs, seed: int, *, by_token: bool) -> tuple[Store, int, int, Rows]:
    """Two tablets with keys on either side, written to in turn, in memory and on several levels, deletes too."""
    written, left, right, rows = _written_two(seed, by_token=by_token)
    vfs.take_over(written)
    return open_store(vfs), left, right, dict(rows)


@cache
def _written_two(seed: int, *, by_token: bool) -> tuple[CrashVfs, int, int, Rows]:
    store = open_store(vfs := CrashVfs())
    numbers = [store.tablets.create(b"left"), store.tablets.create(b"right")]
    chance, rows, is_right = random.Random(seed), Rows(), sides(by_token=by_token)
    for n in range(400):
        key = b"k%03d" % chance.randrange(120)
        value = None if chance.random() < 0.25 else b"%d" % n * chance.randrange(1, 9)
        commit(store, numbers[is_right(key)], [(key, value)])
        rows.pop(key, None)
        if value is not None:
            rows[key] = value
        if chance.random() < 0.01:
            store.request_compaction([chance.choice(numbers)])
    return vfs.crash(keep_everything), *numbers, dict(sorted(rows.items()))  # type: ignore[return-value]


@pytest.mark.parametrize(("seed", "by_token"), combinations(range(4), (False, True), default=[(0, False), (1, True)]))
def test_a_merged_tablet_has_all_rows_of_both_with_their_versions(seed: int, by_token: bool) -> None:
    vfs = CrashVfs()
    store, left, right, rows = two(vfs, seed, by_token=by_token)
    is_right = sides(by_token=by_token)
    expected = {key: store.get_versioned(right if is_right(key) else left, key) for key in rows}
    number = merged_of(store, left, right, by_token=by_token)
    assert store.tablets.labels[number] == b"merged" and set(store.tablets.labels) == {left, right, number}
    assert versions(store, number, rows) == expected
    for one in (left, right):
        assert isinstance(commit_write(store, WriteRequest(one, [b"k"], PUT, [b"v"])).error, ShardUnavailable)
        store.tablets.drop(one)
    assert scan(store, number) == rows
    assert commit(store, number, [(b"k000", b"after")]).version > max(found[1] for found in expected.values() if found)
    rows[b"k000"] = b"after"
    for n in range(60):
        commit(store, number, [(b"k%03d" % (2 * n), None)])
        rows.pop(b"k%03d" % (2 * n), None)
    assert scan(store, number) == rows
    store.request_compaction()
    assert scan(store, number) == rows
    assert table_paths(vfs) == {f"{STORE}/tables/{name}" for name in store.catalog.state.table_names()}
    store.close()
    store = open_store(vfs.crash(keep_nothing))
    assert scan(store, number) == rows
    store.close()
    assert verify_store(store.catalog._vfs, STORE).problems == []


def files_of(store: Store, tablet: int) -> set[str]:
    return {meta.file_name for metas in store.catalog.state.tablets[tablet].levels for meta in metas}


def test_a_merge_at_a_key_shares_all_files_and_clips_what_is_not_of_its_side() -> None:
    vfs = CrashVfs()
    store = open_store(vfs, replace(TINY, l0_compaction_trigger=99, l0_slow_tables=99, l0_stall_tables=100))
    left, right = store.tablets.create(b"left"), store.tablets.create(b"right")
    for n in range(120):
        commit(store, left, [(b"k%03d" % n, b"left" * 5)])  # also keys of the other side, which nobody routes there
        commit(store, right, [(b"k%03d" % n, b"right" * 5)])
    number = merged_of(store, left, right, by_token=False)
    assert files_of(store, number) <= files_of(store, left) | files_of(store, right)
    store.tablets.drop(left)
    store.tablets.drop(right)
    rows = {b"k%03d" % n: (b"right" if b"k%03d" % n >= KEY else b"left") * 5 for n in range(120)}
    assert scan(store, number) == rows
    store.request_compaction()
    assert scan(store, number) == rows


@pytest.mark.parametrize("by_token", [False, True])
def test_a_merge_can_be_taken_back(by_token: bool) -> None:
    vfs = CrashVfs()
    store, left, right, _ = two(vfs, 5, by_token=by_token)
    halves = scan(store, left), scan(store, right)
    number = merged_of(store, left, right, by_token=by_token)
    commit(store, number, [(b"k000", b"changed")])
    store.tablets.drop(number)
    for one, before in zip((left, right), halves, strict=True):
        store.splitter.lift_fence(one)
        assert scan(store, one) == before
        commit(store, one, [(b"new", b"v")])
    assert table_paths(vfs) == {f"{STORE}/tables/{name}" for name in store.catalog.state.table_names()}
    with pytest.raises(InvalidArgument):
        store.splitter.merge(left, left, KEY, b"x")
    with pytest.raises(InvalidArgument):
        store.splitter.merge(left, right, 1 << 64, b"x")


@pytest.mark.parametrize("by_token", [False, True])
def test_halves_of_a_split_become_the_whole_again_time_after_time(by_token: bool) -> None:
    vfs = CrashVfs()
    store, tablet, rows = filled(vfs)
    for _ in range(3):
        left, right = kept_split(store, tablet, by_token=by_token)
        store.tablets.drop(tablet)
        commit(store, left, [(key := next(key for key in rows if not sides(by_token=by_token)(key)), b"again")])
        rows[key] = b"again"
        tablet = merged_of(store, left, right, by_token=by_token)
        store.tablets.drop(left)
        store.tablets.drop(right)
        assert scan(store, tablet) == rows
    store.request_compaction()
    assert scan(store, tablet) == rows


# --- under way ---


def paused_two(vfs: CrashVfs, seed: int, *, by_token: bool) -> tuple[Store, PausedRunner, int, int, Rows]:
    store, left, right, rows = two(vfs, seed, by_token=by_token)
    store.close()
    store, runner = paused_store(vfs, DEEP)
    return store, runner, left, right, rows


@pytest.mark.parametrize(
    ("seed", "by_token"), combinations(range(8), (False, True), default=[(0, False), (1, True), (2, True)])
)
def test_tablets_are_written_to_while_they_are_merged_and_nothing_is_lost(
    seed: int, by_token: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rewrite, "FENCE_BYTES", 100)
    store, runner, left, right, rows = paused_two(CrashVfs(), seed, by_token=by_token)
    is_right, chance = sides(by_token=by_token), random.Random(seed)
    merge = store.splitter.merge(left, right, boundary(by_token=by_token), b"merged", waits=True)
    refused = taken = lane_number = 0
    made: dict[bool, WriteRequest] = {}
    while merge.outcome is None:
        for _ in range(chance.randrange(9)):
            key, value = b"k%03d" % chance.randrange(140), None if chance.random() < 0.3 else chance.randbytes(20)
            write = commit(store, (left, right)[is_right(key)], [(key, value)])
            if write.error is not None:
                assert isinstance(write.error, ShardUnavailable)
                refused += 1
                continue
            taken += 1
            rows.pop(key, None)
            if value is not None:
                rows[key] = value
            if chance.random() < 0.3:
                lane_number += 1
                write = with_token(store, (left, right)[is_right(key)], [key], lane_number)
                if write.applied:
                    made[is_right(key)] = write
                    rows[key] = b"%d" % lane_number
        with pytest.raises(InvalidArgument, match="being split or merged"):
            store.splitter.lift_fence(chance.choice((left, right)))
        lead_rounds(merge, 2)
        if runner.waiting:
            runner.run_next()
    assert isinstance(merge.outcome, tuple), merge.outcome
    assert by_token <= (taken > 5)
    number = merge.outcome[0]
    assert scan(store, number) == dict(sorted(rows.items()))
    if made:
        newest = max(made.values(), key=lambda write: write.token or (b"", 0))
        again = with_token(store, number, newest.keys, newest.token[1])  # type: ignore[index]
        assert again.applied and again.version == newest.version
        older = [write for write in made.values() if write is not newest]
        assert all(isinstance(with_token(store, number, w.keys, w.token[1]).error, InvalidArgument) for w in older)  # type: ignore[index]
    store.tablets.drop(left)
    store.tablets.drop(right)
    runner.run_all()
    assert scan(store, number) == dict(sorted(rows.items()))
    store.freezer.flush()
    runner.run_all()
    assert table_paths(store.catalog._vfs) == {f"{STORE}/tables/{name}" for name in store.catalog.state.table_names()}  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("end", "after_jobs", "by_token"),
    combinations(
        ("cancel", "drop", "close", "failure"),
        (0, 1, 2, 4),
        (False, True),
        default=[
            ("cancel", 0, False),
            ("cancel", 4, True),
            ("drop", 1, False),
            ("drop", 2, True),
            ("close", 0, False),
            ("close", 4, True),
            ("failure", 0, False),
            ("failure", 1, True),
        ],
    ),
)
def test_a_merge_that_does_not_come_to_its_end_leaves_both_and_no_file(
    end: str, after_jobs: int, by_token: bool
) -> None:
    vfs = CrashVfs()
    store, runner, left, right, _ = paused_two(vfs, 3, by_token=by_token)
    low, high = left_and_right_keys(by_token=by_token)
    for tablet, keys in ((left, low), (right, high)):
        with_token(store, tablet, keys[:1], 1)
    before = [scan(store, left), scan(store, right)]
    merge = store.splitter.merge(left, right, boundary(by_token=by_token), b"merged")
    for _ in range(after_jobs):
        if end == "failure" and isinstance(runner.waiting[0][0], DedupeMergeJob):
            break
        if runner.waiting and merge.outcome is None:
            runner.run_next()
    if merge.outcome is not None:
        assert not by_token
        return
    if end == "cancel":
        merge.cancel()
        assert isinstance(merge.outcome, InvalidArgument)
    elif end == "drop":
        store.tablets.drop(right)
        assert isinstance(merge.outcome, InvalidArgument)
    elif end == "close":
        store.close()
        store, runner = paused_store(vfs, DEEP)
    else:
        while runner.waiting and not isinstance(runner.waiting[0][0], DedupeMergeJob):
            runner.run_next()
        vfs.fail_at(vfs.operations + 6)
        runner.run_next()
        assert isinstance(merge.outcome, StorageError) and not store.health.poisoned
    runner.run_all()
    alive = [left] if end == "drop" else [left, right]
    assert sorted(store.tablets.labels) == alive
    for tablet, rows in zip(alive, before, strict=False):
        assert scan(store, tablet) == rows
        assert commit(store, tablet, [(b"k001", b"on it goes")]).applied
    store.freezer.flush()
    runner.run_all()
    assert table_paths(vfs) == {f"{STORE}/tables/{name}" for name in store.catalog.state.table_names()}


@pytest.mark.long
def test_tablets_are_merged_at_a_token_by_a_worker_process_on_a_real_disk(tmp_path: Path) -> None:
    posted: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
    store = Store.open(str(tmp_path / "store"), replace(DEEP, workers=1, durability="os"), post=posted.put)
    try:
        numbers = [store.tablets.create(b"left"), store.tablets.create(b"right")]
        rows, merge, is_right = Rows(), None, sides(by_token=True)
        for number in range(5000):
            while store.admission.stalled or not posted.empty():
                posted.get(timeout=30)()
            if number == 300:
                merge = store.splitter.merge(numbers[0], numbers[1], TOKEN, b"merged")
            key, value = b"k%04d" % number, b"%d" % number * 9
            if merge and merge.outcome:
                break
            write = WriteRequest(numbers[is_right(key)], [key], PUT, [value], token=(b"%016d" % (number % 50), number))
            if commit_write(store, write).error is not None:
                break  # its last stretch
            rows[key] = value
        assert merge is not None
        while merge.outcome is None:
            posted.get(timeout=30)()
        assert isinstance(merge.outcome, tuple)
        assert scan(store, merge.outcome[0]) == rows and len(rows) >= 300
        key = max(rows)
        again = WriteRequest(
            merge.outcome[0], [key], PUT, [b"twice"], token=(b"%016d" % (int(key[1:]) % 50), int(key[1:]))
        )
        assert commit_write(store, again).applied and store.get(merge.outcome[0], key) == rows[key]
    finally:
        store.close()
    assert verify_store(OsVfs(), str(tmp_path / "store")).problems == []


# --- tokens ---


def with_token(store: Store, tablet: int, keys: list[bytes], number: int, **more: object) -> WriteRequest:
    write = WriteRequest(
        tablet, keys, PUT, [b"%d" % number] * len(keys), token=(LANE, number), want_existed=True, **more
    )  # type: ignore[arg-type]
    return commit_write(store, write)


def left_and_right_keys(*, by_token: bool) -> tuple[list[bytes], list[bytes]]:
    keys = [b"k%03d" % n for n in range(40, 80)]
    is_right = sides(by_token=by_token)
    return [key for key in keys if not is_right(key)], [key for key in keys if is_right(key)]


@pytest.mark.parametrize("by_token", [False, True])
def test_of_a_lane_that_both_have_the_higher_number_wins_and_tells_of_its_own_keys(by_token: bool) -> None:
    store, left, right, _ = two(CrashVfs(), 1, by_token=by_token)
    low, high = left_and_right_keys(by_token=by_token)
    with_token(store, right, high[:2], 8)
    made = with_token(store, left, low[:3], 9)
    number = merged_of(store, left, right, by_token=by_token)
    store.tablets.drop(left)
    store.tablets.drop(right)
    again = with_token(store, number, low[:3], 9)
    assert (again.version, again.existed, again.applied) == (made.version, made.existed, True)
    assert isinstance(with_token(store, number, high[:2], 8).error, InvalidArgument)
    mixed = with_token(store, number, low[:3] + high[:1], 9)
    assert mixed.applied and store.get(number, high[0]) == b"9"
    other_part = with_token(store, number, high[3:5], 9)  # never made: it must not pass for the first part
    assert other_part.applied and store.get_versioned(number, high[3])[1] > made.version  # type: ignore[index]
    assert store.get(number, high[3]) == b"9"
    for keys, before in ((low[:3], made), (high[3:5], other_part)):
        held = [store.get_versioned(number, key) for key in keys]
        again = with_token(store, number, keys, 9)
        assert again.applied and again.existed == before.existed
        assert [store.get_versioned(number, key) for key in keys] == held
    assert with_token(store, number, high[7:8], 9).applied and store.get(number, high[7]) == b"9"
    assert with_token(store, number, [low[0], high[0]], 10).applied
    assert isinstance(with_token(store, number, low[:3], 9).error, InvalidArgument)


@pytest.mark.parametrize("by_token", [False, True])
def test_two_parts_of_one_request_are_told_again_together(by_token: bool) -> None:
    store, left, right, _ = two(CrashVfs(), 2, by_token=by_token)
    low, high = left_and_right_keys(by_token=by_token)
    commit(store, left, [(low[0], b"there"), (low[1], None)])
    commit(store, right, [(high[0], None), (high[1], b"there")])
    parts = with_token(store, left, low[:2], 3), with_token(store, right, high[:2], 3)
    assert parts[0].existed == [True, False] and parts[1].existed == [False, True]
    number = merged_of(store, left, right, by_token=by_token)
    store.tablets.drop(left)
    store.tablets.drop(right)
    keys = [low[1], high[1], low[0], high[0]]
    again = with_token(store, number, keys, 3)
    assert again.applied and again.existed == [False, True, True, False]
    assert store.get_versioned(number, low[0]) == (b"3", parts[0].version)
    # and once more after a split of what was merged, and another merge
    store.tablets.fence(number)
    store.freezer.flush()
    halves = kept_split(store, number, by_token=by_token)
    store.tablets.drop(number)
    assert with_token(store, halves[1], high[:2], 3).existed == [False, True]
    number = merged_of(store, *halves, by_token=by_token)
    assert with_token(store, number, keys, 3).existed == [False, True, True, False]


@pytest.mark.parametrize("by_token", [False, True])
def test_records_do_not_grow_when_a_tablet_is_split_and_merged_again_and_again(by_token: bool) -> None:
    store, tablet, _ = filled(CrashVfs())
    keys = [KEY, b"k061", KEY]
    before = with_token(store, tablet, keys, 3)
    sizes = []
    for _ in range(4):
        halves = kept_split(store, tablet, by_token=by_token)
        store.tablets.drop(tablet)
        tablet = merged_of(store, *halves, by_token=by_token)
        for half in halves:
            store.tablets.drop(half)
        records = store._tablets[tablet].records
        assert records is not None
        sizes.append(len(records.get(LANE) or b""))
    assert 0 < sizes[0] == sizes[-1], sizes
    again = with_token(store, tablet, keys, 3)
    assert (again.version, again.existed) == (before.version, before.existed)


@pytest.mark.parametrize("by_token", [False, True])
def test_a_key_that_a_write_names_several_times_keeps_its_outcomes_through_a_merge(by_token: bool) -> None:
    store, left, right, _ = two(CrashVfs(), 2, by_token=by_token)
    low, high = left_and_right_keys(by_token=by_token)
    commit(store, left, [(low[0], None), (low[1], b"there")])
    commit(store, right, [(high[0], None)])
    assert with_token(store, left, [low[0], low[1], low[0]], 3).existed == [False, True, True]
    assert with_token(store, right, [high[0], high[0]], 3).existed == [False, True]
    number = merged_of(store, left, right, by_token=by_token)
    again = with_token(store, number, [high[0], low[0], low[1], low[0], high[0]], 3)
    assert again.existed == [False, False, True, True, True]


@pytest.mark.parametrize("by_token", [False, True])
def test_a_part_that_was_refused_is_refused_again(by_token: bool) -> None:
    store, left, right, _ = two(CrashVfs(), 3, by_token=by_token)
    low, high = left_and_right_keys(by_token=by_token)
    refused = with_token(store, left, low[:1], 3, conditions=[(low[0], 1)], again=True)
    assert isinstance(refused.error, ConditionFailed)
    made = with_token(store, right, high[:1], 4)
    number = merged_of(store, left, right, by_token=by_token)
    assert with_token(store, number, high[:1], 4).version == made.version
    store.tablets.drop(number)
    store.splitter.lift_fence(left)
    store.splitter.lift_fence(right)
    refused = with_token(store, left, low[:1], 4, conditions=[(low[0], 1)], again=True)
    number = merged_of(store, left, right, by_token=by_token)
    again = with_token(store, number, [low[0], high[0]], 4, again=True)
    assert isinstance(again.error, ConditionFailed)


@pytest.mark.parametrize("which", [0, 1])
def test_only_one_of_both_has_records(which: int) -> None:
    store, left, right, _ = two(CrashVfs(), 4, by_token=False)
    keys = left_and_right_keys(by_token=False)
    made = with_token(store, (left, right)[which], keys[which][:2], 3)
    number = merged_of(store, left, right, by_token=False)
    store.tablets.drop(left)
    store.tablets.drop(right)
    assert with_token(store, number, keys[which][:2], 3).version == made.version
    assert with_token(store, number, keys[1 - which][:2], 3).version > made.version


def records_of(store: Store, tablet: int) -> dict[bytes, bytes]:
    records = store._tablets[tablet].records
    found = {} if records is None else {lane: records.get(lane) for lane in LANES}
    return {lane: record for lane, record in found.items() if record is not None}


def written_by_lanes(store: Store, sides: Sequence[tuple[int, list[bytes]]], chance: random.Random) -> None:
    """A few requests with tokens, each to one side or to both: new ones, parts, repetitions, some refused."""
    for _ in range(chance.randrange(6)):
        lane, number = chance.choice(LANES), chance.randrange(1, 12)
        for tablet, keys in chance.sample(sides, chance.randrange(1, 3)):
            some = chance.sample(keys, chance.randrange(1, 4))
            more = {"conditions": [(some[0], 1)]} if chance.random() < 0.2 else {}
            write = WriteRequest(
                tablet, some, PUT, [b"%d" % number] * len(some), token=(lane, number), again=True, want_existed=True
            )
            commit_write(store, replace(write, **more) if more else write)


@pytest.mark.parametrize(
    ("by_token", "seed", "limit"),
    combinations(
        (False, True),
        range(6),
        (0, 10_000),
        default=[(False, 0, 0), (True, 3, 10_000)],
    ),
)
def test_records_united_in_passes_while_lanes_go_on_are_those_united_once_at_the_end(
    by_token: bool, seed: int, limit: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(uniting, "SESSIONS_MAX", limit)
    store, left, right, _ = two(CrashVfs(), seed, by_token=by_token)
    keys, chance, bound = left_and_right_keys(by_token=by_token), random.Random(seed), boundary(by_token=by_token)
    for turn in range(3):  # from the second on both sides know the same writes
        store.close()
        store, runner = paused_store(store.catalog._vfs, DEEP)  # type: ignore[arg-type]
        sides = [(left, keys[0]), (right, keys[1])]
        for _ in range(3 * turn):
            written_by_lanes(store, sides, chance)
        merge = store.splitter.merge(left, right, bound, b"merged")
        while merge.outcome is None:
            written_by_lanes(store, sides, chance)
            if chance.random() < 0.2:
                tablets = [store._tablets[number].records for number in (left, right)]
                store.request_compaction([records.number for records in tablets if records is not None])
            if runner.waiting:
                runner.run_next()
        assert isinstance(merge.outcome, tuple), merge.outcome
        runner.run_all()
        below, above = records_of(store, left), records_of(store, right)
        once = {
            lane: united([side[lane] for side in (below, above) if lane in side])
            for lane in below.keys() | above.keys()
        }
        merged = merge.outcome[0]
        assert records_of(store, merged) == once and (once or not turn)
        store.tablets.drop(left)
        store.tablets.drop(right)
        store.request_compaction()
        runner.run_all()
        assert records_of(store, merged) == once
        store.close()
        store = open_store(store.catalog._vfs, DEEP)
        store.tablets.fence(merged)
        store.freezer.flush()
        left, right = kept_split(store, merged, by_token=by_token)
        store.tablets.drop(merged)
    assert table_paths(store.catalog._vfs) == {f"{STORE}/tables/{name}" for name in store.catalog.state.table_names()}  # type: ignore[arg-type]


@pytest.mark.parametrize("by_token", [False, True])
def test_neither_records_nor_files_grow_with_splits_and_merges(by_token: bool) -> None:
    vfs = CrashVfs()
    store = open_store(vfs)
    tablet = store.tablets.create(b"t")
    commit_write(store, WriteRequest(tablet, [b"a", b"z"], PUT, [b"v"] * 2, token=(LANES[0], 1)))
    before = records_of(store, tablet)
    for _ in range(3):
        left, right = kept_split(store, tablet, by_token=by_token)
        merged = merged_of(store, left, right, by_token=by_token)
        for number in (tablet, left, right):
            store.tablets.drop(number)
        tablet = merged
        assert records_of(store, tablet) == before
        assert table_paths(vfs) == {f"{STORE}/tables/{name}" for name in store.catalog.state.table_names()}


def test_the_last_pass_unites_only_lanes_written_to_since_the_one_before() -> None:
    store, left, right, _ = two(CrashVfs(), 1, by_token=False)
    low, high = left_and_right_keys(by_token=False)
    for n in range(300):
        for tablet, key in ((left, low[0]), (right, high[0])):
            commit_write(store, WriteRequest(tablet, [key], PUT, [b"v"], token=(b"%016d" % n, 1)))
    store.close()
    store, runner = paused_store(store.catalog._vfs, DEEP)  # type: ignore[arg-type]
    merge = store.splitter.merge(left, right, KEY, b"merged")
    jobs: list[tuple[bool, int]] = []
    while merge.outcome is None:
        job = runner.waiting[0][0]
        if isinstance(job, DedupeMergeJob):
            rows = sum(table.meta.count for run in job.left + job.right for table in run)
            jobs.append((store.tablets.is_fenced(left), rows))
            assert commit_write(store, WriteRequest(left, [low[0]], PUT, [b"v"], token=(b"%016d" % 7, 2))).applied == (
                not jobs[-1][0]
            )
        runner.run_next()
    assert isinstance(merge.outcome, tuple)
    assert [(fenced, rows >= 600) for fenced, rows in jobs] == [(False, True), (True, False)] and jobs[1][1] == 1


def test_a_deleted_key_stays_deleted_when_the_first_pieces_of_a_merged_tablet_are_compacted() -> None:
    """One file then has a piece on both sides, with an older file between them."""
    store = open_store(CrashVfs(), replace(TINY, l0_compaction_trigger=3))
    tablet = store.tablets.create(b"t")
    commit(store, tablet, [(b"k070", b"old")])
    store.freezer.flush()
    commit(store, tablet, [(b"k010", b"v"), (b"k070", None)])
    left, right = kept_split(store, tablet, by_token=False)
    merged = merged_of(store, left, right, by_token=False)
    for _ in range(3):
        commit(store, merged, [(b"k020", b"v")])
        store.freezer.flush()
        assert scan(store, merged) == {b"k010": b"v", b"k020": b"v"}
    assert store.compactor.compactions > 0
    store.close()
