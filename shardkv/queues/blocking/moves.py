"""Generated from queues/aio/moves.py by `python -m tests.make_client`: change that file."""

import math
import random
import time
from collections.abc import Mapping
from itertools import count
from typing import cast

from shardkv.base.backoff import backoff_s
from shardkv.errors import ConditionFailed, InvalidArgument, ShardKVError
from shardkv.layers.blocking import RawClient
from shardkv.queues.blocking.background import new_turn_lock
from shardkv.queues.blocking.store import QueueStore
from shardkv.queues.job_changes import JobChange
from shardkv.wire.moves import Moved, RowMove

ASK_AGAIN_S = 10.0
"""After a refusal. By then the shards may have been merged."""
COLLISION_PAUSE_S, COLLISION_PAUSE_MAX_S = 0.001, 0.05

Deletes = Mapping[bytes, int | None]
"""Keys to delete, each with the version that it must have, or None."""


class QueueMover:
    def __init__(self, store: QueueStore) -> None:
        self._store = store
        self._imitates_until = -math.inf if store.db._layers.can_move else math.inf
        self._turn = new_turn_lock()
        """Held during an imitation, so that the workers of one client do not collide."""
        self._last_error: ShardKVError | None = None

    def move(self, move: RowMove, lease_s: float | None, deletes: Deletes) -> Moved:
        """Move rows, and apply `deletes` in the same write. Raises ConditionFailed only for one of those."""
        for collisions in count():
            try:
                return self._try(move, lease_s, deletes)
            except ConditionFailed as error:
                if error.detail["key"] in deletes:
                    raise
            pause_s = backoff_s(collisions, initial_s=COLLISION_PAUSE_S, max_s=COLLISION_PAUSE_MAX_S)
            time.sleep(pause_s * random.random())
        raise AssertionError("unreachable")

    def _try(self, move: RowMove, lease_s: float | None, deletes: Deletes) -> Moved:
        if time.monotonic() >= self._imitates_until:
            try:
                return cast(RawClient, self._store.db)._move(self._store.keys.move, move, lease_s, deletes)
            except InvalidArgument:  # nothing was written, or the error would be OutcomeUnknown
                self._imitates_until = time.monotonic() + ASK_AGAIN_S
        earlier_error = self._last_error
        with self._turn:
            if self._last_error is not None and self._last_error is not earlier_error:
                raise self._last_error  # or each worker would wait for a timeout of its own, one after the other
            try:
                moved, versions = self._find(move)
            except ShardKVError as error:
                self._last_error = error
                raise
            if moved.keys or deletes:
                self._write(move, moved, versions, lease_s, deletes)
            return moved

    def _find(self, move: RowMove) -> tuple[Moved, dict[bytes, int]]:
        db = self._store.db
        moved = Moved([], [])
        versions = {}
        if move.peek is not None:
            for key in db.scan(*move.peek, limit=1, keys_only=True):
                moved.peeked = key
        if not move.is_barred_by(moved.peeked):
            for key, value, version in db.scan(move.start, move.stop, limit=move.limit, with_version=True):
                moved.keys.append(key)
                moved.values.append(value)
                versions[key] = version
        moved.has_more = len(moved.keys) == move.limit
        return moved, versions

    def _write(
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
        version = self._store.apply([change])
        moved.version = version or 0
        moved.is_repeat = version is None  # a write across shards has no single version, so its rows must be read too
