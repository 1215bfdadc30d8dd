"""Decides which nodes are slow, from the latency and the round trips that each one reports.

A node is compared with the others, so that large batches, which take long everywhere, do not make every node slow.
"""

from collections.abc import Iterable, Mapping

from shardkv.control.shards.node_report import NodeReport
from shardkv.metrics import SLOW_S, Latency, duration_text

FACTOR = 3
"""How many times worse than the median of the other nodes a slow node is."""
PAUSED_MIN_S = 1.0
PAUSED_SHARE_MAX = 0.5
"""A node that is paused for more than this share of the time is slow, even if the others are too."""
SLOW_REQUESTS_MIN = 5
"""Fewer slow requests may be chance."""


def slow_nodes(latencies: Mapping[str, Latency], *, is_gathered: bool = False) -> dict[str, str]:
    """Return the slow nodes by name, each with the reason as a sentence. `is_gathered`: whether the primaries are."""
    reasons = {
        name: _reason(own, [latency for other, latency in latencies.items() if other != name], is_gathered=is_gathered)
        for name, own in latencies.items()
        if own.paused_s or own.slow_requests
    }
    return {name: reason for name, reason in reasons.items() if reason}


def slow_links(reports: Iterable[NodeReport]) -> dict[str, str]:
    """Return the nodes that are behind a slow link by name, each with the reason and the remedy."""
    witnesses: dict[str, dict[str, float]] = {}
    sick: dict[str, str] = {}
    for report in reports:
        for name, seconds in report.replication.slow_links.items():
            witnesses.setdefault(name, {})[report.name] = seconds
        if report.replication.sick_by_link:
            sick[report.name] = f"{report.replication.sick} Its shards do without it where they can."
    reasons = {
        name: f"A round trip to it takes {duration_text(min(times.values()))} for {', '.join(sorted(times))}."
        for name, times in witnesses.items()
    }
    return {name: f"{reason} Check its network." for name, reason in (reasons | sick).items()}


def _reason(own: Latency, others: list[Latency], *, is_gathered: bool) -> str:
    paused_max_s = min(FACTOR * _median(other.paused_s for other in others), PAUSED_SHARE_MAX * own.window_s)
    if own.paused_s >= max(PAUSED_MIN_S, paused_max_s):
        return f"Its process was paused for {own.paused_s:.1f} of the last {own.window_s:.0f} s."
    usual_s = _median(other.p99_s for other in others if other.p99_s is not None)
    if is_gathered and not usual_s:  # it serves all requests, so there is no node to compare it with
        return ""
    if own.slow_requests >= SLOW_REQUESTS_MIN and (own.p99_s or 0) > max(SLOW_S, FACTOR * usual_s):
        comparison = f", against {duration_text(usual_s)} on the other nodes" if usual_s else ""
        return f"Its p99 latency is {duration_text(own.p99_s)}{comparison}."
    return ""


def _median(values: Iterable[float]) -> float:
    """Return the lower median; 0 if there are no values."""
    ordered = sorted(values)
    return ordered[(len(ordered) - 1) // 2] if ordered else 0.0
