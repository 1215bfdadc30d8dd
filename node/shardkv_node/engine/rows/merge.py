"""Merges of row sources: `merge_newest` for dedupe records, `merge_page` for scans. See also tables/merger.py.

Invariant: of all rows with the same key, only that of the newest source is visible. A delete hides older rows. Sources
are always passed oldest first.

Jobs merge in rounds: a round takes from every source the rows up to the first end of a chunk. The rows of all runs are
concatenated, a dict keeps the last position of each key, `sorted` merges the already sorted runs (timsort), and
`itemgetter` picks the columns: a few calls into C for any number of rows.

Scans need few rows, and most of them are in the oldest run. So a round reads as many as needed from that one first, and
from the others only up to the last of these rows. Usually one round is enough for a page.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, compress, pairwise, zip_longest
from operator import add, attrgetter, itemgetter

from shardkv.topology.bounds import own_rows
from shardkv.topology.documents import ShardDocument
from shardkv.topology.pages import largest_share
from shardkv_node.engine.rows.columns import (
    DELETE,
    EMPTY,
    PUT,
    PUT_EXPIRING,
    Columns,
    concat,
    end_expired,
    expand_u64,
    pack_u64,
)
from shardkv_node.engine.rows.large_values import LargeValues, complete_values, end_at_dropped
from shardkv_node.engine.rows.source import (
    UNREAD_ROW_BYTES,
    CutColumns,
    Gaps,
    MissingPiece,
    NotInMemory,
    PageOptions,
    Part,
    RangeSource,
    RowSource,
    ScanPage,
    UnreadValue,
)

ROWS_EXAMINED_MAX = 4 * 1024
"""A page ends after about this many rows, live or not, so that a long run of tombstones does not block the caller."""

DROPPED_BYTES_MAX = 2 * 1024 * 1024
"""A page also ends after reading about this many bytes that it does not return: dead rows, and with `keys_only`."""

ROWS_AFTER_SKIP, ROWS_AFTER_DEAD = 2, 16
"""Minimum rows of a round after a known gap, and after a round without live rows. More dead rows are likely there."""

ROUNDS_REPEATED_MAX = 8
"""A page that needs the disk is read again from its start, so that a short scan sees one moment. After this many
rounds it ends early instead, or the cost of the repeats would grow with the square of its length."""

FETCHED_BYTES_MAX = 16 * 1024 * 1024
"""A page that needs the disk names about this much at most, and the rest when it is repeated."""

OVERLAY_SHARE = 4
"""The oldest part of a round is not merged row by row if it has more than this many times the rows of all others
together."""

SMALL_VALUE_BYTES = 500
"""The size of values up to about this one is found faster by joining them than by adding up their lengths."""

_LIVE = bytes(kind in (PUT, PUT_EXPIRING) for kind in range(256))
_DEAD = bytes(not live for live in _LIVE)
_NOT_DELETED = bytes(kind != DELETE for kind in range(256))


def take(columns: Columns, rows: Sequence[int], keys: list[bytes] | None = None) -> Columns:
    """Return these rows in this order. `keys`: their keys, if the caller already has them."""
    if not rows:
        return EMPTY
    if len(rows) == 1:
        return columns.slice(rows[0], rows[0] + 1)
    pick, n = itemgetter(*rows), len(columns)
    kinds, versions, expiries = columns.kinds, columns.versions, columns.expiries
    return Columns(
        list(pick(columns.keys)) if keys is None else keys,
        kinds if isinstance(kinds, int) else bytes(pick(kinds)),
        versions if isinstance(versions, int) else pack_u64(pick(expand_u64(versions, n))),
        expiries if isinstance(expiries, int) else pack_u64(pick(expand_u64(expiries, n))),
        list(pick(columns.values)),
    )


def merge_newest(runs: Sequence[Columns], *, drop_tombstones: bool, now_ms: int = 0) -> Columns:
    """Return the newest row of each key of all runs (oldest first), in key order. Rows that expired by `now_ms` become
    deletes.

    `drop_tombstones`: omit deletes. Only correct if no older rows of these keys exist elsewhere.
    """
    runs = [run for run in runs if run.keys]
    if not runs:
        return EMPTY
    merged = end_expired(runs[0] if len(runs) == 1 else _merge_runs(runs), now_ms)
    return without_tombstones(merged) if drop_tombstones else merged


def newest_rows(keys: Sequence[bytes]) -> tuple[list[bytes], list[int]]:
    """Return the distinct keys in ascending order, and the last position of each in `keys`."""
    last_positions = dict(zip(keys, range(len(keys)), strict=True)).values()
    key_at = keys.__getitem__
    positions = sorted(last_positions, key=key_at)  # looking up each key again after sorting would take longer
    return list(map(key_at, positions)), positions


def without_tombstones(columns: Columns) -> Columns:
    kinds = columns.kinds
    if isinstance(kinds, int):
        return EMPTY if kinds == DELETE else columns
    if DELETE not in kinds:
        return columns
    return take(columns, list(compress(range(len(columns)), kinds.translate(_NOT_DELETED))))


def _merge_runs(runs: list[Columns]) -> Columns:
    ascending = sorted(runs, key=_first_key)
    if all(one.keys[-1] < two.keys[0] for one, two in pairwise(ascending)):
        return concat(ascending)
    whole = concat(runs)
    ordered, rows = newest_rows(whole.keys)
    return take(whole, rows, ordered)


def _first_key(run: Columns) -> bytes:
    return run.keys[0]


class _Feed:
    """A source of a merge. The rows from `low` on of `buffer` are not merged yet."""

    __slots__ = ("_chunks", "_gather_bytes", "buffer", "low")

    def __init__(self, source: RowSource, start: bytes, stop: bytes | None, gather_bytes: int) -> None:
        self._chunks = source.chunks(start, stop)
        self._gather_bytes = gather_bytes
        self.buffer = EMPTY
        self.low = 0

    def refill(self) -> bool:
        """Read more rows if the buffer is empty. Returns False at the end of the source."""
        if self.low < len(self.buffer.keys):
            return True
        parts: list[Columns] = []
        missing_bytes = self._gather_bytes
        for chunk in self._chunks:
            if chunk.keys:
                parts.append(chunk)
                if missing_bytes > 0:
                    missing_bytes -= sum(map(len, chunk.keys)) + sum(map(len, chunk.values))
                if missing_bytes <= 0:
                    break
        if not parts:
            return False
        self.buffer = concat(parts)
        self.low = 0
        return True

    def take_upto(self, edge: bytes) -> Columns:
        """Take the rows with keys <= edge."""
        low, buffer = self.low, self.buffer
        self.low = end = bisect_right(buffer.keys, edge, low)
        return buffer if low == 0 and end == len(buffer.keys) else buffer.slice(low, end)


def merge_rounds(
    sources: Sequence[RowSource], start: bytes, stop: bytes | None, *, gather_bytes: int = 0
) -> Iterator[list[Columns]]:
    """Yield the rows of [start, stop) in rounds. A round has all rows of one key range, oldest source first.

    The parts of a round are not empty, and each is in key order. No key is in two rounds, and the key ranges are
    ascending. `gather_bytes`: read up to this many bytes of keys and values from each source per round (larger rounds
    mean less work per row, but more memory); 0: one chunk.
    """
    feeds = [_Feed(source, start, stop, gather_bytes) for source in sources]
    while feeds := [feed for feed in feeds if feed.refill()]:
        edge = min([feed.buffer.keys[-1] for feed in feeds])
        parts = [feed.take_upto(edge) for feed in feeds]
        yield [part for part in parts if part.keys]


def merge_page(
    tablets: Sequence[Sequence[RangeSource]],
    start: bytes,
    stop: bytes | None,
    options: PageOptions,
    *,
    shards: Sequence[ShardDocument | None] = (),
    now_ms: Callable[[], int] = int,
    gaps: Gaps | None = None,
) -> ScanPage:
    """Return the next live rows of [start, stop), and the frontier up to which the page is complete (see `ScanPage`).

    `tablets`: the sources of each, oldest first. `shards`: for each, the shard outside of which its rows are skipped.
    `now_ms`: returns the time that expiries are compared with. `gaps`: the ranges that need not be read.

    Besides the limits of `options`, a page ends after `ROWS_EXAMINED_MAX` rows or `DROPPED_BYTES_MAX`, and may then be
    empty.
    """
    page, reverse, limit = options.new_page(), options.reverse, options.limit
    bytes_left, rows, rounds, dropped_bytes = options.bytes_max, 0, 0, 0
    while True:
        reached = stop if reverse else start
        if gaps is not None and reached is not None and (skipped := gaps.skip(reached)) != reached:
            start, stop = (start, skipped) if reverse else (skipped, stop)
            rows = ROWS_AFTER_SKIP
        if stop is not None and start >= stop:
            return page
        missing = ROWS_EXAMINED_MAX if limit is None else limit - len(page.keys)
        rows = max(rows, missing)
        try:
            parts, edge, large, unread = _read_round(tablets, shards, start, stop, rows, bytes_left, page, options)
            keys, values = _live_rows(parts, now_ms, keys_only=options.keys_only)
            _put_in_scan_order(keys, values, edge, reverse=reverse)
            if large is not None and large.dropped_bytes:
                dropped_bytes += large.dropped_bytes
                if end_at_dropped(keys, values):
                    edge = _frontier_after(keys[-1], start, stop, reverse=reverse)
            if unread:
                dropped_bytes += UNREAD_ROW_BYTES * len(unread)
                scan = None if options.is_short else (start, stop)
                missing = complete_values(
                    page, keys, values, unread, scan, reverse=reverse, rows_max=missing, bytes_left=bytes_left
                )
        except NotInMemory:
            if rounds < ROUNDS_REPEATED_MAX:
                raise
            page.frontier = stop if reverse else start
            return page
        rounds += bool(parts)
        found, examined = len(keys), sum([high - low for _, low, high in parts])
        page.examined += examined
        if examined > found and gaps is not None and not page.has_strays:
            gaps.passed(parts, page.keys, keys, edge if edge is not None else start if reverse else stop)
        size = _add_fitting(page, keys, values, parts, missing, bytes_left)
        if len(keys) < found:
            # If no row of this round fits, the page still ends after the last row of the previous rounds.
            page.frontier = _frontier_after(page.keys[-1], start, stop, reverse=reverse)
            return page
        if edge is None:
            return page
        if not parts:
            page.examined += 1  # a table has only moved the edge, to the key of its next large value
        bytes_left -= size
        if options.keys_only or examined > found:
            dropped_bytes += max(0, _bytes_of(parts) - size)
        is_long = page.examined >= ROWS_EXAMINED_MAX or dropped_bytes >= DROPPED_BYTES_MAX
        if len(page.keys) == limit or is_long or size > bytes_left:
            # Another round would probably not fit: most of it would be read again for the next page.
            page.frontier = edge
            return page
        start, stop = (start, edge) if reverse else (edge, stop)
        rows = min(2 * rows if found else max(2 * rows, ROWS_AFTER_DEAD), ROWS_EXAMINED_MAX)


def _add_fitting(
    page: ScanPage, keys: list[bytes], values: list[bytes], parts: list[Part], rows_max: int, bytes_left: int
) -> int:
    """Cut the live rows of a round to what fits, and add them to the page. Returns their size before the cut to
    `bytes_left`."""
    if len(keys) > rows_max:
        del keys[rows_max:], values[rows_max:]
    if values and len(values[0]) > SMALL_VALUE_BYTES:
        size = sum(map(len, keys)) + sum(map(len, values))
    else:
        size = len(b"".join(keys)) + len(b"".join(values))
    if size > bytes_left:
        # A page always makes progress, even if its first row exceeds the limit.
        fitting = max(_count_fitting(keys, values, bytes_left), 0 if page.keys else 1)
        del keys[fitting:], values[fitting:]
    if page.keys:
        page.keys += keys
        page.values += values
    else:
        page.keys, page.values = keys, values
    if page.expiries is not None:
        page.expiries += _newest_numbers(keys, parts, attrgetter("expiries"))
    if page.versions is not None:
        page.versions += _newest_numbers(keys, parts, attrgetter("versions"))
    return size


def _bytes_of(parts: list[Part]) -> int:
    """Return the size of the keys and values of these rows."""
    return sum([sum(map(len, rows.keys[low:high])) + sum(map(len, rows.values[low:high])) for rows, low, high in parts])


def _put_in_scan_order(keys: list[bytes], values: list[bytes], edge: bytes | None, *, reverse: bool) -> None:
    """Remove the rows of a round that are beyond its end, and reverse the others for a reverse scan."""
    if keys and edge is not None and (keys[0] < edge if reverse else keys[-1] >= edge):
        place = bisect_left(keys, edge)  # the sources were not read equally far
        if reverse:
            del keys[:place], values[:place]
        else:
            del keys[place:], values[place:]
    if reverse:
        keys.reverse()
        values.reverse()


def _read_round(
    tablets: Sequence[Sequence[RangeSource]],
    shards: Sequence[ShardDocument | None],
    start: bytes,
    stop: bytes | None,
    rows: int,
    bytes_max: int,
    page: ScanPage,
    options: PageOptions,
) -> tuple[list[Part], bytes | None, LargeValues | None, list[UnreadValue]]:
    """Return the rows of the first part of [start, stop), oldest source first, and the end of this part; see `Span`.

    Some sources have also rows after the end. `rows`: how many are needed from all `tablets` together. The first
    source usually has most rows, so the others are read only up to its last one.
    """
    low_edge, high_edge = start, stop
    reverse = options.reverse
    scan = None if options.is_short else (start, stop)
    rows_each = largest_share(rows, 1 / len(tablets)) if len(tablets) > 1 else rows
    parts: list[Part] = []
    part_shards: list[ShardDocument | None] = []
    lacking: list[MissingPiece] = []
    large: LargeValues | None = None
    unread: list[UnreadValue] = []
    for sources, shard in zip_longest(tablets, shards):
        for source in sources:
            try:
                found, end = source.read(
                    low_edge, high_edge, reverse=reverse, rows=rows_each, bytes_max=bytes_max, scan=scan
                )
            except NotInMemory as miss:  # continue, so that the disk can read for all sources at once
                lacking += miss.pieces
                if not miss.pieces or sum([piece.size for piece in lacking]) >= FETCHED_BYTES_MAX:
                    raise NotInMemory(lacking) from None
                continue
            for columns, low, high in found:
                if type(columns) is CutColumns:
                    unread += [value for row, value in columns.unread.items() if low <= row < high]
            if source.large_bytes_max:
                large = large or LargeValues()
                found = [large.limit(source, part) for part in found]
            parts += found
            part_shards += [shard] * len(found)
            if end is not None:
                if not found and source.hides_keys:
                    page.examined += rows_each
                low_edge, high_edge = (end, high_edge) if reverse else (low_edge, end)
    if lacking:
        raise NotInMemory(lacking)
    edge, last = (low_edge, start) if reverse else (high_edge, stop)
    parts = _without_strays(parts, part_shards, page) if shards else parts
    return parts, None if edge == last else edge, large, unread


def _without_strays(parts: list[Part], shards: list[ShardDocument | None], page: ScanPage) -> list[Part]:
    """Remove the rows that are outside the shard of their part, and count them in `page`."""
    kept = own_rows(shards, [columns.keys[low:high] for columns, low, high in parts])
    for index in sorted(kept, reverse=True):
        (columns, low, high), rows = parts[index], kept[index]
        parts[index : index + 1] = [(take(columns.slice(low, high), rows), 0, len(rows))] if rows else []
        page.has_strays = True
        page.examined += high - low - len(rows)
    return parts


def _newest_numbers(keys: list[bytes], parts: list[Part], column: Callable[[Columns], int | bytes]) -> list[int]:
    """Return the expiry or the version, as `column` selects, of each of these live keys of one round."""
    newest = dict.fromkeys(keys, 0)
    if any(column(columns) for columns, _, _ in parts):
        for columns, low, high in parts:
            part = columns.slice(low, high)
            newest.update(zip(part.keys, expand_u64(column(part), len(part)), strict=True))
    return list(map(newest.__getitem__, keys))


def _count_fitting(keys: list[bytes], values: list[bytes], bytes_left: int) -> int:
    """Return how many of the first rows fit in this many bytes. `values` may be empty: keys only."""
    sizes = map(add, map(len, keys), map(len, values), strict=False) if values else map(len, keys)
    return bisect_right(list(accumulate(sizes)), bytes_left)


def _frontier_after(edge: bytes, start: bytes, stop: bytes | None, *, reverse: bool) -> bytes | None:
    """Return where the next page starts (in reverse: stops) once all keys up to and including `edge` are covered."""
    if reverse:
        return edge if edge > start else None
    successor = edge + b"\0"
    return successor if stop is None or successor < stop else None


_Rows = tuple[list[bytes], list[bytes], list[bytes]]
"""Keys and values of live rows, and the keys of the others."""


def _live_rows(parts: list[Part], now_ms: Callable[[], int], *, keys_only: bool) -> tuple[list[bytes], list[bytes]]:
    """Return keys and values of the live rows of one round, in new lists. With `keys_only`, there are no values."""
    if not parts:
        return [], []
    keys, values, _ = _split_live(parts[0], now_ms)
    others = [_split_live(part, now_ms) for part in parts[1:]] if len(parts) > 1 else []
    while others and keys and others[0][0] and not others[0][2]:  # rows of one source come in several parts
        next_keys, next_values, _ = others[0]
        if next_keys[0] > keys[-1]:
            keys += next_keys
            values += next_values
        elif next_keys[-1] < keys[0]:
            keys, values = next_keys + keys, next_values + values
        else:
            break
        del others[0]
    if others:
        if len(keys) > OVERLAY_SHARE * sum([len(new_keys) + len(dead) for new_keys, _, dead in others]):
            _overlay(keys, values, others)
        else:
            newest = _newest_live([(keys, values, []), *others])
            keys = sorted(newest)
            values = list(map(newest.__getitem__, keys))
    return keys, [] if keys_only else values


def _overlay(keys: list[bytes], values: list[bytes], newer: list[_Rows]) -> None:
    """Merge the few rows of newer parts into these rows, one by one."""
    for new_keys, new_values, dead in newer:
        place = 0
        for key, value in zip(new_keys, new_values, strict=True):
            place = bisect_left(keys, key, place)
            if place < len(keys) and keys[place] == key:
                values[place] = value
            else:
                keys.insert(place, key)
                values.insert(place, value)
        for key in dead:
            place = bisect_left(keys, key)
            if place < len(keys) and keys[place] == key:
                del keys[place], values[place]


def _newest_live(parts: list[_Rows]) -> dict[bytes, bytes]:
    """Return the value of each key whose newest row is live."""
    newest: dict[bytes, bytes] = {}
    for keys, values, dead in parts:
        newest.update(zip(keys, values, strict=True))
        if dead:
            deleted = newest.keys() & dead
            if len(deleted) == len(newest):
                newest.clear()
            else:
                for key in deleted:
                    del newest[key]
    return newest


def _split_live(part: Part, now_ms: Callable[[], int]) -> _Rows:
    """Return the rows of a part in new lists, apart from those that are deleted or expired."""
    columns, low, high = part
    keys, values, kinds = columns.keys[low:high], columns.values[low:high], columns.kinds
    if kinds == PUT:
        return keys, values, []
    if columns.expiries:
        kinds = end_expired(columns.slice(low, high), now_ms()).kinds
    elif not isinstance(kinds, int):
        kinds = kinds[low:high]
    if isinstance(kinds, int):
        return (keys, values, []) if _LIVE[kinds] else ([], [], keys)
    live = kinds.translate(_LIVE)
    if 0 not in live:
        return keys, values, []
    return list(compress(keys, live)), list(compress(values, live)), list(compress(keys, kinds.translate(_DEAD)))
