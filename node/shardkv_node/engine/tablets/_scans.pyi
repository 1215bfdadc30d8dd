from collections.abc import Callable, Sequence
from typing import Protocol

from shardkv.topology.documents import ShardDocument
from shardkv_node.engine.memtable.memtable import Memtable
from shardkv_node.engine.memtable.view import MemtableView
from shardkv_node.engine.rows.source import Gaps, PageOptions, RangeSource, ScanPage
from shardkv_node.engine.tables.reader import SSTable
from shardkv_node.engine.tables.scan_blocks import ScanBlocks
from shardkv_node.engine.tables.sorted_run import SortedRun
from shardkv_node.engine.tables.table_index import SSTableIndex
from shardkv_node.engine.tablets.pages import MergeRules

source_crc32: int

class InMemory(Protocol):
    """A source: a `Memtable` or a `MemtableView`."""

    @property
    def get(self) -> Callable[[bytes], bytes | None]: ...
    def sorted_keys(self) -> list[list[bytes]]: ...

class InTables(Protocol):
    """A source: a `SortedRun`."""

    lows: list[bytes]
    highs: list[bytes]
    @property
    def whole_tables(self) -> Sequence[Scanned]: ...

class Scanned(Protocol):
    """An `SSTable`. The kernel reads a sketch, and of a partition `last_keys`, `offsets` and `raw_bytes`."""

    index: SSTableIndex
    scan_blocks: ScanBlocks
    def partition_ends(self) -> list[bytes]: ...

_memtable: type[InMemory] = Memtable
_view: type[InMemory] = MemtableView
_run: type[InTables] = SortedRun
_table: type[Scanned] = SSTable

def fill_page(
    page: ScanPage,
    tablets: list[list[RangeSource]],
    shards: Sequence[ShardDocument | None],
    start: bytes,
    stop: bytes | None,
    options: PageOptions,
    now_ms: Callable[[], int],
    gaps: Gaps | None,
    rules: MergeRules,
) -> None: ...
