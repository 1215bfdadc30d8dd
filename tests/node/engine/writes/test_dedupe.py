"""Writes with idempotency tokens: asked for twice they are made once, whatever happens in between."""

import errno
import random
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace

import msgspec
import pytest

from shardkv.errors import (
    ConditionFailed,
    InvalidArgument,
    InvalidNumber,
    KeyspaceFull,
    OutcomeUnknown,
    ReadOnly,
    ShardUnavailable,
    StorageError,
)
from shardkv.transport.serving.server_connection import DEADLINE_MS_MAX
from shardkv_node.engine.files.vfs import Vfs
from shardkv_node.engine.log.syncer import InlineSyncer
from shardkv_node.engine.rows.columns import DELETE, PUT, PUT_EXPIRING, pack_u64
from shardkv_node.engine.store import Store
from shardkv_node.engine.tools.dump import store_stats
from shardkv_node.engine.tools.repair import repair_store
from shardkv_node.engine.tools.verify import verify_store
from shardkv_node.engine.writes.dedupe import RETENTION_MS
from shardkv_node.engine.writes.write_request import PlainWrites, WriteGroup, WriteRequest
from tests.cases import long_only
from tests.node.engine.clock import START_MS, Clock, open_at
from tests.node.engine.crash_vfs import CrashVfs, SnapshotVfs, keep_everything, keep_nothing, keep_some
from tests.node.engine.store_driver import STORE, TINY, commit, commit_write, open_store, plain_writes, scan, sync_group

LANE, OTHER = bytes(16), bytes(range(16))
MIDDLE = 1 << 63


def incr(tablet: int, number: int, *, key: bytes = b"n", lane: bytes = LANE, again: bool = False) -> WriteRequest:
    return WriteRequest(tablet, [key], PUT, [b"1"], want_existed=True, add=1, token=(lane, number), again=again)


def put(tablet: int, number: int, value: bytes, *, lane: bytes = LANE, **others: object) -> WriteRequest:
    return WriteRequest(tablet, [b"k"], PUT, [value], token=(lane, number), **others)  # type: ignore[arg-type]


def outcome(write: WriteRequest) -> tuple[object, ...]:
    assert write.applied and write.error is None
    return write.version, write.existed, write.values if write.add is not None else None


def made_once(store: Store, make: Callable[[], WriteRequest]) -> WriteRequest:
    """Commit the write twice; the second must change nothing and have the outcome of the first."""
    first = commit_write(store, make())
    held, logged = scan(store, first.tablet), store.stats()["log_bytes"]
    second = commit_write(store, make())
    assert outcome(second) == outcome(first)
    assert scan(store, first.tablet) == held and store.stats()["log_bytes"] == logged
    return first


def test_the_same_token_twice_is_one_write_with_one_outcome() -> None:
    store = open_store(CrashVfs())
    tablet = store.tablets.create(b"t")
    assert made_once(store, lambda: incr(tablet, 1)).values == [b"1"]
    assert made_once(store, lambda: incr(tablet, 2)).values == [b"2"]
    made_once(store, lambda: incr(tablet, 2, lane=OTHER))
    assert scan(store, tablet) == {b"n": b"3"}
    version = made_once(store, lambda: put(tablet, 3, b"a", conditions=[(b"k", 0)])).version
    made_once(store, lambda: put(tablet, 4, b"b", conditions=[(b"k", version)]))
    keys = [b"n", b"nothing", b"k"]
    delete = made_once(
        store, lambda: WriteRequest(tablet, keys, DELETE, [b""] * 3, want_existed=True, token=(LANE, 5), again=True)
    )
    assert delete.existed == [True, False, True] and scan(store, tablet) == {}
    assert store.tablets.labels == {tablet: b"t"} and store.stats()["tablets"] == 1


def test_a_write_that_comes_again_in_the_group_of_the_first_waits_for_it() -> None:
    store = open_store(CrashVfs())
    tablet = store.tablets.create(b"t")
    told: list[int] = []
    writes = [incr(tablet, 1), incr(tablet, 1), incr(tablet, 1, lane=OTHER), incr(tablet, 1), incr(tablet, 2)]
    for place, write in enumerate(writes):
        write.done = lambda _, place=place: told.append(place)  # type: ignore[misc]
    group = store.writer.log_group(writes)
    assert not told
    store.writer.apply_group(group)
    assert sorted(told) == [0, 1, 2, 3, 4]
    assert [write.values for write in writes] == [[b"1"], [b"1"], [b"2"], [b"1"], [b"3"]]
    assert outcome(writes[1]) == outcome(writes[0]) == outcome(writes[3])
    assert scan(store, tablet) == {b"n": b"3"} and store.stats()["writes"] == 3


def test_puts_that_go_together_are_made_once_each() -> None:
    vfs = CrashVfs()
    store = open_store(vfs, replace(TINY, memtable_bytes_max=1 << 20))
    tablets = [store.tablets.create(b"a"), store.tablets.create(b"b")]
    lanes = [bytes([lane]) * 16 for lane in range(12)]
    numbers = [tablets[place % 2] for place in range(12)]

    def send(number: int, value: bytes, *, again: Sequence[WriteRequest] = ()) -> tuple[WriteGroup, PlainWrites]:
        asked = [(numbers[place], [b"k%02d" % place], [value]) for place in range(12)]
        without = plain_writes(asked[:3])
        puts = plain_writes(asked[3:], ids=[(lane, number) for lane in lanes[3:]])
        group = store.writer.log_group([without, puts, *again])
        store.writer.apply_group(group)
        return group, puts

    first, puts = send(1, b"first")
    assert not first.accepted
    put_alone = commit_write(store, WriteRequest(numbers[5], [b"k05"], PUT, [b"later"]))
    again, _ = send(1, b"again")
    versions = [write.version for write in again.repeated]
    assert versions == [*puts.versions] and put_alone.version not in versions
    assert {row[0]: row[1] for tablet in tablets for row in scan(store, tablet).items()} == {
        **{b"k%02d" % place: b"again" for place in range(3)},
        **{b"k%02d" % place: b"first" for place in range(3, 12)},
        b"k05": b"later",
    }
    twice = [WriteRequest(numbers[4], [b"k04"], PUT, [b"other"], token=(lanes[4], 2))]
    assert send(2, b"second", again=twice)[0].repeated == twice
    assert store.get(numbers[4], b"k04") == b"second"


def test_a_number_below_the_newest_of_its_lane_is_refused_and_never_made() -> None:
    vfs = CrashVfs()
    store = open_store(vfs)
    tablet = store.tablets.create(b"t")
    commit_write(store, incr(tablet, 7))
    for _ in range(2):
        late = commit_write(store, incr(tablet, 6))
        assert isinstance(late.error, InvalidArgument) and not late.applied
        group = store.writer.log_group([incr(tablet, 9), late := incr(tablet, 8)])
        store.writer.apply_group(group)
        assert isinstance(late.error, InvalidArgument)
        store.close()
        store = open_store(vfs)
    assert scan(store, tablet) == {b"n": b"2"}


def test_a_caller_that_gives_an_increment_s_id_to_another_write_harms_no_other() -> None:
    store = open_store(CrashVfs())
    tablet = store.tablets.create(b"t")
    commit_write(store, incr(tablet, 1))
    wrong = WriteRequest(tablet, [b"n", b"a", b"b"], PUT, [b"1", b"2", b"3"], token=(LANE, 1))
    beside = put(tablet, 1, b"v", lane=OTHER)
    commit_group(store, [wrong, beside])
    assert wrong.applied and beside.applied
    assert scan(store, tablet) == {b"a": b"2", b"b": b"3", b"k": b"v", b"n": b"1"}


def test_rows_of_a_write_that_were_not_there_the_first_time_are_applied() -> None:
    vfs = CrashVfs()
    store = open_store(vfs)
    tablet = store.tablets.create(b"t")
    first = commit_write(store, put(tablet, 1, b"a", want_existed=True))
    commit(store, tablet, [(b"k", b"later"), (b"l", b"there")])
    keys, values, told = [b"l", b"k", b"m"], [b"1", b"2", b"3"], list[int]()
    for attempt in range(3):
        whole = commit_write(
            store, WriteRequest(tablet, keys, PUT, values, token=(LANE, 1), again=True, want_existed=True)
        )
        if not attempt:
            found = [store.get_versioned(tablet, key) for key in (b"l", b"m")]
            assert whole.versions is not None and whole.versions[1] == first.version
            assert [version for _, version in filter(None, found)] == [whole.versions[0], whole.versions[2]]
            told = whole.versions
        assert whole.versions == told, "by which a later write may ask for them"
        assert whole.applied and whole.existed == [True, False, False]
        assert scan(store, tablet) == {b"k": b"later", b"l": b"1", b"m": b"3"}
        again = commit_write(store, put(tablet, 1, b"a", want_existed=True))
        assert again.existed == first.existed == [False] and again.versions == [first.version]
        store.close()
        store = open_store(vfs)


@pytest.mark.parametrize("seed", range(10))
def test_each_row_keeps_its_kind_value_and_ttl_when_a_write_is_applied_in_pieces(seed: int) -> None:
    chance, store = random.Random(seed), open_at(CrashVfs(), Clock())
    tablet = store.tablets.create(b"t")
    keys = [b"k%d" % number for number in range(8)]
    commit(store, tablet, [(key, b"old") for key in keys])
    model: dict[bytes, tuple[bytes, int] | None] = dict.fromkeys(keys, (b"old", 0))
    rows = []
    for place, key in enumerate(keys):
        choices = [(key, DELETE, b"", 0), (key, PUT, key, 0), (key, PUT_EXPIRING, key, START_MS + 1000 + place)]
        rows += chance.choices(choices, weights=[1, 1, 3])
    for size in (2, 4, 6, 8):
        piece = sorted(chance.sample(rows, size))
        some, kinds, values, expiries = map(list, zip(*piece, strict=True))
        write = WriteRequest(tablet, some, bytes(kinds), values, pack_u64(expiries), token=(LANE, 1), again=True)
        assert commit_write(store, write).applied
        model |= {key: None if kind == DELETE else (value, expiry) for key, kind, value, expiry in piece}
        found = {key: store.tablets.find(tablet).get_row(key) for key in keys}
        assert {key: row and (row[0], row[2]) for key, row in found.items()} == model


def test_the_parts_of_a_write_are_applied_once_in_whatever_pieces_and_order_they_come() -> None:
    for seed in range(40):
        chance = random.Random(seed)
        store = open_store(CrashVfs(), replace(TINY, memtable_bytes_max=1 << 20))
        tablet = store.tablets.create(b"t")
        keys = [b"k%d" % chance.randrange(8) for _ in range(8)]
        total: dict[bytes, int] = {}
        for _ in range(12):
            some = set(chance.sample(sorted(set(keys)), chance.randrange(1, len(set(keys)) + 1)))
            mine = [key for key in keys if key in some]
            values = [b"%d" % place for place, key in enumerate(keys) if key in some]
            before = scan(store, tablet)
            write = WriteRequest(tablet, mine, PUT, values, token=(LANE, 1), again=True, want_existed=True)
            commit_group(store, [write, replace(write)] if chance.random() < 0.3 else [write])
            after = scan(store, tablet)
            assert write.applied and {key: after[key] for key in before} == before
            for key in some - total.keys():
                total[key] = 1
                assert after[key] == b"%d" % max(place for place, one in enumerate(keys) if one == key)
            first_of = {key: mine.index(key) for key in some}
            assert write.existed == [place != first_of[key] for place, key in enumerate(mine)], seed


def test_a_record_of_an_earlier_version_tells_of_all_keys_of_its_tablet() -> None:
    store = open_store(CrashVfs())
    tablet = store.tablets.create(b"t")
    commit_write(store, incr(tablet, 1, lane=OTHER))
    records = store._tablets[tablet].records
    assert records is not None
    first = commit(store, tablet, [(b"k", b"v"), (b"l", b"v")])
    for lane, existed in ((1, 1), (2, None)):
        record = msgspec.msgpack.encode([5, first.version, 2, existed])
        commit_write(
            store, WriteRequest(records.number, [bytes([lane]) * 16], PUT_EXPIRING, [record], expiries=1 << 62)
        )
        write = WriteRequest(
            tablet, [b"k", b"l"], PUT, [b"w"] * 2, token=(bytes([lane]) * 16, 5), want_existed=bool(existed)
        )
        again = commit_write(store, write)
        assert again.applied and again.version == first.version and again.existed == (existed and [True, True])
        late = commit_write(store, WriteRequest(tablet, [b"k"], PUT, [b"w"], token=(bytes([lane]) * 16, 4)))
        assert isinstance(late.error, InvalidArgument)
        assert scan(store, tablet) == {b"k": b"v", b"l": b"v", b"n": b"1"}


def test_a_refusal_is_final_only_for_a_write_that_may_have_been_sent_before() -> None:
    vfs = CrashVfs()
    store = open_store(vfs)
    tablet = store.tablets.create(b"t")
    there = commit(store, tablet, [(b"k", b"there"), (b"n", b"no number")])
    first = commit_write(store, put(tablet, 1, b"new", conditions=[(b"k", 0)]))
    assert isinstance(first.error, ConditionFailed)
    again = commit_write(store, put(tablet, 1, b"new", conditions=[(b"k", 0)], again=True))
    counted = commit_write(store, incr(tablet, 1, lane=OTHER, again=True))
    assert isinstance(again.error, ConditionFailed) and isinstance(counted.error, InvalidNumber)
    commit(store, tablet, [(b"k", None), (b"n", None)])
    store.freezer.flush()
    for _ in range(2):  # the first copy, which comes late, is not made: its caller was told that it is not
        late = commit_write(store, put(tablet, 1, b"new", conditions=[(b"k", 0)]))
        assert isinstance(late.error, ConditionFailed)
        assert late.error.detail == again.error.detail == {"key": b"k", "expected": 0, "found": there.version}
        assert late.error.message == again.error.message
        assert isinstance(commit_write(store, incr(tablet, 1, lane=OTHER)).error, InvalidNumber)
        store.close()
        store = open_store(vfs)
    commit_write(store, put(tablet, 2, b"judged anew", conditions=[(b"k", 0)]))
    assert scan(store, tablet) == {b"k": b"judged anew"}


def test_what_a_fence_refuses_is_judged_anew() -> None:
    store = open_store(CrashVfs())
    tablet = store.tablets.create(b"t")
    store.tablets.fence(tablet)
    for again in (False, True):
        assert isinstance(commit_write(store, incr(tablet, 1, again=again)).error, ShardUnavailable)
    store.splitter.lift_fence(tablet)
    assert commit_write(store, incr(tablet, 1)).values == [b"1"]


def test_tokens_are_known_after_flush_compaction_and_restart() -> None:
    vfs = CrashVfs()
    store = open_store(vfs)
    tablet = store.tablets.create(b"t")
    firsts = {lane: commit_write(store, incr(tablet, 9, lane=bytes([lane]) * 16)) for lane in range(20)}

    def check(store: Store) -> None:
        for lane, first in firsts.items():
            assert outcome(commit_write(store, incr(tablet, 9, lane=bytes([lane]) * 16))) == outcome(first)
        assert scan(store, tablet) == {b"n": b"20"}

    check(store)
    store.freezer.flush()
    check(store)
    store.request_compaction()
    check(store)
    check(open_store(vfs.crash(keep_nothing)))
    store.close()
    store = open_store(vfs)
    check(store)
    store.close()
    assert store.tablets.labels == {tablet: b"t"} and verify_store(vfs, STORE).problems == []


def test_a_record_ends_after_its_retention_which_outlasts_every_deadline() -> None:
    assert RETENTION_MS > DEADLINE_MS_MAX
    vfs, now_ms = CrashVfs(), [1_000_000]
    store = Store.open(STORE, TINY, vfs=vfs, post=lambda call: call(), syncer=InlineSyncer(), now_ms=lambda: now_ms[0])
    tablet = store.tablets.create(b"t")
    commit_write(store, incr(tablet, 1))
    now_ms[0] += RETENTION_MS - 1000
    commit_write(store, incr(tablet, 1))
    assert scan(store, tablet) == {b"n": b"1"}
    now_ms[0] += 2000
    store.freezer.flush()
    store.request_compaction()
    assert {row["label"]: row["rows"] for row in facts(vfs)} == {"t": 1, "records": 0}
    commit_write(store, incr(tablet, 1))
    assert scan(store, tablet) == {b"n": b"2"}


def test_a_lane_takes_one_row_however_much_it_writes() -> None:
    vfs = CrashVfs()
    store = open_store(vfs)
    tablet = store.tablets.create(b"t")
    for number in range(1, 200):
        commit_write(store, incr(tablet, number, lane=(LANE, OTHER)[number % 2]))
    store.freezer.flush()
    store.request_compaction()
    assert {row["label"]: row["rows"] for row in facts(vfs)} == {"t": 1, "records": 2}


def facts(vfs: Vfs) -> list[dict[str, object]]:
    return [
        {**tablet, "label": "records" if tablet["records_of"] else tablet["label"]}
        for tablet in store_stats(vfs, STORE)["tablets"]
    ]


@pytest.mark.parametrize("by_token", [False, True])
def test_both_halves_of_a_split_know_what_the_whole_has_made(*, by_token: bool) -> None:
    vfs = CrashVfs()
    store = open_store(vfs)
    whole = store.tablets.create(b"whole")
    keys = [b"k%02d" % number for number in range(40)]
    commit(store, whole, [(key, b"old") for key in keys[::3]])
    first = commit_write(store, WriteRequest(whole, keys, DELETE, [b""] * 40, want_existed=True, token=(LANE, 1)))
    commit_write(store, incr(whole, 1, lane=OTHER))
    if by_token:
        split = store.splitter.split(whole, MIDDLE, (b"left", b"right"))
        assert isinstance(split.outcome, tuple)
        halves = split.outcome
    else:
        store.freezer.flush()
        halves = store.splitter.split_at_key(whole, b"k20", (b"left", b"right"))
    told = dict(zip(keys, first.existed or (), strict=True))

    def check(store: Store) -> None:
        assert sorted(store.tablets.labels) == sorted(halves)
        for half in halves:
            part = keys[5:15] if half == halves[0] else keys[15:30]
            again = WriteRequest(half, part, DELETE, [b""] * len(part), want_existed=True, token=(LANE, 1))
            assert outcome(commit_write(store, again)) == (first.version, [told[key] for key in part], None)
            assert outcome(commit_write(store, incr(half, 1, lane=OTHER)))[2] == [b"1"]

    check(store)
    for half in halves:
        commit_write(store, incr(half, 1, lane=b"third".ljust(16), key=b"m"))
    store.request_compaction()
    check(open_store(vfs.crash(keep_nothing)))
    store.tablets.drop(halves[1])
    store.close()
    store = open_store(vfs)
    assert outcome(commit_write(store, incr(halves[0], 1, lane=OTHER)))[2] == [b"1"]
    store.close()
    assert verify_store(vfs, STORE).problems == []


@pytest.mark.parametrize("by_token", [False, *long_only(True)])
def test_a_crash_in_a_split_leaves_the_records_with_the_whole_or_with_both_halves(*, by_token: bool) -> None:
    crashes: list[CrashVfs] = []
    watching = []

    def look(vfs: SnapshotVfs) -> None:
        if watching:
            crashes.append(vfs.crash(keep_some(vfs.operations, 50)))

    vfs = SnapshotVfs(look)
    store = open_store(vfs)
    whole = store.tablets.create(b"whole")
    commit(store, whole, [(b"k%02d" % number, b"v") for number in range(40)])
    commit_write(store, incr(whole, 1))
    watching.append(True)
    if by_token:
        assert isinstance(store.splitter.split(whole, MIDDLE, (b"left", b"right")).outcome, tuple)
    else:
        store.freezer.flush()
        store.splitter.split_at_key(whole, b"k20", (b"left", b"right"))
    store.request_compaction()
    found = set()
    for after in crashes:
        store = open_store(after)
        found.add(tuple(store.tablets.labels.values()))
        for tablet in store.tablets.labels:
            assert outcome(commit_write(store, incr(tablet, 1)))[2] == [b"1"]
        store.close()
        assert verify_store(after, STORE).problems == []
    assert found == {(b"whole",), (b"left", b"right")}


def test_a_split_by_token_waits_for_records_that_came_without_a_row() -> None:
    store = open_store(CrashVfs())
    whole = store.tablets.create(b"whole")
    commit(store, whole, [(b"k", b"v")])
    store.freezer.flush()
    commit_write(store, put(whole, 1, b"w", conditions=[(b"k", 0)], again=True))  # refused, and recorded
    split = store.splitter.split(whole, MIDDLE, (b"left", b"right"))
    assert isinstance(split.outcome, tuple)
    for half in split.outcome:
        commit(store, half, [(b"k", None)])
        assert isinstance(commit_write(store, put(half, 1, b"w", conditions=[(b"k", 0)])).error, ConditionFailed)


def test_a_repaired_store_knows_the_tokens() -> None:
    vfs = CrashVfs()
    store = open_store(vfs)
    tablet = store.tablets.create(b"7")
    commit_write(store, incr(tablet, 5))
    store.freezer.flush()
    commit_write(store, incr(tablet, 6))
    store.close()
    repair_store(vfs, STORE, "/data/repaired")
    repaired = Store.open("/data/repaired", TINY, vfs=vfs, post=lambda call: call(), syncer=InlineSyncer())
    assert commit_write(repaired, incr(tablet, 6)).values == [b"2"]
    assert repaired.tablets.labels == {tablet: b"7"}


def test_writes_without_a_token_make_no_records() -> None:
    vfs = CrashVfs()
    store = open_store(vfs)
    tablet = store.tablets.create(b"t")
    commit(store, tablet, [(b"k", b"v")])
    store.freezer.flush()
    assert [row["label"] for row in facts(vfs)] == ["t"]


@dataclass
class Callers:
    """Callers that count by `incr`, each in a lane of its own, and send again whatever was not answered."""

    store: Store
    tablet: int = 0
    numbers: dict[bytes, int] = field(default_factory=dict)
    """Of each lane, the number of its newest write."""
    answered: dict[bytes, int] = field(default_factory=dict)

    def run(self, steps: int) -> None:
        chance = random.Random(3)
        self.tablet = next(iter(self.store.tablets.labels), 0) or self.store.tablets.create(b"t")
        for step in range(steps):
            lanes = chance.sample([bytes([lane]) * 16 for lane in range(8)], chance.choice((1, 2, 5)))
            writes = []
            for lane in lanes:
                self.numbers[lane] = self.numbers.get(lane, 0) + 1
                writes.append(incr(self.tablet, self.numbers[lane], lane=lane))
            commit_group(self.store, writes)
            self.answered |= dict(write.token for write in writes if write.applied)
            if errors := [write.error for write in writes if write.error]:  # a failed read refuses only its own write
                raise errors[0]
            if step % 9 == 8:
                self.store.freezer.flush()

    def frozen(self) -> Callers:
        return Callers(self.store, self.tablet, dict(self.numbers), dict(self.answered))

    def check(self, store: Store, context: str) -> None:
        """Send again what may be without an answer: then each was made once."""
        if not store.tablets.labels:
            assert not self.answered, context
            return
        self.tablet = next(iter(store.tablets.labels))
        for lane, number in self.numbers.items():
            if self.answered.get(lane) != number:
                assert commit_write(store, incr(self.tablet, number, lane=lane, again=True)).applied, context
        expected = sum(self.numbers.values())
        assert scan(store, self.tablet) == ({b"n": b"%d" % expected} if expected else {}), context
        for lane, number in self.numbers.items():
            assert commit_write(store, incr(self.tablet, number, lane=lane)).applied, context
        assert scan(store, self.tablet) == ({b"n": b"%d" % expected} if expected else {}), context


def commit_group(store: Store, writes: list[WriteRequest]) -> None:
    group = store.writer.log_group(writes)
    errors: list[Exception | None] = []
    sync_group(store, errors.append)
    if errors[0] is not None:
        raise errors[0]
    store.writer.apply_group(group)


OPTIONS = replace(TINY, memtable_bytes_max=3000)


@pytest.mark.parametrize("percent", [50, *(pytest.param(n, marks=pytest.mark.long) for n in (0, 100))])
def test_after_a_crash_before_any_operation_a_write_sent_again_is_made_once(percent: int) -> None:
    callers: list[Callers] = []
    crashes: list[tuple[CrashVfs, Callers | None, str]] = []

    def look(vfs: SnapshotVfs) -> None:
        last = vfs.journal[-1] if vfs.journal else "the start"
        known = callers[0].frozen() if callers else None
        crashes.append((vfs.crash(keep_some(vfs.operations, percent)), known, f"{vfs.operations} ({last})"))

    run_callers(SnapshotVfs(look), callers)
    stats = callers[0].store.stats()
    assert stats["flushes"] > 3 and stats["compactions"] > 1 and len(crashes) > 150
    for vfs, known, context in crashes[percent % 3 :: 2]:
        store = open_store(vfs, OPTIONS)
        if known is not None:
            known.check(store, context)


@pytest.mark.parametrize("stride", [23, *long_only(5)])
def test_whatever_operation_fails_a_write_sent_again_is_made_once(stride: int) -> None:
    clean = CrashVfs()
    run_callers(clean, [])
    for n in range(1, clean.operations, stride):
        vfs, made = CrashVfs(), []  # type: CrashVfs, list[Callers]
        vfs.fail_at(n, errno=errno.EIO)
        with suppress(StorageError):
            run_callers(vfs, made)
        survivor = vfs.crash(keep_everything if n % 4 < 2 else keep_nothing)
        if made:
            made[0].check(open_store(survivor, OPTIONS), f"operation {n} failed: {clean.journal[n - 1]}")


def run_callers(vfs: CrashVfs, made: list[Callers]) -> None:
    callers = Callers(open_store(vfs, OPTIONS))
    made.append(callers)
    callers.run(40)


@pytest.mark.parametrize("order", [1, -1])
def test_a_batch_that_was_refused_in_part_is_neither_denied_nor_applied_again(order: int) -> None:
    store = open_store(CrashVfs())
    tablet = store.tablets.create(b"t")

    def send(key: bytes, value: bytes, refusal: KeyspaceFull | None = None) -> WriteRequest:
        write = WriteRequest(tablet, [key], PUT, [value], token=(LANE, 1), again=True, refusal=refusal)
        return commit_write(store, write)

    for key, refusal in [(b"applied", None), (b"refused", KeyspaceFull("No room."))][::order]:
        assert send(key, b"first", refusal).error is refusal
    assert all(isinstance(send(key, b"late").error, OutcomeUnknown) for key in (b"applied", b"refused"))
    assert scan(store, tablet) == {b"applied": b"first"}


@pytest.mark.parametrize("refusal", [KeyspaceFull("No room."), ReadOnly("It is a standby.")])
def test_the_rest_of_a_retried_batch_is_refused_like_any_write(refusal) -> None:
    store = open_store(CrashVfs())
    tablet = store.tablets.create(b"t")

    def send(keys, refusal=None):
        write = WriteRequest(tablet, keys, PUT, [b"1"] * len(keys), token=(LANE, 1), again=True, refusal=refusal)
        return commit_write(store, write)

    assert send([b"applied"]).applied and send([b"applied"], refusal).error is None
    assert isinstance(send([b"applied", b"rest"], refusal).error, OutcomeUnknown)
    assert isinstance(send([b"rest"]).error, OutcomeUnknown), "a late copy is refused too"
    assert scan(store, tablet) == {b"applied": b"1"}


def test_of_requests_of_several_puts_that_go_together_each_is_made_once() -> None:
    store = open_store(CrashVfs(), replace(TINY, memtable_bytes_max=1 << 20))
    tablet = store.tablets.create(b"t")
    asked = [(tablet, [b"a", b"b"], [b"1", b"1"]), (tablet, [b"c"], [b"1"])]
    puts = plain_writes(asked, ids=[(LANE, 1), (OTHER, 1)])
    group = store.writer.log_group([puts])
    store.writer.apply_group(group)
    assert group.writes == [puts] and not group.accepted
    again = store.writer.log_group(puts.apart())
    store.writer.apply_group(again)
    assert [write.version for write in again.repeated] == [*puts.versions]
    other = commit_write(store, WriteRequest(tablet, [b"a", b"b", b"d"], PUT, [b"2"] * 3, token=(LANE, 1)))
    assert other.applied
    assert scan(store, tablet) == {b"a": b"1", b"b": b"1", b"c": b"1", b"d": b"2"}


@pytest.mark.parametrize("left_ms", [600_000, -1])
def test_a_popped_value_is_kept_only_while_its_call_can_be_retried(left_ms) -> None:
    def pop():
        write = WriteRequest(tablet, [b"k"], DELETE, [b""], want_existed=True, pops=True, token=(LANE, 1))
        write.retried_until_ms = store.time_ms() + left_ms
        return commit_write(store, write)

    store = open_store(CrashVfs())
    tablet = store.tablets.create(b"t")
    value = random.Random(1).randbytes(100_000)
    commit(store, tablet, [(b"k", value)])
    assert pop().popped == value
    commit(store, tablet, [(b"k", b"later")])
    store.freezer.flush()
    store.request_compaction()
    retry = pop()
    assert scan(store, tablet) == {b"k": b"later"}
    if left_ms > 0:
        assert retry.popped == value
    else:
        assert isinstance(retry.error, OutcomeUnknown)
        assert store.file_bytes < len(value) / 2


@pytest.mark.parametrize("found", [[], [b"old"]])
def test_a_retried_attempt_rules_out_earlier_ones_also_after_a_crash(found) -> None:
    def attempt(number, keys):
        write = WriteRequest(tablet, keys, DELETE, [b""] * len(keys), want_existed=True, token=(LANE, number))
        write.is_attempt, write.again = True, number > 1
        return commit_write(store, write)

    vfs = CrashVfs()
    store = open_store(vfs)
    tablet = store.tablets.create(b"t")
    assert attempt(2, found).applied
    commit(store, tablet, [(b"new", b"v")])
    store = open_store(vfs.crash(keep_nothing))
    assert isinstance(attempt(1, [b"new"]).error, InvalidArgument)
    assert scan(store, tablet) == {b"new": b"v"}
    assert attempt(3, [b"new"]).existed == [True]
