"""A damaged or slow shard holds up only its own writes, whatever else it shares with the others of its node."""

import asyncio
import errno
import os
from dataclasses import replace

import pytest

from shardkv.errors import Corruption, Overloaded, StorageError
from shardkv.limits import MIB, Limits
from shardkv_node.engine.files import filenames
from shardkv_node.engine.files.vfs import storage_error
from shardkv_node.engine.rows.columns import DELETE, PUT
from shardkv_node.engine.writes.history import History, HistoryWrite
from shardkv_node.engine.writes.write_request import PlainWrites, WriteRequest
from shardkv_node.writes import write_queue
from shardkv_node.writes.queued_write import QueuedWrite
from tests.node.committer_world import new_world, turn
from tests.node.engine.crash_vfs import CrashVfs
from tests.node.engine.held_work import paused_store
from tests.node.engine.store_driver import STORE, TINY, commit, commit_write, open_store
from tests.worlds.waiting import async_until

OPTIONS = replace(TINY, memtable_bytes_max=MIB, l0_compaction_trigger=3, l0_slow_tables=4, l0_stall_tables=6)
SESSION = b"s" * 16


def damaged_store(*, is_hidden=False):
    """Return a store, a tablet whose only table cannot be read, and a healthy tablet."""
    vfs = CrashVfs()
    store = open_store(vfs, OPTIONS)
    damaged, healthy = store.tablets.create(b"damaged"), store.tablets.create(b"healthy")
    commit_write(store, WriteRequest(damaged, [b"a", b"z"], PUT, [b"1", b"2"], token=(SESSION, 1)))
    store.freezer.flush()
    store.close()
    store = open_store(vfs, OPTIONS)  # with empty caches
    [[meta]] = store.catalog.levels_of(store.tablets.find(damaged).records.number if is_hidden else damaged)
    vfs.files[filenames.table_path(STORE, meta.file_name)].data[3] ^= 1
    return store, damaged, healthy


def in_one_group(store, *writes):
    store.writer.apply_group(store.writer.log_group(writes))


@pytest.mark.parametrize("fault", ["wrong byte", "bad sector"])
def test_only_a_tablet_that_cannot_be_compacted_refuses_writes(fault, monkeypatch):
    store, damaged, healthy = damaged_store()
    if fault == "bad sector":
        install = store.compactor._install

        def fail_to_read(number, task, outcome):
            if isinstance(outcome, Corruption):
                outcome = storage_error("read", outcome.detail["path"], OSError(errno.EIO, "Input/output error"))
            install(number, task, outcome)

        monkeypatch.setattr(store.compactor, "_install", fail_to_read)
    errors = []
    for number in range(3 * OPTIONS.l0_stall_tables):
        own, other = (WriteRequest(each, [b"b", b"y"], PUT, [b"%d" % number] * 2) for each in (damaged, healthy))
        assert store.admission.refusal() is None and not store.admission.stalled_for_all
        assert not store.admission.held_tablets()
        in_one_group(store, own, other)
        assert other.applied
        errors.append(own.error)
        store.freezer.flush()
    assert errors[0] is None and "compaction keeps failing" in errors[-1].message
    assert store.catalog.level0_files[damaged] == OPTIONS.l0_stall_tables
    assert store.catalog.level0_files[healthy] < OPTIONS.l0_compaction_trigger
    last_step = WriteRequest(damaged, [b"b"], DELETE, [b""], uses_reserve=True)
    in_one_group(store, last_step)
    assert last_step.applied, "other shards wait for the end of a commit"
    store.tablets.drop(damaged)
    assert not store.admission.damage_refusals() and store.health.background is None
    store.close()


NEEDS_OF_THE_DAMAGED_ROW = {
    "condition": {"conditions": [(b"a", 1)]},
    "increment": {"add": 1, "want_existed": True},
    "existence": {"want_existed": True},
}


@pytest.mark.parametrize("need", NEEDS_OF_THE_DAMAGED_ROW)
def test_a_write_that_reads_a_damaged_row_fails_alone(need):
    store, damaged, healthy = damaged_store()
    keys = [b"new", b"a"] if need == "existence" else [b"a"]
    reading = WriteRequest(damaged, keys, PUT, [b""] * len(keys), **NEEDS_OF_THE_DAMAGED_ROW[need])
    beside = WriteRequest(damaged, [b"new"], PUT, [b"v"], conditions=[(b"new", 0)])
    other = WriteRequest(healthy, [b"a"], PUT, [b"v"])
    commit(store, damaged, [(b"new", None)])
    in_one_group(store, reading, beside, other)
    assert isinstance(reading.error, Corruption) and not reading.applied
    assert beside.applied and other.applied
    store.close()


def test_a_write_whose_id_is_in_a_damaged_table_fails_alone():
    store, damaged, healthy = damaged_store(is_hidden=True)
    ended = []
    writes = PlainWrites([damaged, healthy], [b"k", b"k"], [b"v", b"v"], None, lambda _, one: ended.append(one))
    writes.sessions, writes.numbers = [SESSION, b"t" * 16], [2, 1]
    in_one_group(store, writes)
    assert [type(write.error) for write in ended] == [Corruption, type(None)]
    assert (store.get(damaged, b"k"), store.get(healthy, b"k")) == (None, b"v")
    store.close()


@pytest.mark.parametrize("row", ["ranges", "head"])
def test_a_write_whose_history_cannot_be_read_fails_alone(row, monkeypatch):
    store, damaged, healthy = damaged_store()
    store.writer.history.recorded[damaged] = History(1, (b"", None), store.tablets.find(damaged))
    commit_write(store, HistoryWrite(damaged, [], DELETE, [], hidden={}, record=[(b"", None, 10_000, 1 << 50)]))

    def fail(*_):
        raise StorageError("The table cannot be read.")

    monkeypatch.setattr(History, row, fail)
    own, other = (WriteRequest(each, [b"k"], PUT, [b"v"]) for each in (damaged, healthy))
    in_one_group(store, own, other)
    assert isinstance(own.error, StorageError) and other.applied
    assert store.tablets.find(damaged).active.get(b"k") is None
    store.close()


class OutpacedReplicas:
    """The learner of one tablet does not gain on the writers."""

    throttled = True

    def __init__(self, tablet):
        self.throttled_tablets = lambda: [tablet]

    def propose(self, tablets, rows, done):
        asyncio.get_running_loop().call_soon(done, set())


def hold_back(world, reason):
    """Make the writes to the world's tablet wait, and return what ends that."""
    store, tablet = world.store, world.tablet
    backpressure = store.admission.backpressure
    backpressure._monotonic = lambda: 0.0
    if reason == "split":
        backpressure.pause("split", 100, [tablet])
        return lambda: backpressure.end_pause("split")
    if reason == "learner":
        world.committer.replicas, world.committer.replicated = OutpacedReplicas(tablet), {tablet}
        return lambda: None
    if reason == "stall of its records":
        [tablet] = store.committed.hidden_tablets([tablet], create=True)
    files = store.options.l0_slow_tables if reason == "slowdown" else store.options.l0_stall_tables
    store.catalog._note_level0(tablet, files)
    backpressure.note_group(MIB if reason == "slowdown" else 0, files)
    return lambda: store.catalog._note_level0(tablet, 0)


@pytest.mark.parametrize("reason", ["stall", "stall of its records", "slowdown", "split", "learner"])
async def test_writes_pass_those_to_a_tablet_that_is_held_back(reason, monkeypatch):
    monkeypatch.setattr("shardkv_node.writes.committer.THROTTLE_S", 0.2)
    world = new_world("os")
    other, reached = world.store.tablets.create(b"other"), []
    release = hold_back(world, reason)
    world.put(b"first")
    world.committer.submit(QueuedWrite(WriteRequest(other, [b"other"], PUT, [b""], done=world.ended.append)))
    world.put(b"second")
    world.committer.barrier(lambda: reached.append(len(world.ended)), other)
    world.committer.barrier(lambda: reached.append(len(world.ended)))
    await turn()
    world.committer.check_invariants()
    assert world.fates() == [(b"other", True)] and reached == [1]
    release()
    await async_until(lambda: world.committer.idle)
    assert world.fates() == [(b"other", True), (b"first", True), (b"second", True)] and reached == [1, 3]


async def test_a_stalled_tablet_cannot_fill_the_connections_that_others_need(monkeypatch):
    monkeypatch.setattr(write_queue, "STALLED_AFTER_S", 0.01)
    world = new_world("os", Limits(requests_in_flight_max=16))
    hold_back(world, "stall")
    writes = [world.put(b"%d" % number) for number in range(10)]
    await async_until(lambda: len(world.ended) == 6)
    assert [isinstance(write.error, Overloaded) for write in writes] == [False] * 4 + [True] * 6


async def test_only_the_bytes_for_a_tablet_that_is_behind_delay_its_writers():
    world = new_world("os")
    store, other = world.store, world.store.tablets.create(b"other")
    store.catalog._note_level0(world.tablet, store.options.l0_slow_tables)
    commit(store, other, [(b"large", bytes(MIB))])
    assert not store.admission.backpressure.slowed_s
    commit(store, world.tablet, [(b"large", bytes(MIB))])
    assert store.admission.backpressure.slowed_s == pytest.approx(1 / 64, rel=0.01)


async def test_a_batch_is_charged_as_a_whole_although_only_a_part_of_it_waits():
    world = new_world("os")
    other, backpressure = world.store.tablets.create(b"other"), world.store.admission.backpressure
    hold_back(world, "slowdown")
    before_s, values = backpressure.slowed_s, [b"", bytes(MIB)]
    batch = PlainWrites([world.tablet, other], [b"a", b"b"], values, None, lambda _, one: world.ended.append(one))
    world.committer.submit(QueuedWrite(batch))
    await turn()
    assert world.fates() == [(b"b", True)]
    assert backpressure.slowed_s - before_s == pytest.approx(1 / 64, rel=0.01)


def test_a_quiet_tablet_is_compacted_before_a_busy_one_that_is_further_behind():
    store, runner = paused_store(CrashVfs(), replace(OPTIONS, table_bytes_max=MIB, frozen_memtables_max=9))
    busy, quiet = store.tablets.create(b"busy"), store.tablets.create(b"quiet")
    store.compactor.running = busy  # so that none starts
    for number in range(OPTIONS.l0_slow_tables):
        commit(store, busy, [(b"k", os.urandom(50_000))])
        if number:
            commit(store, quiet, [(b"k", b"v")])
        store.freezer.flush()
        runner.run_all()
    store.compactor.running = 0
    store.compactor.start_due()
    assert store.compactor.running == quiet
    runner.run_all()
    assert not store.catalog.behind
    store.close()
