"""A tablet moves to another store while it is written to: nothing is lost, doubled, or seen before its time."""

import random
from contextlib import suppress
from dataclasses import replace

import msgspec
import pytest

from shardkv.errors import ConditionFailed, Corruption, InvalidArgument, StorageError
from shardkv_node.engine.log.syncer import InlineSyncer
from shardkv_node.engine.options import Options
from shardkv_node.engine.rows.columns import DELETE, PUT, PUT_EXPIRING, Columns, pack_u64
from shardkv_node.engine.store import Store
from shardkv_node.engine.tools.verify import verify_store
from shardkv_node.engine.transfer.memtable_dump import DumpSlice
from shardkv_node.engine.transfer.pin_manifest import decode_manifest
from shardkv_node.engine.writes.write_request import WriteRequest
from tests.cases import seeds
from tests.node.engine.crash_vfs import CrashVfs, keep_everything, keep_nothing
from tests.node.engine.moving import ADOPTED, STAGED, Move
from tests.node.engine.store_driver import STORE, TINY, commit, commit_write, open_store, plain_writes, scan

OTHER = "/data/other"
NOW = 1_000_000
NEAR, FAR = "/data/other/incoming", "/elsewhere/incoming"

Seen = dict[bytes, tuple[bytes, int] | None]


class Clock:
    now_ms = NOW

    def __call__(self) -> int:
        return self.now_ms


def open_at(vfs: CrashVfs, name: str, options: Options = TINY, clock: Clock | None = None) -> Store:
    clock = clock or Clock()
    return Store.open(name, options, vfs=vfs, post=lambda call: call(), syncer=InlineSyncer(), now_ms=clock)


class Writer:
    """Random writes of every kind to one tablet."""

    def __init__(self, store: Store, tablet: int, seed: int) -> None:
        self.store, self.tablet = store, tablet
        self.chance = random.Random(seed)
        self.lane_numbers = {bytes((65 + lane,)) * 16: 0 for lane in range(4)}
        self.made: dict[bytes, WriteRequest] = {}
        """The newest write of each lane."""
        self.keys = [b"k%02d" % n for n in range(50)]

    def write(self) -> None:
        chance = self.chance
        kind = chance.choice(["put", "put", "batch", "batch", "puts", "token", "token", "refused", "range", "empty"])
        key = chance.choice(self.keys)
        if kind == "put":
            commit(self.store, self.tablet, [(key, chance.randbytes(30))])
        elif kind == "batch":
            n = chance.randrange(1, 6)
            kinds = bytes(chance.choice((PUT, DELETE, PUT_EXPIRING)) for _ in range(n))
            expiries = [NOW + chance.randrange(1, 99) if one == PUT_EXPIRING else 0 for one in kinds]
            values = [b"" if one == DELETE else chance.randbytes(20) for one in kinds]
            keys = [chance.choice(self.keys) for _ in range(n)]
            commit_write(self.store, WriteRequest(self.tablet, keys, kinds, values, expiries=pack_u64(expiries)))
        elif kind == "puts":
            self._puts(chance.randrange(1, 5))
        elif kind == "token":
            lane = chance.choice(list(self.lane_numbers))
            self.lane_numbers[lane] += 1
            write = WriteRequest(
                self.tablet, [key], PUT, [b"t"], token=(lane, self.lane_numbers[lane]), want_existed=True, again=True
            )
            if chance.random() < 0.2:
                write.conditions = [(key, 1)]
            self.made[lane] = commit_write(self.store, write)
        elif kind == "refused":
            commit_write(self.store, WriteRequest(self.tablet, [key], PUT, [b"never"], conditions=[(key, 1)]))
        elif kind == "range":
            page = self.store.scan_page([self.tablet], key, None, limit=4, keys_only=True)
            if page.keys:
                commit(self.store, self.tablet, [(one, None) for one in page.keys])
        else:
            commit(self.store, self.tablet, [(key, b"")])

    def _puts(self, n: int) -> None:
        rows = [(self.chance.choice(self.keys), self.chance.randbytes(25)) for _ in range(n)]
        one = plain_writes([(self.tablet, [key], [value]) for key, value in rows])
        self.store.writer.apply_group(self.store.writer.log_group([one]))

    def seen(self, store: Store, tablet: int) -> Seen:
        return {key: store.get_versioned(tablet, key) for key in self.keys}


@pytest.mark.parametrize("ahead_ms", [-900_000, 3_600_000])
@pytest.mark.parametrize("seed", seeds(1, long=3, none_expires=140838727774))
def test_a_time_to_live_is_as_long_on_a_node_with_another_clock(ahead_ms: int, seed: int) -> None:
    vfs, clocks, chance = CrashVfs(), (Clock(), Clock()), random.Random(seed)
    clocks[1].now_ms += ahead_ms
    source, target = open_at(vfs, STORE, clock=clocks[0]), open_at(vfs, OTHER, clock=clocks[1])
    tablet = source.tablets.create(b"7")
    writer = Writer(source, tablet, seed)
    for _ in range(60):
        writer.write()
    if chance.random() < 0.5:
        source.freezer.flush()
    move = Move(vfs, source, tablet, target, NEAR)
    move.begin_round()
    for _ in range(60):
        writer.write()
    expiring = WriteRequest(tablet, [b"expiring"], bytes([PUT_EXPIRING]), [b""], expiries=pack_u64([NOW + 50]))
    commit_write(source, expiring)  # the random writes may have left none
    move.settle()
    expected = []
    for _ in range(11):
        expected.append(scan(source, tablet))
        clocks[0].now_ms += 10
    number = move.adopt()
    for rows in expected:
        assert scan(target, number) == rows
        clocks[1].now_ms += 10
    assert len(expected[0]) > len(expected[-1])


def test_the_head_of_a_large_row_gets_the_shifted_expiry_too() -> None:
    vfs, ahead, value = CrashVfs(), Clock(), random.Random(1).randbytes(17_000)
    ahead.now_ms += 5000
    source, target = open_at(vfs, STORE), open_at(vfs, OTHER, clock=ahead)
    tablet = source.tablets.create(b"7")
    write = commit_write(source, WriteRequest(tablet, [b"large"], PUT_EXPIRING, [value], expiries=NOW + 50))
    source.freezer.flush()
    moved = target.tablets.find(Move(vfs, source, tablet, target, NEAR).copy(b"copy"))
    assert moved.get_head(b"large") == (value[:40], write.version, NOW + 5050)
    assert moved.get_row(b"large") == (value, write.version, NOW + 5050)


@pytest.mark.parametrize("seed", seeds(1, long=11))
@pytest.mark.parametrize("place", [NEAR, FAR])
def test_any_writes_during_a_move_are_there_afterwards_with_versions_expiries_and_tokens(seed: int, place: str) -> None:
    vfs, clock, chance = CrashVfs(), Clock(), random.Random(seed)
    options = replace(TINY, memtable_bytes_max=chance.choice((1500, 6000)))
    for _ in range(chance.randrange(4)):
        open_at(vfs, chance.choice((STORE, OTHER)), options).close()  # raises a term
    source, target = open_at(vfs, STORE, options, clock), open_at(vfs, OTHER, options, clock)
    tablet = source.tablets.create(b"7")
    neighbor = target.tablets.create(b"neighbor")
    commit(target, neighbor, [(b"n", b"mine")])
    writer = Writer(source, tablet, seed)
    for _ in range(chance.randrange(120)):
        writer.write()
    move = Move(vfs, source, tablet, target, place)
    for _ in range(chance.choice((1, 1, 2, 3))):
        move.begin_round()
        for _ in range(chance.randrange(80)):
            writer.write()
            if chance.random() < 0.3:
                move.step()
            if chance.random() < 0.05:
                chance.choice((source, target)).freezer.flush()
            if chance.random() < 0.05:
                source.request_compaction()
    move.settle()
    expected = writer.seen(source, tablet)
    assert target.tablets.labelled(ADOPTED) == [] and scan(target, neighbor) == {b"n": b"mine"}
    number = move.adopt()
    assert target.tablets.labelled(ADOPTED) == [number] and target.tablets.labelled(STAGED) == []
    assert not {path for path in vfs.files if path.startswith(f"{STORE}/tables/")}
    assert writer.seen(target, number) == expected
    target.close()
    target = open_at(vfs.crash(keep_nothing), OTHER, options, clock)
    assert target.tablets.labelled(ADOPTED) == [number] and target.tablets.labelled(STAGED) == []
    assert writer.seen(target, number) == expected and scan(target, neighbor) == {b"n": b"mine"}
    check_tokens(writer, target, number)
    newest = max((found[1] for found in expected.values() if found), default=0)
    assert commit(target, number, [(b"k00", b"new")]).version > newest
    clock.now_ms += 1000
    gone = [key for key, found in expected.items() if found and target.get(number, key) is None]
    commit(target, number, [(key, b"v") for key in gone] or [(b"k01", None)])
    target.request_compaction()
    target.close()
    assert verify_store(target.catalog._vfs, OTHER).problems == []


def check_tokens(writer: Writer, target: Store, number: int) -> None:
    """Each lane's newest write is told its outcome again, and not made; an older one is refused."""
    for lane, before in writer.made.items():
        again = WriteRequest(number, before.keys, PUT, [b"twice"], token=before.token, want_existed=True, again=True)
        held = target.get_versioned(number, before.keys[0])
        commit_write(target, again)
        assert target.get_versioned(number, before.keys[0]) == held
        if before.error is None:
            assert (again.version, again.existed, again.error) == (before.version, before.existed, None)
        else:
            assert isinstance(again.error, ConditionFailed) and again.error.message == before.error.message  # type: ignore[attr-defined]
        stale = WriteRequest(number, before.keys, PUT, [b"stale"], token=(lane, writer.lane_numbers[lane] - 1))
        assert isinstance(commit_write(target, stale).error, InvalidArgument)


def moved(options: Options = TINY, rows: int = 60) -> tuple[CrashVfs, Store, int, Store, Move]:
    """A move under way, with its snapshot installed."""
    vfs = CrashVfs()
    source, target = open_store(vfs, options), open_at(vfs, OTHER, options)
    tablet = source.tablets.create(b"7")
    for n in range(rows):
        commit(source, tablet, [(b"k%02d" % (n % 50), b"%d" % n * 9)])
    move = Move(vfs, source, tablet, target, FAR)
    move.begin_round()
    return vfs, source, tablet, target, move


def test_a_second_round_ships_new_files_only_and_replaces_what_was_staged_at_once() -> None:
    _, source, tablet, target, move = moved()
    first = set(move.shipped)
    assert len(first) >= 3
    old = move.number
    commit(source, tablet, [(b"k00", None), (b"k99", b"between")])
    move.step()
    move.begin_round()
    assert set(move.shipped[len(first) :]).isdisjoint(first)
    assert target.tablets.labelled(STAGED) == [move.number] and move.number != old
    move.settle()
    assert (
        scan(target, move.adopt())
        == {b"k99": b"between"} | {b"k%02d" % (n % 50): b"%d" % n * 9 for n in range(60) if n % 50}
        and scan(target, move.number)[b"k99"] == b"between"
    )


def test_a_damaged_file_is_named_and_leaves_nothing() -> None:
    vfs, source, tablet, target, move = moved()
    assert move.pin is not None
    name = move.pin.manifest.tables[-1][1].file_name
    damaged = bytearray(vfs.files[f"{FAR}/{name}"].data)
    damaged[40] ^= 1
    vfs.replace(f"{FAR}/{name}", bytes(damaged))
    tables = set(target.catalog.state.table_names())
    move.pin.close()
    fresh = Move(vfs, source, tablet, target, FAR)
    with pytest.raises(Corruption, match=name):
        fresh.begin_round()
    assert {path.rsplit("/")[-1] for path in vfs.files if path.startswith(f"{OTHER}/tables/")} == tables
    vfs.remove(f"{FAR}/{name}")
    fresh.begin_round()
    assert fresh.shipped == [name]


def test_a_term_that_rises_at_the_source_during_the_move_is_passed_on() -> None:
    vfs, source, tablet, target, move = moved()
    source.catalog.raise_term(source.catalog.state.term + 5)
    newest = commit(source, tablet, [(b"k00", b"high")]).version
    move.settle()
    assert target.catalog.state.term == source.catalog.state.term
    survivor = open_at(vfs.crash(keep_nothing), OTHER)
    assert survivor.get_versioned(survivor.tablets.labelled(STAGED)[0], b"k00") == (b"high", newest)
    assert commit(target, move.adopt(), [(b"k00", b"higher")]).version > newest


@pytest.mark.parametrize("durability", ["always", "interval", "os"])
def test_what_was_staged_is_on_disk_after_a_sync_of_the_log_in_any_mode(durability: str) -> None:
    options = replace(TINY, memtable_bytes_max=1 << 20, durability=durability)  # type: ignore[arg-type]
    vfs, source, tablet, _, move = moved(options)
    for n in range(20):
        commit(source, tablet, [(b"k%02d" % n, b"tail" * 5)])
    while move.step():
        pass
    if durability == "os":
        early = open_at(vfs.crash(keep_nothing), OTHER, options)
        assert early.get(early.tablets.labelled(STAGED)[0], b"k01") != b"tail" * 5
    move.settle()
    late = open_at(vfs.crash(keep_nothing), OTHER, options)
    assert scan(late, late.tablets.labelled(STAGED)[0]) == scan(source, tablet)


def test_an_abandoned_or_dropped_staging_leaves_nothing() -> None:
    vfs, source, tablet, target, move = moved()
    assert move.pin is not None
    target.tablets.drop(move.number)
    assert not [path for path in vfs.files if path.startswith(f"{OTHER}/tables/")]
    found = target.incoming.begin_staging(FAR, move.pin.manifest)
    commit(source, tablet, [(b"k", b"v")])
    pin = move.pin
    pin.close()
    pin = source.outgoing.pin_tablet(tablet)
    found = target.incoming.begin_staging(FAR, pin.manifest)
    index = 0
    while (one := pin.dump_slice(index)) is not None:
        found.add_slice(one)
        index += 1
        found.write_dump()
    with suppress(StorageError):  # files made since are not there
        found.fetch()
    found.abandon()
    assert not [path for path in vfs.files if path.startswith(f"{OTHER}/tables/")]
    with pytest.raises(InvalidArgument):
        found.add_slice(DumpSlice(99, False, Columns([b"k"], PUT, 1, 0, [b"v"])))


def test_a_half_that_shares_files_moves_with_its_clips() -> None:
    vfs = CrashVfs()
    source, target = open_store(vfs), open_at(vfs, OTHER)
    whole = source.tablets.create(b"7")
    commit(source, whole, [(b"k%02d" % n, b"v") for n in range(40)])
    source.freezer.flush()
    left, right = source.splitter.split_at_key(whole, b"k20", (b"left", b"right"))
    copies = [Move(vfs, source, half, target, FAR).copy(b"copy") for half in (left, right)]
    assert [scan(target, number) for number in copies] == [scan(source, left), scan(source, right)]
    assert len(scan(target, copies[0])) == len(scan(target, copies[1])) == 20


def test_a_manifest_that_contradicts_itself_is_refused() -> None:
    _, _, _, _, move = moved()
    assert move.pin is not None
    manifest = move.pin.manifest
    assert decode_manifest(msgspec.msgpack.encode(manifest)) == manifest
    meta = manifest.tables[0][1]
    foreign = msgspec.structs.replace(meta, file_name="../store/CURRENT")
    for tables in ([(0, foreign)], [(99, meta)], [(1, meta), (1, meta)]):
        wrong = msgspec.msgpack.encode(msgspec.structs.replace(manifest, tables=tables))
        with pytest.raises(InvalidArgument, match="Invalid manifest"):
            decode_manifest(wrong)
    with pytest.raises(InvalidArgument, match="Invalid manifest"):
        decode_manifest(b"\x93")


def test_a_store_that_cannot_write_refuses_to_stage() -> None:
    vfs, source, tablet, target, move = moved()
    commit(source, tablet, [(b"k", b"v")])
    vfs.fail_at(vfs.operations + 1, errno=5, sticky=True)
    with pytest.raises(StorageError):
        move.step()
    told: list[StorageError | None] = []
    target.log.sync_soon(told.append)
    assert isinstance(told[0], StorageError)
    with pytest.raises(StorageError):
        target.incoming.begin_staging(FAR, move.pin.manifest)  # type: ignore[union-attr]
    survivor = open_at(vfs.crash(keep_everything), OTHER)
    assert len(survivor.tablets.labelled(STAGED)) == 1
