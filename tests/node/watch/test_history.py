"""The recorder and the stored history, on a store without a node. tests/simulation has the rules of WATCH.md."""

import random
import shutil
from pathlib import Path

import msgspec
import pytest

from shardkv.errors import CursorExpired
from shardkv.wire.spans import contains
from shardkv.wire.watch import DELETE as DELETED
from shardkv.wire.watch import EXPIRE, UNDONE, WatchPart, WatchRequest
from shardkv.wire.watch import PUT as WRITTEN
from shardkv_node.engine.files.vfs import OsVfs
from shardkv_node.engine.log.syncer import InlineSyncer
from shardkv_node.engine.options import Options
from shardkv_node.engine.rows.columns import DELETE, PUT_EXPIRING
from shardkv_node.engine.rows.source import ScanPage
from shardkv_node.engine.store import Store
from shardkv_node.engine.tools.repair import repair_store
from shardkv_node.engine.writes import history_rows as stored
from shardkv_node.engine.writes.history import CHANGE_ROW_BYTES, History, HistoryWrite
from shardkv_node.engine.writes.history_rows import RANGES_MAX, RecordedRanges
from shardkv_node.engine.writes.write_request import WriteRequest
from shardkv_node.watch.history_manager import fair_share
from shardkv_node.watch.history_sizes import counted_once
from shardkv_node.watch.pruning import prune
from shardkv_node.watch.reader import HistoryReader
from shardkv_node.watch.span_set import SpanSet
from tests.node.engine.store_driver import commit, commit_write, scan

GOLDEN = Path(__file__).with_name("golden")
"""A store that `write_golden` made with format 1. Never make it again."""
FUTURE_MS = 1 << 50


def open_store(path):
    options = Options(workers=0, disk_reserve_bytes=0, scrub_bytes_per_s=0)
    return Store.open(str(path), options, post=lambda call: call(), syncer=InlineSyncer())


def recording(store, shard, tokens=(b"", None)):
    tablet = next(iter(store.tablets.labels), None) or store.tablets.create(b"t")
    history = store.writer.history.recorded[tablet] = History(shard, tokens, store.tablets.find(tablet))
    return history


def keep_up(store, history, **tasks):
    commit_write(store, HistoryWrite(history.tablet.number, [], DELETE, [], hidden={}, **tasks))


def write_golden(path):
    """Write each kind of row: a chain of shard 5 with every kind of change and an ended range, and a joint to 6."""
    store = open_store(path)
    history = recording(store, 5)
    tablet = history.tablet.number
    keep_up(store, history, record=[(b"a", b"n", 10_000, FUTURE_MS), (b"x", None, 20_000, 1)])
    commit(store, tablet, [(b"b", b"1"), (b"a", None), (b"q", b"not recorded")])
    commit_write(store, WriteRequest(tablet, [b"c"], PUT_EXPIRING, [b"2"], 1))
    keep_up(store, history, review=[b"c"], end_before_ms=2)
    recording(store, 6, (b"", b"m"))
    commit_write(store, WriteRequest(tablet, [b"d"], PUT_EXPIRING, [b"3"], FUTURE_MS))
    store.freezer.flush()
    store.close()


@pytest.fixture(params=["stored", "written now"])
def golden(request, tmp_path):
    shutil.copytree(GOLDEN, tmp_path / "store") if request.param == "stored" else write_golden(tmp_path / "store")
    return tmp_path / "store"


def test_a_history_of_format_1_is_read_whole(golden):
    store = open_store(golden)
    history = recording(store, 6, (b"", b"m"))
    reader, request = HistoryReader(store, history), WatchRequest(b"a", b"m", [], False, 10_000, 0, 0)
    rows = scan(store, history.tablet.records.number)
    part, changes = WatchPart(b"", b"m", stored.parse_change_key(min(rows))[:2]), []
    while part.position != history.position():
        page, _ = reader.follow(request, part, history.position(), 1 << 20)
        (part,), changes = page.following, changes + page.changes
    assert [change[1:] for change in changes] == [
        (b"a", DELETED, 0, b""),
        (b"b", WRITTEN, 0, b"1"),
        (b"c", WRITTEN, 1, b"2"),
        (b"c", EXPIRE, 0, b""),
        (b"d", WRITTEN, FUTURE_MS, b"3"),
    ]
    links = [stored.decode_change_row(row) for key, row in rows.items() if key.startswith(stored.CHANGES)]
    assert [link.ended for link in links if link.ended] == [[(b"x", None)]]
    assert history.ranges().entries == [(b"a", b"n", 10_000, FUTURE_MS)]
    assert (history.timer(b"c"), history.timer(b"d")) == (0, FUTURE_MS)
    size = sum(len(key) + len(row) for key, row in rows.items() if key.startswith(stored.CHANGES))
    assert history.head().own_bytes + history.head().inherited_bytes == size
    store.close()


def test_a_drop_that_0_8_0_has_recorded_is_read():
    golden = msgspec.msgpack.encode([9, 1000, [], None, [[b"a", b"m"]], [5, 7]])
    row = msgspec.msgpack.decode(golden, type=stored.ChangeRow)
    assert (row.ended, row.dropped_after) == ([(b"a", b"m")], (5, 7))


def test_a_skip_row_and_a_head_with_chains_are_read():
    """Never change these bytes."""
    golden = bytes.fromhex("97 0e 01 90 c0 90 c0 93 c4016d c0 91 94 0a 0c 0e 92 0d c40161")
    row = stored.decode_change_row(golden)
    assert row.skipped == stored.SkippedLinks(b"m", None, [stored.SkippedRun(10, 12, 14, (13, b"a"))])
    assert stored.encode(row) == golden and stored.skip_version(10) == 16_383
    head = stored.decode_head(bytes.fromhex("95 05 91 94 c4016d c0 06 10 64 90 91 92 05 32"))
    assert (head.by_chain(0), head.inherited_bytes) == ({5: 50, 6: 5}, 100)


def test_a_chain_counts_once_in_a_node_and_in_a_merge():
    sizes = counted_once({6: {5: 300, 6: 10}, 7: {5: 100}, 8: {8: 40}})
    assert sizes == {6: (235, 310), 7: (75, 100), 8: (40, 40)} and sizes[7].limit(30) == 40
    sides = [stored.encode(stored.Head(10, [(b"", None, shard, 1)], 300, [], [(5, 300)])) for shard in (6, 7)]
    assert stored.decode_head(stored.merged_row(stored.HEAD, sides, b"m")).size == 320


def test_many_chains_keep_their_total_and_lose_their_oldest_bytes_first():
    chains = stored.fewer_chains(dict.fromkeys(range(1, 21), 10))
    assert len(chains) == stored.CHAINS_MAX and chains[:2] == [(5, 50), (6, 10)]
    assert stored.reduced_chains(chains, 55, 0)[0] == (6, 5) and stored.reduced_chains(chains, 999, 0) == [(20, 0)]
    assert stored.reduced_chains(chains, 15, 6)[:2] == [(5, 50), (7, 5)]


@pytest.mark.parametrize("seed", range(8))
def test_every_cursor_gets_its_own_changes_after_a_shard_has_shed_the_others(tmp_path, seed):
    store, chance = open_store(tmp_path / "store"), random.Random(seed)
    history, request = recording(store, 5), WatchRequest(b"", None, [], False, 10_000, 0, 0)
    keep_up(store, history, record=[(b"", None, 10_000, FUTURE_MS)])
    for _ in range(30):
        keys = chance.sample([b"a", b"b", b"c", b"x"], k=2, counts=[9, 9, 9, 2])
        commit(store, history.tablet.number, [(key, bytes(99)) for key in keys])
        store.groups.last_version += chance.choice([0, 0, 7000])
    history = recording(store, 6, (b"m", None))
    keep_up(store, history)
    records, reader = history.tablet.records.number, HistoryReader(store, history)

    def changes_after(part):
        found = []
        while part.position != history.position():
            page, _ = reader.follow(request, part, history.position(), 1000)
            (part,), found = page.following, found + page.changes
        return found

    links = {key: stored.decode_change_row(row) for key, row in scan(store, records).items() if len(key) > 40}
    positions, parts = [stored.parse_change_key(key)[:2] for key in sorted(links)], []
    for at, position in enumerate(positions):
        later = [change[:2] for key in sorted(links)[at : at + 3] for change in links[key].changes]
        parts += [WatchPart(b"m", None, position, None, after) for after in (None, *later)]
    expected, size, start = [*map(changes_after, parts)], history.head().size, stored.CHANGES
    while start is not None:
        step = prune(history, store.scan_page([records], start, stored.change_key(6, 0, 0), limit=7))
        keep_up(store, history, trim=step.deleted, rewrite=step.skip_rows, freed=(0, step.freed_bytes))
        start = step.following
    assert [*map(changes_after, parts)] == expected
    left = {key: row for key, row in scan(store, records).items() if key.startswith(stored.CHANGES)}
    assert history.head().size == sum(map(len, [*left, *left.values()])) < size / 2

    key = next(key for key in sorted(links) if key not in left and links[key].changes)
    position, version = stored.parse_change_key(key)[:2], links[key].changes[0][0]
    for part in WatchPart(b"c", None, position), WatchPart(b"m", None, position, None, (version - 1, b"x")):
        with pytest.raises(CursorExpired):  # it has tokens whose changes are gone; its last event never happened
            changes_after(part)
    store.close()


def test_a_shard_that_has_shed_still_tells_a_follow_that_its_writes_were_undone(tmp_path):
    """Otherwise a standby would take the loss for a trimmed history, and copy it instead of pausing."""
    store = open_store(tmp_path / "store")
    history = recording(store, 5)
    keep_up(store, history, record=[(b"", None, 10_000, FUTURE_MS)])
    commit(store, history.tablet.number, [(b"a", b"before the snapshot")])
    lost = WatchPart(b"m", None, (5, history.position()[1] + 3))
    store.close()
    store = open_store(tmp_path / "store")
    commit(store, recording(store, 5).tablet.number, [(b"a", b"after it was put back")])
    history = recording(store, 6, (b"m", None))
    keep_up(store, history)
    request = WatchRequest(b"", None, [], False, 10_000, 0, 0, reader=b"follow")
    for _ in ("before it prunes", "after"):
        with pytest.raises(CursorExpired) as expired:
            HistoryReader(store, history).follow(request, lost, history.position(), 1000)
        assert expired.value.detail.get(UNDONE)
        page = store.scan_page([history.tablet.records.number], stored.CHANGES, stored.change_key(6, 0, 0), limit=9)
        step = prune(history, page)
        keep_up(store, history, trim=step.deleted, rewrite=step.skip_rows)
    store.close()


def test_an_open_range_is_read():
    """Never change these bytes."""
    golden = bytes.fromhex("91 94 c40161 c0 cd2710 cf4000000000000000")
    ranges = stored.RecordedRanges.decode(golden)
    assert ranges.entries == [(b"a", None, 10_000, stored.OPEN)] and ranges.encode() == golden


def test_a_joint_is_found_behind_a_page_that_ends_early(golden, monkeypatch):
    def page_before_the_first_row(store, tablets, start, stop, real=Store.scan_page, **options):
        page = real(store, tablets, start, stop, **options)
        return ScanPage([], [], page.keys[0]) if page.keys and page.keys[0] != start else page

    store = open_store(golden)
    history = recording(store, 6, (b"", b"m"))
    reader, request = HistoryReader(store, history), WatchRequest(b"a", b"m", [], False, 10_000, 0, 0)
    part = WatchPart(b"", b"m", stored.parse_change_key(min(scan(store, history.tablet.records.number)))[:2])
    monkeypatch.setattr(Store, "scan_page", page_before_the_first_row)
    while part.position[0] == 5:
        (part,) = reader.follow(request, part, history.position(), 1 << 20)[0].following
    assert part.position[0] == 6
    store.close()


@pytest.mark.parametrize(
    ("frontier", "listed"), [(b"", b""), (b"b", b"a"), (b"d", b"abcc"), (b"e", b"abccd"), (None, b"abccd")]
)
def test_a_listing_keeps_its_place_across_a_joint(golden, frontier, listed):
    """A key is either still to be listed, or its changes are reported."""
    store = open_store(golden)
    history = recording(store, 6, (b"", b"m"))
    reader, request = HistoryReader(store, history), WatchRequest(b"a", b"m", [], False, 10_000, 0, 0)
    start = stored.parse_change_key(min(scan(store, history.tablet.records.number)))[:2]
    part, changes = WatchPart(b"", b"m", start, frontier), []
    while part.position != history.position():
        page, _ = reader.follow(request, part, history.position(), 1 << 20)
        (part,), changes = page.following, changes + page.changes
    assert b"".join(change[1] for change in changes) == listed
    assert reader.unlisted(request, part) == (None if frontier is None else (max(frontier, b"a"), b"m"))
    store.close()


def test_a_repair_drops_the_history_and_keeps_the_rows(tmp_path):
    write_golden(tmp_path / "store")
    repair_store(OsVfs(), str(tmp_path / "store"), str(tmp_path / "repaired"))
    store = open_store(tmp_path / "repaired")
    tablet = recording(store, 6).tablet
    assert scan(store, tablet.records.number) == {} and scan(store, tablet.number).keys() == {b"b", b"d", b"q"}
    store.close()


def test_a_large_write_is_cut_into_change_rows(tmp_path):
    store = open_store(tmp_path / "store")
    history = recording(store, 1)
    keep_up(store, history, record=[(b"", None, 10_000, FUTURE_MS)])
    start, sizes = history.position(), [100_000, 100_000, 100_000, 2 * CHANGE_ROW_BYTES, 1]
    commit(store, history.tablet.number, [(b"%d" % at, bytes(size)) for at, size in enumerate(sizes)])
    links = [link for link, _ in HistoryReader(store, history).links_from(start)]
    assert [[change[1] for change in link.changes] for link in links] == [[b"0", b"1"], [b"2"], [b"3"], [b"4"]]
    assert links[-1].next_version == history.position()[1]
    store.close()


@pytest.mark.parametrize("seed", range(3))
def test_ranges_stay_few_and_short_and_record_at_least_what_was_added(seed):
    rng = random.Random(seed)

    def random_key():
        return bytes(rng.choices(b"\0a\xff", k=rng.choice([0, 1, 9, 9, 9, 9, 9, 9, 70])))

    def random_entry():
        start = random_key()
        stop = None if rng.random() < 0.002 else start + rng.choice([b"\0", b"a", b"\xff" * 70])
        return start, stop, rng.randrange(3), rng.randrange(9)

    ranges, added = RecordedRanges(), []
    for _ in range(8):
        before, more = ranges, [random_entry() for _ in range(60)]
        ranges, added = RecordedRanges.decode(ranges.united(more).encode()), added + more
        assert not before.beyond(ranges) and len(ranges.entries) <= RANGES_MAX
    assert all(len(entry[0]) <= 64 >= len(entry[1] or b"") for entry in ranges.entries)
    assert all(ranges.keeps(entry[:2], *entry[2:]) and ranges.covers(entry[:2]) for entry in added)
    fewer = RecordedRanges(rng.sample(ranges.entries, 100))
    ended = ranges.beyond(fewer)
    for key in [random_key() for _ in range(200)]:
        assert ranges.has(key) == any(contains(entry[:2], (key, key + b"\0")) for entry in ranges.entries)
        assert any(contains(span, (key, key + b"\0")) for span in ended) == (ranges.has(key) and not fewer.has(key))


def test_many_ranges_are_united_with_those_of_the_same_keep():
    entries = [(b"%04d" % number, b"%04d!" % number, 10 if number != 500 else 999, 1) for number in range(1000)]
    assert [entry for entry in RecordedRanges().united(entries).entries if entry[2] == 999] == [entries[500]]


@pytest.mark.parametrize("seed", range(3))
def test_a_span_set_covers_what_was_added_and_not_removed(seed):
    rng, spans, model = random.Random(seed), SpanSet(), set()

    def draw():
        low, high = sorted(rng.sample(range(13), 2))
        return (bytes([low]), None if high == 12 else bytes([high])), {*range(low, high)}

    for _ in range(300):
        (span, numbers), adds = draw(), rng.random() < 0.6
        spans.add(span) if adds else spans.remove(span)
        model = model | numbers if adds else model - numbers
        span, numbers = draw()
        assert spans.covers(span) == (numbers <= model)


def test_the_largest_histories_give_way():
    assert [fair_share([10, 50, 90], limit) for limit in (150, 149, 100, 0)] == [float("inf"), 89, 45, 0]
