"""The slow requests of a process, with where their time went.

Invariant: its cost is bounded. When all requests are slow, it keeps a sample of them, and logs one now and then.
"""

import logging
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from math import inf
from time import time_ns
from typing import NamedTuple

from shardkv.metrics import SlowRequest, Span, overlap_s, spent_text
from shardkv.transport.serving.connection_view import ConnectionView
from shardkv.wire.frames import Call, Request

log = logging.getLogger(__name__)

KEPT = 100
PER_SECOND_MAX = 10
SHARDS_SHOWN = 8
LOG_INTERVAL_S = 10.0
CAUSE_MIN_S = 0.001
"""Causes that took less time are omitted."""


class Explanation(NamedTuple):
    """What a router or node knows about a slow request."""

    keyspace: str = ""
    shards: Sequence[int] = ()
    nodes: Sequence[str] = ()
    waits: Mapping[str, Iterable[Span]] = {}
    """By cause: recent periods in which such a request had to wait."""
    otherwise: str = "work"
    """The cause of the remaining time."""


class Timing(NamedTuple):
    """The life of a request, in monotonic seconds."""

    sent_at: float
    read_at: float
    answered_at: float


class SlowLog:
    """The most recent slow requests, oldest first. `name` returns the name of this process."""

    def __init__(self, name: Callable[[], str]) -> None:
        self.requests: deque[SlowRequest] = deque(maxlen=KEPT)
        self.explain: Callable[[Request], Explanation] = lambda request: Explanation()
        self._name = name
        self._added_at = deque([-inf] * PER_SECOND_MAX, maxlen=PER_SECOND_MAX)
        self._logged_at = -inf

    def has_room(self, now: float) -> bool:
        """Return whether another request may be added at this time."""
        return now - self._added_at[0] >= 1

    def add(
        self,
        connection: ConnectionView,
        request: Request,
        operation: str,
        error: str,
        timing: Timing,
        pauses: Sequence[Span],
    ) -> None:
        """Add a request that is being answered. `pauses`: recent periods in which the process did not respond."""
        if connection.is_for_status_page(request):  # its scans would push out those of the application
            return
        self._added_at.append(timing.answered_at)
        explanation = self.explain(request)
        sender, own = connection.sender_of(request)
        client = sender.client
        # A router's frame mixes the keys of several clients and keyspaces.
        keyspace, start, stop = ("", None, None) if client is None else sender.keys_of(own)
        slow = SlowRequest(
            at_ms=time_ns() // 1_000_000,
            process=self._name(),
            operation=operation,
            seconds=round(timing.answered_at - timing.sent_at, 4),
            rows=0 if isinstance(request, Call) else len(request.keys),
            keyspace=keyspace or explanation.keyspace,
            shards=[*explanation.shards[:SHARDS_SHOWN]],
            nodes=[*explanation.nodes],
            spent_s=divide_time(timing, explanation, pauses),
            error=error,
            client=client.name if client else "",
            client_id=client.id if client else "",
            start=start,
            stop=stop,
        )
        self.requests.append(slow)
        if timing.answered_at - self._logged_at >= LOG_INTERVAL_S:
            self._logged_at = timing.answered_at
            log.info(
                "slow_request operation=%s ms=%d shards=%s nodes=%s spent=%r client=%r",
                operation,
                slow.seconds * 1000,
                ",".join(map(str, slow.shards)),
                ",".join(slow.nodes),
                spent_text(slow),
                slow.client,
            )


def divide_time(timing: Timing, explanation: Explanation, pauses: Sequence[Span]) -> dict[str, float]:
    """Return the seconds of a request by cause, largest first. They add up to its duration.

    A known wait takes precedence over a pause, because a sync on the event loop is both.
    """
    sent_at, read_at, answered_at = timing
    spent = {"paused" if overlap_s(pauses, sent_at, read_at) else "network": read_at - sent_at}
    left_s = answered_at - read_at
    for cause, spans in (*explanation.waits.items(), ("paused", pauses)):
        seconds = min(left_s, overlap_s(spans, read_at, answered_at))
        spent[cause] = spent.get(cause, 0.0) + seconds
        left_s -= seconds
    spent[explanation.otherwise] = left_s
    largest_first = sorted(spent.items(), key=lambda item: -item[1])
    return {cause: round(seconds, 4) for cause, seconds in largest_first if seconds >= CAUSE_MIN_S}
