"""What an outage is, and `OutagePolicy`, by which every long task and worker waits for one. Pure.

A client retries a call within its timeout. This policy is for the caller that repeats the whole call afterwards.
`retrying.py` adds the clock and the sleep.
"""

from collections.abc import Iterable
from math import inf

from shardkv.base.backoff import backoff_s
from shardkv.errors import (
    KeyspaceFull,
    OutcomeUnknown,
    Overloaded,
    ReadOnly,
    ShardKVError,
    SnapshotLost,
    StorageError,
    TryAgain,
)

PAUSE_INITIAL_S = 0.02
PAUSE_MAX_S = 0.5


def is_outage(error: BaseException) -> bool:
    """Return whether the same call may succeed later, without a change of the program or its data.

    A node that is out of reach may still have its part of a snapshot. A plain StorageError is a disk that fails; its
    subclasses that are no TryAgain mean damage, or a format that is too new.
    """
    if isinstance(error, SnapshotLost):
        return "node" in error.detail
    return isinstance(error, TryAgain | OutcomeUnknown) or type(error) is StorageError


def will_pass(error: BaseException) -> bool:
    """Return whether an error is an outage that may end without an operator.

    A cluster is frozen during a switch of sites, which may be cancelled. A standby stays read-only.
    """
    if isinstance(error, ReadOnly):
        return error.detail.get("role") == "frozen"
    return is_outage(error) and not isinstance(error, KeyspaceFull) and type(error) is not StorageError


def retry_after_s(errors: Iterable[ShardKVError | None]) -> float:
    """Return the longest pause that any of these errors requests in its `detail`, in seconds; 0 if none does."""
    requested_ms = [error.detail.get("retry_after_ms") for error in errors if error is not None]
    return max((ms for ms in requested_ms if isinstance(ms, int)), default=0) / 1000


class OutagePolicy:
    """Decides after each failure of a call whether to repeat it, and when. Requires: the call is safe to repeat.

    `limit_s`: how long one outage may last. Without a limit, as for a worker, it also waits for an operator; with one,
    only for errors that `will_pass`. `switch_limit_s`: the limit instead, if a switch of sites starts the outage.
    `outlasts_overload`: wait for an overload however long it lasts, and start the limit again after it.
    `fatal`: outages that this caller does not wait for.
    """

    def __init__(
        self,
        limit_s: float | None = None,
        *,
        switch_limit_s: float | None = None,
        outlasts_overload: bool = True,
        fatal: tuple[type[ShardKVError], ...] = (),
    ) -> None:
        self._limit_s = limit_s
        self._switch_limit_s = switch_limit_s
        self._outlasts_overload = outlasts_overload
        self._fatal = fatal
        self.failures = 0
        """Number of pauses since the start or the last `reset`."""
        self.gives_up_at: float | None = None
        """When the current outage reaches its limit. None: there is none, or only an overload."""

    def reset(self) -> None:
        """Count the next error as the start of a new outage."""
        self.failures = 0
        self.gives_up_at = None

    def waits_for(self, error: ShardKVError) -> bool:
        """Return whether this kind of error is retried at all."""
        return not isinstance(error, self._fatal) and (is_outage if self._limit_s is None else will_pass)(error)

    def limit_for(self, error: ShardKVError) -> float:
        """Return the seconds that an outage may last if it starts with this error."""
        if isinstance(error, ReadOnly) and self._switch_limit_s is not None:
            return self._switch_limit_s
        return inf if self._limit_s is None else self._limit_s

    def pause_s(
        self, error: ShardKVError, now: float, chance: float, *, started_at: float | None = None, least_s: float = 0
    ) -> float:
        """Return the pause before the next attempt, or raise `error`.

        `chance`: a random number in [0, 1], which keeps callers from returning together. `started_at`: when a new
        outage began, if not `now`. `least_s`: a pause that the caller needs; it raises if that would pass the limit.
        """
        if not self.waits_for(error):
            raise error
        left_s = inf
        if isinstance(error, Overloaded) and self._outlasts_overload:
            self.gives_up_at = None
        else:
            if self.gives_up_at is None:
                self.gives_up_at = (now if started_at is None else started_at) + self.limit_for(error)
            left_s = self.gives_up_at - now
            if left_s <= 0 or left_s < least_s:
                raise error
        own_s = backoff_s(self.failures, initial_s=PAUSE_INITIAL_S, max_s=PAUSE_MAX_S) * (1 - chance / 2)
        self.failures += 1
        return min(max(own_s, retry_after_s([error]) * (1 + chance / 2), least_s), left_s)
