"""Locks whose commit is in doubt, and partial scans and counts, which skip their keys instead of waiting (T33).

Such a lock lasts until the home of its transaction is available again. A node can only tell it by its age.

Invariant: a key that a read would have to wait for (T5) is never returned or counted; it is named as missing.
"""

import asyncio
from bisect import bisect_left
from collections.abc import Mapping
from itertools import compress, groupby
from time import monotonic

from shardkv.errors import ShardUnavailable
from shardkv.wire.blocked_errors import still_locked
from shardkv.wire.messages import ShardProblem
from shardkv_node.engine.rows.source import ScanPage
from shardkv_node.writes.claims.table import ClaimTable

IN_DOUBT_AFTER_S = 1.0
"""A commit on a healthy cluster holds its locks for a few syncs."""


def ages_in_doubt(claims: ClaimTable) -> list[float]:
    """Return the age in seconds of each lock that is in doubt."""
    now = monotonic()
    ages = (now - lock.granted_at for queue in claims.queues.values() for lock in queue.locks())
    return [age for age in ages if age >= IN_DOUBT_AFTER_S]


def partial_deadline(deadline: float | None) -> float:
    """Return the deadline for the wait of a partial read: any lock that lasts longer is in doubt."""
    latest = asyncio.get_running_loop().time() + IN_DOUBT_AFTER_S
    return latest if deadline is None else min(deadline, latest)


class PartialWait:
    """The wait of one partial scan or count."""

    def __init__(self, claims: ClaimTable, deadline: float | None) -> None:
        self._claims = claims
        self._wait = claims.new_wait(partial_deadline(deadline))
        self.problems: list[ShardProblem] = []
        """The keys that were skipped."""

    def skip_or_wait(
        self, step: ScanPage, shards: Mapping[int, int], start: bytes, stop: bytes | None
    ) -> asyncio.Future[None] | None:
        """Remove the keys in doubt from a step over [start, stop), or return what to wait for before repeating it.

        `shards`: the id of the shard of each tablet.
        """
        skipped: dict[int, list[bytes]] = {}
        for tablet in self._claims.queues.keys() & shards.keys():
            claimed = {key for claim in self._claims.queues[tablet].holders for key in (*claim.exclusive, *claim.alive)}
            keys = sorted(key for key in claimed if start <= key and (stop is None or key < stop))
            locked = self._wait.locked_rows([tablet] * len(keys), keys)
            for lock in locked.values():
                if not self._wait.is_over and monotonic() - lock.granted_at < IN_DOUBT_AFTER_S:
                    return self._wait.for_lock(lock)
            if locked:
                skipped[shards[tablet]] = [keys[place] for place in sorted(locked)]
        if skipped:
            _remove(step, {key for keys in skipped.values() for key in keys})
            returned = sorted(step.keys)
            for shard, keys in skipped.items():
                for _, neighbors in groupby(keys, key=lambda key: bisect_left(returned, key)):
                    self._name(shard, [*neighbors])
        return None

    def _name(self, shard: int, keys: list[bytes]) -> None:
        """Add a problem for keys with no returned row between them."""
        error = still_locked()
        detail = {**error.detail, "shard": shard, "start": keys[0], "stop": keys[-1] + b"\0"}
        self.problems.append(ShardProblem(shard, ShardUnavailable.code, error.message, detail, error.hint))


def _remove(step: ScanPage, keys: set[bytes]) -> None:
    kept = [key not in keys for key in step.keys]
    step.keys, step.values = [*compress(step.keys, kept)], [*compress(step.values, kept)]
    step.expiries = step.expiries and [*compress(step.expiries, kept)]
    step.versions = step.versions and [*compress(step.versions, kept)]
