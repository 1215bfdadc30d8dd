"""On a node, background work comes in short steps, also with many tablets and rows.

The work of a step is the number of functions that it calls, so a busy machine changes no result.
"""

import random
import sys
from collections import deque
from dataclasses import replace

import pytest

from shardkv_node.engine.compaction import flusher
from shardkv_node.engine.rows.columns import PUT
from shardkv_node.engine.writes.write_request import WriteRequest
from tests.node.engine.compaction.world import OPTIONS, World
from tests.node.engine.held_work import PausedRunner
from tests.node.engine.store_driver import commit, open_store, scan

CALLS_MAX = 6000
"""A call takes about half a microsecond, with the work around it."""
MANY = [60, pytest.param(160, marks=pytest.mark.long)]
"""Tablets. A freeze is one step for all of them, and reaches the limit at 180."""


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


def test_the_samples_of_dead_rows():
    world, chance = SteppedWorld(2), random.Random(1)
    for _ in range(3):
        world.write([b"%04d" % number for number in range(300)], chance.randbytes(1000))
        world.run(world.store.freezer.flush)
    for _ in range(20):
        world.write([b"never idle"])
        world.rest(1)
    assert len(world.store.catalog.files) == 2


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
