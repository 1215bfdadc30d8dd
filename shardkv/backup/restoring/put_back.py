"""Puts back only some keys, or counts what a restore would change (F4).

The saved keys are restored into a *scratch* keyspace and compared with the current ones. The differences are ordinary
writes, so the other keys, and all watches, continue undisturbed. It is not atomic, and can be repeated.

Invariant: nothing is written before all saved keys are read, and proven to be complete (scratch.py).
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec
from msgspec.structs import replace

from shardkv.backup.cluster import PAUSE_MIN_S
from shardkv.backup.location.format import SavedKeyspace, SavedShard
from shardkv.backup.restoring.replay import Spool
from shardkv.backup.results import Differences, OnProgress, Progress
from shardkv.errors import UnknownKeyspace
from shardkv.limits import MIB
from shardkv.topology.documents import Loss
from shardkv.wire.checks import next_prefix
from shardkv.wire.frames import encode

if TYPE_CHECKING:
    from shardkv.client.blocking.client import Client

BATCH_KEYS = 1000
BATCH_BYTES = 4 * MIB
SAME_TTL_S = 2.0
"""The TTLs of equal keys differ by the time between their reads, and by that of the nodes' clocks."""

_Row = tuple[bytes, bytes, float]
"""Key, value, and the monotonic time at which it expires."""
_Left = TypeVar("_Left", bound=tuple[Any, ...])
_Right = TypeVar("_Right", bound=tuple[Any, ...])
_decode_batch = msgspec.msgpack.Decoder(tuple[list[_Row], list[bytes]]).decode


def only_needed(saved: SavedKeyspace, prefix: bytes, losses: Sequence[Loss]) -> SavedKeyspace:
    """Empty the shards without a key with this prefix, or outside the losses if any are given, to save uploads."""
    end = next_prefix(prefix)

    def needed(shard: SavedShard) -> SavedShard:
        is_before = isinstance(shard.stop, bytes) and shard.stop <= prefix
        is_after = isinstance(shard.start, bytes) and end is not None and shard.start >= end
        is_intact = bool(losses) and not any(loss.overlaps(shard.start, shard.stop) for loss in losses)
        return shard.emptied() if is_before or is_after or is_intact else shard

    return replace(saved, shards=[*map(needed, saved.shards)])


def wait_usable(db: Client[bytes], timeout_s: float) -> None:
    """Wait until the router knows a keyspace that was just created."""
    end = time.monotonic() + timeout_s
    while True:
        try:
            db.exists(b"\0")
            return
        except UnknownKeyspace:
            if time.monotonic() > end:
                raise
            time.sleep(PAUSE_MIN_S)


def put_back(
    saved: Client[bytes],
    prove: Callable[[], None],
    current: Client[bytes] | None,
    prefix: bytes,
    on_progress: OnProgress,
    *,
    dry_run: bool,
) -> Differences:
    """Make the keys of `current` with this prefix equal to those of `saved`. None: that keyspace does not exist.

    `prove` raises an error if the rows that were read from `saved` are in doubt.
    """
    with closing(Spool()) as spool:
        counts, writes = Counter[str](), _Writes(None if dry_run else spool)
        pairs = join_rows(
            rows_with_ttl(saved, prefix), rows_with_ttl(current, prefix) if current is not None else iter(())
        )
        for number, (old, new) in enumerate(pairs):
            if old is None:
                assert new is not None
                counts["deleted"] += 1
                writes.delete(new[0])
            elif new is not None and old[1] == new[1] and math.isclose(old[2], new[2], rel_tol=0, abs_tol=SAME_TTL_S):
                counts["unchanged"] += 1
            else:
                counts["added" if new is None else "changed"] += 1
                writes.put(old)
            if number % BATCH_KEYS == 0:
                on_progress(Progress("comparing", number))
        prove()
        if current is not None:
            writes.send(current, on_progress)
    return Differences(**counts)


def rows_with_ttl(db: Client[bytes], prefix: bytes) -> Iterator[_Row]:
    for key, value, ttl in db.scan(prefix=prefix, with_ttl=True):
        yield key, value, time.monotonic() + ttl


def join_rows(left: Iterator[_Left], right: Iterator[_Right]) -> Iterator[tuple[_Left | None, _Right | None]]:
    """Join two ordered scans by key."""
    one, other = next(left, None), next(right, None)
    while rows := [row for row in (one, other) if row is not None]:
        key = min(row[0] for row in rows)
        has_one, has_other = (row is not None and row[0] == key for row in (one, other))
        yield one if has_one else None, other if has_other else None
        one, other = next(left, None) if has_one else one, next(right, None) if has_other else other


class _Writes:
    """Collects writes, in batches that wait in a spool. Without one, it discards them."""

    def __init__(self, spool: Spool | None) -> None:
        self._spool = spool
        self._batches: list[tuple[int, int]] = []
        self._puts: list[_Row] = []
        self._deletes: list[bytes] = []
        self._bytes = 0

    def put(self, row: _Row) -> None:
        self._puts.append(row)
        self._added(len(row[0]) + len(row[1]))

    def delete(self, key: bytes) -> None:
        self._deletes.append(key)
        self._added(len(key))

    def _added(self, size: int) -> None:
        self._bytes += size
        if self._bytes >= BATCH_BYTES or len(self._puts) + len(self._deletes) >= BATCH_KEYS:
            self._end_batch()

    def _end_batch(self) -> None:
        if self._spool is not None:
            self._batches.append(self._spool.add(encode((self._puts, self._deletes))))
        self._puts, self._deletes, self._bytes = [], [], 0

    def send(self, db: Client[bytes], on_progress: OnProgress) -> None:
        if self._spool is None:
            return
        self._end_batch()
        done = 0
        for batch in self._batches:
            puts, deletes = _decode_batch(self._spool.read(*batch))
            now = time.monotonic()
            ttls = [max(0.001, expires_at - now) for _, _, expires_at in puts]
            db.batch_put([row[0] for row in puts], [row[1] for row in puts], ttl=ttls)
            db.delete_many(deletes)
            on_progress(Progress("writing", done := done + len(puts) + len(deletes)))
