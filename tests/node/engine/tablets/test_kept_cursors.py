"""Pages of many tablets that wait for the disk: what they read and keep, and that their rows are right."""

import random
from contextlib import closing

import pytest

from shardkv_node.engine.log.syncer import InlineSyncer
from shardkv_node.engine.options import Options
from shardkv_node.engine.rows import source
from shardkv_node.engine.rows.source import NotInMemory
from shardkv_node.engine.store import Store
from shardkv_node.engine.tables import block_cache, scan_blocks, writer
from shardkv_node.engine.tables.block_cache import BlockCache
from shardkv_node.engine.tables.kept_cursors import KeptCursors
from shardkv_node.engine.tables.table_index import SSTableIndex
from tests.cases import seeds
from tests.node.engine.store_driver import commit
from tests.node.engine.tablets.fetching_disk import FetchingVfs

TABLETS, FLUSHES, ROWS = 40, 3, 9000
RUNS = TABLETS * FLUSHES
PREFIXES = [b"k", b"a" * 70, b"z" * 70]
KEYS = sorted(
    PREFIXES[max(0, number % 10 - 7)] + b"%016x" % random.Random(number).getrandbits(64) for number in range(ROWS)
)


@pytest.fixture(autouse=True)
def full_cache(monkeypatch):
    monkeypatch.setattr(BlockCache, "has_room", lambda _: False)
    monkeypatch.setattr(BlockCache, "lacks_room_for_indexes", lambda _: True)


def opened(path, **options):
    options = Options(workers=0, durability="os", scrub_bytes_per_s=0, **options)
    return closing(Store.open(str(path), options, post=lambda call: call(), syncer=InlineSyncer(), vfs=FetchingVfs()))


@pytest.fixture(scope="module")
def path(tmp_path_factory):
    path, keys = tmp_path_factory.mktemp("store"), random.Random(0).sample(KEYS, ROWS)
    with opened(path, block_bytes=512, l0_compaction_trigger=8) as store:
        tablets = [store.tablets.create(b"%d" % number) for number in range(TABLETS)]
        for run in range(RUNS):
            commit(store, tablets[run % TABLETS], [(key, bytes(100)) for key in keys[run::RUNS]])
            if run % TABLETS == TABLETS - 1:
                store.freezer.flush()
    return path


@pytest.fixture
def store(path):
    with opened(path, block_cache_bytes=1 << 20, l0_compaction_trigger=8) as store:
        yield store


def attempt(store, tablets, start, stop, **options):
    """Return the page, or fetch what it lacks and return None."""
    files = store.catalog.files.descriptors
    files.may_wait = False
    try:
        return store.scan_page(tablets, start, stop, **options)
    except NotInMemory as miss:
        for piece in miss.pieces:
            piece.announce()
        return None
    finally:
        files.may_wait = True


def empty_page_cache(store):
    for file in store.catalog.files.descriptors.opened.values():
        file.fetched = bytearray(len(file.fetched))


def cold_page(store, place, *, reverse, rows=20):
    """Read and check the rows beside KEYS[place], as one call does. Returns its blocks and its waits."""
    empty_page_cache(store)
    start, stop = (b"", KEYS[place]) if reverse else (KEYS[place], None)
    keys, waits, blocks = [], 0, store.stats()["blocks_read"]
    with KeptCursors(store.catalog.cache) as cursors:
        while len(keys) < rows:
            options = {"reverse": reverse, "limit": rows - len(keys), "cursors": cursors}
            if (page := attempt(store, [*store.tablets.labels], start, stop, **options)) is None:
                waits += 1
            else:
                keys += page.keys
                start, stop = (start, page.frontier) if reverse else (page.frontier, stop)
    assert keys == (KEYS[place - rows : place][::-1] if reverse else KEYS[place : place + rows])
    return store.stats()["blocks_read"] - blocks, waits


@pytest.mark.parametrize("reverse", [False, True])
def test_a_page_reads_about_one_block_of_each_run_and_each_index_once(store, monkeypatch, reverse):
    indexes, read_block = [], SSTableIndex._read_block
    monkeypatch.setattr(SSTableIndex, "_read_block", lambda *all_: (read_block(*all_), indexes.append(all_))[0])
    costs = [cold_page(store, place, reverse=reverse, rows=5) for place in range(2000, 7000, 1000)]
    assert len(indexes) == len(set(indexes)) == RUNS
    slots = [index.slots[number] for index, number in indexes]
    assert all(slot.packed and not slot.index for slot in slots) and any(slot.packed.sections for slot in slots)
    # Sections name no edge between blocks, so a reverse page opens the previous one wherever it starts a block.
    assert sum(blocks for blocks, _ in costs) <= (1.3 if reverse else 1.05) * RUNS * len(costs)
    assert max(waits for _, waits in costs[1:]) <= 3


def test_a_reverse_page_opens_no_block_that_it_does_not_reach(tmp_path):
    keys = [key for key in KEYS if key.startswith(b"k")]
    random.Random(0).shuffle(keys)  # otherwise the blocks of all runs start at the same places
    with opened(tmp_path, block_bytes=512) as store:
        for first in range(RUNS):
            commit(store, store.tablets.create(b"%d" % first), [(key, bytes(100)) for key in keys[first::RUNS]])
        store.freezer.flush()
        blocks = [cold_page(store, place, reverse=True, rows=5)[0] for place in range(2000, 7000, 1111)]
        assert sum(blocks) <= 1.05 * RUNS * len(blocks)


@pytest.mark.parametrize("reverse", [False, True])
def test_a_page_of_many_blocks_waits_a_few_times(store, reverse):
    blocks, waits = cold_page(store, 4000, reverse=reverse, rows=400)
    assert waits <= 6 and blocks <= 2 * RUNS + 400 / 4


def test_waiting_pages_share_one_budget_and_release_it(store, monkeypatch):
    monkeypatch.setattr(block_cache, "CURSOR_BYTES_MAX", 400_000)
    places, tablets = store.catalog.cache.positions, [*store.tablets.labels]
    calls = {place: KeptCursors(store.catalog.cache) for place in range(2000, 7000, 500)}
    most_bytes = 0
    while calls:
        for place, cursors in [*calls.items()]:
            if page := attempt(store, tablets, KEYS[place], None, limit=20, cursors=cursors):
                assert page.keys == KEYS[place : place + len(page.keys)]
                calls.pop(place).take()
            most_bytes = max(most_bytes, places.cursor_bytes)
    assert 300_000 < most_bytes <= 400_000 and places.cursor_bytes == 0


class Shards:
    """Tablets beside a dict. Each has the keys of one remainder in one range."""

    def __init__(self, store, chance):
        self.store, self.chance, self.rows = store, chance, {}
        self.owners = {store.tablets.create(b"%d" % number): (number, b"", b"\xff") for number in range(3)}

    def new_key(self):
        prefix = self.chance.choice([b"k", b"k", b"l" * 40])
        return prefix + bytes(self.chance.choices(b"\0\1a\xff", k=self.chance.randrange(9)))

    def write(self, count):
        sizes = [None, None, 0, 60, 60, 60, 60, 60, 60, *[500] * (self.chance.random() < 0.1)]
        batch = {self.new_key(): self.chance.choice(sizes) for _ in range(count)}
        batch = {key: None if size is None else self.chance.randbytes(size) for key, size in batch.items()}
        self.rows |= batch
        for tablet, (rest, low, high) in self.owners.items():
            if part := [(key, value) for key, value in batch.items() if sum(key) % 3 == rest and low <= key < high]:
                assert commit(self.store, tablet, part).error is None

    def split(self):
        tablet, key = self.chance.choice([*self.owners]), self.new_key()
        rest, low, high = self.owners[tablet]
        if low < key < high:
            self.store.freezer.flush()
            left, right = self.store.splitter.split_at_key(tablet, key, (b"%d<" % tablet, b"%d>" % tablet))
            del self.owners[tablet]
            self.owners |= {left: (rest, low, key), right: (rest, key, high)}

    def change(self):
        self.write(40)
        self.chance.choice([int, int, self.store.freezer.flush, self.store.request_compaction, self.split])()

    def live(self, low, high):
        return sorted((key, value) for key, value in self.rows.items() if low <= key < high and value is not None)


@pytest.mark.parametrize("seed", seeds(3, long=30))
def test_waiting_scans_agree_with_a_dict_through_writes_flushes_compactions_and_splits(tmp_path, monkeypatch, seed):
    chance = random.Random(seed)
    monkeypatch.setattr(writer, "PARTITION_BLOCKS", chance.choice([3, 20]))
    monkeypatch.setattr(source, "SHORT_SCAN_ROWS", 30)
    monkeypatch.setattr(scan_blocks, "LARGE_BLOCK_BYTES", chance.choice([500, 10**6, 10**6]))
    monkeypatch.setattr(block_cache, "CURSOR_BYTES_MAX", chance.choice([4000, 10**6]))
    sizes = {"block_bytes": 200, "table_bytes_max": 8000, "block_cache_bytes": chance.choice([0, 100_000])}
    with opened(tmp_path, **sizes) as store:
        shards, pages_read = Shards(store, chance), 0
        for count in 1500, 400, 100:
            shards.write(count)
            store.freezer.flush()
        for _ in range(20):
            (start, stop), reverse = sorted([shards.new_key(), shards.new_key()]), chance.random() < 0.5
            empty_page_cache(store)
            with KeptCursors(store.catalog.cache) as cursors:
                for _ in range(25):
                    if chance.random() < 0.04:
                        shards.change()
                    options = {"limit": chance.choice([1, 5, 20, 20, 50]), "bytes_max": chance.choice([300, 10**5])}
                    page = attempt(store, [*shards.owners], start, stop, reverse=reverse, cursors=cursors, **options)
                    if page is None:
                        continue
                    low, high = (page.frontier or start, stop) if reverse else (start, page.frontier or stop)
                    found = [*zip(page.keys, page.values, strict=True)]
                    assert found == shards.live(low, high)[:: -1 if reverse else 1]
                    pages_read += 1
                    if page.frontier is None:
                        break
                    assert start < page.frontier < stop
                    start, stop = (start, low) if reverse else (high, stop)
        assert pages_read > 20 and store.catalog.cache.positions.cursor_bytes == 0
