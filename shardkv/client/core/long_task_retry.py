"""`OverloadRetry`: lets the calls of a long task, such as a restore, outlast any overload. Without I/O.

The calls themselves are retried, so a scan keeps its place, and a write its id. Other failures still end a call.
"""

from collections.abc import Sequence
from math import inf

from shardkv.client.core.calls import CallState, ClientCall
from shardkv.errors import DeadlineExceeded, OutcomeUnknown, Overloaded

OVERLOADED_FOR_TIMEOUTS = 4
"""For this many timeouts after a refusal, a late answer is blamed on the overload too."""


class OverloadRetry:
    """The state of one client. `ends_at`: the limit of the task."""

    def __init__(self, ends_at: float = inf) -> None:
        self._ends_at = ends_at
        self._overloaded_until = -inf

    def revive(self, calls: Sequence[ClientCall], now: float, timeout_s: float) -> bool:
        """Let the calls that an overload has hit wait for a retry. Returns whether there are any."""
        if any(isinstance(call.error, Overloaded) and not call.timed_out for call in calls):
            self._overloaded_until = now + OVERLOADED_FOR_TIMEOUTS * timeout_s
        if now > min(self._overloaded_until, self._ends_at):
            return False
        hit = [call for call in calls if _is_hit(call)]
        for call in hit:
            call.state = CallState.WAITING
            call.timed_out = False
        return bool(hit)


def _is_hit(call: ClientCall) -> bool:
    if isinstance(call.error, OutcomeUnknown):
        return call.session is not None  # without its id, a write could be applied twice
    return isinstance(call.error, Overloaded | DeadlineExceeded) or (call.timed_out and call.state is CallState.WAITING)
