"""What a process measures about itself, as it answers a METRICS call: histograms, recent history and slow requests.

These structs are sent as maps, so new fields need a default and no field is ever removed. Counters start at 0 with each
start of a process. Invariant: the answer contains no key and no value. OWN_SLOW returns the slow requests with their
ranges.
"""

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from typing import Any

import msgspec

from shardkv.public import public

BOUNDS_S = (
    25e-6,
    5e-5,
    1e-4,
    25e-5,
    5e-4,
    0.001,
    0.0025,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    5.0,
    10.0,
)
"""Inclusive upper bounds of the buckets of every histogram; one more bucket has the rest. Part of the wire protocol."""
SLOW_S = 0.1
"""A request that takes longer than this is slow. One of BOUNDS_S."""
HISTORY_S = 300
"""Time for which a process keeps its samples."""
CAUSES = {
    "paused": "process paused",
    "network": "network",
    "sync": "disk sync",
    "stall": "write stall",
    "lock": "waiting for a lock",
    "commit": "commit",
    "replicas": "waiting for replicas",
    "node": "waiting for node",
    "work": "processing",
}
"""Where the time of a slow request can go, and how the command line and the page call it."""
DISK_STAGE = "reads from the disk"
MEMORY_STAGE = "memory"
"""The kinds of work in `Pressure.refused` that more CPU time would not help."""

Span = tuple[float, float]
"""The start and end of a period, in monotonic seconds."""


class Histogram(msgspec.Struct, gc=False):
    """A distribution of durations."""

    counts: list[int] = msgspec.field(default_factory=lambda: [0] * (len(BOUNDS_S) + 1))
    """Observations in each bucket; not cumulative."""
    sum_s: float = 0.0

    def observe(self, seconds: float) -> None:
        self.counts[bisect_left(BOUNDS_S, seconds)] += 1
        self.sum_s += seconds


class OperationMetrics(Histogram):
    """The durations of the requests of one operation, and the number of keys in them."""

    rows: int = 0


@public("shardkv.admin")
class Latency(msgspec.Struct, frozen=True):
    """The reads and writes of one process in the last `window_s` seconds, without scans and other range operations."""

    window_s: float
    """Length of the measured period, in seconds."""
    requests: int
    """Number of requests in that period."""
    slow_requests: int
    """Number of requests that took over 100 ms."""
    p50_s: float | None
    """Median duration of the requests, in seconds; None if there was no request."""
    p99_s: float | None
    """99th percentile of their durations, in seconds; None if there was no request."""
    paused_s: float
    """Seconds in which the process did not respond: it was stopped, got no CPU, or was blocked by one piece of work."""


@public("shardkv.admin")
class Pressure(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a node or router lacks at present."""

    refused: dict[str, int] = {}
    """By kind of work, such as scans: the requests of the last 15 seconds that it could not start in time."""
    memory_problem: str = ""
    """Why it needs more memory; empty if it does not."""


class Sample(msgspec.Struct, frozen=True, gc=False):
    """The activity of a process between two wall-clock times, in milliseconds since 1970."""

    from_ms: int
    to_ms: int
    reads_s: float
    writes_s: float
    """Keys per second."""
    errors_s: float
    cpu: float
    """Share of one core."""
    p50_s: float | None
    p99_s: float | None


@public("shardkv.admin")
class SlowRequest(msgspec.Struct, frozen=True):
    """A request that took longer than 100 ms, as one router or node saw it."""

    at_ms: int
    """When it was answered, in milliseconds since 1970."""
    process: str
    """The name of the router or node that saw it."""
    operation: str
    """The kind of request, such as get, put, batch or scan."""
    seconds: float
    """How long it took, in seconds."""
    rows: int
    """Number of keys that it names; 0 for an operation on a range."""
    keyspace: str
    """The name of its keyspace; empty if that is not known."""
    shards: list[int]
    """The ids of up to eight of its shards. A router lists those that answered last."""
    nodes: list[str]
    """The names of the nodes that served these shards."""
    spent_s: dict[str, float]
    """Seconds by cause, largest first. The causes are paused, network, sync, stall, lock, commit, replicas, node and
    work; docs/cli-cluster.md explains them."""
    error: str = ""
    """The code of its error, if any."""
    client: str = ""
    """The name of its client. Empty if a node got it from a router: the router's entry has the client and the range."""
    client_id: str = ""
    """The id of that client, as in `ClientStatus`."""
    start: bytes | None = None
    """The start of the range that has its keys, cut to 128 bytes. None: you may not read it, or it is not known."""
    stop: bytes | None = None
    """The end of that range, which is excluded. None: it has no end."""


@public("shardkv.admin")
class SlowRequests(msgspec.Struct, frozen=True):
    """The recent slow requests of a cluster."""

    requests: list[SlowRequest]
    """The requests that took over 100 ms, newest first."""
    slow_nodes: dict[str, str] = {}
    """For each node that counts as slow: the reason."""
    silent: dict[str, str] = {}
    """For each process that did not answer: the reason. Its own slow requests are missing."""


class ProcessMetrics(msgspec.Struct, frozen=True):
    """The answer to METRICS."""

    started_ms: int
    cpu_s: float
    resident_bytes: int
    connections: int
    operations: dict[str, OperationMetrics]
    errors: dict[str, int]
    """Failed requests by error code."""
    loop_lag: Histogram
    latency: Latency
    history: list[Sample]
    slow: list[SlowRequest]
    sync: Histogram | None = None
    """The syncs of a node's log and manifest."""
    details: dict[str, Any] = {}
    """The figures of its role, as in its STATUS."""
    pressure: Pressure | None = None
    """None: it lacks nothing."""


def quantile(counts: Sequence[int], share: float) -> float | None:
    """Estimate a quantile in seconds from bucket counts, by linear interpolation. None: there is no observation."""
    rank, lower = share * sum(counts), 0.0
    if not rank:
        return None
    for count, upper in zip(counts, BOUNDS_S, strict=False):
        if rank <= count:
            return round(lower + (upper - lower) * rank / count, 6)
        rank, lower = rank - count, upper
    return lower


def overlap_s(spans: Iterable[Span], start: float, end: float) -> float:
    """Return how much of the time from `start` to `end` lies within `spans`, which do not overlap each other."""
    return sum(min(end, stop) - max(start, begin) for begin, stop in spans if stop > start and begin < end)


def duration_text(seconds: float | None) -> str:
    """Format a latency: "0.25 ms", "180 ms", "1.2 s"."""
    if seconds is None:
        return "-"
    if seconds >= 1:
        return f"{seconds:.1f} s"
    return f"{seconds * 1000:.{2 if seconds < 0.001 else 1 if seconds < 0.01 else 0}f} ms"


def spent_text(request: SlowRequest) -> str:
    """Say where the time of a request went."""
    return ", ".join(f"{CAUSES.get(cause, cause)} {duration_text(spent)}" for cause, spent in request.spent_s.items())
