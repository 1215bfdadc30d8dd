"""The commands that one script calls, on the rows that were read for it. Pure.

Invariant: a command that fails changes nothing, because the script may catch its error and continue.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from shardkv.errors import RequestError
from shardkv.limits import Limits
from shardkv_router.protocols.redis.draft import Draft, Row
from shardkv_router.protocols.redis.parser import Words
from shardkv_router.protocols.redis.patterns import Pattern
from shardkv_router.protocols.redis.replies import RedisError, shown
from shardkv_router.protocols.redis.scripts.messages import Need, Rows
from shardkv_router.protocols.redis.table import find_command, is_redis_command
from shardkv_router.protocols.redis.transaction import OnDraft

Fetch = Callable[[Need], Rows | None]
"""Returns the router's answer; None: the script must stop."""


class ScriptStopped(Exception):
    """Ends a script, which cannot catch it. The argument says why."""


class ScriptCalls:
    """What a script has read and changed."""

    def __init__(self, rows: dict[bytes, Row], fetch: Fetch, limits: Limits, now_ms: int, *, read_only: bool) -> None:
        self.observed: dict[bytes, None] = {}
        self.changes: dict[bytes, Row] = {}
        self._rows = rows
        """The rows that were read, with the changes on top."""
        self._fetch = fetch
        self._limits = limits
        self._now_ms = now_ms
        self._read_only = read_only
        self._changed_bytes = 0

    def call(self, words: Words) -> Any:
        """Return the result or the RedisError of a command. Raises ScriptStopped."""
        try:
            if words[0].upper() == b"KEYS" and len(words) == 2:
                return self._keys(Pattern(words[1]))
            run = self._find(words)
        except RedisError as error:
            return error
        while True:
            draft = Draft(self._rows, self._limits, self._now_ms)
            try:
                result = run(draft, words)
            except RedisError as error:
                result = error.with_traceback(None)
            except RequestError as error:
                result = RedisError(str(error))
            if not (missing := [key for key in draft.observed if key not in self._rows]):
                break
            self._check_count(len(missing))
            self._rows |= self._ask(Need(missing)).rows
        self._keep(draft, has_failed=isinstance(result, RedisError))
        return result

    def _keys(self, pattern: Pattern) -> list[bytes]:
        keys = sorted({*self._ask(Need([], pattern.prefix)).listed, *self.changes})
        return [key for key in pattern.select(keys) if key not in self.changes or self.changes[key].value is not None]

    def _ask(self, need: Need) -> Rows:
        answer = self._fetch(need)
        if answer is None:
            raise ScriptStopped("The script was cancelled.")
        return answer

    def _find(self, words: Words) -> OnDraft:
        try:
            command = find_command(words)
        except RedisError as error:
            if not is_redis_command(words[0]):
                raise RedisError("Unknown Redis command called from script") from None
            if "wrong number of arguments" in str(error):
                raise RedisError("Wrong number of args calling Redis command from script") from None
            raise
        if command.on_draft is None or words[0].upper() == b"UNWATCH":
            raise RedisError(f"This Redis command is not allowed from script: {shown(words[0]).upper()}")
        if command.writes and self._read_only:
            raise RedisError("Write commands are not allowed from read-only scripts.")
        return command.on_draft

    def _keep(self, draft: Draft, *, has_failed: bool) -> None:
        for key in draft.observed:
            if key not in self.changes:
                self.observed[key] = None
        if has_failed:
            return
        for key, row in draft.changes.items():
            old = self.changes.get(key)
            self._changed_bytes += len(row.value or b"") + (len(key) if old is None else -len(old.value or b""))
            self.changes[key] = self._rows[key] = row
        self._check_count(0)
        if self._changed_bytes > self._limits.values_bytes_max:
            raise ScriptStopped(f"The script writes more than the limit of {self._limits.values_bytes_max} bytes.")

    def _check_count(self, more: int) -> None:
        if len(self._rows) + more > self._limits.operations_max:
            raise ScriptStopped(f"The script uses more than the limit of {self._limits.operations_max} keys.")
