"""On a node, background work comes in short steps, also with many tablets and rows.

The work of a step is the number of functions that it calls, so a busy machine changes no result.
"""

import random
import sys
from collections import deque
from dataclasses import replace
from math import inf

import pytest

from shardkv_node.engine import freezer
from shardkv_node.engine.compaction import flusher
from shardkv_node.engine.rows.columns import PUT, PUT_EXPIRING
from shardkv_node.engine.tables.read_counts import BYTES_READ
from shardkv_node.engine.tablets.dead_rows import sample_at
from shardkv_node.engine.tablets.live_rows import LiveRows
from shardkv_node.engine.writes.write_request import WriteRequest
from tests.node.engine.compaction.world import NOW_MS, OPTIONS, World
from tests.node.engine.held_work import PausedRunner
from tests.node.engine.store_driver import commit, commit_write, open_store, scan

CALLS_MAX = 6000
"""A call takes about half a microsecond, with the work around it."""
MANY = [60, pytest.param(160, marks=pytest.mark.long)]
"""Tablets."""


class SteppedWorld(World):
    """A store as a node runs it. The jobs of workers are not counted, but the handling of their results is."""

    def __init__(self, tablets: int) -> None:
        super().__init__(replace(OPTIONS, memtable_bytes_max=64 << 20))
        self.waiting = deque()
        self.store.jobs.later = self.waiting.append
        self.store.jobs.runner = self.runner = PausedRunner(self.vfs)
        self.runner._post = self.waiting.append
        self.store._background.submit = self._submit_task
        self.tablets = [self.tablet, *(self.store.tablets.create(b"%d" % number) for number in range(1, tablets))]

    def _submit_task(self, step) -> None:
        """A node runs these in a thread, but each step holds the interpreter."""
        self.waiting.append(lambda: step() and self._submit_task(step))

    def write(self, keys, value=b"value") -> None:
        writes = [WriteRequest(tablet, keys, PUT, [value] * len(keys)) for tablet in self.tablets]
        self.store.writer.apply_group(self.store.writer.log_group(writes))

    def step(self, work):
        calls = 0

        def count(frame, event, argument):
            nonlocal calls
            calls += event in ("call", "c_call")

        before = sys.getprofile()
        sys.setprofile(count)
        try:
            result = work()
        finally:
            sys.setprofile(before)
        assert calls <= CALLS_MAX, work
        return result

    def run(self, work) -> None:
        """Do the work, and all that follows from it."""
        self.step(work)
        while self.waiting or self.runner.waiting:
            self.step(self.waiting.popleft()) if self.waiting else self.runner.run_next()

    def rest(self, seconds: int) -> None:
        for _ in range(seconds):
            self.passed_s += 1
            self.run(self.store.tick)

    def begin_install(self) -> None:
        """Flush, up to the first step that installs tables."""
        self.store.freezer.flush()
        while self.waiting:
            self.waiting.popleft()()
        self.runner.run_all()
        self.waiting.popleft()()


@pytest.mark.parametrize("tablets", MANY)
def test_flushes_and_the_moves_of_their_tables(tablets):
    world = SteppedWorld(tablets)
    world.store.compactor._picker = picker = world.store.compactor._picker.__replace__(one_codec=True)
    for number in range(picker.l0_trigger):
        world.write([b"%d" % number])
        world.run(world.store.freezer.flush)
    assert world.store.compactor.moves >= tablets and not world.store.catalog.most_level0_tables
    assert all(len(scan(world.store, tablet)) == picker.l0_trigger for tablet in world.tablets)


@pytest.mark.parametrize("tablets", MANY)
def test_compactions_of_all_tablets(tablets):
    world = SteppedWorld(tablets)
    for _ in range(2):
        world.write([b"key"])
        world.run(world.store.freezer.flush)
    for _ in range(2):  # the second time, there is nothing to do
        world.run(world.store.request_compaction)
        assert world.store.maintenance.idle and len(world.store.catalog.files) == tablets


def test_a_freeze_of_many_tablets():
    world = SteppedWorld(400)
    world.write([b"key"])
    world.step(world.store.freezer.flush)
    while not world.store.flusher.frozen:
        assert world.store.admission.stalled and not world.store.maintenance.flushed
        world.step(world.waiting.popleft())
    assert [*world.store.flusher.frozen[0].memtables] == world.tablets and not world.store.admission.stalled


def test_a_split_flushes_its_tablet_between_the_steps_of_a_freeze(monkeypatch):
    monkeypatch.setattr(freezer, "FROZEN_TABLETS_MAX", 1)
    world = SteppedWorld(2)
    world.write([b"a", b"z"])
    split = world.store.splitter.split(world.tablet, b"m", (b"left", b"right"), keep_whole=True)
    world.store.freezer.flush()
    later_steps, world.waiting = world.waiting, deque()
    world.runner._post = lambda call: call()
    world.runner.run_all()
    assert world.store.groups.freezing and world.store.tablets.find(world.tablet).in_tables
    while later_steps or world.runner.waiting:
        later_steps.popleft()() if later_steps else world.runner.run_next()
    assert world.store.maintenance.flushed
    assert [[*scan(world.store, each)] for each in (*split.outcome, world.tablets[1])] == [[b"a"], [b"z"], [b"a", b"z"]]


def test_no_sample_reads_a_large_value():
    world, value = SteppedWorld(1), random.Random(1).randbytes(100_000)
    for keys, ttl_ms in ([b"expired", b"live", b"replaced"], 1000), ([b"live"], 9000), ([b"replaced"], 9000):
        values = [value] * len(keys)
        commit_write(world.store, WriteRequest(world.tablet, keys, PUT_EXPIRING, values, expiries=NOW_MS + ttl_ms))
        world.run(world.store.freezer.flush)
    tablet, counts = world.store.tablets.find(world.tablet), world.store.catalog.files.descriptors.counts
    before, sizes = counts[BYTES_READ], []
    for world.passed_s, live_rows in (0, 3), (2, 2):
        samples = [sample_at(tablet, (at + 0.5) / 5, is_shared=bool, bytes_max=inf) for at in range(5)]
        assert sum(not each.is_dead for each in samples) == live_rows
        rows = LiveRows(tablet)
        while not rows.is_current:
            rows.step(inf)
        sizes.append(round(rows.size().data_bytes / len(value)))
    assert sizes == [3, 2] and counts[BYTES_READ] - before < len(value)


def test_the_samples_of_dead_rows():
    world, chance = SteppedWorld(2), random.Random(1)
    for _ in range(3):
        world.write([b"%04d" % number for number in range(300)], chance.randbytes(1000))
        world.run(world.store.freezer.flush)
    for _ in range(20):
        world.write([b"never idle"])
        world.rest(1)
    assert len(world.store.catalog.files) == 2


def test_the_search_for_a_middle_key():
    world, chance = SteppedWorld(1), random.Random(1)
    for _ in range(3):
        world.write([chance.randbytes(8).hex().encode() for _ in range(300)], chance.randbytes(4000))
        world.run(world.store.freezer.flush)
    assert b"7" < world.step(lambda: world.store.tablets.middle_key(world.tablet)) < b"9"


def test_the_dump_for_a_move_or_backup():
    world = SteppedWorld(1)
    world.write([b"%05d" % number for number in range(10_000)])
    pin, rows, index = world.step(lambda: world.store.outgoing.pin_tablet(world.tablet)), 0, 0
    while (found := world.step(lambda index=index: pin.dump_slice(index))) is not None:
        rows, index = rows + len(found.rows.keys), index + 1
    world.step(pin.close)
    assert rows == 10_000


@pytest.mark.parametrize("at", [b"05000", 1 << 63])
def test_a_split(at):
    world = SteppedWorld(1)
    keys = [b"%05d" % number for number in range(10_000)]
    world.write(keys[::2])
    world.begin_install()
    world.write(keys[1::2])
    split = world.step(lambda: world.store.splitter.split(world.tablet, at, (b"left", b"right")))
    world.run(world.store.tick)
    assert sorted(key for half in split.outcome for key in scan(world.store, half)) == keys


def test_a_crash_between_the_steps_of_a_flush_loses_nothing():
    world = SteppedWorld(2 * flusher.INSTALLED_TABLETS_MAX)
    world.write([b"key"])
    world.begin_install()
    assert len(world.store.catalog.files) == flusher.INSTALLED_TABLETS_MAX
    store = open_store(world.vfs.crash(), OPTIONS)
    assert [scan(store, tablet) for tablet in world.tablets] == [{b"key": b"value"}] * len(world.tablets)


def test_tablets_change_between_the_steps_of_a_flush():
    world = SteppedWorld(3 * flusher.INSTALLED_TABLETS_MAX)
    world.write([b"key"])
    world.begin_install()
    first, *others, written, last = world.tablets
    world.store.tablets.drop(first)
    world.store.tablets.drop(last)
    commit(world.store, written, [(b"key", b"new")])
    world.run(world.store.tick)
    assert world.store.maintenance.flushed and len(world.vfs.list(f"{world.store.directory}/tables")) == len(others) + 1
    assert [scan(world.store, tablet)[b"key"] for tablet in (*others, written)] == [b"value"] * len(others) + [b"new"]


def test_a_table_that_is_damaged_before_its_step_is_written_again_from_memory():
    world = SteppedWorld(3 * flusher.INSTALLED_TABLETS_MAX)
    world.write([b"key"])
    world.begin_install()
    folder = f"{world.store.directory}/tables"
    world.vfs.replace(f"{folder}/{sorted(world.vfs.list(folder))[flusher.INSTALLED_TABLETS_MAX]}", b"damaged")
    while world.waiting:
        world.waiting.popleft()()
    assert world.store.maintenance.flushed and world.store.flusher.flushes_from_memory == 1
    assert len(world.vfs.list(folder)) == len(world.tablets)
    assert all(scan(world.store, tablet) == {b"key": b"value"} for tablet in world.tablets)
