"""The requests of one connection that the service is working on, with their deadlines and limits.

Every request of every protocol passes through `start` and `finish`, which reports it to the `Meter`.

A request is open (passed to the service), late (answered with a timeout, while the service still works on it) or
answered. The service's answer to a late request is ignored; after that its id may be reused.
A watch is *waiting* instead of open: it can be answered, but has no deadline and counts against no limit here.

Open requests may wait too: for a transaction whose commit is behind them on the same connection, or for a frozen node
that later requests do not need. So if a connection is at its limit and hardly anything is answered, its open requests
are *set aside*: they keep their deadline and their share of memory, but leave their slots to the next ones. So are
those that `OpenRequest.wait`.
"""

from collections.abc import Callable
from math import inf
from time import monotonic
from typing import Any

from shardkv.errors import DeadlineExceeded, OutcomeUnknown, ShardKVError
from shardkv.limits import Limits
from shardkv.transport.serving.admission.memory_budget import UNLIMITED_BYTES
from shardkv.transport.serving.admission.open_request import AdmittedConnection, OpenRequestOf
from shardkv.wire.frames import Call, Read, Request, Write
from shardkv.wire.messages import Op
from shardkv.wire.operations import changes_data

CLIENT_SHARE = 4
"""Factor by which the limit on bytes of expected replies is lower for a client than for a router. Otherwise the replies
to one client would delay those to others of the same node for too long."""
BULK_BYTES = 32 * 1024
"""Size of its unanswered requests above which a client is a bulk caller. Such callers take turns, after the others."""
OPEN_INITIAL = 64
"""Maximum number of open requests until the first replies show how large the replies of a connection are."""
STALL_S = 0.02
STALL_DIVISOR = 16
"""A connection at its limit is stalled if less than this fraction (1/16) of its slots became free within STALL_S. A
flood of requests that are being served is faster, so it stays limited."""
ASIDE_FACTOR = 15
"""Maximum number of requests that are set aside, as a multiple of the limit on open ones."""

_SMALL_CALLS = frozenset((int(Op.CLAIM), int(Op.RELEASE)))


class OpenRequests[C: AdmittedConnection]:
    """Open requests are limited in number and size, and in the expected size of their replies: a few bytes can request
    megabytes. `record`: see `Meter.record`."""

    def __init__(self, limits: Limits, record: Callable[[C, Request, int, Any, float, float], None]) -> None:
        self._record = record
        self._limits = limits
        self.by_id: dict[int, OpenRequestOf[C]] = {}
        self.late: set[int] = set()
        self.waiting: dict[int, Request] = {}
        self.bytes = 0
        self.bulk_bytes = inf
        """BULK_BYTES for a client. A router is never a bulk caller: it marks the writes of those."""
        self._small = 0
        """Number of open requests with small replies: writes, claims and releases."""
        self._aside = 0
        self._large_aside = 0
        """Number of requests that are set aside and may have large replies."""
        self._reads_aside = 0
        """How many of those are reads of rows."""
        self.are_forwarded = False
        """Whether nodes build the replies. One of them may be frozen, so those set aside do not count (O13)."""
        self._finished = 0
        self._finished_at_check = 0
        self.checks_for_stall = False
        """Whether the connection has scheduled `set_aside_if_stalled`."""
        self._reply_bytes_seen = 0
        """Average size of recent replies."""
        self._reply_bytes_usual = limits.bytes_in_flight_max // OPEN_INITIAL
        """Expected size of a reply: the same average, but starting from a cautious guess."""
        self._count_max = limits.requests_in_flight_max
        self._aside_max = ASIDE_FACTOR * self._count_max
        self._reply_bytes_max = limits.bytes_in_flight_max

    def set_limits(self, *, client: bool, ordered: bool) -> None:
        """Lower the limits to those of a client, or to one request at a time."""
        if client:
            self.bulk_bytes = BULK_BYTES
            self._count_max = min(self._count_max, self._limits.client_requests_in_flight_max)
            self._aside_max = ASIDE_FACTOR * self._count_max
            self._reply_bytes_max //= CLIENT_SHARE
        if ordered:
            self._count_max, self._aside_max = 1, 0

    def start(
        self, connection: C, request: Request, size: int, deadline: float | None, late_s: float = 0.0
    ) -> OpenRequestOf[C]:
        """Open a request of `size` bytes, which took `late_s` longer than usual to get here."""
        is_small = type(request) is Write or (type(request) is Call and request.op in _SMALL_CALLS)
        self.by_id[request.id] = opened = OpenRequestOf(
            connection, request, deadline, size, is_small, monotonic(), late_s
        )
        self.bytes += size
        if is_small:
            self._small += 1
        return opened

    def finish(self, reply: Any, size: int) -> bool:
        """Close the request that a reply of `size` bytes answers. Returns whether it was open."""
        opened = self.by_id.pop(reply.id, None)
        if opened is None:
            self.late.discard(reply.id)
            return self.waiting.pop(reply.id, None) is not None
        opened.is_open = False
        self.bytes -= opened.size
        if opened.has_small_reply:
            self._small -= 1
        if opened.is_aside:
            self.return_to_slot(opened)
        else:
            self._finished += 1
        self._reply_bytes_seen += (size - self._reply_bytes_seen) >> 3
        self._reply_bytes_usual += (size - self._reply_bytes_usual) >> 3
        self._record(opened.connection, opened.request, opened.size, reply, opened.read_at, opened.late_s)
        return True

    def let_wait(self, request_id: int) -> None:
        """Turn an open call into a waiting one."""
        if (opened := self.by_id.pop(request_id, None)) is not None:
            self.return_to_slot(opened)
            opened.is_open = False
            self.bytes -= opened.size
            self.waiting[request_id] = opened.request

    def start_stall_check(self) -> None:
        """Start to count the answers. Call `set_aside_if_stalled` after STALL_S."""
        self.checks_for_stall, self._finished_at_check = True, self._finished

    def set_aside_if_stalled(self) -> None:
        """Set the open requests aside, oldest first, if too few were answered since `start_stall_check`."""
        self.checks_for_stall = False
        in_slots = len(self.by_id) - self._aside
        room = min(in_slots, self._aside_max - self._aside)
        if room > 0 and (self._finished - self._finished_at_check) * STALL_DIVISOR < in_slots:
            for opened in [each for each in self.by_id.values() if not each.is_aside][:room]:
                self.set_aside(opened)

    def set_aside(self, opened: OpenRequestOf[C]) -> None:
        """Give the slot of a request to the next one, unless too many are set aside."""
        if opened.is_open and not opened.is_aside and self._aside < self._aside_max:
            opened.is_aside = True
            self._aside += 1
            self._large_aside += not opened.has_small_reply
            self._reads_aside += type(opened.request) is Read

    def return_to_slot(self, opened: OpenRequestOf[C]) -> None:
        if opened.is_aside:
            opened.is_aside = False
            self._aside -= 1
            self._large_aside -= not opened.has_small_reply
            self._reads_aside -= type(opened.request) is Read

    @property
    def is_owed_much(self) -> bool:
        """Whether the reads that are set aside expect half of the limit. The service must then limit further ones."""
        return 2 * self._reads_aside * self._reply_bytes_seen >= self._reply_bytes_max

    @property
    def replies_max(self) -> float:
        """How many replies of the recent size fill the limit."""
        return self._reply_bytes_max / max(1, self._reply_bytes_seen)

    def ignore_reply_sizes(self) -> None:
        """Stop limiting the expected replies, for a service that finds memory for each one before it builds it."""
        self._reply_bytes_max = UNLIMITED_BYTES

    def count_partial_reply(self, size: int) -> None:
        """Record the size of a reply that leaves its request open."""
        self._reply_bytes_seen += (size - self._reply_bytes_seen) >> 3
        self._reply_bytes_usual += (size - self._reply_bytes_usual) >> 3

    def at_limit(self, scale: int) -> bool:
        """Return whether a limit is reached. With `scale` 2: half of a limit."""
        count, large_aside = len(self.by_id), self._large_aside
        large_in_slots = count - self._small - large_aside
        counted_aside = 0 if self.are_forwarded else large_aside
        reply_bytes = large_in_slots * self._reply_bytes_usual + counted_aside * self._reply_bytes_seen
        return (
            (count - self._aside) * scale >= self._count_max
            or self.bytes * scale >= self._limits.bytes_in_flight_max
            or reply_bytes * scale >= self._reply_bytes_max
        )

    def expired(self, now: float) -> list[tuple[int, ShardKVError]]:
        """Return the ids of the requests past their deadline, each with the error to answer.

        Those that wait are left to the end of their wait, which tells their senders that they have had no effect.
        """
        return [
            (request_id, _timeout_error(writes=changes_data(opened.request)))
            for request_id, opened in self.by_id.items()
            if opened.is_overdue(now - opened.margin_s) and not opened.is_waiting
        ]

    def clear(self) -> None:
        """Forget all open requests and release their memory."""
        for opened in self.by_id.values():
            opened.is_open = opened.is_aside = False
        self.by_id.clear()
        self.bytes = self._small = self._aside = self._large_aside = self._reads_aside = 0


def _timeout_error(*, writes: bool) -> ShardKVError:
    if writes:
        return OutcomeUnknown("The write was not answered by its deadline; it may yet be applied.")
    return DeadlineExceeded("The request was not answered by its deadline.")
