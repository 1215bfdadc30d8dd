"""Takes the links out of an inherited history that have no change of the shard's own keys (W37).

After a split, both halves have all change rows of their parent. A half that owns few of the changes, such as the tail
of ascending keys, deletes the others, so that it can move without them. Skip rows lead its cursors past them.

Invariant: no link is changed, and what a skip row says stays true in every shard. So merges need no rule for them.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from shardkv.errors import ShardKVError
from shardkv_node.engine.rows.source import ScanPage
from shardkv_node.engine.writes.history import ORDER, History
from shardkv_node.engine.writes.history_rows import (
    CHANGES,
    ChangeRow,
    SkippedLinks,
    SkippedRun,
    change_key,
    decode_change_row,
    encode,
    parse_change_key,
    skip_version,
)
from shardkv_node.watch.history_io import HistoryIO

OWN_SHARE_MAX = 1 / 4
"""A shard stops pruning once more than this share of the rows so far has its own changes."""
POLL_INTERVAL_S = 0.05


@dataclass(slots=True)
class PruneStep:
    """What to write for one page of one chain."""

    following: bytes | None
    """The key at which to continue. None: no inherited row is left."""
    chain: int = 0
    deleted: list[bytes] = field(default_factory=list)
    skip_rows: dict[bytes, bytes] = field(default_factory=dict)
    freed_bytes: int = 0
    read_bytes: int = 0
    own_bytes: int = 0
    """Size of the links that stay for their changes."""


class Pruning:
    """One pass over the inherited rows of a shard in each period. `is_known`: whether all processes read skip rows."""

    def __init__(self, io: HistoryIO, is_known: Callable[[], bool]) -> None:
        self._io, self._history, self._is_known = io, io.history, is_known
        self._key: bytes | None = CHANGES
        self._read_bytes = self._own_bytes = self._freed_bytes = 0
        self._frees_files = False

    @property
    def is_due(self) -> bool:
        return self._key is not None and self._history.head().inherited_bytes > 0 and self._is_known()

    @property
    def is_running(self) -> bool:
        """Whether a copy of the shard may still have rows that it is about to prune."""
        try:
            is_new = self._history.position() is None and not self._history.head().is_empty
            return self._frees_files or self.is_due or is_new
        except ShardKVError:
            return False

    async def step(self, oldest_key: bytes) -> bool:
        """Prune the links of one page. Returns whether `free_files` is due. Requires: `is_due`."""
        history = self._history
        start, stop = max(self._key or CHANGES, oldest_key), change_key(history.shard, 0, 0)
        step = await self._io.in_background(start, stop, partial(prune, history)) if start < stop else PruneStep(None)
        read_bytes, own_bytes = self._read_bytes + step.read_bytes, self._own_bytes + step.own_bytes
        if own_bytes > OWN_SHARE_MAX * read_bytes:
            step = PruneStep(None)
        if step.freed_bytes > 0:
            freed = 0, step.freed_bytes
            await self._io.write(trim=step.deleted, rewrite=step.skip_rows, freed=freed, freed_from=step.chain)
            self._freed_bytes += step.freed_bytes
        self._key, self._read_bytes, self._own_bytes = step.following, read_bytes, own_bytes
        self._frees_files = self._key is None and self._freed_bytes > history.head().size
        return self._frees_files

    async def free_files(self) -> None:
        """Flush the deletes, and merge the tables: a move copies whole files."""
        store, records = self._io.store, self._history.tablet.records
        assert records is not None
        with_deletes = records.active
        while records.active is with_deletes and len(with_deletes):
            if self._flush not in store.groups.waiting:
                store.groups.between_groups(self._flush)
            await asyncio.sleep(POLL_INTERVAL_S)
        store.request_compaction([records.number])
        while records.number in store.compactor.full:
            await asyncio.sleep(POLL_INTERVAL_S)
        self._frees_files = False

    def _flush(self) -> None:
        with suppress(ShardKVError):
            self._io.store.freezer.flush_soon()


def prune(history: History, page: ScanPage) -> PruneStep:
    """Return the step for the first chain in a page of inherited change rows."""
    step = PruneStep(page.frontier, parse_change_key(page.keys[0])[0] if page.keys else 0)
    skips: dict[bytes, ChangeRow] = {}
    for key, row in zip(page.keys, page.values, strict=True):
        shard, version, writer = parse_change_key(key)
        if shard != step.chain:
            step.following = key
            break
        link, size = decode_change_row(row), len(key) + len(row)
        step.read_bytes += size
        if any(history.owns(change[1]) for change in link.changes):
            step.own_bytes += size
        elif writer == shard and not link.ended:
            skip_key = change_key(shard, skip_version(version), history.shard)
            if skip_key not in skips:
                stored = history.get(skip_key)
                skips[skip_key] = decode_change_row(stored) if stored else ChangeRow(0, 0, [])
                step.freed_bytes += len(skip_key) + len(stored) if stored else 0
            _add_link(skips[skip_key], version, link, history)
            step.deleted.append(key)
            step.freed_bytes += size
    step.skip_rows = {key: encode(row) for key, row in skips.items()}
    step.freed_bytes -= sum(len(key) + len(row) for key, row in step.skip_rows.items())
    return step


def _add_link(skip: ChangeRow, version: int, link: ChangeRow, history: History) -> None:
    """Let a skip row stand for one more link."""
    skip.next_version, skip.time_ms = max(skip.next_version, link.next_version), max(skip.time_ms, link.time_ms)
    skip.skipped = skip.skipped or SkippedLinks(*history.tokens, [])
    runs = skip.skipped.runs
    if not runs or runs[-1].next_version != version:
        runs.append(SkippedRun(version, version, version, (0, b"")))
    runs[-1].last, runs[-1].next_version = version, link.next_version
    if link.changes:
        runs[-1].last_change = ORDER(link.changes[-1])
