"""`RefillMeter`: how far the followers of restored shards have come."""

import time
from collections.abc import Sequence

from shardkv.backup.cluster import Cluster
from shardkv.backup.restoring import swap_checks
from shardkv.backup.results import Progress
from shardkv.control.jobs.replica_count import is_complete
from shardkv.topology.documents import ShardDocument
from shardkv.topology.view import Topology
from shardkv.wire.messages import ReportRequest

POLL_INTERVAL_S = 1.0
"""For the reports of the nodes. Small shards are complete before the first one is due."""


class RefillMeter:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._poll_at = time.monotonic() + POLL_INTERVAL_S
        self._fetched: dict[tuple[str, int], int] = {}
        """By node and shard: the bytes of an unfinished copy."""

    def measure(self, topology: Topology, shards: Sequence[tuple[ShardDocument, int, int]]) -> Progress:
        """`shards`: each with its number of replicas, and its size."""
        learners = [
            (each.node, shard.id, size) for shard, _, size in shards for each in shard.replicas if not each.in_sync
        ]
        if time.monotonic() >= self._poll_at:
            for node in sorted({node for node, _, _ in learners}):
                if report := swap_checks.report_of(self._cluster, topology, node, ReportRequest(shards=[])):
                    self._fetched |= {(node, shard): done for shard, (done, _) in report.replication.refills.items()}
            self._poll_at = time.monotonic() + POLL_INTERVAL_S
        in_sync = sum(size * (len(shard.isr) - 1) for shard, _, size in shards)
        fetched = sum(min(size, self._fetched.get((node, shard), 0)) for node, shard, size in learners)
        return Progress(
            "replicating",
            sum(is_complete(shard, replicas) for shard, replicas, _ in shards),
            len(shards),
            bytes_done=in_sync + fetched,
            bytes_total=sum(size * (replicas - 1) for _, replicas, size in shards),
        )
