"""The part of a tablet merge that merges the dedupe records of two tablets into the tables of one.

Both sides are read in the order of session ids, with one row per session. If both have a session, their records are
merged (`dedupe.united`). If only the newest tables are read, a session that one side lacks is looked up in all tables
of that side. Invariant: for every session whose records have not expired, the highest number is kept.

The history for watches is merged in the same way, by `history_rows.merged_row`. Its rows do not expire, but are
deleted, so a pass also writes deletes. The rows of transactions are skipped: none is left when a shard is fenced.
"""

from collections.abc import Iterable, Iterator, Sequence

from shardkv_node.engine.compaction.job import CompactionInput, DedupeMergeJob
from shardkv_node.engine.files.vfs import Vfs
from shardkv_node.engine.rows.columns import (
    DELETE,
    EMPTY,
    NO_EXPIRY,
    PUT,
    PUT_EXPIRING,
    Columns,
    collapse,
    expand_u64,
    pack_u64,
)
from shardkv_node.engine.rows.merge import merge_newest, merge_rounds
from shardkv_node.engine.tables.block_cache import BlockCache
from shardkv_node.engine.tables.open_files import OpenFiles
from shardkv_node.engine.tables.output import TableOutput
from shardkv_node.engine.writes import history_rows
from shardkv_node.engine.writes.dedupe import united
from shardkv_node.engine.writes.hidden_keys import is_of_transaction, is_of_watch
lazy from shardkv_node.engine.compaction.compaction import OPEN_FILES_MAX, open_runs

LEFT, RIGHT = 0, 1
_GATHER_BYTES = 256 * 1024
_CACHE_BYTES = 16 * 1024 * 1024


def run_dedupe_merge(vfs: Vfs, job: DedupeMergeJob, output: TableOutput) -> None:
    """Write the merged records to `output`."""
    with OpenFiles(vfs, OPEN_FILES_MAX) as files:
        sides = [
            _NewestRecords(vfs, runs, files, side, job.now_ms) for side, runs in ((LEFT, job.left), (RIGHT, job.right))
        ]
        lookups = _Lookups(vfs, job.looked_up, files, job.now_ms)
        for parts in merge_rounds(sides, b"", None):
            output.add(job.tablet, _merge_sides(lookups.complete(parts), job.boundary))


class _NewestRecords:
    """The newest dedupe records of one tablet, a row source. `kinds` has the side instead: a row is deleted or
    expired if its value is empty."""

    def __init__(
        self, vfs: Vfs, runs: Sequence[Sequence[CompactionInput]], files: OpenFiles, side: int, now_ms: int
    ) -> None:
        self._runs = open_runs(vfs, runs, files)
        self._side = side
        self._now_ms = now_ms

    def chunks(self, start: bytes, stop: bytes | None) -> Iterator[Columns]:
        for parts in merge_rounds(self._runs, start, stop, gather_bytes=_GATHER_BYTES):
            rows = merge_newest(parts, drop_tombstones=False, now_ms=self._now_ms)
            if rows.keys:
                yield Columns(rows.keys, self._side, rows.versions, rows.expiries, rows.values)


_Row = tuple[int, int, bytes]
"""Version, expiry, dedupe record."""
_Rows = dict[bytes, _Row]
"""By session id."""


class _Lookups:
    """All tables of both sides, to look up sessions that only the other side has in the tables being read."""

    def __init__(
        self, vfs: Vfs, sides: Sequence[Sequence[Sequence[CompactionInput]]], files: OpenFiles, now_ms: int
    ) -> None:
        cache = BlockCache(_CACHE_BYTES)
        self._sides = [open_runs(vfs, runs, files, cache)[::-1] for runs in sides]
        self._now_ms = now_ms

    def complete(self, parts: Sequence[Columns]) -> tuple[_Rows, _Rows]:
        """Return the rows of these sessions on either side."""
        left, right = _rows_of(parts)
        looked_up = self._look_up(LEFT, right.keys() - left.keys()), self._look_up(RIGHT, left.keys() - right.keys())
        return left | looked_up[LEFT], right | looked_up[RIGHT]

    def _look_up(self, side: int, sessions: Iterable[bytes]) -> _Rows:
        found: _Rows = {}
        for session in sorted(sessions):
            chunks = (chunk for run in self._sides[side] for chunk in run.chunks(session, session + b"\0"))
            row = next(chunks, EMPTY)
            if len(row) and (row.kind(0) == PUT or row.expiry(0) > self._now_ms):
                found[session] = (row.version(0), row.expiry(0), row.values[0])
        return found


def _rows_of(parts: Sequence[Columns]) -> tuple[_Rows, _Rows]:
    rows: tuple[_Rows, _Rows] = ({}, {})
    for part in parts:
        n = len(part)
        columns = zip(expand_u64(part.versions, n), expand_u64(part.expiries, n), part.values, strict=True)
        rows[part.kind(0)].update(
            (key, row)
            for key, row in zip(part.keys, columns, strict=True)
            if (row[2] or is_of_watch(key)) and not is_of_transaction(key)
        )
    return rows


def _merge_sides(sides: tuple[_Rows, _Rows], boundary: bytes | int) -> Columns:
    """Merge both sides into one row per key."""
    keys = sorted(sides[LEFT].keys() | sides[RIGHT].keys())
    merged: list[tuple[int, int, int, bytes]] = []
    for key in keys:
        versions, expiries, values = zip(*(side[key] for side in sides if key in side), strict=True)
        if is_of_watch(key):
            value = history_rows.merged_row(key, [side[key][2] if key in side else b"" for side in sides], boundary)
            merged.append((PUT if value else DELETE, max(versions), NO_EXPIRY, value))
        else:
            merged.append((PUT_EXPIRING, max(versions), max(expiries), united(values)))
    if not merged:
        return EMPTY
    kinds, versions, expiries, values = zip(*merged, strict=True)
    return Columns(
        keys, collapse(bytes(kinds), 1), collapse(pack_u64(versions), 8), collapse(pack_u64(expiries), 8), list(values)
    )
