"""The attempts of one call: after a conflict, reserve and run again, until the timeout has passed.

Invariants: an attempt that met a conflict is repeated, whatever the function did with the error; nothing stays reserved
between two attempts, or after the last one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress

from shardkv.errors import InvalidArgument, TransactionConflict
from shardkv.limits import Limits
from shardkv.transactions.attempt import Attempt
from shardkv.transactions.backend import Backend, Result, Steps
from shardkv.transactions.changes import Change
from shardkv.transactions.footprint import Footprint
from shardkv.units import counted


class Retries:
    """Call `begin`, run the function, and call `end`, while that returns True. `clock` returns seconds."""

    def __init__(self, backend: Backend, limits: Limits, timeout_s: float, clock: Callable[[], float]) -> None:
        self._backend, self._limits = backend, limits
        self._timeout_s, self._clock = timeout_s, clock
        self._count = 0
        self._deadline = self._started = self._last_attempt_s = 0.0
        self._attempt: Attempt | None = None
        self._wanted: Footprint | None = None
        """What the attempts so far have read and written."""

    def begin(self) -> Steps[Attempt]:
        """Start the next attempt. Raises TransactionConflict if the timeout passes while it waits for its turn."""
        if self._attempt is None:
            self._deadline = self._clock() + self._timeout_s
        else:
            yield from self._reserve(self._attempt.footprint)
        self._count += 1
        self._started = self._clock()
        self._attempt = Attempt(self._backend, self._limits)
        return self._attempt

    def end(self, error: BaseException | None) -> Steps[bool]:
        """End the attempt, in which the function raised `error`. Returns whether to repeat it, and ignore the error.

        Raises TransactionConflict after the timeout, and InvalidArgument for writes that were left in the buffer.
        """
        attempt = self._attempt
        assert attempt is not None
        is_uncommitted = not attempt.has_ended and bool(attempt.footprint.writes)
        attempt.has_ended = True
        self._last_attempt_s = self._clock() - self._started
        yield from self._backend.release()
        if attempt.conflict is not None and (error is None or isinstance(error, Exception)):
            self._require_time()
            return True
        if is_uncommitted and error is None:
            raise InvalidArgument(
                "The block of a transaction ended without a commit. Nothing was written.",
                hint="Call tx.commit() at its end, and before a return or break. tx.abort() discards the writes.",
            )
        return False

    def run(self, function: Callable[[Attempt], Steps[Result]]) -> Steps[Result]:
        """Return the result of the first run of `function` without a conflict. The function must commit or abort."""
        while True:
            attempt = yield from self.begin()
            try:
                result = yield from function(attempt)
            except GeneratorExit:
                raise
            except BaseException as error:
                if not (yield from self.end(error)):
                    raise
            else:
                if not (yield from self.end(None)):
                    return result

    def write(self, changes: Mapping[bytes, Change], conditions: Mapping[bytes, int]) -> Steps[int | None]:
        """Apply an atomic batch; see `Attempt.commit`."""

        def commit(attempt: Attempt) -> Steps[int | None]:
            attempt.write(changes)
            return attempt.commit(conditions)

        return self.run(commit)

    def _reserve(self, footprint: Footprint) -> Steps[None]:
        """T20: reserve all that the attempts have read and written."""
        self._wanted = footprint if self._wanted is None else self._wanted.union(footprint)
        try:
            while True:
                left_s = max(self._deadline - self._clock(), 0.001)
                with suppress(TransactionConflict):  # an attempt would only wait in the same queue, and then conflict
                    is_reserved = yield from self._backend.reserve(self._wanted, self._last_attempt_s, left_s)
                    break
                self._require_time()
            if not is_reserved:
                self._require_time()
        except GeneratorExit:
            raise
        except BaseException:
            yield from self._backend.release()
            raise

    def _require_time(self) -> None:
        if self._clock() < self._deadline:
            return
        assert self._attempt is not None and self._attempt.conflict is not None
        key = self._attempt.conflict.detail.get("key")
        where = f", last on the key {key[:40]!r}" if isinstance(key, bytes) else ""
        raise TransactionConflict(
            f"The transaction conflicted with other writes in {counted(self._count, 'attempt')} within "
            f"{self._timeout_s:g} s{where}. Nothing was written.",
            detail={"key": key, "attempts": self._count},
            hint="Pass a longer timeout, shorten the function, or use tx.add for a counter that many callers change.",
        ) from None
