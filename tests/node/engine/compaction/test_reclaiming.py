"""Dead rows leave the disk of a store that is never idle, and live ones are not rewritten for it."""

import random
from collections.abc import Callable, Iterable
from dataclasses import replace
from unittest.mock import Mock, patch

import pytest
from msgspec.structs import replace as changed

from shardkv.errors import Corruption
from shardkv_node.engine import reclaimer
from shardkv_node.engine.compaction.picker import pick_expired
from shardkv_node.engine.files import filenames
from shardkv_node.engine.rows.columns import PUT, PUT_EXPIRING
from shardkv_node.engine.tables.meta import TableMeta
from shardkv_node.engine.tablets import dead_rows
from shardkv_node.engine.writes.write_request import WriteRequest
from tests.node.engine.compaction.world import NOW_MS, OPTIONS, World
from tests.node.engine.store_driver import STORE, commit, commit_write, scan

KEYS = [b"k%04d" % number for number in range(300)]
HOUR_S = 3600


class BusyWorld(World):
    """Another tablet is written to before each tick."""

    def __init__(self, memtable_bytes: int = 1 << 20, **options: int) -> None:
        super().__init__(replace(OPTIONS, memtable_bytes_max=memtable_bytes, durability="os", **options))
        self.other = self.store.tablets.create(b"other")
        self.chance = random.Random(1)

    def work(self, seconds: int, step_s: int = 1) -> None:
        for _ in range(seconds // step_s):
            commit(self.store, self.other, [(b"alive", b"yes")])
            self.passed_s += step_s
            self.store.tick()

    def put(self, keys: Iterable[bytes], size: int = 1000, ttl_s: int = 0) -> None:
        keys = list(keys)
        values = [self.chance.randbytes(size) for _ in keys]
        kind, expiry_ms = (PUT_EXPIRING, self.store.time_ms() + 1000 * ttl_s) if ttl_s else (PUT, 0)
        commit_write(self.store, WriteRequest(self.tablet, keys, kind, values, expiries=expiry_ms))

    def delete(self, keys: Iterable[bytes]) -> None:
        commit(self.store, self.tablet, [(key, None) for key in keys])

    def compact(self) -> None:
        self.store.freezer.flush()
        self.store.request_compaction()

    def table_bytes(self, tablet: int = 0) -> int:
        return sum(meta.size for level in self.store.catalog.levels_of(tablet or self.tablet) for meta in level)


def test_expired_tables_are_dropped_unread_but_stay_for_a_snapshot() -> None:
    world = BusyWorld()
    world.put(KEYS, ttl_s=5)
    world.store.freezer.flush()
    snapshot = world.store.snapshot([world.tablet])
    world.work(4)
    assert world.table_bytes()
    world.work(3)
    assert not world.table_bytes()
    assert (world.store.compactor.drops, world.store.compactor.compactions) == (1, 0)
    assert None not in snapshot.get_many(world.tablet, KEYS)
    snapshot.close()
    assert not [path for path in world.vfs.files if path.endswith(".sst")]


def test_only_tables_that_hide_nothing_are_dropped() -> None:
    def table(first: bytes, last: bytes, last_expiry: int = NOW_MS, expiring: int = 8) -> TableMeta:
        return TableMeta(
            f"{first!r}{last!r}", 99, 0, 1, first, last, 1, 2, 10, 2, expiring, 99, last_expiry=last_expiry
        )

    def dropped(*levels: list[TableMeta]) -> list[TableMeta]:
        task = pick_expired(levels, NOW_MS)
        return [] if task is None else task.inputs

    dead, live = table(b"c", b"f"), table(b"f", b"k", NOW_MS + 1)
    assert dropped([live], [dead]) == dropped([dead, live]) == [dead]
    assert dropped([dead], [live]) == dropped([live, dead]) == []
    assert dropped([dead], [changed(live, start=b"g")]) == [dead]
    assert dropped([table(b"a", b"c")], [dead], [live]) == []
    assert len(dropped([table(b"a", b"c")], [dead])) == 2
    assert dropped([table(b"a", b"b", expiring=7)]) == [], "one row never expires"
    assert dropped([table(b"a", b"b", last_expiry=0)]) == [], "an earlier release wrote it"


@pytest.mark.parametrize("ttl_s", [20, 0], ids=["all expire", "some stay"])
def test_ascending_keys_with_a_ttl_level_off(ttl_s: int) -> None:
    world, sizes = BusyWorld(100_000), []
    for second in range(200):
        world.put([b"%04d:%d" % (second, number) for number in range(10)], size=2000, ttl_s=20)
        world.put([b"%04d" % second], size=1, ttl_s=ttl_s)
        world.work(1)
        sizes.append(world.table_bytes())
    assert max(sizes) < 3 * 20 * 20_000
    assert world.store.compactor.bytes_compacted < 2 * world.store.flusher.bytes_flushed


@pytest.mark.parametrize(
    "end",
    [BusyWorld.delete, lambda world, keys: world.put(keys, size=1), lambda world, keys: world.put(keys, 1, ttl_s=1)],
    ids=["deleted", "overwritten", "expired"],
)
def test_a_few_small_writes_in_the_memtable_free_the_large_values_that_they_hide(
    end: Callable[[BusyWorld, list[bytes]], None],
) -> None:
    world = BusyWorld()
    world.put(KEYS, size=10)
    world.put(KEYS[::30], size=50_000)
    world.compact()
    end(world, KEYS[::30])
    world.work(60)
    assert world.disk_bytes() < 50_000
    assert len(scan(world.store, world.tablet)) >= 290


def test_a_log_of_overwritten_rows_is_not_kept_until_the_memtable_is_full() -> None:
    world = BusyWorld()
    for _ in range(50):
        world.put(KEYS[:10])
    assert world.disk_bytes() > 500_000
    world.work(35)
    assert world.disk_bytes() < 50_000


def test_an_overload_postpones_that_flush_by_minutes() -> None:
    world = BusyWorld()
    world.store.reclaimer.is_overloaded = True
    for _ in range(50):
        world.put(KEYS[:10])
    world.work(120, step_s=30)
    assert world.disk_bytes() > 500_000
    world.work(600, step_s=30)
    assert world.disk_bytes() < 50_000


def test_a_small_node_takes_no_sample_beside_the_flush_of_a_huge_write(monkeypatch: pytest.MonkeyPatch) -> None:
    world = BusyWorld(100_000)
    world.store.admission.lone_flush_bytes = 150_000
    world.put(KEYS[:50])
    world.compact()
    monkeypatch.setattr(dead_rows, "RowSample", sample := Mock(wraps=dead_rows.RowSample))
    with patch.object(world.store.jobs.runner, "submit") as submit:
        world.put(KEYS[:1], size=200_000)
        for _ in range(30):
            world.passed_s += 1
            world.store.tick()
    assert not sample.called
    world.store.jobs.runner.submit(*submit.call_args.args)
    world.put(KEYS[:1])
    world.work(15)
    assert sample.called


def test_a_small_node_samples_no_huge_row_beside_a_job(monkeypatch: pytest.MonkeyPatch) -> None:
    world = BusyWorld()
    world.store.admission.lone_flush_bytes = 150_000
    world.put(KEYS[:1], size=200_000)
    world.compact()
    world.put(KEYS[:1], size=200_000)
    world.store.freezer.flush()
    monkeypatch.setattr(dead_rows, "RowSample", sample := Mock(wraps=dead_rows.RowSample))
    monkeypatch.setattr(reclaimer, "pick_expired", visit := Mock(wraps=pick_expired))
    with patch.object(world.store.jobs.runner, "submit") as submit:
        world.work(1)
        world.store.freezer.flush_soon()
        world.work(20)
        visit.reset_mock()
        world.work(reclaimer.JOB_WAITS_MAX)
    assert visit.called and not sample.called
    world.store.jobs.runner.submit(*submit.call_args.args)
    world.work(15)
    assert sample.called


def test_a_tablet_that_uses_up_the_waits_for_jobs_starves_no_later_one(monkeypatch: pytest.MonkeyPatch) -> None:
    world = BusyWorld()
    unlucky, later = world.tablet, world.store.tablets.create(b"later")
    for world.tablet in unlucky, later:
        world.put(KEYS)
        world.compact()
    for world.tablet in unlucky, later:
        world.delete(KEYS)
    world.store.freezer.flush()
    seconds_with_a_job = set()

    def sample_at(tablet, *arguments, **options):
        if tablet.number == unlucky:
            seconds_with_a_job.add(world.passed_s)
        if world.passed_s in seconds_with_a_job:
            raise dead_rows.BlockTooLarge
        return dead_rows.sample_at(tablet, *arguments, **options)

    monkeypatch.setattr(reclaimer, "sample_at", sample_at)
    world.work(120)
    assert world.table_bytes(unlucky)
    assert not world.table_bytes(later)


def test_a_half_of_a_split_frees_the_rows_of_the_other_once_that_has_left() -> None:
    world = BusyWorld()
    world.put(KEYS)
    world.compact()
    world.tablet, right = world.store.splitter.split_at_key(world.tablet, KEYS[60], (b"left", b"right"))
    world.work(30)
    assert world.table_bytes() > 300_000
    world.store.tablets.drop(right)
    world.work(HOUR_S + 120, step_s=30)
    assert world.table_bytes() < 70_000


def test_a_third_leaves_within_hours_and_a_single_row_within_a_week() -> None:
    world = BusyWorld()
    world.put(KEYS)
    world.compact()
    world.delete(KEYS[:110])
    world.work(2 * HOUR_S, step_s=60)
    rest = world.table_bytes()
    assert rest < 200_000
    world.delete(KEYS[-1:])
    world.work(7 * 24 * HOUR_S + 2 * HOUR_S, step_s=HOUR_S)
    assert world.table_bytes() < rest - 900


def test_only_the_files_with_dead_rows_are_rewritten_each_week() -> None:
    world, week_s = BusyWorld(table_bytes_max=50_000), 7 * 24 * HOUR_S

    def files() -> list[str]:
        return [meta.file_name for level in world.store.catalog.levels_of(world.tablet) for meta in level]

    world.put(KEYS, ttl_s=52 * week_s)
    world.put(KEYS[150:151], ttl_s=week_s + 4 * HOUR_S)
    world.compact()
    before = files()
    world.work(week_s + 2 * HOUR_S, step_s=2 * HOUR_S)
    assert files() == before and len(before) > 3
    world.work(week_s + 6 * HOUR_S, step_s=2 * HOUR_S)
    assert len({*before} - {*files()}) == 1
    assert sum(meta.count for level in world.store.catalog.levels_of(world.tablet) for meta in level) == len(KEYS) - 1


def test_live_rows_are_neither_rewritten_nor_sampled_again_and_again(monkeypatch: pytest.MonkeyPatch) -> None:
    world = BusyWorld()
    for part in range(3):
        world.put(KEYS[part::3], ttl_s=HOUR_S)
        world.store.freezer.flush()
    samples, sample_at = [], reclaimer.sample_at
    monkeypatch.setattr(reclaimer, "sample_at", lambda *args, **more: samples.append(1) or sample_at(*args, **more))
    world.work(100)
    assert len(samples) == reclaimer.FIRST_SAMPLES
    assert (world.store.compactor.compactions, world.store.flusher.flushes) == (0, 3)


def test_expired_write_ids_leave() -> None:
    world = BusyWorld()
    for number in range(20):
        write = WriteRequest(world.tablet, [b"key"], PUT, [b"value"])
        write.token = (b"%16d" % number, 1)
        commit_write(world.store, write)
    records = world.store.catalog.tablets[world.tablet].records
    world.work(2 * HOUR_S, step_s=600)
    assert world.table_bytes(records.number)
    world.work(24 * HOUR_S, step_s=HOUR_S)
    assert not world.table_bytes(records.number)


def test_damage_in_a_sample_is_reported_and_the_other_tablets_are_still_visited() -> None:
    world = BusyWorld()
    world.put(KEYS, ttl_s=HOUR_S)
    commit_write(world.store, WriteRequest(world.other, [b"key"], PUT_EXPIRING, [b""], expiries=NOW_MS + 20_000))
    world.store.freezer.flush()
    [[meta]] = world.store.catalog.levels_of(world.tablet)
    world.vfs.files[filenames.table_path(STORE, meta.file_name)].data[:200_000] = bytes(200_000)
    world.work(25)
    assert world.store.damaged_tablets() == {world.tablet}
    assert not world.table_bytes(world.other)


def test_a_damaged_tablet_holds_up_no_other_merge_and_is_rarely_tried_again() -> None:
    world = BusyWorld()
    world.put(KEYS, ttl_s=HOUR_S)
    world.store.freezer.flush()
    damaged, world.tablet = world.tablet, world.store.tablets.create(b"healthy")
    [[meta]] = world.store.catalog.levels_of(damaged)
    file = world.vfs.files[filenames.table_path(STORE, meta.file_name)]
    file.data[100_000] ^= 1
    world.store.request_compaction([damaged])
    world.put(KEYS[::10])
    world.put(set(KEYS).difference(KEYS[::10]), ttl_s=20)
    world.store.freezer.flush()
    world.work(120)
    assert world.table_bytes() < 40_000
    assert world.store.damaged_tablets() == {damaged}
    assert isinstance(world.store.health.background, Corruption)
    assert world.store.health.job_failures < 8

    file.data[100_000] ^= 1
    world.work(10 * 60, step_s=10)
    assert not world.store.compactor.full and world.store.health.background is None
