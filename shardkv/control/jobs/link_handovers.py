"""`LinkHandovers`: takes the primaries off the nodes at the ends of a broken link (S12 of REPLICATION.md).

A transaction needs connections between its primaries, and a primary needs them to its followers. Followers need none
to each other. So the nodes keep their copies, and a follower that reaches both of them leads.

Invariant: it only requests handovers and aborts changes, which are safe at any time.
"""

from collections import Counter
from collections.abc import Collection

from msgspec.structs import replace

from shardkv.control.shards.meta_txn import MetaTxnBuilder
from shardkv.control.shards.shard_changes import add_abort, carriers
from shardkv.control.state.cluster_state import ClusterState
from shardkv.control.state.links import Link, broken_links
from shardkv.topology.documents import ShardDocument
from shardkv.wire.messages import MetaTxn

AVOID_MS = 10_000
"""Time for which a node gets no primaries after its link was last seen broken, so that a flapping link moves none."""


class LinkHandovers:
    """Call `txn` in each tick, before the jobs take their steps: else they would restart what it has aborted."""

    def __init__(self) -> None:
        self.avoided: dict[str, int] = {}
        """The nodes that should not become primaries, and until when."""

    def txn(self, cluster: ClusterState) -> MetaTxn | None:
        links = broken_links(cluster)
        leaving = giving_way(links)
        self.avoided = {name: until_ms for name, until_ms in self.avoided.items() if until_ms > cluster.now_ms}
        self.avoided |= dict.fromkeys(leaving, cluster.now_ms + AVOID_MS)
        if not leaving:
            return None
        topology = cluster.topology
        builder, aborted = MetaTxnBuilder(topology), set[str]()
        led = Counter(shard.successor or shard.node for shard in topology.shards.values())
        for shard in (each for name in sorted(leaving) for each in topology.shards.held_by(name) if each.node == name):
            heirs = _heirs(cluster, shard, leaving)
            if not heirs or shard.successor in heirs:
                continue
            if shard.change is None:
                successor = min(heirs, key=lambda name: (name in self.avoided, led[name]))
                led[successor] += 1
                builder.put_shard(replace(shard, successor=successor))
                cluster.reserve([shard])
            elif shard.change.id not in aborted:  # a primary hands over no shard that is changing
                aborted.add(shard.change.id)
                problem = f"Node {shard.node} has a broken link to another node."
                add_abort(builder, carriers(topology, shard.id, shard.change.id), problem)
            if builder.is_full:
                break
        return builder.txn() if builder else None


def giving_way(links: Collection[Link]) -> set[str]:
    """Return the end of each link that has more broken links, or both if they have as many.

    With both, every copy stays in sync, and the routers on their machines reach every primary. But the many peers of
    one badly connected node keep their shards.
    """
    pairs = {frozenset(link) for link in links}
    counts = Counter(name for pair in pairs for name in pair)
    return {name for pair in pairs for name in pair if counts[name] == max(counts[each] for each in pair)}


def _heirs(cluster: ClusterState, shard: ShardDocument, leaving: Collection[str]) -> list[str]:
    """The followers to which the primary would hand a shard over."""
    if shard.dropped or shard.min_isr == 1:
        return []
    reports = (cluster.last_reports[name].report for name in cluster.in_sync(shard) if name not in leaving)
    well = (report for report in reports if report is not None and not report.replication.sick)
    return [report.name for report in well if shard.id not in report.replication.damaged]
