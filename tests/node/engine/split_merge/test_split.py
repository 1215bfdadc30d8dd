"""Splits of a tablet: at a key with shared files, at a hash token with rewritten ones; the fence; what survives."""

import queue
import random
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from shardkv.errors import InvalidArgument, ShardUnavailable, StorageError, StorePoisoned
from shardkv.topology.tokens import hash_token
from shardkv_node.engine.compaction.job import CompactionJob
from shardkv_node.engine.files.vfs import OsVfs
from shardkv_node.engine.log.syncer import InlineSyncer
from shardkv_node.engine.rows.columns import PUT, PUT_EXPIRING
from shardkv_node.engine.split_merge import rewrite
from shardkv_node.engine.store import Store
from shardkv_node.engine.tools.verify import verify_store
from shardkv_node.engine.writes.write_request import WriteRequest
from tests.cases import combinations
from tests.node.engine.crash_vfs import CrashVfs, keep_everything, keep_nothing
from tests.node.engine.held_work import HeldSyncer, paused_store
from tests.node.engine.split_merge.tablets import DEEP, LABELS, filled, lead_rounds, table_paths, versions
from tests.node.engine.store_driver import STORE, TINY, Rows, commit, commit_write, open_store, scan
from tests.node.engine.table_builders import check_levels

MIDDLE = 1 << 63


@pytest.mark.parametrize("at_key", [b"k060", b"k0605", b"", b"a", b"z", b"k000", b"k119\0"])
def test_a_split_at_a_key_gives_each_half_its_rows_with_their_versions_and_writes_no_table(at_key: bytes) -> None:
    vfs = CrashVfs()
    store, whole, rows = filled(vfs)
    before, files = versions(store, whole, rows), table_paths(vfs)
    store.close()
    store = open_store(vfs, DEEP)
    left, right = store.splitter.split_at_key(whole, at_key, LABELS)
    assert store.tablets.labels == {left: b"left", right: b"right"} and whole < left < right
    below = {key: value for key, value in rows.items() if key < at_key}
    above = {key: value for key, value in rows.items() if key >= at_key}

    def check(store: Store) -> None:
        assert scan(store, left) == below and scan(store, right) == above
        assert versions(store, left, below) | versions(store, right, above) == before
        assert not any(versions(store, left, above).values()) and not any(versions(store, right, below).values())
        with pytest.raises(InvalidArgument, match=f"no tablet {whole}"):
            store.get(whole, b"k001")

    check(store)
    assert table_paths(vfs) == files
    check(open_store(vfs.crash(keep_nothing), DEEP))
    store.close()
    check(open_store(vfs, DEEP))


def test_versions_rise_across_both_kinds_of_split_and_a_restart() -> None:
    vfs = CrashVfs()
    store, whole, _ = filled(vfs)
    newest = commit(store, whole, [(b"k", b"v")]).version
    store.freezer.flush()
    left, right = store.splitter.split_at_key(whole, b"k060", LABELS)
    versions = [newest, *(commit(store, half, [(b"k", b"v")]).version for half in (left, right))]
    split = store.splitter.split(right, MIDDLE, LABELS)
    assert isinstance(split.outcome, tuple)
    versions += [commit(store, half, [(b"k", b"v")]).version for half in split.outcome]
    store.close()
    store = open_store(vfs, DEEP)
    halves = (left, *split.outcome)
    versions += [commit(store, half, [(b"k", b"w")]).version for half in halves]
    assert versions == sorted(set(versions))


def test_a_split_at_a_key_waits_until_everything_is_in_tables() -> None:
    store, runner = paused_store(CrashVfs(), replace(TINY, memtable_bytes_max=1 << 20))
    tablet = store.tablets.create(b"whole")
    commit(store, tablet, [(b"a", b"1"), (b"b", b"2")])
    assert not store.tablets.in_tables(tablet)
    with pytest.raises(ShardUnavailable, match="in no table yet"):
        store.splitter.split_at_key(tablet, b"b", LABELS)
    store.tablets.fence(tablet)
    store.freezer.flush()
    assert not store.tablets.in_tables(tablet)
    with pytest.raises(ShardUnavailable):
        store.splitter.split_at_key(tablet, b"b", LABELS)
    runner.run_all()
    assert store.tablets.in_tables(tablet)
    left, right = store.splitter.split_at_key(tablet, b"b", LABELS)
    assert scan(store, left) == {b"a": b"1"} and scan(store, right) == {b"b": b"2"}
    commit(store, left, [(b"a", b"3")])  # the halves are not fenced


def test_a_fenced_tablet_refuses_writes_with_a_retriable_error_and_no_other_does() -> None:
    store = open_store(CrashVfs())
    fenced, other = store.tablets.create(b"fenced"), store.tablets.create(b"other")
    before = WriteRequest(fenced, [b"k"], PUT, [b"logged before"])
    group = store.writer.log_group([before])
    store.tablets.fence(fenced)
    store.writer.apply_group(group)
    assert before.applied and store.get(fenced, b"k") == b"logged before"
    refused, taken = WriteRequest(fenced, [b"k"], PUT, [b"2"]), WriteRequest(other, [b"k"], PUT, [b"2"])
    store.writer.apply_group(store.writer.log_group([refused, taken]))
    assert isinstance(refused.error, ShardUnavailable) and refused.error.retriable and taken.applied
    assert store.get(fenced, b"k") == b"logged before"
    store.splitter.lift_fence(fenced)
    assert commit(store, fenced, [(b"k", b"3")]).applied


def test_a_file_stays_until_the_last_half_that_shares_it_is_gone() -> None:
    vfs = CrashVfs()
    store, whole, rows = filled(vfs)
    files = table_paths(vfs)
    left, right = store.splitter.split_at_key(whole, b"k060", LABELS)
    below = {key: value for key, value in rows.items() if key < b"k060"}
    store.tablets.drop(right)
    assert scan(store, left) == below
    left, right = store.splitter.split_at_key(left, b"k030", LABELS)
    store.tablets.drop(left)
    assert scan(store, right) == {key: value for key, value in below.items() if key >= b"k030"}
    assert scan(open_store(vfs.crash(keep_everything), DEEP), right) == scan(store, right)
    assert verify_store(vfs, STORE).problems == []
    store.request_compaction()
    assert not files & table_paths(vfs)
    assert scan(store, right) == {key: value for key, value in below.items() if key >= b"k030"}
    store.tablets.drop(right)
    assert not table_paths(vfs)


def test_a_compaction_of_a_half_rewrites_what_its_clip_lets_through_and_leaves_the_other_alone() -> None:
    vfs = CrashVfs()
    store, whole, rows = filled(vfs)
    files = table_paths(vfs)
    left, right = store.splitter.split_at_key(whole, b"k060", LABELS)
    others = store.catalog.state.tablets[right].levels
    store.request_compaction([left])
    assert {key for key in rows if key < b"k060"} == scan(store, left).keys()
    assert store.catalog.state.tablets[right].levels == others and any(
        meta.clipped for level in others for meta in level
    )
    metas = [meta for level in store.catalog.state.tablets[left].levels for meta in level]
    assert sum(meta.count for meta in metas) == len(scan(store, left)) and not any(meta.clipped for meta in metas)
    assert files & table_paths(vfs)  # what the other half still uses
    assert scan(store, right) == {key: value for key, value in rows.items() if key >= b"k060"}


def test_a_snapshot_of_the_whole_outlives_its_split_in_every_way() -> None:
    vfs = CrashVfs()
    store, whole, rows = filled(vfs)
    other = store.snapshot([whole])
    split = store.splitter.split(whole, MIDDLE, LABELS)
    assert isinstance(split.outcome, tuple)
    for half in split.outcome:
        store.tablets.drop(half)
    assert other.scan_page([whole], b"", None).keys == list(rows)
    other.close()
    assert not table_paths(vfs)


def test_a_split_at_a_token_sends_each_key_where_the_topology_does() -> None:
    vfs = CrashVfs()
    store, whole, rows = filled(vfs)
    commit(store, whole, [(b"%d{tag}" % n, b"v") for n in range(20)])
    rows |= {b"%d{tag}" % n: b"v" for n in range(20)}
    before = versions(store, whole, rows)
    split = store.splitter.split(whole, MIDDLE, LABELS)
    assert isinstance(split.outcome, tuple)
    left, right = split.outcome
    assert store.tablets.labels == {left: b"left", right: b"right"}
    below = {key: value for key, value in sorted(rows.items()) if hash_token(key) < MIDDLE}
    above = {key: value for key, value in sorted(rows.items()) if hash_token(key) >= MIDDLE}

    def check(store: Store) -> None:
        assert scan(store, left) == below and scan(store, right) == above
        assert versions(store, left, below) | versions(store, right, above) == before

    check(store)
    metas = [meta for half in split.outcome for level in store.catalog.state.tablets[half].levels for meta in level]
    assert {meta.file_name for meta in metas} == {path.rsplit("/")[-1] for path in table_paths(vfs)}
    assert {meta.tablet for meta in metas} == {left, right} and not any(meta.tombstones for meta in metas)
    check(open_store(vfs.crash(keep_nothing), DEEP))


@pytest.mark.parametrize("token", [0, 1 << 64])
def test_a_split_at_the_end_of_the_tokens_leaves_one_half_empty(token: int) -> None:
    store, whole, rows = filled(CrashVfs())
    split = store.splitter.split(whole, token, LABELS)
    assert isinstance(split.outcome, tuple)
    assert [scan(store, half) for half in split.outcome] == ([rows, {}] if token else [{}, rows])
    with pytest.raises(InvalidArgument, match="hash token"):
        store.splitter.split(split.outcome[0], -1, LABELS)


def test_an_empty_tablet_is_split_both_ways() -> None:
    store = open_store(CrashVfs())
    left, right = store.splitter.split_at_key(store.tablets.create(b"whole"), b"m", LABELS)
    split = store.splitter.split(right, MIDDLE, LABELS)
    assert isinstance(split.outcome, tuple) and len(store.tablets.labels) == 3
    assert all(scan(store, number) == {} for number in (left, *split.outcome))


@pytest.mark.parametrize("seed", combinations(range(12), default=[(1,)]))
def test_a_tablet_is_read_and_written_while_it_is_split_at_a_token_and_nothing_is_lost(seed: int) -> None:
    vfs = CrashVfs()
    store, whole, rows = filled(vfs)
    other = store.tablets.create(b"other")
    store, runner = paused_store(vfs.crash(keep_everything), DEEP)
    group = store.writer.log_group([WriteRequest(whole, [b"k500"], PUT, [b"in flight when it began"])])
    split = store.splitter.split(whole, MIDDLE, LABELS)
    store.writer.apply_group(group)
    rows[b"k500"] = b"in flight when it began"
    chance, taken, refused, newest = random.Random(seed), 0, 0, 0
    while split.outcome is None:
        for _ in range(chance.randrange(12)):
            key = b"k%03d" % chance.randrange(140)
            value = None if chance.random() < 0.4 else b"%d" % taken
            write = commit(store, whole, [(key, value)])
            if write.error is not None:
                assert isinstance(write.error, ShardUnavailable)
                refused += 1
                continue
            taken, newest = taken + 1, write.version
            rows.pop(key, None)
            if value is not None:
                rows[key] = value
        assert commit(store, other, [(b"k", b"%d" % taken)]).applied
        rows = dict(sorted(rows.items()))
        assert scan(store, whole) == rows
        with pytest.raises(InvalidArgument, match="being split"):
            store.splitter.lift_fence(whole)
        with pytest.raises(InvalidArgument, match="being split"):
            store.splitter.split_at_key(whole, b"m", LABELS)
        before = versions(store, whole, rows)
        if chance.random() < 0.2 and len(store.flusher.frozen) < DEEP.frozen_memtables_max:
            store.freezer.flush()
        if runner.waiting:
            runner.run_next()
    assert taken > 10
    assert isinstance(split.outcome, tuple)
    left, right = split.outcome
    assert scan(store, left) == {key: value for key, value in rows.items() if hash_token(key) < MIDDLE}
    assert scan(store, right) == {key: value for key, value in rows.items() if hash_token(key) >= MIDDLE}
    halves = [right if hash_token(key) >= MIDDLE else left for key in rows]
    assert {key: store.get_versioned(half, key) for key, half in zip(rows, halves, strict=True)} == before
    assert all(commit(store, half, [(b"k", b"v")]).version > newest for half in split.outcome)
    runner.run_all()
    named = {f"{STORE}/tables/{name}" for name in store.catalog.state.table_names()}
    assert table_paths(store.catalog._vfs) == named


def test_a_split_at_a_token_takes_writes_until_its_last_stretch() -> None:
    store, whole, _ = filled(vfs := CrashVfs())
    store.close()
    store, runner = paused_store(
        vfs, replace(DEEP, memtable_bytes_max=1 << 20, l0_compaction_trigger=11, l0_stall_tables=12)
    )
    split = store.splitter.split(whole, MIDDLE, LABELS)
    outcomes = []
    while split.outcome is None:
        outcomes.append(commit(store, whole, [(b"k%d" % len(outcomes), b"v")]).applied)
        runner.run_next()
    parts, last_stretch = outcomes.count(True), outcomes.count(False)
    assert outcomes == [True] * parts + [False] * last_stretch
    assert parts > 2 and 0 < last_stretch <= 3  # at its end, a flush and the rewriting of what that made


def test_a_split_at_a_token_catches_up_with_a_writer_that_is_fast_at_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rewrite, "FENCE_BYTES", 2000)
    options = replace(DEEP, memtable_bytes_max=2000, l0_stall_tables=99, l0_slow_tables=99)
    vfs = CrashVfs()
    store, whole, rows = filled(vfs, options, writes=400)
    store.close()
    store, runner = paused_store(vfs, options)
    chance = random.Random(9)
    split = store.splitter.split(whole, MIDDLE, LABELS, waits=True)
    stages: list[int] = []
    while split.outcome is None:
        stages.append(split.round)
        for _ in range(max(0, 25 - len(stages) // 4)):
            if store.admission.stalled:
                break
            key, value = b"k%03d" % chance.randrange(140), chance.randbytes(90)
            if commit(store, whole, [(key, value)]).error is None:
                rows[key] = value
        lead_rounds(split, rewrite.ROUNDS_MAX)
        if runner.waiting:
            runner.run_next()
    assert isinstance(split.outcome, tuple)
    left, right = split.outcome
    assert all(store.catalog.levels_of(left)[2:]), "each round has a level, and one stays free"
    assert scan(store, left) | scan(store, right) == rows
    assert not check_levels(store.catalog.state.tablets[left].levels) + check_levels(
        store.catalog.state.tablets[right].levels
    )
    runner.run_all()
    assert scan(store, left) | scan(store, right) == rows


def test_a_tablet_that_was_fenced_before_its_split_stays_so_when_that_is_cancelled() -> None:
    store, runner = paused_store(CrashVfs())
    tablet = store.tablets.create(b"t")
    commit(store, tablet, [(b"k", b"v")])
    store.tablets.fence(tablet)
    split = store.splitter.split(tablet, MIDDLE, LABELS)
    split.cancel()
    again = store.splitter.split(tablet, MIDDLE, LABELS)
    again.cancel()
    assert isinstance(commit(store, tablet, [(b"k", b"w")]).error, ShardUnavailable)
    third = store.splitter.split(tablet, MIDDLE, LABELS)
    third.cancel()
    store.splitter.lift_fence(tablet)
    assert commit(store, tablet, [(b"k", b"w")]).applied
    fourth = store.splitter.split(tablet, MIDDLE, LABELS)
    runner.run_all()
    assert isinstance(fourth.outcome, tuple) and scan(store, fourth.outcome[hash_token(b"k") >= MIDDLE]) == {b"k": b"w"}


@pytest.mark.parametrize(
    ("end", "after_jobs"),
    combinations(
        ("cancel", "drop", "close", "failure"),
        (0, 1, 3),
        default=[("cancel", 0), ("cancel", 3), ("drop", 1), ("close", 3), ("failure", 0), ("failure", 3)],
    ),
)
def test_a_split_that_does_not_come_to_its_end_leaves_the_whole_and_no_file(end: str, after_jobs: int) -> None:
    vfs = CrashVfs()
    store, whole, rows = filled(vfs)
    store.close()
    store, runner = paused_store(vfs, DEEP)
    commit(store, whole, [(b"k000", b"in memory")])
    rows[b"k000"] = b"in memory"
    split = store.splitter.split(whole, MIDDLE, LABELS)
    for _ in range(after_jobs):
        runner.run_next()
    assert split.outcome is None
    if end == "cancel":
        split.cancel()
        assert isinstance(split.outcome, InvalidArgument)
    elif end == "drop":
        store.tablets.drop(whole)
        rows.clear()
        assert isinstance(split.outcome, InvalidArgument)
    elif end == "close":
        store.close()
        store, runner = paused_store(vfs, DEEP)
    else:
        while not isinstance(runner.waiting[0][0], CompactionJob) or runner.waiting[0][0].split is None:
            runner.run_next()
        vfs.fail_at(vfs.operations + 6)
        runner.run_next()
        assert isinstance(split.outcome, StorageError) and "Input/output error" in str(split.outcome)
        assert not store.health.poisoned
    runner.run_all()
    if end != "drop":
        assert scan(store, whole) == rows
        assert commit(store, whole, [(b"k001", b"on it goes")]).applied
        rows[b"k001"] = b"on it goes"
    store.freezer.flush()
    runner.run_all()
    named = {f"{STORE}/tables/{name}" for name in store.catalog.state.table_names()}
    assert table_paths(vfs) == named
    if end != "drop":
        assert scan(open_store(vfs.crash(keep_everything), DEEP), whole) == rows


def test_rows_that_ended_and_deletes_are_gone_after_a_split_at_a_token_and_times_to_live_are_kept() -> None:
    now = [1_000_000]
    store = Store.open(
        STORE, TINY, vfs=CrashVfs(), post=lambda call: call(), syncer=InlineSyncer(), now_ms=lambda: now[0]
    )
    whole = store.tablets.create(b"whole")
    commit_write(store, WriteRequest(whole, [b"ended"], PUT_EXPIRING, [b"v"], expiries=now[0] + 10))
    commit_write(store, WriteRequest(whole, [b"ends"], PUT_EXPIRING, [b"v"], expiries=now[0] + 100))
    store.freezer.flush()
    now[0] += 50
    split = store.splitter.split(whole, hash_token(b"ends") + 1, LABELS)
    assert isinstance(split.outcome, tuple)
    assert store.get(split.outcome[0], b"ends") == b"v" and store.tablets.size(split.outcome[0]).rows == 1
    assert scan(store, split.outcome[1]) == {}
    now[0] += 50
    assert store.get(split.outcome[0], b"ends") is None


@pytest.mark.parametrize("jobs", combinations(range(5), default=[(0,), (3,), (4,)]))
def test_a_split_ends_when_the_store_is_poisoned(jobs: int) -> None:
    vfs = CrashVfs()
    store, whole, rows = filled(vfs)
    store.close()
    store, runner = paused_store(vfs, replace(DEEP, memtable_bytes_max=1 << 20))
    other = store.tablets.create(b"other")
    split = store.splitter.split(whole, MIDDLE, LABELS)
    for _ in range(jobs):
        if commit(store, whole, [(b"k000", b"v")]).applied:
            rows[b"k000"] = b"v"
        runner.run_next()
    assert split.outcome is None
    vfs.fail_at(vfs.operations + 1)
    with pytest.raises(StorePoisoned):
        commit(store, other, [(b"k", b"v")])
    runner.run_all()
    store.tick()
    assert isinstance(split.outcome, StorageError) and scan(store, whole) == dict(sorted(rows.items()))
    store = open_store(vfs.crash(keep_everything), DEEP)
    assert scan(store, whole) == dict(sorted(rows.items())) and len(store.tablets.labels) == 2


@pytest.mark.long
def test_a_split_at_a_token_by_a_worker_process_on_a_real_disk(tmp_path: Path) -> None:
    posted: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
    store = Store.open(str(tmp_path / "store"), replace(DEEP, workers=1, durability="os"), post=posted.put)
    try:
        whole, rows, split = store.tablets.create(b"whole"), Rows(), None
        for number in range(5000):
            while store.admission.stalled or not posted.empty():
                posted.get(timeout=30)()
            if number == 300:
                split = store.splitter.split(whole, MIDDLE, LABELS)
            key, value = b"k%04d" % number, b"%d" % number * 9
            if (split and split.outcome) or commit(store, whole, [(key, value)]).error is not None:
                break  # its last stretch
            rows[key] = value
        assert split is not None
        while split.outcome is None:
            posted.get(timeout=30)()
        assert isinstance(split.outcome, tuple)
        left, right = (scan(store, half) for half in split.outcome)
        assert left | right == rows and len(rows) > 300
        assert all(hash_token(key) < MIDDLE for key in left) and all(hash_token(key) >= MIDDLE for key in right)
    finally:
        store.close()
    assert verify_store(OsVfs(), str(tmp_path / "store")).problems == []


def test_a_split_goes_on_by_itself_when_its_flush_had_to_wait_for_a_sync() -> None:
    syncer = HeldSyncer()
    options = replace(TINY, durability="os", memtable_bytes_max=1 << 20)
    store = Store.open(STORE, options, vfs=CrashVfs(), post=lambda call: call(), syncer=syncer)
    whole = store.tablets.create(b"whole")
    commit(store, whole, [(b"k", b"v")])
    split = store.splitter.split(whole, MIDDLE, LABELS)
    assert split.outcome is None
    syncer.run()
    assert isinstance(split.outcome, tuple)
