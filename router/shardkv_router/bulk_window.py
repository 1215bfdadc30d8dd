"""`BulkWindow`: limits the bulk writes in flight to one node. Pure: time is an argument, in seconds.

All clients of a router share its connection to a node, and the node stops reading at a limit. So the writes of bulk
callers may use only a part of that limit. The rest of them waits here, in turns, and other requests find room at once.

Invariant: writes that wait on the node, for a lock or a slow replica, hold the window for at most SET_ASIDE_AFTER_S.
"""

from shardkv.limits import Limits
from shardkv.transport.serving.admission.fair_queue import FairQueue

WINDOW_DIVISOR = 4
"""The window is this fraction (1/4) of the limits of a connection. By default that is two full groups of the node, so
it never waits for the router."""
GROWTH_DIVISOR = 16
"""A window that has shrunk grows by this fraction of each served frame. So about that share is sent twice."""
SET_ASIDE_AFTER_S = 1.0
"""Time without an answer after which the frames in flight no longer count."""


class BulkWindow[T]:
    """Add writes to `waiting`, with their size in bytes. Send those that `release` returns, and report their frames."""

    def __init__(self, limits: Limits) -> None:
        self.waiting = FairQueue[T]()
        self._bytes_max = self._full_bytes = limits.bytes_in_flight_max // WINDOW_DIVISOR
        self._frames_max = limits.requests_in_flight_max // WINDOW_DIVISOR
        self._sent: dict[object, int] = {}
        """The frames in flight, with their sizes."""
        self._sent_bytes = 0
        self._progress_at = 0.0
        self.answered_at = 0.0
        """When the node last answered one of the frames."""
        self.silent_checks = 0
        """Number of checks since it answered a frame or a ping. A pause of this process adds none."""

    @property
    def is_idle(self) -> bool:
        return not self._sent and not self.waiting

    def release(self, now: float) -> list[T]:
        """Return the waiting writes that fit into the window. One always fits into an empty window."""
        if not self._sent or now - self._progress_at >= SET_ASIDE_AFTER_S:
            self._sent, self._sent_bytes, self._progress_at = {}, 0, now
        released: list[T] = []
        frames, size = len(self._sent), self._sent_bytes
        while self.waiting:
            frames, size = frames + 1, size + self.waiting.next_size
            if frames > 1 and (frames > self._frames_max or size > self._bytes_max):
                break
            released.append(self.waiting.pop())
        return released

    def on_heard(self, _reply: object) -> None:
        self.silent_checks = 0

    def on_sent(self, frame: object, size: int) -> None:
        self._sent[frame] = size
        self._sent_bytes += size

    def on_ended(self, frame: object, now: float, *, was_skipped: bool = False) -> None:
        """`was_skipped`: the node had no memory for it, so the window shrinks by its size."""
        size = self._sent.pop(frame, 0)
        self._sent_bytes -= size
        self._progress_at = now
        grown_bytes = self._bytes_max + (-size if was_skipped else size // GROWTH_DIVISOR)
        self._bytes_max = min(max(grown_bytes, 0), self._full_bytes)
