"""How far the nodes are with the copies that they fetch outside of a move: after a lost disk, damage or a long absence.

Invariant: only what a node reports is shown.
"""

from collections.abc import Collection, Iterator
from typing import NamedTuple

import msgspec

from shardkv.base.rates import seconds_left
from shardkv.control.state.cluster_state import ClusterState
from shardkv.public import public


@public("shardkv.admin")
class Repair(msgspec.Struct, frozen=True, omit_defaults=True):
    """A node that fetches whole copies of its shards again. That needs no job. Sizes are after compression."""

    node: str
    """The name of the node."""
    shards: int
    """Number of shards that it has fetched, or has yet to fetch."""
    shards_done: int
    """Number of those that are in sync again."""
    bytes_done: int
    """Bytes fetched so far."""
    bytes_total: int
    """Bytes to fetch in total. For shards that it has not started yet, this is an estimate."""
    bytes_s: float
    """The transfer rate in the last seconds, in bytes per second. 0: it does not advance, or has all the bytes."""
    eta_s: float | None
    """Estimated seconds until it has all the bytes; None while it does not advance, and once it has them."""


class FetchedCopy(NamedTuple):
    """A copy that a node fetches, or has just fetched."""

    node: str
    shard: int
    bytes_done: int
    bytes_total: int
    in_sync: bool


def fetched_copies(cluster: ClusterState) -> Iterator[FetchedCopy]:
    """Yield the copies that the running nodes report, as far as they are still meant to have them."""
    for node, last in sorted(cluster.last_reports.items()):
        if last.report is None or not cluster.is_up(node):
            continue
        for number, (done, total) in last.report.replication.refills.items():
            shard = cluster.topology.shards.get(number)
            if shard is not None and node in shard.holders and not shard.dropped:
                in_sync = node in shard.isr
                total = done if in_sync else max(done, total or cluster.disk_bytes_of(shard))
                yield FetchedCopy(node, number, done, total, in_sync)


def fetch_rate(cluster: ClusterState, node: str) -> float:
    """Return the bytes per second at which a node fetches all its copies."""
    report = cluster.last_reports[node].report
    return 0.0 if report is None else report.replication.refill_bytes_s


def describe_repairs(cluster: ClusterState, of_jobs: Collection[int]) -> list[Repair]:
    """Return the repairs in progress. `of_jobs`: shards that get more replicas, which their job shows."""
    by_node: dict[str, list[FetchedCopy]] = {}
    for copy in fetched_copies(cluster):
        if copy.shard not in of_jobs:
            by_node.setdefault(copy.node, []).append(copy)
    repairs = []
    for node, copies in by_node.items():
        shards_done = sum(copy.in_sync for copy in copies)
        if shards_done == len(copies):
            continue
        done = sum(copy.bytes_done for copy in copies)
        total = sum(copy.bytes_total for copy in copies)
        bytes_s = fetch_rate(cluster, node)
        repairs.append(
            Repair(node, len(copies), shards_done, done, total, bytes_s, seconds_left(total - done, bytes_s))
        )
    return repairs
