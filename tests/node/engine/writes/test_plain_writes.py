"""Plain puts that go through the store together do what the same puts do one by one."""

import random
from contextlib import closing
from dataclasses import replace

import pytest

from shardkv.errors import ShardUnavailable
from shardkv_node.engine.memtable import memtable as memtable_module
from shardkv_node.engine.rows.columns import DELETE, PUT
from shardkv_node.engine.store import Store
from shardkv_node.engine.writes.write_request import PlainWrites, WriteGroup, WriteRequest
from tests.cases import combinations
from tests.node.engine.crash_vfs import CrashVfs, keep_everything
from tests.node.engine.store_driver import TINY, commit, open_store, plain_writes, scan, sync_group

ROOMY = replace(TINY, memtable_bytes_max=1 << 20)

Put = tuple[int, list[bytes], list[bytes]]
"""A request: tablet, keys, values."""


class Told:
    """Puts, and what is told of them: all together, or one by one."""

    def __init__(self, asked: list[Put]) -> None:
        self.together: list[PlainWrites] = []
        self.alone: list[WriteRequest] = []
        self.puts = plain_writes(asked, done=self.together.append, alone=self.alone.append)


def singles(asked: list[Put]) -> list[WriteRequest]:
    return plain_writes(asked).apart()


def put(tablet: int, key: bytes, value: bytes) -> Put:
    return tablet, [key], [value]


def through(store: Store, writes: list[WriteRequest | PlainWrites]) -> WriteGroup:
    group = store.writer.log_group(writes)
    sync_group(store, lambda error: None)
    store.writer.apply_group(group)
    return group


def random_puts(chance: random.Random, tablets: int) -> list[Put]:
    asked = []
    for _ in range(20):
        count = chance.choice((1, 1, 1, 2, 5))
        keys = [b"k%02d" % chance.randrange(40) for _ in range(count)]
        asked.append((chance.randint(1, tablets), keys, [b"v" * chance.randrange(50) for _ in keys]))
    return asked


def state(store: Store, tablets: int) -> list[object]:
    return [
        [(key, store.get_versioned(number, key)) for key in scan(store, number)] for number in range(1, tablets + 1)
    ]


@pytest.mark.parametrize(
    ("tablets", "options", "part_rows"),
    combinations((1, 5), (TINY, ROOMY), (7, 160_000), default=[(5, TINY, 160_000), (1, ROOMY, 7)]),
)
def test_together_and_alone_leave_the_same_behind(
    options: object, tablets: int, part_rows: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(memtable_module, "PART_ROWS", part_rows)
    chance = random.Random(7)
    disks = CrashVfs(), CrashVfs()
    together, alone = (open_store(vfs, options) for vfs in disks)  # type: ignore[arg-type]
    for number in range(1, tablets + 1):
        assert together.tablets.create(b"%d" % number) == alone.tablets.create(b"%d" % number) == number
    for step in range(40):
        asked = random_puts(chance, tablets)
        told = Told(asked)
        through(together, [told.puts])
        writes = singles(asked)
        through(alone, [*writes])
        assert told.together == [told.puts] and not told.alone
        assert [*told.puts.versions] == [write.version for write in writes]
        if step % 10 == 0:
            assert state(together, tablets) == state(alone, tablets)
        for store in (together, alone):
            commit(store, 1, [(b"k07", None)])
            store.get(1, asked[0][1][0])
    assert state(together, tablets) == state(alone, tablets)
    assert together.stats()["writes"] == alone.stats()["writes"]
    opened = open_store(disks[0].crash(keep_everything), options)  # type: ignore[arg-type]
    assert state(opened, tablets) == state(alone, tablets)


def test_the_memory_they_take_is_counted() -> None:
    store, other = open_store(CrashVfs(), ROOMY), open_store(CrashVfs(), ROOMY)
    asked = [put(1, b"%d" % number, b"v" * 100) for number in range(50)] + [(1, [b"a", b"b"], [b"v", b"w"])]
    for one in (store, other):
        one.tablets.create(b"t")
    for _ in range(3):
        through(store, [Told(asked).puts])
        through(other, [*singles(asked)])
    assert store.stats()["memory_bytes"] == other.stats()["memory_bytes"]


def test_a_snapshot_keeps_what_was_there_before_them() -> None:
    store = open_store(CrashVfs(), ROOMY)
    tablet = store.tablets.create(b"t")
    through(store, [Told([put(tablet, b"a", b"1")]).puts])
    snapshot = store.snapshot([tablet])
    through(store, [Told([put(tablet, b"a", b"2"), put(tablet, b"b", b"2")]).puts])
    assert [snapshot.get(tablet, key) for key in (b"a", b"b")] == [b"1", None]
    assert [store.get(tablet, key) for key in (b"a", b"b")] == [b"2", b"2"]
    snapshot.close()


def test_a_row_read_from_a_table_and_put_again_reads_as_put() -> None:
    store = open_store(CrashVfs(), ROOMY)
    tablet = store.tablets.create(b"t")
    through(store, [Told([put(tablet, b"a", b"1")]).puts])
    store.freezer.flush()
    assert [store.get(tablet, b"a") for _ in range(3)] == [b"1"] * 3
    through(store, [Told([put(tablet, b"a", b"2"), put(tablet, b"b", b"2")]).puts])
    assert store.get(tablet, b"a") == b"2"


def test_only_the_puts_of_a_tablet_that_takes_none_are_refused() -> None:
    store = open_store(CrashVfs(), ROOMY)
    fenced, open_one = store.tablets.create(b"1"), store.tablets.create(b"2")
    store.tablets.fence(fenced)
    told = Told([put(fenced, b"a", b"1"), put(open_one, b"a", b"1"), put(99, b"a", b"1"), put(open_one, b"b", b"1")])
    through(store, [told.puts])
    assert not told.together
    assert [write.applied for write in told.alone] == [False, True, False, True]
    assert isinstance(told.alone[0].error, ShardUnavailable) and told.alone[2].error is not None
    assert scan(store, open_one) == {b"a": b"1", b"b": b"1"}


def test_a_write_that_is_judged_sees_the_puts_before_it_in_its_group() -> None:
    store = open_store(CrashVfs(), ROOMY)
    tablet = store.tablets.create(b"t")
    told = Told([put(tablet, b"a", b"1"), put(tablet, b"b", b"1")])
    delete = WriteRequest(tablet, [b"a", b"c"], DELETE, [b"", b""], want_existed=True)
    late = Told([put(tablet, b"a", b"2"), put(tablet, b"c", b"2")])
    absent = WriteRequest(tablet, [b"c"], PUT, [b"3"], conditions=[(b"c", 0)])
    through(store, [told.puts, delete, late.puts, absent])
    assert delete.existed == [True, False] and absent.error is not None
    assert [write.applied for write in (*told.alone, *late.alone)] == [True] * 4
    assert scan(store, tablet) == {b"a": b"2", b"b": b"1", b"c": b"2"}


@pytest.mark.parametrize("is_apart", [False, True])
def test_rows_can_have_versions_of_their_own(is_apart: bool) -> None:
    with closing(open_store(CrashVfs(), ROOMY)) as store:
        tablet = store.tablets.create(b"one")
        asked = [(tablet, [b"a", b"b", b"a"], [b"1", b"2", b"3"]), (tablet, [b"c", b"c"], [b"4", b"5"])]
        writes = plain_writes(asked, ids=[(bytes([session]) * 16, 1) for session in range(2)])
        writes.has_row_versions = True
        before = store.groups.last_version
        group = through(store, writes.apart() if is_apart else [writes])
        rows = [store.tablets.find(tablet).get_row(key)[:2] for key in (b"a", b"b", b"c")]
        assert rows == [(b"3", before + 3), (b"2", before + 2), (b"5", before + 5)]
        assert store.groups.last_version >= before + 5
        assert group.made == 2
