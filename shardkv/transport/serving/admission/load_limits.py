"""Which requests and peers a server refuses: those that come while its load is too high, frames that arrive late, and
peers that stall. Pure: time is an argument, in seconds.

Invariants: while the process holds more than `process_requests_in_flight_max` or `process_bytes_in_flight_max`, only
connections within their fair share may add to it, so one peer's flood is refused but another's single request is not.
With little memory, these limits are lower for the small calls, which take no memory from the `MemoryBudget`.
Every refusal says when to retry. The load is measured about every LOAD_CHECK_INTERVAL_S, not with each request; the
excess is bounded by what the process can read in that time.

A frame that stays unread while a process is paused or a link is down arrives with its original timeout, and would be
handled as if it had just been sent. `StaleFrameCheck` finds such frames by the sender's clock, which is in each frame.
A peer stalls if it does not finish sending a frame, or does not read its replies; `StallDetector` measures for how
long.
"""

from collections.abc import Sequence
from math import inf
from typing import NamedTuple

from shardkv.errors import Overloaded
from shardkv.limits import Limits

LOAD_CHECK_INTERVAL_S = 0.02
LOAD_CHECK_INTERVAL_PER_CONNECTION_S = 0.00015
"""With many connections, the load is measured less often, so that this takes about 2% of the time. A check is not timed
for that: a process that was paused during one would then keep its old result for 50 times the pause."""
RATE_WINDOW_S = 0.5
"""Approximate time over which the rate of answers is averaged."""
RETRY_AFTER_MIN_S = 0.02
RETRY_AFTER_MAX_S = 5.0
"""Bounds of the pause that a refusal requests."""
BUDGET_BYTES_PER_REQUEST = 4096
"""An open request has about a quarter of this in objects."""


class ConnectionLoad(NamedTuple):
    """The load of one connection, or of all."""

    requests: int
    """Number of unanswered requests."""
    bytes: int
    """Size of requests, incomplete frames, and replies that the peer has not read."""
    unread: int
    """Size of the unread replies alone."""


NO_LOAD = ConnectionLoad(0, 0, 0)


class Admission:
    """The load of a server, as of the last `update`. Time is an argument, in seconds."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._requests_max = limits.process_requests_in_flight_max
        self._bytes_max = limits.process_bytes_in_flight_max
        self._unread_max = 2 * self._bytes_max
        self.total = NO_LOAD
        self.is_overloaded = False
        """Whether the process is over its limits. Requests of connections above their fair share are then refused."""
        self._busy_connections = 1
        self._answers_per_s = 0.0
        self._updated_at: float | None = None

    def fit_into(self, budget_bytes: int, granted_bytes: int) -> None:
        """Lower the limits to what a budget leaves for the calls without a grant."""
        limits = self._limits
        self._requests_max = min(limits.process_requests_in_flight_max, budget_bytes // BUDGET_BYTES_PER_REQUEST)
        self._bytes_max = min(limits.process_bytes_in_flight_max, granted_bytes + budget_bytes // 2)
        self._unread_max = min(2 * limits.process_bytes_in_flight_max, budget_bytes // 2 + 2 * limits.frame_bytes_max)

    @property
    def is_over_bytes_limit(self) -> bool:
        """Whether `process_bytes_in_flight_max` itself is reached."""
        return self.total.bytes >= self._limits.process_bytes_in_flight_max

    def update(self, loads: Sequence[ConnectionLoad], answered: int, now: float) -> None:
        """Update the load. `answered`: the number of requests answered since the last update."""
        requests, held_bytes, unread = map(sum, zip(*loads, strict=True)) if loads else NO_LOAD
        self.total = ConnectionLoad(requests, held_bytes, unread)
        self._busy_connections = max(1, sum(load.bytes > 0 or load.requests > 0 for load in loads))
        self.is_overloaded = requests >= self._requests_max or held_bytes >= self._bytes_max
        if self._updated_at is not None and now > self._updated_at:
            elapsed_s = now - self._updated_at
            self._answers_per_s += (answered / elapsed_s - self._answers_per_s) * min(1.0, elapsed_s / RATE_WINDOW_S)
        self._updated_at = now

    def over_share(self, load: ConnectionLoad) -> bool:
        """Return whether a connection holds more than an equal share of the process's limits."""
        return (
            load.requests * self._busy_connections >= self._requests_max
            or load.bytes * self._busy_connections >= self._bytes_max
        )

    @property
    def over_unread_limit(self) -> bool:
        """Whether unread replies alone are so far over the limit that a connection must be closed."""
        return self.total.unread >= self._unread_max

    def refusal_of(self, load: ConnectionLoad) -> Overloaded | None:
        """Return the error for requests of a connection with this load while the process is overloaded.

        None: the connection is within its share, so its requests are accepted.
        """
        if not self.over_share(load):
            return None
        requests, held_bytes, _ = self.total
        return overloaded(
            f"This process has {requests} requests and {held_bytes} bytes in flight, its limit, and this connection "
            "has more than its share of them.",
            retry_after_s=requests / 2 / self._answers_per_s if self._answers_per_s else RETRY_AFTER_MAX_S,
        )


def overloaded(message: str, *, retry_after_s: float) -> Overloaded:
    """Return a refusal that says when to retry, in `detail["retry_after_ms"]`: after 20 ms to 5 s."""
    wait_s = min(max(retry_after_s, RETRY_AFTER_MIN_S), RETRY_AFTER_MAX_S)
    detail = {"retry_after_ms": round(wait_s * 1000)}
    return Overloaded(message, detail=detail, hint=f"Retry after {wait_s:.2g} s.")


USUAL_MS = 50
"""A frame is on time if it took at most this much longer than the fastest one."""
UNKNOWN_MS = 1 << 62
"""The lag of a connection before its first frame."""
CLOCK_ACCEPTED_AFTER_S = 1.0
"""If all frames are late for this long, the sender's clock was set back: a real backlog is read faster than that."""


class StaleFrameCheck:
    """The clock lag of one connection.

    Clocks of two machines differ, and may be adjusted. So a frame counts as late only if two conditions hold: by its
    clock it took longer than usual on this connection, and no frame was on time for as long as that.
    """

    __slots__ = ("_late_since", "_sent_ms", "held_at", "lag_ms", "on_time_at")

    def __init__(self, now: float) -> None:
        self.lag_ms = UNKNOWN_MS
        """Usual difference between our clock and that in a frame, in milliseconds; may be negative. A frame within
        USUAL_MS of it is on time."""
        self.on_time_at = now
        """Time at which the last frame on time was read."""
        self.held_at = -inf
        """Time at which the server last left frames unread. It then knows why the next ones are late."""
        self._late_since: float | None = None
        self._sent_ms = 0

    def late_ms(self, clock_ms: int, wall_ms: int, now: float) -> int:
        """Return by how many milliseconds a frame is late; 0: it is on time.

        `clock_ms`: when it was sent, by the sender's clock. `wall_ms`: when it was read, by ours. `now`: monotonic
        seconds.
        """
        is_held = now - self.held_at < CLOCK_ACCEPTED_AFTER_S
        if is_held and clock_ms < self._sent_ms:  # the sender's clock was set back
            self.lag_ms += self._sent_ms - clock_ms
        self._sent_ms = clock_ms
        lag_ms = wall_ms - clock_ms
        usual_lag_ms = self.lag_ms
        if lag_ms <= usual_lag_ms + USUAL_MS:
            self.lag_ms = min(lag_ms, usual_lag_ms)
            self.on_time_at, self._late_since = now, None
            return 0
        late_ms = min(lag_ms - usual_lag_ms, int((now - self.on_time_at) * 1000))
        if self._late_since is None or self._late_since <= self.on_time_at:  # the caller may set `on_time_at`
            self._late_since = now
        if is_held and lag_ms - usual_lag_ms <= late_ms + USUAL_MS:
            return late_ms  # unlike a change of the clock, a backlog grows no faster than time passes
        if late_ms > USUAL_MS and now - self._late_since < CLOCK_ACCEPTED_AFTER_S:
            return late_ms
        self.lag_ms, self.on_time_at, self._late_since = lag_ms, now, None
        return 0


class StallDetector:
    """The progress of the peer of one connection.

    Progress means complete frames from the peer and bytes read by it; single bytes of an incomplete frame do not count.
    The connection decides how long a peer may stall.
    """

    __slots__ = ("_frames", "_read_bytes", "read_progress_at", "send_progress_at")

    def __init__(self, now: float) -> None:
        self.send_progress_at = self.read_progress_at = now
        """Time of the last progress in sending frames and in reading replies. A peer with nothing to do does not
        stall."""
        self._frames = 0
        self._read_bytes = 0

    def update(self, now: float, frames: int, read_bytes: int, *, unfinished: bool, unread: bool) -> None:
        """Record the progress at time `now`.

        `frames` and `read_bytes`: totals of the frames received and of the reply bytes read by the peer. `unfinished`:
        a frame is incomplete. `unread`: some replies are unread.
        """
        if not unfinished or frames != self._frames:
            self.send_progress_at, self._frames = now, frames
        if not unread or read_bytes != self._read_bytes:
            self.read_progress_at, self._read_bytes = now, read_bytes
