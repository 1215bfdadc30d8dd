"""A queue: rows are added at its end and taken from its front, which stays as quick to find as it was."""

import random
from collections.abc import Iterable
from dataclasses import replace

import pytest

from shardkv_node.engine.embedded.fast_path import FastPutPath
from shardkv_node.engine.options import Options
from shardkv_node.engine.readable_store import ReadableStore
from shardkv_node.engine.store import Store
from shardkv_node.engine.tablets import empty_ranges
from tests.cases import combinations, examples, long_only
from tests.node.engine.crash_vfs import CrashVfs
from tests.node.engine.store_driver import TINY, commit, open_store, plain_writes

ROOMY = replace(TINY, memtable_bytes_max=1 << 20)


@pytest.mark.long
def test_the_front_of_a_queue_is_found_without_a_walk_over_what_was_taken() -> None:
    store = open_store(CrashVfs(), ROOMY)
    tablets = [store.tablets.create(b"%d" % number) for number in range(3)]
    examined = []
    for number in range(4000):
        commit(store, tablets[number % 3], [(b"job:%06d" % number, b"x")])
        if number >= 10:
            page = store.scan_page(tablets, b"job:", b"job;", limit=1)
            assert page.keys == [b"job:%06d" % (number - 10)]
            examined.append(page.examined)
            commit(store, tablets[(number - 10) % 3], [(page.keys[0], None)])
    assert max(examined[1000:]) <= 2 * max(examined[:200])


@pytest.mark.parametrize(("seed", "quick"), combinations(range(4), (False, True), default=[(1, True)]))
def test_scans_find_every_row_whatever_was_deleted_and_written_again(
    seed: int, quick: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(empty_ranges, "DEAD_ROWS_MIN", 1)
    chance = random.Random(seed)
    store = open_store(CrashVfs(), replace(TINY, durability="os") if quick else TINY)
    tablets = [store.tablets.create(b"%d" % number) for number in range(1 if quick else 3)]
    lane = FastPutPath(store, tablets[0]) if quick else None
    rows: dict[bytes, bytes] = {}

    def tablet_of(key: bytes) -> int:
        return tablets[key[-1] % len(tablets)]

    def put(store: Store, keys: list[bytes]) -> None:
        done = False
        if lane is not None:
            lane.grant()
            done = all(lane.put(key, b"v") for key in keys)
            lane.revoke()
        if not done:
            asked = [(tablet_of(key), [key], [b"v"]) for key in keys]
            store.writer.apply_group(store.writer.log_group([plain_writes(asked)]))
        rows.update(dict.fromkeys(keys, b"v"))

    for _ in range(examples(1500)):
        keys = [b"k%03d" % chance.randrange(300) for _ in range(chance.choice((1, 1, 4)))]
        if chance.random() < 0.4:
            put(store, keys)
        else:
            for key in sorted(rows)[: chance.choice((1, 20))] if chance.random() < 0.3 else keys:
                commit(store, tablet_of(key), [(key, None)])
                rows.pop(key, None)
        start = b"k%03d" % chance.choice((0, 0, chance.randrange(300)))
        page = store.scan_page(tablets, start, None, limit=3)
        left = sorted(key for key in rows if key >= start)
        assert page.keys == left[: len(page.keys)]
        assert len(page.keys) == min(3, len(left)) or page.frontier is not None
        stop = chance.choice((None, b"k300", b"k%03d" % chance.randrange(300)))
        page = store.scan_page(tablets, b"", stop, limit=3, reverse=True)
        assert page.keys == sorted((key for key in rows if stop is None or key < stop), reverse=True)[:3]


def test_a_long_walk_over_deleted_rows_is_made_once_whoever_writes_then() -> None:
    """The walk takes many pages, and the id of the write comes before all keys."""
    store = open_store(CrashVfs(), replace(ROOMY, memtable_bytes_max=64 << 20))
    tablet, keys = store.tablets.create(b"t"), [b"job:%06d" % number for number in range(60_000)]

    def examined() -> int:
        """Rows that a scan for the first row reads, in all its pages."""
        start, rows = b"", 0
        while True:
            page = store.scan_page([tablet], start, None, limit=1)
            rows += page.examined
            if page.keys:
                return rows
            assert page.frontier is not None
            start = page.frontier

    def put(number: int) -> None:
        asked = [(tablet, [b"job:9%05d" % number], [b"x"])]
        writes = plain_writes(asked, ids=[(bytes(16), number)])
        store.writer.apply_group(store.writer.log_group([writes]))

    commit(store, tablet, [(key, b"x") for key in keys])
    put(1)
    commit(store, tablet, [(key, None) for key in keys])
    assert examined() > 50_000
    for number in range(2, 5):
        put(number)
        assert examined() < 100


def examined_for(reads: ReadableStore, tablets: list[int], prefix: bytes, *, reverse: bool, limit: int = 1) -> int:
    page = reads.scan_page(tablets, prefix, prefix + b"\xff", limit=limit, reverse=reverse)
    assert len(page.keys) == limit
    return page.examined


@pytest.mark.parametrize("reverse", [False, *long_only(True)])
def test_a_thousand_heads_stay_quick_through_writes_a_flush_and_in_a_snapshot(reverse: bool) -> None:
    store = open_store(CrashVfs(), Options(workers=0, disk_reserve_bytes=0, scrub_bytes_per_s=0))
    tablet, queues = store.tablets.create(b"t"), [b"%04d:" % number for number in range(1000)]

    def write(numbers: Iterable[int], value: bytes | None) -> None:
        places = [999 - number if reverse else number for number in numbers]
        commit(store, tablet, [(b"%s%03d" % (queue, place), value) for queue in queues for place in places])

    def most_examined(reads: ReadableStore = store) -> int:
        return max(examined_for(reads, [tablet], queue, reverse=reverse) for queue in queues)

    write(range(20, 60), b"job")
    write(range(20, 50), None)
    assert most_examined() > 30
    write([50], None)
    write([60], b"job")
    assert most_examined() <= 4
    snapshot = store.snapshot([tablet])
    write([0], b"urgent")
    assert most_examined(snapshot) <= 4
    write([0], None)
    most_examined()
    store.freezer.flush()
    assert most_examined() <= 4


@pytest.mark.parametrize("reverse", [False, True])
def test_deleted_rows_behind_a_job_that_stays_are_skipped_too(reverse: bool) -> None:
    store = open_store(CrashVfs(), ROOMY)
    tablet, keys = store.tablets.create(b"t"), [b"job:%04d" % number for number in range(1000)]
    commit(store, tablet, [(key, b"x" if key in (keys[0], keys[-1]) else None) for key in keys])
    assert examined_for(store, [tablet], b"job:", reverse=reverse, limit=2) == 1000
    assert examined_for(store, [tablet], b"job:", reverse=reverse, limit=2) < 10


def test_ranges_do_not_multiply_with_writes_and_unused_ones_are_forgotten() -> None:
    ranges = empty_ranges.EmptyRanges()
    ranges.note(b"a", b"c")
    ranges.note(b"x", b"y")
    ranges.written([b"b%03d" % number for number in range(100)])
    assert len(ranges) == 3
    assert (ranges.first_after(b"a"), ranges.last_before(b"c")) == (b"b000", b"b099\0")
    ranges.forget_unused()
    assert ranges.first_after(b"x") == b"y"
    ranges.forget_unused()
    assert (ranges.first_after(b"a"), ranges.first_after(b"x")) == (b"a", b"y")
