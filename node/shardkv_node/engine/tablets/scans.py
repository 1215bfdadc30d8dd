"""Fills a page of a scan row by row, from a heap of cursors (cursors.py). A kernel.

Only the rows of the page are copied, and only their large values are read. It returns the same rows as `merge_page`,
which reads in batches, but may divide a scan into different pages.
"""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from xxhash import xxh3_64_intdigest

from shardkv.base.kernels import use_compiled
from shardkv.topology.documents import ShardDocument
from shardkv.topology.tokens import hash_token
from shardkv_node.engine.rows.columns import PUT, PUT_EXPIRING
from shardkv_node.engine.rows.source import (
    UNREAD_ROW_BYTES,
    CursorKeeper,
    NotInMemory,
    PageOptions,
    RangeSource,
    ScanPage,
)
from shardkv_node.engine.tables import raw
from shardkv_node.engine.tablets import cursors

if TYPE_CHECKING:
    from shardkv_node.engine.tablets.empty_ranges import PageGaps
    from shardkv_node.engine.tablets.pages import MergeRules

_TAG_START = ord("{")


def _is_before(one: cursors.ScanCursor, two: cursors.ScanCursor) -> bool:
    """The order of the heap. The first cursor has the newest row of the next key, unless it is not open."""
    order = raw.compare(one.key, two.key)
    if order:
        return (order > 0) == one.reverse
    if one.is_open != two.is_open:  # an edge is before the row of its key; in reverse, after it
        return one.is_open == one.reverse
    return one.age > two.age


def _sift_down(heap: list[Any], place: int) -> None:
    moved, size = heap[place], len(heap)
    while (child := 2 * place + 1) < size:
        lower = heap[child]
        if child + 1 < size and _is_before(other := heap[child + 1], lower):
            child, lower = child + 1, other
        if not _is_before(lower, moved):
            break
        heap[place], place = lower, child
    heap[place] = moved


def _is_stray(cursor: cursors.ScanCursor, key: bytes) -> bool:
    if not cursor.is_hashed:
        return bool(key < cursor.shard.start or (cursor.shard.stop is not None and key >= cursor.shard.stop))
    token = hash_token(key) if _TAG_START in key else xxh3_64_intdigest(key)
    return not cursor.first_token <= token <= cursor.last_token


def _row_bytes(cursor: cursors.ScanCursor) -> int:
    if cursor.unread_bytes:
        return raw.size_of(cursor.key) + UNREAD_ROW_BYTES
    return raw.size_of(cursor.key) + (raw.size_of(cursor.value) if cursor.read() else 0)


class PageMerge:
    """Adds the rows of [start, stop) to an empty page, and sets its frontier. For the arguments, see `merge_page`."""

    def __init__(
        self,
        page: ScanPage,
        start: bytes,
        stop: bytes | None,
        options: PageOptions,
        now_ms: Callable[[], int],
        gaps: PageGaps | None,
        rules: MergeRules,
    ) -> None:
        self.page, self.rules, self.now_ms, self.gaps, self.keeper = page, rules, now_ms, gaps, options.cursors
        self.start, self.stop, self.reverse = start, stop, options.reverse
        self.examined_max, self.dropped_max = rules.rows_examined_max, rules.dropped_bytes_max
        self.limit = self.examined_max if options.limit is None else min(options.limit, self.examined_max)
        self.bytes_left, self.hints, self.is_short = options.bytes_max, rules.hints, not rules.hints.window_bytes
        self.keys, self.values = page.keys, None if options.keys_only else page.values
        self.expiries, self.versions = page.expiries, page.versions
        self.needs_values = not (options.keys_only or options.cuts_values)
        self.heap: list[Any] = []
        self.frontier: bytes | None = None
        self.passed: Any = None
        """The last key whose newest row was found."""
        self.has_strays = self.has_time = False
        self.examined = self.examined_bytes = self.dropped_bytes = 0
        self.dead_keys = self.dead_rows = 0
        """Since the last live key; `dead_keys` also since the last gap."""

    def fill(self, tablets: list[list[RangeSource]], shards: Sequence[ShardDocument | None]) -> None:
        keeper, self.tablets = self.keeper, len(tablets)
        kept = {} if keeper is None else keeper.take()
        for place in range(self.tablets):
            for source in tablets[place]:
                self.add_source(source, shards[place] if shards else None, kept)
        edge, every_cursor = self.stop if self.reverse else self.start, self.heap
        self.seek(edge if self.gaps is None or edge is None else self.gaps.skip(edge))
        try:
            self.run()
        except NotInMemory:
            if keeper is not None:
                self.keep(keeper, every_cursor, is_repeated=True)
            raise
        if keeper is not None and self.frontier is not None and not (self.is_short and len(self.keys) == self.limit):
            self.keep(keeper, every_cursor, is_repeated=False)
        self.page.frontier, self.page.examined, self.page.has_strays = self.frontier, self.examined, self.has_strays

    def add_source(self, source: Any, shard: ShardDocument | None, kept: dict[RangeSource, Any]) -> None:
        """`kept`: the cursors of the last attempt or step, by their runs."""
        tables = getattr(source, "whole_tables", None)
        if tables is None:
            for keys in source.sorted_keys():
                self.add_cursor(cursors.MemoryCursor(keys, source.get), shard)
        else:
            self.add_cursor((kept.get(source) if kept else None) or cursors.TablesCursor(source, tables), shard)

    def add_cursor(self, cursor: cursors.ScanCursor, shard: ShardDocument | None) -> None:
        cursor.enter(self.start, self.stop, self.reverse, len(self.heap), shard)
        self.heap.append(cursor)

    def seek(self, edge: bytes | None) -> None:
        earlier, self.heap = self.heap, []
        for cursor in earlier:
            if cursor.seek(edge):
                self.heap.append(cursor)
        for place in range(len(self.heap) // 2 - 1, -1, -1):
            _sift_down(self.heap, place)

    def moved(self, has_more: bool) -> None:
        """Restore the heap after its first cursor has moved."""
        if not has_more:
            self.heap[0] = self.heap[-1]
            self.heap.pop()
        if self.heap:
            _sift_down(self.heap, 0)

    def run(self) -> None:
        while self.heap:
            cursor = self.heap[0]
            if cursor.is_open and self.passed is not None and not raw.compare(cursor.key, raw.text_of(self.passed)):
                self.drop_hidden(cursor)
            elif len(self.keys) == self.limit:
                self.frontier = self.passed if self.reverse else self.passed + b"\0"
                break
            elif (self.is_spent() and self.can_end_at(cursor)) or not (
                self.take(cursor) if cursor.is_open else self.open(self.heap[0])
            ):
                self.frontier = cursor.edge()
                break
        self.note_dead(None)

    def is_spent(self) -> bool:
        is_full = self.bytes_left <= 0 and len(self.keys) > 0
        return is_full or self.examined >= self.examined_max or self.dropped_bytes >= self.dropped_max

    def can_end_at(self, cursor: cursors.ScanCursor) -> bool:
        """Return whether a page that ends before the cursor's row covers anything."""
        return cursor.edge() != (self.stop if self.reverse else self.start)

    def open(self, cursor: cursors.TablesCursor) -> bool:
        """Open the first cursor. Returns False if the page ends there, because it needs the disk."""
        try:
            has_more = cursor.open(self.hints, self.is_short)
        except NotInMemory as miss:
            if self.ends_at_miss(cursor, miss):
                return False
            raise
        self.moved(has_more)
        return True

    def large_value(self, cursor: cursors.TablesCursor) -> bytes | None:
        """Read the value of the first cursor. Returns None if the page ends there, because it needs the disk."""
        try:
            value: bytes = cursor.blocks.large_value(cursor.index, cursor.block, self.hints)
        except NotInMemory as miss:
            if self.ends_at_miss(cursor, miss):
                return None
            raise
        return value

    def ends_at_miss(self, cursor: cursors.TablesCursor, miss: NotInMemory) -> bool:
        """Return whether the page has come too far to be repeated. If not, add all else that it lacks to the error."""
        if self.examined_bytes >= self.rules.repeated_bytes_max and self.can_end_at(cursor):
            return True
        if miss.pieces:
            miss.pieces = self.missing_pieces(cursor, miss.pieces)
        return False

    def missing_pieces(self, first: cursors.TablesCursor, pieces: list[Any]) -> list[Any]:
        """Return what the rest of the page lacks, so that the disk can read it all at once.

        The merge continues without the cursors that miss, and takes no rows. Its heap is useless afterward.
        """
        found = self.with_next_rows(first, pieces)
        bytes_left, row_bytes = self.rules.fetched_bytes_max - found[0].size, self.rules.repeated_bytes_max
        rows = self.limit + self.examined - 2 * len(self.keys)  # as many dead ones may follow
        is_cold = True  # the last cursor has missed, so the next one probably will
        self.moved(has_more=False)
        while self.heap and bytes_left > 0 and row_bytes > 0 and rows > 0:
            cursor = self.heap[0]
            if cursor.is_open:
                rows -= 1
                row_bytes -= cursor.unread_bytes if self.needs_values and cursor.unread_bytes else _row_bytes(cursor)
                if self.needs_values and cursor.unread_bytes and row_bytes > 0:
                    found.append(self.large_piece(self.heap[0]))
                self.moved(cursor.advance())
                continue
            closed = self.heap[0]
            try:
                piece = closed.absent_piece(self.is_short) if is_cold else None
                if piece is None:
                    self.moved(closed.open(self.hints, self.is_short))
                    is_cold = False
                    continue
                pieces = [piece]
            except NotInMemory as miss:
                pieces = miss.pieces
                if not pieces:
                    break
            found += self.with_next_rows(closed, pieces)
            bytes_left -= found[-1].size
            is_cold = True
            self.moved(has_more=False)
        return found

    def large_piece(self, cursor: cursors.TablesCursor) -> Any:
        return cursor.blocks.piece(cursor.index, cursor.block, cursor.offset, self.hints, 0, 0)

    def with_next_rows(self, cursor: cursors.TablesCursor, pieces: list[Any]) -> list[Any]:
        """Extend the piece that a cursor lacks by the rows that it will probably need next."""
        rows = 2 * (self.limit - len(self.keys)) // self.tablets
        if cursor.offset is None or (self.is_short and not rows):  # None: it lacks an index
            return pieces
        bytes_max = self.rules.repeated_bytes_max
        return [cursor.blocks.piece(cursor.index, cursor.block, cursor.offset, self.hints, rows, bytes_max)]

    def keep(self, keeper: CursorKeeper, every_cursor: list[Any], is_repeated: bool) -> None:
        """Keep the cursors of runs that fit. Those with a large value would leave no room for the others."""
        kept: dict[RangeSource, Any] = {}
        bytes_left, size = keeper.bytes_left, 0
        for each in every_cursor:
            if not isinstance(each, cursors.TablesCursor):
                continue
            cursor = each
            if cursor.blocks is None or cursor.blocks.has_large:
                continue
            if not is_repeated:
                cursor.passed = None
            cursor.held, cursor.is_open = None, False
            charge = cursor.charge()
            if size + charge <= bytes_left:
                kept[cursor.run] = cursor
                size += charge
        keeper.keep(kept, size)

    def take(self, cursor: cursors.ScanCursor) -> bool:
        """Handle the row of the first cursor, which has a new key. Returns False if it does not fit into the page."""
        key = cursor.held if isinstance(cursor, cursors.MemoryCursor) else raw.bytes_of(cursor.key)
        if not cursor.read():
            self.examined += 1
            self.moved(cursor.advance())
            return True
        size, kept, is_dead = len(key) + raw.size_of(cursor.value), 0, False
        if cursor.unread_bytes:
            size = len(key) + UNREAD_ROW_BYTES
        if cursor.shard is not None and _is_stray(cursor, key):
            self.has_strays = True
        elif cursor.kind not in (PUT, PUT_EXPIRING) or (cursor.expiry and cursor.expiry <= self.now()):
            self.passed, is_dead = key, True
        elif cursor.unread_bytes and self.needs_values:
            size = kept = len(key) + cursor.unread_bytes
            if (kept > self.bytes_left and self.keys) or (value := self.large_value(self.heap[0])) is None:
                return False
            self.append(key, cursor, value)
        else:
            kept = len(key) if self.values is None else len(key) + raw.size_of(cursor.value)
            if kept > self.bytes_left and self.keys:
                return False
            self.append(key, cursor, None)
        self.bytes_left -= kept
        self.count(size, size - kept)
        self.moved(cursor.advance())
        if is_dead:
            self.pass_dead(key)
        return True

    def append(self, key: bytes, cursor: cursors.ScanCursor, large_value: bytes | None) -> None:
        self.note_dead(key)
        self.passed = key
        self.keys.append(key)
        if self.values is not None:
            self.values.append(raw.bytes_of(cursor.value) if large_value is None else large_value)
        if cursor.unread_bytes and self.page.cut_sizes is not None:
            self.page.cut_sizes[key] = cursor.unread_bytes
        if self.expiries is not None:
            self.expiries.append(cursor.expiry)
        if self.versions is not None:
            self.versions.append(cursor.version)

    def drop_hidden(self, cursor: cursors.ScanCursor) -> None:
        """Pass an older row of the last key."""
        size = _row_bytes(cursor)
        self.count(size, size)
        self.dead_rows += self.dead_keys > 0
        self.moved(cursor.advance())

    def count(self, size: int, dropped: int) -> None:
        self.examined += 1
        self.examined_bytes += size
        self.dropped_bytes += dropped

    def now(self) -> int:
        if not self.has_time:
            self.time_ms, self.has_time = self.now_ms(), True
        return self.time_ms

    def pass_dead(self, key: bytes) -> None:
        """Count a dead key. After 1, 2, 4... of them, skip the gap behind it if one is known."""
        self.dead_keys += 1
        self.dead_rows += 1
        if self.gaps is not None and not self.dead_keys & (self.dead_keys - 1):
            edge = key if self.reverse else key + b"\0"
            skipped = self.gaps.skip(edge)
            if skipped != edge:
                self.dead_keys = 0
                self.seek(skipped)

    def note_dead(self, live: bytes | None) -> None:
        """Report the dead rows before this live key; None: before the end of the page."""
        if self.dead_rows and self.gaps is not None and not self.has_strays:
            end = self.frontier if self.frontier is not None else self.start if self.reverse else self.stop
            self.gaps.passed_dead(self.dead_rows, self.keys, () if live is None else (live,), end)
        self.dead_keys = self.dead_rows = 0


use_compiled(__name__)
