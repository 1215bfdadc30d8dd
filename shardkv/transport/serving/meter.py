"""`Meter`: measures the requests of a server and the lag of its event loop, and keeps a few minutes of history.

A request is timed from when it was read until it is answered, plus the time by which it was read late
(`StaleFrameCheck`). Without that part, a process that is stopped most of the time would look fast to itself.

Invariant: the work is per frame, never per key, and the memory is bounded.
"""

import asyncio
import logging
from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Callable
from operator import sub
from time import monotonic, process_time, time_ns
from typing import Any, NamedTuple

from msgspec.structs import replace
lazy import psutil

from shardkv.errors import ConditionFailed, TransactionConflict
from shardkv.metrics import (
    BOUNDS_S,
    HISTORY_S,
    SLOW_S,
    Histogram,
    Latency,
    OperationMetrics,
    Pressure,
    ProcessMetrics,
    Sample,
    Span,
    overlap_s,
    quantile,
)
from shardkv.transport.loop import tick_of
from shardkv.transport.serving.connection_view import ConnectionView
from shardkv.transport.serving.slow_log import SlowLog, Timing
from shardkv.wire.frames import Answer, Call, Read, Refused, Request, Write
from shardkv.wire.messages import Kind, Op
from shardkv.wire.operations import OPERATIONS, rows_in

log = logging.getLogger(__name__)

PROBE_INTERVAL_S = 0.125
"""Interval of the timer whose delay is the loop lag. At 0.1 s, the period of CPU quotas, it would miss their pauses."""
LAG_WEIGHT = 1 / 8
LAG_MAX_S = 0.2
"""The most that one probe adds to the average lag. A single long pause is no load."""
PAUSE_MIN_S = 0.05
"""A longer lag is a pause."""
PAUSE_LOGGED_S = 1.0
PAUSES_KEPT = 256
MEMORY_WAITS_MIN = 20
"""Fewer recent waits for memory are no shortage."""
SAMPLE_INTERVAL_S = 2
WINDOW_SAMPLES = 8
"""Number of samples that `latency` covers: about 15 seconds."""

WRITES: dict[int | bytes, str] = {int(kind): kind.name.lower() for kind in Kind if kind != Kind.CHECK}
"""Operations of writes, by the kind of their rows. A write with several kinds is a `batch`."""
CALLS = {int(op): kind.label for op, kind in OPERATIONS.items() if kind.label is not None}
"""The calls that are measured. Others, such as watches, wait on purpose."""
_OF_CONNECTION = frozenset(map(int, (Op.HELLO, Op.CONTEXT, Op.PING, Op.AUTH)))
KEY_OPERATIONS = ("get", *WRITES.values(), "batch")
CONFLICTS = (ConditionFailed.code, TransactionConflict.code)
"""Ordinary answers to concurrent callers. They are counted by their code, but are not in the rate of errors."""

Observer = Callable[[Request, Any], None]
"""Gets a request and its reply. It must not raise."""


class _Totals(NamedTuple):
    """The counters at one moment."""

    at: float
    counts: list[int]
    reads: int
    writes: int
    errors: int
    cpu_s: float
    refused: Counter[str]
    memory_waits: int


class Meter:
    """The measurements of one server. `name` returns the name of this process."""

    def __init__(self, name: Callable[[], str]) -> None:
        self.slow_log = SlowLog(name)
        self.observer: Observer | None = None
        """Passes an answered request to those of `add_observer`. None while there are none, so they cost nothing."""
        self._observers: tuple[Observer, ...] = ()
        self._operations = {operation: OperationMetrics() for operation in (*KEY_OPERATIONS, *CALLS.values())}
        self._errors = Counter[str]()
        self.refused = Counter[str]()
        """Number of requests that the waiting room has refused, by the name of their stage."""
        self.memory_problem: Callable[[], str] = str
        """Returns why the process needs more memory, or ""."""
        self.memory_waits: Callable[[], int] = int
        """Returns how often calls have waited for memory."""
        self._loop_lag = Histogram()
        self._pauses: deque[Span] = deque(maxlen=PAUSES_KEPT)
        self._window = deque([self._totals()], maxlen=WINDOW_SAMPLES)
        self._history: deque[Sample] = deque(maxlen=HISTORY_S // SAMPLE_INTERVAL_S)
        self._started_ms = time_ns() // 1_000_000
        self._probe: asyncio.TimerHandle | None = None
        self._probe_due_at = 0.0

    # Requests

    def record(
        self, connection: ConnectionView, request: Request, size: int, reply: Any, read_at: float, late_s: float
    ) -> None:
        """Count an answered request of `size` bytes. It was read at `read_at` (monotonic), `late_s` later than usual.

        Rows `apart` are separate calls of an application, so each counts as a request.
        """
        seconds = monotonic() - read_at + late_s
        if self.observer is not None:
            self.observer(request, reply)
        usage = connection.handshake.usage
        usage.request_bytes += size
        if type(request) is Read:
            operation, rows = "get", len(request.keys)
            requests = rows if request.apart else 1
        elif type(request) is Write:
            operation, rows = WRITES.get(request.kinds, "batch"), len(request.keys)
            requests = rows if request.apart else 1
        else:
            if type(reply) is Answer:
                usage.rows += rows_in(request, reply.payload)
            if request.op not in CALLS:
                usage.calls += request.op not in _OF_CONNECTION
                return
            operation, rows, requests = CALLS[request.op], 0, 1
        usage.calls += requests
        usage.rows += rows
        metrics = self._operations[operation]
        metrics.counts[bisect_left(BOUNDS_S, seconds)] += requests
        metrics.sum_s += seconds * requests
        metrics.rows += rows
        error = self.count_errors(reply, requests) if type(reply) is Refused or (rows and reply.problems) else ""
        if seconds > SLOW_S and self.slow_log.has_room(now := monotonic()):
            timing = Timing(read_at - late_s, read_at, now)
            self.slow_log.add(connection, request, operation, error, timing, self._paused(now))

    def add_observer(self, observer: Observer) -> None:
        """Pass each answered request to `observer` from now on; once, even if it is added again."""
        self.remove_observer(observer)
        self._observers += (observer,)
        self.observer = self._notify

    def remove_observer(self, observer: Observer) -> None:
        self._observers = tuple(each for each in self._observers if each != observer)
        if not self._observers:
            self.observer = None

    def _notify(self, request: Request, reply: Any) -> None:
        for observer in self._observers:
            observer(request, reply)

    def count_errors(self, reply: Any, requests: int) -> str:
        """Count the errors in the reply to a frame of this many requests, and return the first code."""
        if type(reply) is Refused:
            self._errors[reply.code] += requests
            return reply.code
        failed = Counter[str]()
        for problem in reply.problems:
            failed[problem.code] = min(requests, failed[problem.code] + len(problem.places))
        self._errors.update(failed)
        return next(iter(failed), "")

    # The event loop

    def start(self) -> None:
        """Probe the event loop and take samples, until `stop`."""
        self._probe_due_at = monotonic() + PROBE_INTERVAL_S
        self._probe = asyncio.get_running_loop().call_later(PROBE_INTERVAL_S, self._on_probe)

    def stop(self) -> None:
        if self._probe is not None:
            self._probe.cancel()
            self._probe = None

    def _on_probe(self) -> None:
        now = monotonic()
        lag_s = max(0.0, now - self._probe_due_at)
        self._loop_lag.observe(lag_s)
        tick = tick_of(asyncio.get_running_loop())
        tick.lag_s += (min(lag_s, LAG_MAX_S) - tick.lag_s) * LAG_WEIGHT
        if lag_s > PAUSE_MIN_S:
            self._pauses.append((self._probe_due_at, now))
        if lag_s > PAUSE_LOGGED_S:
            log.info("process_paused ms=%d", lag_s * 1000)
        if now - self._window[-1].at >= SAMPLE_INTERVAL_S:
            self._take_sample()
        self.start()

    def paused_s(self, seconds: float) -> float:
        """Return for how much of the last `seconds` this process was too far behind to attend to a peer."""
        now = monotonic()
        return overlap_s(self._paused(now), now - seconds, now)

    def _paused(self, now: float) -> list[Span]:
        """Return the recent pauses, including one that has just ended, before the probe could run."""
        is_overdue = self._probe is not None and now - self._probe_due_at > PAUSE_MIN_S
        return [*self._pauses, (self._probe_due_at, now)] if is_overdue else [*self._pauses]

    # Reports

    def _totals(self) -> _Totals:
        reads, *writes = operations = [self._operations[name] for name in KEY_OPERATIONS]
        counts = list(map(sum, zip(*(each.counts for each in operations), strict=True)))
        written = sum(each.rows for each in writes)
        errors = self._errors.total() - sum(self._errors[code] for code in CONFLICTS)
        return _Totals(
            monotonic(), counts, reads.rows, written, errors, process_time(), +self.refused, self.memory_waits()
        )

    def _take_sample(self) -> None:
        before, now, wall_ms = self._window[-1], self._totals(), time_ns() // 1_000_000
        seconds, counts = now.at - before.at, list(map(sub, now.counts, before.counts, strict=False))
        self._window.append(now)
        self._history.append(
            Sample(
                from_ms=wall_ms - round(seconds * 1000),
                to_ms=wall_ms,
                reads_s=round((now.reads - before.reads) / seconds, 1),
                writes_s=round((now.writes - before.writes) / seconds, 1),
                errors_s=round((now.errors - before.errors) / seconds, 1),
                cpu=round((now.cpu_s - before.cpu_s) / seconds, 3),
                p50_s=quantile(counts, 0.5),
                p99_s=quantile(counts, 0.99),
            )
        )

    def latency(self) -> Latency:
        """Return the latency of recent reads and writes."""
        before, now = self._window[0], self._totals()
        counts = list(map(sub, now.counts, before.counts, strict=False))
        return Latency(
            window_s=round(now.at - before.at, 3),
            requests=sum(counts),
            slow_requests=sum(counts[BOUNDS_S.index(SLOW_S) + 1 :]),
            p50_s=quantile(counts, 0.5),
            p99_s=quantile(counts, 0.99),
            paused_s=round(overlap_s(self._paused(now.at), before.at, now.at), 3),
        )

    def has_refused(self) -> bool:
        """Return whether the process has recently had requests that it could not start in time."""
        return self.refused != self._window[0].refused

    def pressure(self) -> Pressure | None:
        """Return what the process has recently lacked, if anything."""
        before = self._window[0]
        refused, memory_problem = self.refused - before.refused, self.memory_problem()
        if not memory_problem and (waits := self.memory_waits() - before.memory_waits) >= MEMORY_WAITS_MIN:
            memory_problem = f"{waits} large calls have just had to wait for it. More memory would speed them up."
        return Pressure(dict(refused), memory_problem) if refused or memory_problem else None

    def report(self, connections: int, details: dict[str, Any], sync: Histogram | None = None) -> ProcessMetrics:
        """Return the answer to METRICS. It refers to the live counters, so encode it at once."""
        return ProcessMetrics(
            started_ms=self._started_ms,
            cpu_s=process_time(),
            resident_bytes=resident_bytes(),
            connections=connections,
            operations=self._operations,
            errors=dict(self._errors),
            loop_lag=self._loop_lag,
            latency=self.latency(),
            history=[*self._history],
            slow=[replace(each, start=None, stop=None) for each in self.slow_log.requests],
            sync=sync,
            details=details,
            pressure=self.pressure(),
        )


def operation_name(request: Request) -> str:
    """Return the name of a request, as in the metrics if it is measured."""
    if isinstance(request, Call):
        return CALLS.get(request.op) or Op(request.op).name.lower()
    return "get" if isinstance(request, Read) else WRITES.get(request.kinds, "batch")


def resident_bytes() -> int:
    return int(psutil.Process().memory_info().rss)
