"""Puts back only some keys, or counts what a restore would change (F4).

The saved keys are restored into a *scratch* keyspace and compared with the current ones. The differences are ordinary
writes, so the other keys, and all watches, continue undisturbed. It is not atomic, and can be repeated.

Invariant: nothing is written before all saved keys are read, and proven to be complete (scratch.py).
"""

import math
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from typing import Any

import msgspec
from msgspec.structs import replace

from shardkv.backup.cluster import PAUSE_MIN_S
from shardkv.backup.location.format import SavedKeyspace, SavedShard
from shardkv.backup.restoring.replay import Spool
from shardkv.backup.results import Differences, OnProgress, Progress
from shardkv.errors import UnknownKeyspace
from shardkv.limits import MIB
from shardkv.topology.documents import HASH_TOKENS, Loss
from shardkv.topology.tokens import has_one_tag, hash_token
from shardkv.wire.checks import next_prefix
from shardkv.wire.frames import encode
lazy from shardkv.client.blocking.client import Client

BATCH_KEYS = 1000
BATCH_BYTES = 4 * MIB
SAME_TTL_S = 2.0
"""The TTLs of equal keys differ by the time between their reads, and by that of the nodes' clocks."""

_Row = tuple[bytes, bytes, float]
"""Key, value, and the monotonic time at which it expires."""
_decode_batch = msgspec.msgpack.Decoder(tuple[list[_Row], list[bytes]]).decode


@dataclass(frozen=True)
class Listeners:
    """What a restore with ordinary writes reports, and to whom."""

    on_progress: OnProgress
    on_compared: Callable[[int], None]
    """Gets the number of bytes that the writes will add to the keyspace, before the first one."""
    on_written: Callable[[list[bytes]], None]
    """Gets the keys of each batch of writes."""
    saved_bytes: int
    """An estimate of the size of the saved keys and values. 0: unknown."""

    def on_comparing(self, keys: int, bytes_done: int) -> None:
        self.on_progress(Progress("comparing", keys, bytes_done=bytes_done, bytes_total=self.saved_bytes))


def only_needed(saved: SavedKeyspace, prefix: bytes, losses: Sequence[Loss]) -> SavedKeyspace:
    """Leave out the files that have no key with this prefix, and the shards outside the losses if any are given."""
    end = next_prefix(prefix)
    token = hash_token(prefix) if saved.partition == "hash" and has_one_tag(prefix, end) else None

    def needed(shard: SavedShard) -> SavedShard:
        bounds: Any = shard.start, HASH_TOKENS if shard.stop is None else shard.stop
        if token is not None and not bounds[0] <= token < bounds[1]:
            return shard.emptied()
        is_before = isinstance(shard.stop, bytes) and shard.stop <= prefix
        is_after = isinstance(shard.start, bytes) and end is not None and shard.start >= end
        is_intact = bool(losses) and not any(loss.overlaps(shard.start, shard.stop) for loss in losses)
        return shard.emptied() if is_before or is_after or is_intact else shard.narrowed(prefix, end)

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


def restore_differences(
    saved: Client[bytes],
    prove: Callable[[], None],
    current: Client[bytes] | None,
    prefix: bytes,
    listeners: Listeners,
    *,
    dry_run: bool,
) -> Differences:
    """Make the keys of `current` with this prefix equal to those of `saved`. None: that keyspace does not exist.

    `prove` raises an error if the rows that were read from `saved` are in doubt.
    """
    with closing(Spool()) as spool:
        counts, writes = Counter[str](), _Writes(None if dry_run else spool)
        growth = compared_bytes = 0
        pairs = join_rows(
            rows_with_ttl(saved, prefix), rows_with_ttl(current, prefix) if current is not None else iter(())
        )
        for number, (old, new) in enumerate(pairs):
            compared_bytes += size_of(old)
            growth += size_of(old) - size_of(new)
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
                listeners.on_comparing(number, compared_bytes)
        prove()
        listeners.on_compared(growth)
        if current is not None:
            writes.send(current, listeners)
    return Differences(**counts)


def size_of(row: tuple[Any, ...] | None) -> int:
    """Return the size of the key and value with which a row starts."""
    return 0 if row is None else len(row[0]) + len(row[1])


def rows_with_ttl(db: Client[bytes], prefix: bytes) -> Iterator[_Row]:
    for key, value, ttl in db.scan(prefix=prefix, with_ttl=True):
        yield key, value, time.monotonic() + ttl


def join_rows[Left: tuple[Any, ...], Right: tuple[Any, ...]](
    left: Iterator[Left], right: Iterator[Right]
) -> Iterator[tuple[Left | None, Right | None]]:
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
        self._bytes = self._total_bytes = 0

    def put(self, row: _Row) -> None:
        self._puts.append(row)
        self._added(len(row[0]) + len(row[1]))

    def delete(self, key: bytes) -> None:
        self._deletes.append(key)
        self._added(len(key))

    def _added(self, size: int) -> None:
        self._bytes += size
        self._total_bytes += size
        if self._bytes >= BATCH_BYTES or len(self._puts) + len(self._deletes) >= BATCH_KEYS:
            self._end_batch()

    def _end_batch(self) -> None:
        if self._spool is not None:
            self._batches.append(self._spool.add(encode((self._puts, self._deletes))))
        self._puts, self._deletes, self._bytes = [], [], 0

    def send(self, db: Client[bytes], listeners: Listeners) -> None:
        if self._spool is None:
            return
        self._end_batch()
        done = done_bytes = 0
        for batch in self._batches:
            puts, deletes = _decode_batch(self._spool.read(*batch))
            now = time.monotonic()
            ttls = [max(0.001, expires_at - now) for _, _, expires_at in puts]
            db.batch_put([row[0] for row in puts], [row[1] for row in puts], ttl=ttls)
            db.delete_many(deletes)
            listeners.on_written([row[0] for row in puts] + deletes)
            done += len(puts) + len(deletes)
            done_bytes += sum(map(size_of, puts)) + sum(map(len, deletes))
            listeners.on_progress(Progress("writing", done, bytes_done=done_bytes, bytes_total=self._total_bytes))
