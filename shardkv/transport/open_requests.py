"""The requests of one connection that the service is working on, with their deadlines and limits.

Every request of every protocol passes through `start` and `finish`, which reports it to the `Meter`.

A request is open (passed to the service), late (answered with a timeout, while the service still works on it) or
answered. The service's answer to a late request is ignored; after that its id may be reused.
A watch is *waiting* instead of open: it can be answered, but has no deadline and counts against no limit here.
"""

from __future__ import annotations

from time import monotonic
from typing import Any

from shardkv.errors import DeadlineExceeded, OutcomeUnknown, ShardKVError
from shardkv.limits import Limits
from shardkv.transport.meter import Meter
from shardkv.wire.frames import Request, Write

CLIENT_SHARE = 4
"""Factor by which the limit on bytes of expected replies is lower for a client than for a router. Otherwise the replies
to one client would delay those to others of the same node for too long."""
OPEN_INITIAL = 64
"""Maximum number of open requests until the first replies show how large the replies of a connection are."""


class OpenRequests:
    """Open requests are limited in number and size, and in the expected size of their replies: a few bytes can request
    megabytes."""

    def __init__(self, limits: Limits, meter: Meter) -> None:
        self._meter = meter
        self._limits = limits
        self.by_id: dict[int, tuple[int, float | None, bool, Request, float, float]] = {}
        """The size in bytes, the deadline, whether it is a write, the request, when it was read, and how late."""
        self.late: set[int] = set()
        self.waiting: set[int] = set()
        self.bytes = 0
        self._writes = 0
        """Number of open writes, whose replies are small."""
        self._reply_bytes_usual = limits.bytes_in_flight_max // OPEN_INITIAL
        """Expected size of a reply: the average of recent ones."""
        self._count_max = limits.requests_in_flight_max
        self._reply_bytes_max = limits.bytes_in_flight_max

    def set_limits(self, *, client: bool, ordered: bool) -> None:
        """Lower the limits to those of a client, or to one request at a time."""
        if client:
            self._count_max = min(self._count_max, self._limits.client_requests_in_flight_max)
            self._reply_bytes_max //= CLIENT_SHARE
        if ordered:
            self._count_max = 1

    def start(self, request: Request, size: int, deadline: float | None, late_s: float = 0.0) -> None:
        """Open a request of `size` bytes, which took `late_s` longer than usual to get here."""
        writes = type(request) is Write
        self.by_id[request.id] = (size, deadline, writes, request, monotonic(), late_s)
        self.bytes += size
        if writes:
            self._writes += 1

    def finish(self, reply: Any, size: int) -> bool:
        """Close the request that a reply of `size` bytes answers. Returns whether it was open."""
        request = self.by_id.pop(reply.id, None)
        if request is None:
            self.late.discard(reply.id)
            was_waiting = reply.id in self.waiting
            self.waiting.discard(reply.id)
            return was_waiting
        self.bytes -= request[0]
        if request[2]:
            self._writes -= 1
        self._reply_bytes_usual += (size - self._reply_bytes_usual) >> 3
        self._meter.record(request[3], reply, request[4], request[5])
        return True

    def let_wait(self, request_id: int) -> None:
        """Turn an open call into a waiting one."""
        if (request := self.by_id.pop(request_id, None)) is not None:
            self.bytes -= request[0]
            self.waiting.add(request_id)

    def count_partial_reply(self, size: int) -> None:
        """Record the size of a reply that leaves its request open."""
        self._reply_bytes_usual += (size - self._reply_bytes_usual) >> 3

    def at_limit(self, scale: int) -> bool:
        """Return whether a limit is reached. With `scale` 2: half of a limit."""
        count = len(self.by_id)
        return (
            count * scale >= self._count_max
            or self.bytes * scale >= self._limits.bytes_in_flight_max
            or (count - self._writes) * self._reply_bytes_usual * scale >= self._reply_bytes_max
        )

    def expired(self, now: float) -> list[tuple[int, ShardKVError]]:
        """Return the ids of the requests past their deadline, each with the error to answer."""
        return [
            (request_id, _timeout_error(writes=writes))
            for request_id, (_, deadline, writes, *_) in self.by_id.items()
            if deadline is not None and deadline < now
        ]

    def clear(self) -> None:
        """Forget all open requests and release their memory."""
        self.by_id.clear()
        self.bytes = self._writes = 0


def _timeout_error(*, writes: bool) -> ShardKVError:
    if writes:
        return OutcomeUnknown("The write was not answered by its deadline; it may yet be applied.")
    return DeadlineExceeded("The request was not answered by its deadline.")
