"""Names the keyspaces whose calls would cost much less in the other kind. Pure.

That is a choice of layout and no fault, so it gets only a note.
"""

from collections import defaultdict
from collections.abc import Iterator

from shardkv.control.state.cluster_state import ClusterState
from shardkv.control.status.zone_status import shown_names

NOTED_SHARE = 0.2
"""The share of a core from which scans get a note. Their fetches and replies come on top of it."""
NOTED_COMMITS_S = 100
"""For their second shard, this many commits take about as much time."""


def kind_notes(cluster: ClusterState) -> Iterator[str]:
    yield from _hash_scan_notes(cluster)
    yield from _parted_commit_notes(cluster)


def _hash_scan_notes(cluster: ClusterState) -> Iterator[str]:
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


def _parted_commit_notes(cluster: ClusterState) -> Iterator[str]:
    rates: dict[str, float] = defaultdict(float)
    for node, last in cluster.last_reports.items():
        if last.report is not None and cluster.is_up(node):
            for keyspace, rate in last.report.parted_commits.items():
                rates[keyspace] += rate
    for keyspace, rate in sorted(rates.items()):
        view = cluster.topology.keyspaces.get(keyspace)
        if rate >= NOTED_COMMITS_S and view is not None and view.partition == "range":
            yield (
                f"In keyspace {keyspace}, {rate:,.0f} commits a second span shards, although they write one {{tag}}, "
                "or one record and its index entries. In a hash keyspace, each would write one shard, but scans would "
                f"cost more. To convert it, run `shardkv keyspace set {keyspace} --partition hash`."
            )
