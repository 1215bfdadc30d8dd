"""The replication log in front of a real store: a crash at every file operation, damage, retention and its format."""

import random
import re
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from shardkv.errors import Corruption, StorageError
from shardkv_node.engine.files.vfs import OsVfs
from shardkv_node.engine.log.entries import RowsEntry, select_rows, split_by_tablet
from shardkv_node.engine.log.syncer import InlineSyncer
from shardkv_node.engine.rows.columns import PUT, make_version, pack_u64
from shardkv_node.replication.core.messages import Append, Replicate
from shardkv_node.replication.links import encode_around_rows
from shardkv_node.replication.log import records
from shardkv_node.replication.log.catch_up_reader import StreamReader
from shardkv_node.replication.log.records import (
    NO_ROWS,
    ORIGIN,
    Checkpoint,
    Group,
    Link,
    Position,
    TabletPosition,
    decode_rows,
    encode,
)
from shardkv_node.replication.log.recovery import read_records, recover, replay, segment_path
from shardkv_node.replication.log.segments import SEGMENT_BATCHES, Segments
from shardkv_node.replication.log.storage import Storage
from tests.cases import long_only
from tests.node.engine.crash_vfs import CrashVfs, keep_everything, keep_nothing, keep_some
from tests.node.engine.store_driver import open_store
from tests.worlds.memory import allocated_peak
from tests.worlds.spills import spill_space

LOG = "/data/replication"
GOLDEN = Path(__file__).parent / "golden"


class Replica:
    """A follower of shards 1 and 2. Their primary has them in tablets 11 and 12, and dedupe rows in 21 and 22."""

    def __init__(self, vfs):
        self.calls = []
        self.store = open_store(vfs)
        self.segments = Segments(vfs, LOG, self.store.store_id, InlineSyncer(), 700)
        self.storage = Storage(self.segments, self.store.committed, self.calls.append)
        self.storage.on_failure = self.fail

    def fail(self, error):
        raise error

    def settle(self):
        while self.calls:
            self.calls.pop(0)()

    def log(self, chains, epoch, version, value):
        links = [Link(each.shard, epoch, each.applied, 10 + each.shard, 20 + each.shard) for each in chains]
        rows = [RowsEntry([11, 12, 21, 22], version, [b"%d" % version] * 4, PUT, 0, [value] * 4)]
        self.storage.append(Group(0, version, links, encode(rows)), chains)
        self.settle()

    def follow(self, committed, count):
        """Receive groups, of which every third is superseded. `committed` gets the versions of each shard."""
        self.storage.create_log()
        tablets = self.store.tablets.create_many([b"1", b"2"])
        both = self.storage.begin((shard, tablet, ORIGIN) for shard, tablet in enumerate(tablets, 1))
        for number in range(1, count):
            chains, epoch = both[: 1 + number % 2], 1 + number // 3
            version = make_version(epoch, number)
            self.log(chains, epoch, version, b"uncommitted" if number % 3 == 2 else b"committed")
            for chain in chains if number % 3 != 2 else ():
                committed.setdefault(chain.shard, []).append(version)
                self.storage.commit(chain, version)
            self.storage.apply()

    def versions_in(self, tablet):
        page = self.store.scan_page([tablet] if tablet else [], b"", None)
        assert set(page.values) <= {b"committed"}
        return sorted(map(int, page.keys))

    def stream(self, chain, after=ORIGIN):
        reader, groups = StreamReader(self.segments, {chain: after} if chain.applied != after else {}), []
        while reader.cursors:
            groups += reader.read(300)
        assert all(set(rows.values) == {b"committed"} for group in groups for rows in decode_rows(group.rows))
        return "too old" if reader.too_old else [group.version for group in groups]


@pytest.mark.timeout(1800)
@pytest.mark.parametrize(("count", "stride"), [(9, 7), *long_only((9, 1), (40, 1))])
def test_a_crash_at_any_operation_keeps_each_acknowledged_batch_and_shows_no_other(count, stride):
    whole = CrashVfs()
    replica = Replica(whole)
    opened = whole.operations
    replica.follow({}, count)
    assert replica.segments.closed
    for operation in range(opened + 1, whole.operations + 1, stride):
        vfs, committed = CrashVfs(), {}
        vfs.fail_at(operation, sticky=True)
        with suppress(StorageError):
            Replica(vfs).follow(committed, count)
        for keep in (keep_nothing, keep_everything, keep_some(operation, 50)):
            _check_recovery(Replica(vfs.crash(keep)), committed)


def test_a_group_passes_spilled_ones_in_a_stall_only_if_they_are_of_other_shards(tmp_path, monkeypatch):
    monkeypatch.setattr("shardkv_node.replication.log.storage.COPIED_ROWS_BYTES_MAX", 0)
    replica = Replica(CrashVfs())
    storage, space = replica.storage, spill_space(tmp_path)
    replica.follow({}, 1)
    first, second = storage.chains.values()
    storage.engine.accepts = lambda retry, urgent: urgent
    for version, chains in enumerate([[first], [second], [first], [first, second], [first]], 1):
        links = [Link(each.shard, 1, each.end, 10 + each.shard, 0) for each in chains]
        rows = [RowsEntry([11, 12], version, [b"%d" % version] * 2, PUT, 0, [b"committed"] * 2)]
        storage.append(Group(0, version, links, encode(rows)), chains)
        replica.settle()
    storage.spill_if_large = lambda group, count: replace(group, rows=space.store(group.rows))
    storage.set_aside([first, second])
    storage.commit(first, 5)
    for version, expected in (2, [[], [2]]), (4, [[1, 3, 4], [2, 4]]):
        storage.commit(second, version)
        storage.urgent.add(second)
        storage.apply()
        assert [replica.versions_in(each.tablet) for each in (first, second)] == expected
        assert not storage.urgent
        storage.check_invariants()


def test_setting_a_small_group_aside_does_not_look_at_other_shards():
    replica = Replica(CrashVfs())
    replica.follow({}, 1)
    storage = replica.storage
    first, _ = storage.chains.values()
    replica.log([first], 1, make_version(1, 1), b"small")
    storage.chains = Mock(wraps=storage.chains)
    storage.set_aside([first])
    assert storage.chains.mock_calls == []


def _check_recovery(replica, committed):
    chains = {chain.shard: chain for chain in replica.storage.chains.values()}
    for shard, versions in committed.items():
        chain = chains[shard]
        applied = [version for version in versions if version <= chain.applied.version]
        assert replica.versions_in(chain.tablet) == replica.stream(chain) == applied
        replica.storage.commit(chain, versions[-1])
        replica.storage.apply()
        (hidden_tablet,) = replica.store.committed.hidden_tablets([chain.tablet], create=False)
        assert replica.versions_in(chain.tablet) == replica.versions_in(hidden_tablet) == versions
        assert replica.stream(chain) == versions


def test_a_flipped_bit_in_synced_records_is_damage():
    vfs = CrashVfs()
    replica = Replica(vfs)
    replica.follow({}, 4)
    end = replica.segments.current.offset
    replica.segments.mark()
    path = segment_path(LOG, replica.segments.number)
    data = vfs.read_all(path)
    for offset in range(end):
        vfs.replace(path, data[:offset] + bytes([data[offset] ^ 1 << offset % 8]) + data[offset + 1 :])
        with pytest.raises(Corruption):
            list(read_records(vfs, LOG, replica.segments.number, replica.store.store_id))


def test_old_segments_go_by_size_or_age_unless_a_transfer_holds_them():
    replica, committed = Replica(CrashVfs()), {}
    replica.follow(committed, 30)
    segments, chain, plenty = replica.segments, replica.storage.chains[1], 1 << 30
    assert segments.expire(10, plenty, 60, plenty) == []
    assert replica.stream(chain, Position(1, make_version(1, 2))) == "too old", "it was superseded"
    assert segments.expire(0, segments.size - 1, 60, plenty) == [segment_path(LOG, 1)]
    assert replica.stream(chain) == "too old"
    assert replica.stream(chain, Position(8, committed[1][-5])) == committed[1][-4:]
    segments.holds.append(3)
    assert segments.expire(51, plenty, 60, plenty) == [segment_path(LOG, 2)]
    assert segments.expire(0, plenty, 60, 0)
    assert not segments.closed


def test_a_catch_up_skips_the_segments_that_other_shards_have_filled():
    replica = Replica(CrashVfs())
    replica.follow({}, 1)
    quiet, busy = replica.storage.chains.values()
    versions = [make_version(1, number) for number in range(1, 302)]
    for version in versions:
        chain = quiet if version in versions[::150] else busy
        replica.log([chain], 1, version, b"committed")
        replica.storage.commit(chain, version)
        replica.storage.apply()
    reader, reads = StreamReader(replica.segments, {quiet: ORIGIN}), []
    while reader.cursors:
        reads.append(reader.read(1 << 20))
    assert [group.version for groups in reads for group in groups] == versions[::150]
    assert len(reads) <= 7 < 40 < len(replica.segments.closed)


def test_the_term_rises_to_that_of_the_rows_and_no_further():
    replica = Replica(CrashVfs())
    replica.follow({}, 11)
    assert replica.store.catalog.state.term == 4
    assert replica.store.committed.next_version(make_version(4, 10)) == make_version(4, 11)


def test_selected_rows_are_those_of_their_tablets():
    chance = random.Random(1)
    for _ in range(200):
        count = chance.randint(1, 8)
        column = pack_u64(range(count))
        keys, tablets = [b"%d" % row for row in range(count)], chance.choices([1, 2, 3], k=count)
        rows = RowsEntry(chance.choice([1, tablets]), column, keys, chance.randbytes(count), column, keys[::-1])
        numbers = {number: number + 10 for number in chance.sample([1, 2, 3], chance.randint(0, 3))}
        selected = {
            number: part for each in select_rows([rows], numbers) for number, part in split_by_tablet(each).items()
        }
        for part in selected.values():
            part.tablets -= 10
        assert selected == {numbers[n]: part for n, part in split_by_tablet(rows).items() if n in numbers}


def test_the_worked_example_is_the_format():
    example = bytes.fromhex(re.search(r"\n    ((?:\w\w )+\w\w)\n", records.__doc__)[1])
    assert encode([Group(5, 9, [Link(7, 2, Position(1, 8), 3, 0)], NO_ROWS)]) == example


def test_a_segment_of_format_1_is_read():
    (chain,) = replay(read_records(OsVfs(), str(GOLDEN), 1, bytes(range(16)))).values()
    assert (chain.shard, chain.tablet, chain.applied) == (7, 3, Position(2, 9))
    (batch,) = chain.pending
    assert batch.position == Position(3, 12)
    assert decode_rows(batch.group.record.rows) == [RowsEntry(5, 12, [b"key"], PUT, 0, [b"kept"])]


def test_batches_for_its_successor_do_not_make_a_kept_tablet_look_shortened():
    def batch(previous, version):
        return Group(0, version, [Link(7, 1, Position(1, previous), 3, 0)], b"rows")

    def checkpoint(tablet, version):
        return Checkpoint([TabletPosition(7, tablet, {1: version})])

    log = [checkpoint(1, 5), batch(5, 6), batch(6, 7), checkpoint(2, 5), batch(5, 6)]
    engine = {1: 7, 2: 5}
    chains = recover(log, engine.get)
    assert chains and recover([Checkpoint([chains[1].checkpoint(7)])], engine.get)
    assert recover(log, {1: 8, 2: 5}.get) is None


def test_with_little_memory_a_segment_has_few_batches_to_replay():
    replica = Replica(vfs := CrashVfs())
    replica.segments._segment_bytes = 1 << 20
    replica.segments.memory_scale = 5 / SEGMENT_BATCHES
    replica.follow({}, 30)
    assert 3 < replica.segments.number < 15
    assert len(list(read_records(vfs, LOG, replica.segments.number, replica.store.store_id))) < 8


def test_the_followers_share_the_rows_of_a_large_group():
    group = Group(5, 9, [Link(7, 2, ORIGIN, 3, 0)], bytes(70_000))
    request = Replicate(1 << 40, [Append(7, 2, 1, ORIGIN, 0)] * 20, [group], quiet=[4])
    parts = encode_around_rows(request)
    assert b"".join(parts) == encode(request)
    assert parts[1] is group.rows


def test_a_large_group_is_logged_without_a_copy_before_during_and_after_a_new_segment(tmp_path):
    group = Group(5, 9, [Link(7, 2, ORIGIN, 3, 0)], random.randbytes(1 << 20))
    segments = Segments(OsVfs(), str(tmp_path), bytes(16), InlineSyncer())
    segments.start([Checkpoint([])])

    def log():
        waiting = []
        segments.roll([Checkpoint([]), group], waiting.append)
        segments.append(group)
        waiting.pop()(None)
        segments.append(group)

    assert allocated_peak(log)[1] < len(group.rows) / 2
    segments.close()
    assert list(read_records(OsVfs(), str(tmp_path), 2, bytes(16))) == [Checkpoint([]), group, group, group]


def test_groups_share_an_append_to_the_engine_only_as_far_as_they_are_synced():
    vfs = CrashVfs()
    replica = Replica(vfs)
    replica.follow({}, 1)
    chain = next(iter(replica.storage.chains.values()))
    versions = [make_version(term, 1) for term in (5, 6, 7)]
    for version in versions:
        replica.settle()  # so the last one is not synced
        rows = [RowsEntry([11, 21], version, [b"%d" % version] * 2, PUT, 0, [b"committed"] * 2)]
        replica.storage.append(Group(0, version, [Link(1, 1, chain.end, 11, 21)], encode(rows)), [chain])
    replica.storage.commit(chain, versions[-1])
    replica.storage.apply()
    assert replica.versions_in(chain.tablet) == versions[:2]
    recovered = Replica(vfs.crash(keep_everything))
    assert recovered.versions_in(chain.tablet) == versions[:2]
    assert recovered.storage.chains[chain.tablet].applied.version == versions[1]
