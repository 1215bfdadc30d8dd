"""The router's retry policy, for rows, pages of scans and steps over ranges. Pure: the time is an argument.

Invariants: a request that may have been applied is retried only if it is repeatable. A request waits for its shards for
at most `park_ms`, and ends early enough for the client to learn which shard did not answer.
"""

from enum import Enum, auto
from math import inf

from shardkv.base.backoff import backoff_s
from shardkv.errors import Draining, OutcomeUnknown, RoutingError, ShardKVError, ShardUnavailable, UnavailableError

PAUSE_INITIAL_S = 0.02
PAUSE_MAX_S = 0.16
"""Pause before retrying with a node that does not know yet that it owns the shard. It doubles with each retry."""
MARGIN_SHARE = 0.1
"""Share of a request's timeout that is reserved for returning the answer, up to MARGIN_MAX_S."""
MARGIN_MAX_S = 0.1
LAST_TRY_S = 0.05
"""No retry starts this close to the time to answer: a known refusal would turn into an unknown outcome."""


class Retry(Enum):
    """The earliest moment at which a retry can succeed. A newer topology ends every wait."""

    NEVER = auto()
    WHEN_CONNECTED = auto()
    AFTER_RESTART = auto()
    AFTER_PAUSE = auto()


def when_to_retry(error: ShardKVError, *, repeatable: bool, may_park: bool) -> Retry:
    """Classify the error of a request to a node.

    `repeatable`: applying the request twice does no harm. `may_park`: it waits for an unavailable shard.
    """
    if isinstance(error, OutcomeUnknown):
        return Retry.WHEN_CONNECTED if repeatable else Retry.NEVER
    if isinstance(error, RoutingError):
        return Retry.AFTER_PAUSE
    if error.code == UnavailableError.code:  # never sent
        return Retry.WHEN_CONNECTED
    if may_park and isinstance(error, Draining):
        return Retry.AFTER_RESTART
    return Retry.AFTER_PAUSE if may_park and isinstance(error, ShardUnavailable) else Retry.NEVER


class Wait:
    """The time that one request may spend waiting for its shards, starting at `now`."""

    __slots__ = ("_failures", "_last_try_at", "_park_s", "_until")

    def __init__(self, now: float, park_ms: int, answer_by: float | None) -> None:
        self._failures = 0
        self._park_s = park_ms / 1000
        self._last_try_at = inf if answer_by is None else answer_by - min(LAST_TRY_S, max(0.0, answer_by - now) / 2)
        self._until = min(now + self._park_s, self._last_try_at)

    def restart(self, now: float) -> None:
        """Start `park_ms` again, since the shards are available. Not without a deadline: it might never end."""
        if self._last_try_at < inf:
            self._until = min(now + self._park_s, self._last_try_at)

    def is_over(self, now: float) -> bool:
        return now >= self._until

    def next_pause_s(self, now: float) -> float:
        """Return the pause before the next retry."""
        pause_s = backoff_s(self._failures, initial_s=PAUSE_INITIAL_S, max_s=PAUSE_MAX_S)
        self._failures += 1
        return min(pause_s, self._until - now)


def latest_answer_time(deadline: float, now: float) -> float:
    """Return when to answer, at the latest, so that the answer arrives before `deadline`."""
    return deadline - min(MARGIN_MAX_S, MARGIN_SHARE * max(0.0, deadline - now))


def draining_error() -> Draining:
    """Return the error for a request that would have to wait in a router that is shutting down."""
    return Draining("This router is shutting down.", hint="Retry; another one takes over.")
