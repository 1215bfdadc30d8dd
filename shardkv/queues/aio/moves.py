"""`AsyncQueueMover`: sends the MOVEs of one queue, or imitates them with a scan and a conditional write.

The imitation serves an engine, and a queue that a range keyspace has split. Its results are the same, but clients that
use it collide with each other.
"""

import asyncio
import math
import random
import time
from collections.abc import Mapping
from itertools import count
from typing import cast

from shardkv.base.backoff import backoff_s
from shardkv.errors import ConditionFailed, InvalidArgument, ShardKVError
from shardkv.layers.aio import AsyncRawClient
from shardkv.queues.aio.background import new_turn_lock
from shardkv.queues.aio.store import AsyncQueueStore
from shardkv.queues.job_changes import JobChange
from shardkv.wire.moves import Moved, RowMove

ASK_AGAIN_S = 10.0
"""After a refusal. By then the shards may have been merged."""
COLLISION_PAUSE_S, COLLISION_PAUSE_MAX_S = 0.001, 0.05

Deletes = Mapping[bytes, int | None]
"""Keys to delete, each with the version that it must have, or None."""


class AsyncQueueMover:
    def __init__(self, store: AsyncQueueStore) -> None:
        self._store = store
        self._imitates_until = -math.inf if store.db._layers.can_move else math.inf
        self._turn = new_turn_lock()
        """Held during an imitation, so that the workers of one client do not collide."""
        self._last_error: ShardKVError | None = None

    async def move(self, move: RowMove, lease_s: float | None, deletes: Deletes) -> Moved:
        """Move rows, and apply `deletes` in the same write. Raises ConditionFailed only for one of those."""
        for collisions in count():
            try:
                return await self._try(move, lease_s, deletes)
            except ConditionFailed as error:
                if error.detail["key"] in deletes:
                    raise
            pause_s = backoff_s(collisions, initial_s=COLLISION_PAUSE_S, max_s=COLLISION_PAUSE_MAX_S)
            await asyncio.sleep(pause_s * random.random())
        raise AssertionError("unreachable")

    async def _try(self, move: RowMove, lease_s: float | None, deletes: Deletes) -> Moved:
        if time.monotonic() >= self._imitates_until:
            try:
                return await cast(AsyncRawClient, self._store.db)._move(self._store.keys.move, move, lease_s, deletes)
            except InvalidArgument:  # nothing was written, or the error would be OutcomeUnknown
                self._imitates_until = time.monotonic() + ASK_AGAIN_S
        earlier_error = self._last_error
        async with self._turn:
            if self._last_error is not None and self._last_error is not earlier_error:
                raise self._last_error  # or each worker would wait for a timeout of its own, one after the other
            try:
                moved, versions = await self._find(move)
            except ShardKVError as error:
                self._last_error = error
                raise
            if moved.keys or deletes:
                await self._write(move, moved, versions, lease_s, deletes)
            return moved

    async def _find(self, move: RowMove) -> tuple[Moved, dict[bytes, int]]:
        db = self._store.db
        moved = Moved([], [])
        versions = {}
        if move.peek is not None:
            async for key in db.scan(*move.peek, limit=1, keys_only=True):
                moved.peeked = key
        if not move.is_barred_by(moved.peeked):
            async for key, value, version in db.scan(move.start, move.stop, limit=move.limit, with_version=True):
                moved.keys.append(key)
                moved.values.append(value)
                versions[key] = version
        moved.has_more = len(moved.keys) == move.limit
        return moved, versions

    async def _write(
        self, move: RowMove, moved: Moved, versions: dict[bytes, int], lease_s: float | None, deletes: Deletes
    ) -> None:
        names = move.names_of(moved.keys)
        change = JobChange(
            versions={key: version for key, version in deletes.items() if version is not None} | versions,
            deletes=[*deletes, *moved.keys],
            puts=[(move.target + name, value) for name, value in zip(names, moved.values, strict=True)],
        )
        if move.marks is not None and lease_s is not None:
            change.leases = [(move.marks + name, lease_s) for name in names]
        version = await self._store.apply([change])
        moved.version = version or 0
        moved.is_repeat = version is None  # a write across shards has no single version, so its rows must be read too
