"""A queue: rows are added at its end and taken from its front, which stays as quick to find as it was."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from shardkv_node.engine import readable_store
from shardkv_node.engine.embedded.fast_path import FastPutPath
from shardkv_node.engine.store import Store
from tests.cases import combinations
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


@pytest.mark.parametrize(("seed", "quick"), combinations(range(4), (False, True), default=[(1, True), (2, False)]))
def test_scans_find_every_row_whatever_was_deleted_and_written_again(
    seed: int, quick: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(readable_store, "DEAD_ROWS_MIN", 1)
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

    for _ in range(1500):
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
