"""Building blocks for the tests of tables: columns and tables out of plain dicts."""

import os
import random
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from itertools import pairwise
from unittest.mock import patch

import google_crc32c
import msgspec

from shardkv_node.engine.compaction.picker import Levels
from shardkv_node.engine.files.vfs import Vfs
from shardkv_node.engine.memtable.cells import cell_value
from shardkv_node.engine.rows.columns import DELETE, PUT, Columns, collapse, pack_u64
from shardkv_node.engine.rows.source import CHUNK_BYTES, CHUNK_ROWS, CutColumns, RangeSource
from shardkv_node.engine.tables import filter as key_filter
from shardkv_node.engine.tables.block import CODEC_LZ4, Compressor
from shardkv_node.engine.tables.block_cache import BlockCache
from shardkv_node.engine.tables.clipped import ClippedTable, view
from shardkv_node.engine.tables.format import Footer, PartitionBody, PartitionBody1, Properties, TopIndex, encode_footer
from shardkv_node.engine.tables.lookup import TableLookup
from shardkv_node.engine.tables.meta import TableMeta, TableOptions
from shardkv_node.engine.tables.reader import SSTable
from shardkv_node.engine.tables.sorted_run import SortedRun
from shardkv_node.engine.tables.writer import TableWriter
from tests.node.engine.crash_vfs import CrashVfs

Rows = Mapping[bytes, bytes | None]
"""Key -> value, or None for a delete."""


def columns_of(rows: Rows, *, version: int = 1) -> Columns:
    """The rows in key order; row i has version `version + i`."""
    keys = sorted(rows)
    kinds = bytes(DELETE if rows[key] is None else PUT for key in keys)
    return Columns(
        keys,
        collapse(kinds, 1),
        collapse(pack_u64(range(version, version + len(keys))), 8),
        0,
        [rows[key] or b"" for key in keys],
    )


def options(**changes: int) -> TableOptions:
    return TableOptions(**{"codec": CODEC_LZ4, "block_bytes": 256, **changes})


DEFAULT_OPTIONS = options()


def write_table(
    vfs: Vfs, path: str, rows: Rows, *, tablet: int = 1, version: int = 1, options: TableOptions = DEFAULT_OPTIONS
) -> TableMeta:
    writer = TableWriter(vfs, path, tablet=tablet, options=options)
    writer.add(columns_of(rows, version=version))
    return writer.finish()


def old_filter(keys: list[bytes], options: TableOptions) -> bytes:
    return key_filter.to_bytes(key_filter.build([*map(key_filter.hash_of, keys)], options.filter_bits_per_key, 1))


@contextmanager
def old_filters() -> Iterator[None]:
    """Write filters of format 1, as releases up to 0.6.0 did."""
    end_partition = TableWriter._end_partition

    def with_filter(writer: TableWriter) -> None:
        def body(*columns, **_):
            return PartitionBody(*columns, writer._filters.pop())

        with (
            patch(f"{TableWriter.__module__}.PartitionBody", body),
            patch.multiple(key_filter, MULTIPLIER=1, build=partial(key_filter.build, multiplier=1)),
        ):
            end_partition(writer)

    with patch.object(TableWriter, "_end_partition", with_filter):
        yield


def write_table_1(
    vfs: Vfs, path: str, rows: Rows, *, tablet: int = 1, version: int = 1, options: TableOptions = DEFAULT_OPTIONS
) -> TableMeta:
    """Write a table of format 1, as releases before format 2 did: small blocks, two to a partition."""
    columns, data, compressor = columns_of(rows, version=version), bytearray(), Compressor(options.codec)
    encode = msgspec.msgpack.encode
    top = TopIndex([], [], [])

    def write(body: bytes) -> tuple[int, int]:
        block = compressor.seal(body, len(data))
        data.extend(block)
        return len(data) - len(block), len(block)

    rows_per_block = max(1, options.block_bytes // 32)
    for low in range(0, len(columns), 2 * rows_per_block):
        starts = range(low, min(low + 2 * rows_per_block, len(columns)), rows_per_block)
        blocks = [columns.slice(at, min(at + rows_per_block, len(columns))) for at in starts]
        offsets, sizes = map(list, zip(*[write(encode(block)) for block in blocks], strict=True))
        keys = [key for block in blocks for key in block.keys]
        words = old_filter(keys, options)
        offset, size = write(encode(PartitionBody1([block.keys[-1] for block in blocks], offsets, sizes, words)))
        top.last_keys.append(keys[-1])
        top.offsets.append(offset)
        top.sizes.append(size)
    facts = (tablet, columns.keys[0], columns.keys[-1], version, version + len(columns) - 1, len(columns))
    raw_bytes = sum(map(len, columns.keys)) + sum(map(len, columns.values))
    counts = (list(rows.values()).count(None), 0, raw_bytes)
    stored_bytes = len(data)
    index_offset, index_size = write(encode(top))
    _, properties_size = write(encode(Properties(*facts, *counts, stored_bytes)))
    data += encode_footer(Footer(index_offset, index_size, properties_size, 1))
    file = vfs.create(path)
    file.write(bytes(data))
    file.sync()
    file.close()
    return TableMeta(os.path.basename(path), len(data), google_crc32c.value(bytes(data)), *facts, *counts)


WRITERS = {1: write_table_1, 2: write_table}
"""By format."""


def chunks_of(source: RangeSource, start: bytes, stop: bytes | None, *, reverse: bool) -> Iterator[Columns]:
    """Yield a range as `chunks` does, or in descending chunks from the reads of a reverse scan."""
    if not reverse:
        yield from source.chunks(start, stop)
        return
    while True:
        parts, stop = source.read(start, stop, reverse=True, rows=CHUNK_ROWS, bytes_max=CHUNK_BYTES)
        for columns, low, high in reversed(parts):
            is_cut = isinstance(columns, CutColumns)
            yield from reversed([*columns.whole(low, high)]) if is_cut else [columns.slice(low, high)]
        if stop is None:
            return


def read_all(table: SSTable, *, reverse: bool = False) -> dict[bytes, bytes | None]:
    """Every row of the table by a scan, in the order of the chunks (rows ascend inside a chunk)."""
    return {key: value for chunk in chunks_of(table, b"", None, reverse=reverse) for key, value in rows_of(chunk)}


def rows_of(columns: Columns) -> Iterator[tuple[bytes, bytes | None]]:
    for index, key in enumerate(columns.keys):
        yield key, None if columns.kind(index) == DELETE else columns.values[index]


def value_in(table: SSTable, key: bytes) -> bytes | str | None:
    """The value, None for a delete, "absent" when the table has no such key."""
    cell = TableLookup([table]).find(key)
    return "absent" if cell is None else cell_value(cell, int)


def open_table(vfs: Vfs, path: str, meta: TableMeta, *, cache_bytes: int | None = 1 << 20) -> SSTable:
    return SSTable.open(vfs, path, meta, None if cache_bytes is None else BlockCache(cache_bytes))


KEYS = [b"%04d" % n for n in range(1500)]
"""Of the tables of a `TableWorld`."""


class TableWorld:
    """Tables over one cache, and what a reader should see of them."""

    def __init__(self, cache_bytes: int) -> None:
        self.vfs = CrashVfs()
        self.cache = BlockCache(cache_bytes)
        self.rows: dict[bytes, bytes | None] = {}
        self._tables = 0

    def table(self, rows: Rows, *, start: bytes = b"", stop: bytes | None = None) -> SSTable | ClippedTable:
        """A table of the rows, seen in [start, stop), newer than all tables made before."""
        return self.clip(self.file(rows), rows, start, stop)

    def file(self, rows: Rows) -> SSTable:
        """A file that no reader sees yet. The formats take turns."""
        path = f"/{self._tables:06d}-00000000.sst"
        self._tables += 1
        meta = WRITERS[1 + self._tables % 2](self.vfs, path, rows, options=options(block_bytes=128))
        return SSTable.open(self.vfs, path, meta, self.cache)

    def clip(self, file: SSTable, rows: Rows, start: bytes, stop: bytes | None) -> SSTable | ClippedTable:
        """Show [start, stop) of a file with these rows, as the newest table."""
        self.rows |= {key: value for key, value in rows.items() if key >= start and (stop is None or key < stop)}
        return view(file, msgspec.structs.replace(file.meta, start=start, stop=stop))

    def expected(self, start: bytes, stop: bytes | None) -> list[tuple[bytes, bytes | None]]:
        wanted = sorted(key for key in self.rows if key >= start and (stop is None or key < stop))
        return [(key, self.rows[key]) for key in wanted if self.rows[key] is not None]


def some_rows(rng: random.Random, count: int) -> dict[bytes, bytes | None]:
    return {key: rng.randbytes(rng.randrange(40)) if rng.random() < 0.8 else None for key in rng.sample(KEYS, count)}


def overlapping_runs(world: TableWorld, rng: random.Random, *, clips: bool) -> list[SortedRun | SSTable | ClippedTable]:
    """A sorted level under three tables of level 0, oldest first. `clips`: its tables are parts of one."""
    bottom = some_rows(rng, 700)
    thirds = [(b"", KEYS[500]), (KEYS[500], KEYS[1000]), (KEYS[1000], None)]
    level = [
        world.table({key: value for key, value in bottom.items() if low <= key and (high is None or key < high)})
        if not clips
        else world.table(bottom, start=low, stop=high)
        for low, high in thirds
    ]
    young = [world.table(some_rows(rng, count)) for count in (300, 5)]
    young.append(world.table(some_rows(rng, 200), start=KEYS[200], stop=KEYS[900]))
    return [SortedRun(level), *young]


def check_levels(levels: Levels) -> list[str]:
    """Return one sentence for each pair of tables that overlap below level 0."""
    return [
        f"Level {number}: {one.file_name} ends at {one.last_key!r} but {two.file_name} begins at {two.first_key!r}."
        for number, tables in enumerate(levels)
        if number > 0
        for one, two in pairwise(tables)
        if one.high > two.low
    ]


def without_heads(monkeypatch) -> None:
    """Write tables as releases up to 0.11.0 did: a large value joins the rows before it, and has no head."""
    monkeypatch.setattr(f"{TableWriter.__module__}.large_value_bytes", lambda block_bytes: 1 << 40)
