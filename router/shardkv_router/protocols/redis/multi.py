"""MULTI, EXEC, DISCARD, WATCH and UNWATCH: the transaction that a connection is preparing."""

from collections.abc import Callable, Mapping
from itertools import chain
from typing import Any

from shardkv.errors import BatchTooLarge, DiskFull
from shardkv.limits import Limits
from shardkv_router.protocols.redis.database import WITHOUT_MULTI_HINT, Database
from shardkv_router.protocols.redis.parser import WORD_OVERHEAD_BYTES, Words
from shardkv_router.protocols.redis.replies import NO_ARRAY, OK, RedisError
from shardkv_router.protocols.redis.transaction import OnWorkspace
from shardkv_router.protocols.redis.workspace import Row
from shardkv_router.protocols.redis.workspace_execution import Commands
from shardkv_router.protocols.steps import Steps, in_slices


class Multi:
    """Watched keys and queued commands. They may take the memory of two frames, so that they can fill one."""

    def __init__(self, limits: Limits) -> None:
        self._bytes_max = 2 * limits.frame_bytes_max
        self.reset()

    def reset(self) -> str:
        """Forget the commands and the watched keys."""
        self.is_open = False
        self.is_spoiled = False
        """Whether a command was refused instead of queued."""
        self.held_bytes = 0
        self._queued: list[tuple[OnWorkspace, Words]] = []
        self._watched: dict[bytes, int] = {}
        self._watched_databases: set[int] = set()
        self._watch_failed = False
        return OK

    @property
    def queued_count(self) -> int:
        return len(self._queued)

    @property
    def is_watching(self) -> bool:
        return bool(self._watched)

    def begin(self) -> str:
        if self.is_open:
            raise RedisError("MULTI calls can not be nested")
        self.is_open = True
        return OK

    def queue(self, run: OnWorkspace, words: Words) -> str:
        if not self.is_spoiled:
            self._hold(words)
            self._queued.append((run, words))
        return "QUEUED"

    def discard(self) -> str:
        if not self.is_open:
            raise RedisError("DISCARD without MULTI")
        return self.reset()

    def watch(self, db: Database, keys: Words) -> Steps[str]:
        """Record the versions of keys. If that fails, so does EXEC: a pipeline sends it without waiting for this."""
        if self.is_open:
            raise RedisError("WATCH inside MULTI is not allowed")
        failed_before, self._watch_failed = self._watch_failed, True
        parts = yield from in_slices(keys, lambda some: [key for key in some if key not in self._watched])
        self._hold(new_keys := [*chain(*parts)])
        rows: dict[bytes, Row] = {}
        yield from db.read(new_keys, rows, values=False)
        yield from in_slices(new_keys, lambda some: self._watched.update({key: rows[key].version for key in some}))
        self._watched_databases.add(db.number)
        self._watch_failed = failed_before
        return OK

    def execute(self, db: Database, run: Callable[[Commands, Mapping[bytes, int]], Steps[Any]]) -> Steps[Any]:
        """EXEC. `run` gets the commands and the watched keys, and returns None if one of those has changed."""
        if not self.is_open:
            raise RedisError("EXEC without MULTI")
        try:
            if self.is_spoiled:
                raise RedisError("Transaction discarded because of previous errors.", "EXECABORT")
            if self._watched_databases - {db.number}:
                raise RedisError("A transaction covers one database, but keys of another one are watched.")
            results = None if self._watch_failed else (yield from run(self._queued, self._watched))
        except (BatchTooLarge, DiskFull) as error:
            error.hint = f"{error.hint} {WITHOUT_MULTI_HINT}".lstrip()
            raise
        finally:
            self.reset()
        return NO_ARRAY if results is None else results

    def _hold(self, words: Words) -> None:
        size = self.held_bytes + sum(map(len, words)) + WORD_OVERHEAD_BYTES * (len(words) + 2)
        if size > self._bytes_max:
            problem = f"The transaction is larger than the limit of {self._bytes_max} bytes."
            raise RedisError(f"{problem} {WITHOUT_MULTI_HINT}")
        self.held_bytes = size
