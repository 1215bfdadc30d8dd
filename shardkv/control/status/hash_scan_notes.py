"""Names the hash keyspaces whose scans of all shards take much of a node's time. Pure.

That is a choice of layout and no fault, so it gets only a note.
"""

from collections import defaultdict
from collections.abc import Iterator

from shardkv.control.state.cluster_state import ClusterState
from shardkv.control.status.zone_status import shown_names

NOTED_SHARE = 0.2
"""Of a core. The fetches and replies of these scans come on top of it."""


def hash_scan_notes(cluster: ClusterState) -> Iterator[str]:
    shares: dict[str, dict[str, float]] = defaultdict(dict)
    for node, last in cluster.last_reports.items():
        if last.report is not None and cluster.is_up(node):
            for keyspace, share in last.report.hash_scans.items():
                view = cluster.topology.keyspaces.get(keyspace)
                if share >= NOTED_SHARE and view is not None and view.partition == "hash":
                    shares[keyspace][node] = share
    for keyspace, by_node in sorted(shares.items()):
        yield (
            f"Scans of all shards of keyspace {keyspace} take up to {min(1, max(by_node.values())):.0%} of the time of "
            f"{shown_names(by_node)}. A scan reads only one shard if its prefix has a {{tag}}, and few in a range "
            f"keyspace. To convert it while it serves, run `shardkv keyspace set {keyspace} --partition range`."
        )
