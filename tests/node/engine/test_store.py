"""The store by hand: stages of a write, tablets, versions, stalls, refusals, damage met while running."""

import errno
import random
from dataclasses import replace

import pytest

from shardkv.errors import ConfigError, DiskFull, InvalidArgument, StorageError, StoreClosed, StoreLocked, StorePoisoned
from shardkv_node.engine.files.vfs import storage_error
from shardkv_node.engine.log.syncer import InlineSyncer
from shardkv_node.engine.memtable.cells import LARGE_VALUE_BYTES
from shardkv_node.engine.rows.columns import DELETE, PUT, PUT_EXPIRING
from shardkv_node.engine.store import RECOVERED_SEGMENTS_MAX, Store
from shardkv_node.engine.tables.meta import TableMeta
from shardkv_node.engine.tables.reader import SSTable
from shardkv_node.engine.tools.compact import compact_store
from shardkv_node.engine.writes.write_request import WriteRequest
from tests.node.engine.crash_vfs import CrashVfs, keep_everything
from tests.node.engine.held_work import PausedRunner, paused_store
from tests.node.engine.store_driver import STORE, TINY, commit, open_store, plain_writes, scan

ROOMY = replace(TINY, memtable_bytes_max=1 << 20)


def put(tablet: int, key: bytes, value: bytes = b"v") -> WriteRequest:
    return WriteRequest(tablet, [key], PUT, [value])


def test_a_write_is_seen_only_after_it_was_applied() -> None:
    store = open_store(CrashVfs(), ROOMY)
    tablet = store.tablets.create(b"t")
    done: list[WriteRequest] = []
    write = WriteRequest(tablet, [b"k"], PUT, [b"v"], done=done.append)
    group = store.writer.log_group([write])
    assert store.get(tablet, b"k") is None and not done and not write.applied
    with pytest.raises(RuntimeError, match="in flight"):
        store.writer.log_group([put(tablet, b"x")])
    target = store.log.sync_target()
    target.sync()
    store.log.synced(target)
    store.writer.apply_group(group)
    assert store.get(tablet, b"k") == b"v" and done == [write] and write.applied


def test_existed_sees_what_is_applied_and_what_stands_earlier_in_the_group() -> None:
    store = open_store(CrashVfs(), ROOMY)
    one, two = store.tablets.create(b"one"), store.tablets.create(b"two")
    commit(store, one, [(b"a", b"1"), (b"b", b"1"), (b"b", None)])
    store.freezer.flush()
    first = WriteRequest(one, [b"a", b"b", b"c"], DELETE, [b""] * 3, want_existed=True)
    quiet = put(one, b"c")
    second = WriteRequest(one, [b"a", b"c", b"c"], bytes((PUT, DELETE, DELETE)), [b"2", b"", b""], want_existed=True)
    elsewhere = WriteRequest(two, [b"a"], DELETE, [b""], want_existed=True)
    group = store.writer.log_group([first, quiet, second, elsewhere])
    store.writer.apply_group(group)
    assert first.existed == [True, False, False]
    assert second.existed == [False, True, False]
    assert elsewhere.existed == [False]
    assert quiet.existed is None


@pytest.mark.parametrize("size", [1, LARGE_VALUE_BYTES + 1])
def test_rows_of_several_tablets_are_read_up_to_a_limit(size: int) -> None:
    """Small values are copied, large ones are not. Both come from memtables, from tables, or from neither."""
    store = open_store(CrashVfs(), replace(ROOMY, memtable_bytes_max=1 << 24))
    one, two = store.tablets.create(b"one"), store.tablets.create(b"two")
    values = {key: key * size for key in (b"a", b"b", b"c")}
    commit(store, one, [(b"a", values[b"a"]), (b"b", values[b"b"]), (b"gone", b"x" * size), (b"gone", None)])
    expiring = WriteRequest(one, [b"e"], PUT_EXPIRING, [b"e" * size], store.time_ms() + 3_600_000)
    store.writer.apply_group(store.writer.log_group([expiring]))
    tablets, keys = [one, two, one, one, one, two], [b"a", b"c", b"b", b"gone", b"e", b"none"]
    for _ in range(2):
        commit(store, two, [(b"c", values[b"c"])])
        found = store.get_rows(tablets, keys, bytes_max=10 * size)
        assert found == [values[b"a"], values[b"c"], values[b"b"], None, b"e" * size, None]
        assert store.get_rows(tablets, keys, bytes_max=2 * size) == found[:2]
        assert store.get_rows(tablets, keys, bytes_max=0) == found[:1]
        store.freezer.flush()


def test_versions_rise_and_the_term_rises_at_each_open() -> None:
    vfs = CrashVfs()
    store = open_store(vfs)
    tablet = store.tablets.create(b"t")
    versions = [commit(store, tablet, [(b"k", b"%d" % n)]).version for n in range(30)]
    assert versions == list(range(versions[0], versions[0] + 30))
    assert store.get_versioned(tablet, b"k") == (b"29", versions[-1])
    assert commit(store, tablet, [(b"k", None)]).version == versions[-1] + 1
    assert store.get_versioned(tablet, b"k") is None
    store.close()
    again = open_store(vfs)
    assert again.catalog.state.term == store.catalog.state.term + 1
    assert commit(again, tablet, [(b"k", b"new")]).version > again.catalog.state.term << 40 > versions[-1] + 1
    again.freezer.flush()
    assert again.get_versioned(tablet, b"k") == (b"new", again.get_versioned(tablet, b"k")[1])  # type: ignore[index]


def test_a_write_to_a_tablet_that_does_not_exist_gets_its_own_error() -> None:
    store = open_store(CrashVfs(), ROOMY)
    tablet = store.tablets.create(b"t")
    done: list[WriteRequest] = []
    lost = WriteRequest(99, [b"k"], PUT, [b"v"], done=done.append)
    store.writer.apply_group(store.writer.log_group([lost, put(tablet, b"k")]))
    assert isinstance(lost.error, InvalidArgument) and done == [lost]
    assert store.get(tablet, b"k") == b"v"
    with pytest.raises(InvalidArgument, match="no tablet 99"):
        store.get(99, b"k")


def test_a_dropped_tablet_never_comes_back() -> None:
    vfs = CrashVfs()
    store = open_store(vfs)
    keep, drop = store.tablets.create(b"keep"), store.tablets.create(b"drop")
    for number in range(30):
        commit(store, keep, [(b"k%d" % number, b"v")])
        commit(store, drop, [(b"k%d" % number, b"v" * 30)])
    files = len(vfs.files)
    store.tablets.drop(drop)
    assert store.tablets.labels == {keep: b"keep"} and len(vfs.files) < files
    again = store.tablets.create(b"drop")
    assert again > drop and scan(store, again) == {}
    commit(store, again, [(b"new", b"life")])
    survivor = open_store(vfs.crash(keep_everything))
    assert survivor.tablets.labels == {keep: b"keep", again: b"drop"}
    assert scan(survivor, again) == {b"new": b"life"} and len(scan(survivor, keep)) == 30
    store.freezer.flush()
    store.close()
    store = open_store(vfs)
    assert scan(store, again) == {b"new": b"life"} and len(scan(store, keep)) == 30


def test_one_scan_merges_several_tablets() -> None:
    store = open_store(CrashVfs())
    tablets = [store.tablets.create(b"%d" % n) for n in range(3)]
    for number in range(90):
        commit(store, tablets[number % 3], [(b"k%02d" % number, b"%d" % number)])
    page = store.scan_page(tablets, b"k10", b"k80", limit=50)
    assert page.keys == [b"k%02d" % n for n in range(10, 60)] and page.frontier is not None
    page = store.scan_page(tablets, b"k10", b"k20", reverse=True, keys_only=True)
    assert page.keys == [b"k%02d" % n for n in range(19, 9, -1)] and page.values == [] and page.frontier is None


def test_the_first_scan_of_many_rows_gets_ready_in_steps() -> None:
    store = open_store(CrashVfs(), replace(TINY, memtable_bytes_max=1 << 24))
    tablet = store.tablets.create(b"t")
    keys = [b"%05d" % (n * 7919 % 30_011) for n in range(30_011)]
    commit(store, tablet, [(key, key) for key in keys])
    steps = 1
    while not store.ready_to_scan([tablet]):
        steps += 1
    assert steps >= 30_011 // 4096
    assert store.scan_page([tablet], b"", None, limit=3).keys == sorted(keys)[:3]
    commit(store, tablet, [(b"new", b"1")])
    assert store.ready_to_scan([tablet])


def test_deletes_above_older_levels_survive_every_compaction() -> None:
    store = open_store(CrashVfs(), TINY)
    tablet = store.tablets.create(b"t")
    chance = random.Random(1)
    for number in range(150):
        commit(store, tablet, [(b"k%03d" % number, chance.randbytes(100))])
    store.freezer.flush()
    stats = store.stats()
    assert sum(stats[name] for name in stats if name[-7:] == "_tables" and name > "level2") > 4  # the puts lie deep
    work = stats["compactions"] + stats["moves"]
    for number in range(150):
        commit(store, tablet, [(b"k%03d" % number, None)])
        assert store.get(tablet, b"k%03d" % number) is None
        if number % 30 == 29:
            store.freezer.flush()
            assert len(scan(store, tablet)) == 149 - number
    assert store.stats()["compactions"] + store.stats()["moves"] > work
    store.freezer.flush()
    store.request_compaction()
    stats = store.stats()
    assert scan(store, tablet) == {} and sum(stats[name] for name in stats if name.endswith("_tables")) == 0


def test_a_store_stalls_when_flushes_are_behind_and_goes_on_after_them() -> None:
    store, runner = paused_store(CrashVfs())
    tablet = store.tablets.create(b"t")
    progress: list[int] = []
    store.maintenance.on_progress = lambda: progress.append(1)
    written = 0
    while not store.admission.stalled:
        commit(store, tablet, [(b"k%04d" % written, b"v" * 50)])
        written += 1
        assert written < 1000
    assert store.stats()["frozen_memtables"] == TINY.frozen_memtables_max
    assert len(scan(store, tablet)) == written  # reads go on
    runner.run_all()
    assert progress and not store.admission.stalled and store.stats()["frozen_memtables"] == 0
    assert len(scan(store, tablet)) == written
    commit(store, tablet, [(b"more", b"v")])


def test_a_segment_damaged_while_the_memtable_lives_is_flushed_from_memory() -> None:
    vfs = CrashVfs()
    store, runner = paused_store(vfs, ROOMY)
    tablet = store.tablets.create(b"t")
    for number in range(50):
        commit(store, tablet, [(b"k%02d" % (number % 30), b"%d" % number)])
    commit(store, tablet, [(b"k00", None)])
    before = scan(store, tablet)
    store.freezer.flush()
    path = next(path for path in sorted(vfs.files) if path.endswith(".wal"))
    data = bytearray(vfs.files[path].data)
    data[len(data) // 2] ^= 1
    vfs.replace(path, bytes(data))
    runner.run_all()
    assert store.stats()["flushes_from_memory"] == 1 and store.stats()["level0_tables"] >= 1
    assert scan(store, tablet) == before
    store.close()
    assert scan(open_store(vfs, ROOMY), tablet) == before


def test_writes_are_refused_below_the_disk_reserve_and_resume_by_themselves() -> None:
    vfs, now = CrashVfs(), [100.0]
    options = replace(ROOMY, disk_reserve_bytes=1000)
    store = Store.open(
        STORE, options, vfs=vfs, post=lambda call: call(), syncer=InlineSyncer(), monotonic=lambda: now[0]
    )
    tablet = store.tablets.create(b"t")
    commit(store, tablet, [(b"k", b"v")])
    vfs.free = 999
    now[0] += 1
    assert isinstance(store.admission.refusal(), DiskFull)
    with pytest.raises(DiskFull, match="999 bytes free"):
        commit(store, tablet, [(b"k", b"w")])
    assert store.get(tablet, b"k") == b"v"
    vfs.free = 1001
    now[0] += 1
    assert store.admission.refusal() is None
    commit(store, tablet, [(b"k", b"w")])


def test_deletes_work_on_a_full_disk_and_make_room() -> None:
    vfs, now = CrashVfs(), [100.0]
    size = 4_000_000
    vfs.free_bytes = lambda _: size - sum(len(file.data) for file in vfs.files.values())  # type: ignore[method-assign]
    options = replace(ROOMY, disk_reserve_bytes=size // 2)
    store = Store.open(
        STORE, options, vfs=vfs, post=lambda call: call(), syncer=InlineSyncer(), monotonic=lambda: now[0]
    )
    tablet = store.tablets.create(b"t")

    def fill() -> int:
        for count in range(100):
            now[0] += 1
            try:
                commit(store, tablet, [(b"k%03d" % count, random.Random(count).randbytes(50_000))])
            except DiskFull:
                return count
        raise AssertionError("never full")

    count = fill()
    last = b"k%03d" % (count - 1)
    ended: list[WriteRequest] = []
    delete = WriteRequest(tablet, [last], DELETE, [b""], done=ended.append)
    puts = [replace(put(tablet, key), done=ended.append) for key in (b"x", b"y")]
    together = plain_writes([(tablet, [b"z"], [b"v"])], alone=ended.append)
    store.writer.apply_group(store.writer.log_group([puts[0], delete, together, puts[1]]))
    assert sorted((write.keys[0], type(write.error)) for write in ended) == [
        (last, type(None)),
        *((key, DiskFull) for key in (b"x", b"y", b"z")),
    ]
    assert store.get(tablet, last) is None and store.get(tablet, b"x") is None
    commit(store, tablet, [(b"k%03d" % number, None) for number in range(count)])
    for _ in range(3):
        now[0] += 1
        store.tick()
    now[0] += 1
    assert store.admission.refusal() is None, "what was deleted is gone from the disk, without a write more"
    assert fill() > count // 2
    vfs.free_bytes = lambda _: size // 20  # type: ignore[method-assign]
    now[0] += 1
    with pytest.raises(DiskFull, match="deletes too"):
        commit(store, tablet, [(b"k", None)])


@pytest.mark.parametrize("durability", ["always", "interval", "os"])
def test_each_durability_syncs_when_it_says(durability: str) -> None:
    vfs = CrashVfs()
    store = open_store(vfs, replace(ROOMY, durability=durability))
    tablet = store.tablets.create(b"t")
    vfs.journal.clear()
    commit(store, tablet, [(b"k", b"v")])
    synced = [line for line in vfs.journal if line.startswith("sync") and ".wal" in line]
    assert bool(synced) == (durability != "os")
    assert store.log.sync_due() is False


def test_a_failing_job_is_retried_and_the_writes_are_safe_meanwhile() -> None:
    vfs, now = CrashVfs(), [0.0]
    store = Store.open(STORE, ROOMY, vfs=vfs, post=lambda call: call(), syncer=InlineSyncer(), monotonic=lambda: now[0])
    tablet = store.tablets.create(b"t")
    commit(store, tablet, [(b"k", b"v")])
    freeze_operations = len(["sync", "create", "write", "sync", "rename", "sync the directory"])
    vfs.fail_at(vfs.operations + freeze_operations + 4)
    store.freezer.flush()
    stats = store.stats()
    assert stats["job_failures"] == 1 and stats["frozen_memtables"] == 1 and not stats["poisoned"]
    assert store.get(tablet, b"k") == b"v"
    commit(store, tablet, [(b"k2", b"v")])
    now[0] += 2
    commit(store, tablet, [(b"k3", b"v")])
    assert store.stats()["frozen_memtables"] == 0 and len(scan(store, tablet)) == 3


def test_a_compaction_that_succeeds_does_not_hide_that_flushes_fail() -> None:
    now = [0.0]
    store = Store.open(
        STORE, ROOMY, vfs=CrashVfs(), post=lambda call: call(), syncer=InlineSyncer(), monotonic=lambda: now[0]
    )
    tablet = store.tablets.create(b"t")
    runner = store.jobs.runner = PausedRunner(store.catalog._vfs)  # type: ignore[arg-type]
    for value in (b"1", b"2", b"3"):
        commit(store, tablet, [(b"k", value)])
        store.freezer.flush()
        if value < b"3":
            runner.run_next()
    compaction, flush = runner.waiting
    runner.waiting.clear()
    flush[1](StorageError("The disk will not."))  # type: ignore[operator]
    runner.waiting.append(compaction)
    runner.run_next()
    assert store.stats()["compactions"] == 1 and not runner.waiting, "a flush waits before it is tried again"
    assert store.health.background is not None
    now[0] += 2
    store.tick()
    runner.run_all()
    assert store.health.background is None and store.maintenance.idle
    assert store.get(tablet, b"k") == b"3"


def test_a_second_open_is_refused_and_the_lock_is_released_by_close_and_by_a_failed_open() -> None:
    vfs = CrashVfs()
    store = open_store(vfs)
    with pytest.raises(StoreLocked):
        open_store(vfs)
    store.close()
    store.close()
    with pytest.raises(StoreClosed):
        store.get(1, b"k")
    assert isinstance(store.admission.refusal(), StoreClosed)
    good = bytes(vfs.files[f"{STORE}/CURRENT"].data)
    vfs.replace(f"{STORE}/CURRENT", b"?")
    with pytest.raises(Exception, match="Damaged pointer"):
        open_store(vfs)
    vfs.replace(f"{STORE}/CURRENT", good)
    open_store(vfs).close()


def test_nothing_is_done_to_a_log_that_failed_in_a_close() -> None:
    vfs = CrashVfs()
    store = open_store(vfs, replace(ROOMY, durability="os"))
    tablet = store.tablets.create(b"t")
    commit(store, tablet, [(b"k", b"v")])
    vfs.fail_at(vfs.operations + 2)  # the mark behind the sync
    with pytest.raises(StorePoisoned):
        store.close()
    assert vfs.operations == vfs._fail_at
    assert scan(open_store(vfs), tablet) == {b"k": b"v"}


def test_a_poisoned_store_still_reads_and_says_what_to_do() -> None:
    vfs = CrashVfs()
    store = open_store(vfs, ROOMY)
    tablet = store.tablets.create(b"t")
    commit(store, tablet, [(b"k", b"v")])
    vfs.fail_at(vfs.operations + 1)
    for _ in range(2):
        with pytest.raises(StorePoisoned, match="open it again"):
            commit(store, tablet, [(b"k", b"w")])
    with pytest.raises(StorePoisoned):
        store.tablets.create(b"another")
    assert store.get(tablet, b"k") == b"v"
    store.close()


def test_a_store_that_a_full_disk_poisoned_says_one_thing_and_what_to_do() -> None:
    vfs = CrashVfs()
    store = open_store(vfs, ROOMY)
    full = storage_error("write", "store/wal/000001.wal", OSError(errno.ENOSPC, "No space left on device"))
    said = str(store.health.poison(full))
    assert "No space left on device" in said and "Free space on this disk first, then close it and open it" in said
    assert "until it is closed and opened again" in said and "by themselves" not in said
    store.close()


def test_restarts_without_writes_do_not_pile_up_segments() -> None:
    vfs = CrashVfs()
    store = open_store(vfs, ROOMY)
    tablet = store.tablets.create(b"t")
    commit(store, tablet, [(b"k", b"v")])
    for _ in range(40):
        store = open_store(vfs := vfs.crash(keep_everything), ROOMY)
    assert store.get(tablet, b"k") == b"v"
    assert len([path for path in vfs.files if path.endswith(".wal")]) < 12
    assert len([path for path in vfs.files if "MANIFEST" in path]) == 1


def test_a_store_can_be_compacted_after_many_crashes() -> None:
    vfs = CrashVfs()
    store = open_store(vfs, ROOMY)
    tablet = store.tablets.create(b"t")
    for number in range(RECOVERED_SEGMENTS_MAX):
        store = open_store(vfs := vfs.crash(keep_everything), ROOMY)
        commit(store, tablet, [(b"%02d" % number, b"v")])
    vfs = vfs.crash(keep_everything)
    compact_store(vfs, STORE, lambda written, before: None, ROOMY)
    assert len([path for path in vfs.files if path.endswith(".wal")]) == 1
    store = open_store(vfs, ROOMY)
    assert len(scan(store, tablet)) == RECOVERED_SEGMENTS_MAX
    assert store.recovery.rows_replayed == 0
    store.close()


def test_every_wrong_option_is_reported_at_once() -> None:
    with pytest.raises(ConfigError) as caught:
        open_store(CrashVfs(), replace(TINY, durability="never", memtable_bytes_max=5, workers=3))
    assert len(caught.value.problems) == 3
    with pytest.raises(ConfigError, match="l0_stall_tables"):
        replace(TINY, l0_stall_tables=2, l0_compaction_trigger=2).validate()


def test_the_log_clock_does_not_go_back_when_the_wall_clock_does() -> None:
    vfs = CrashVfs()

    def run(now_ms: int) -> int:
        store = Store.open(
            STORE, ROOMY, vfs=vfs, post=lambda call: call(), syncer=InlineSyncer(), now_ms=lambda: now_ms
        )
        tablet = next(iter(store.tablets.labels), 0) or store.tablets.create(b"t")
        commit(store, tablet, [(b"k", b"v")])
        reading = store.log.segment.hlc
        store.close()
        return reading

    readings = [run(5_000_000), run(4_000_000), run(4_500_000)]
    assert readings == sorted(set(readings))


def test_a_write_of_no_operations_is_nothing_the_next_open_stumbles_over() -> None:
    vfs = CrashVfs()
    store = open_store(vfs, ROOMY)
    tablet, other = store.tablets.create(b"t"), store.tablets.create(b"other")
    commit(store, tablet, [])
    commit(store, other, [(b"k", b"v")])
    store.freezer.flush()  # the segment with the empty write goes
    commit(store, tablet, [(b"k", b"v")])
    store.close()
    assert scan(open_store(vfs, ROOMY), tablet) == {b"k": b"v"}


def test_a_table_that_cannot_be_opened_after_its_job_leaves_no_file(monkeypatch: pytest.MonkeyPatch) -> None:
    vfs = CrashVfs()
    store = open_store(vfs, ROOMY)
    tablet = store.tablets.create(b"t")
    commit(store, tablet, [(b"k", b"v")])

    def fail(meta: TableMeta) -> SSTable:
        raise storage_error("open", meta.file_name, OSError(errno.EMFILE, "Too many open files"))

    with monkeypatch.context() as patched:
        patched.setattr(store.catalog.files, "open", fail)
        store.freezer.flush()
    assert store.stats()["job_failures"] == 1
    assert not [path for path in vfs.files if path.endswith(".sst")]
    assert scan(store, tablet) == {b"k": b"v"}
