"""Advice about broken links. The nodes at both ends run and have their data, so it never suggests a loss."""

from collections import defaultdict
from collections.abc import Iterator

from shardkv.control.state.cluster_state import ClusterState
from shardkv.control.state.links import Link, broken_links, silent_links
from shardkv.topology.remedies import Advice, Step, advice


def link_problems(cluster: ClusterState) -> dict[str, str]:
    """Return the nodes that cannot reach a running node, each with the reason and the remedy."""
    return {
        node: f"It cannot reach {', '.join(others)}. Check its network." for node, others in _cut_off(cluster).items()
    }


def link_advice(cluster: ClusterState) -> Iterator[Advice]:
    for node, others in _cut_off(cluster).items():
        yield advice(
            f"Node {node} cannot reach {', '.join(others)}, although these nodes run. Followers lead their shards "
            "where they can. Transactions and moves fail between shards that stay on both sides. ",
            (Step("connect", others), f" from {node}."),
        )


def unheard_advice(node: str, witnesses: list[str]) -> Advice:
    """Return the advice for a node that only the process that reports the status cannot reach."""
    return advice(
        f"Node {node} does not answer the metadata process, but it runs: it answers {', '.join(sorted(witnesses))}. ",
        (Step("connect", [node]), ". A very slow disk can also make a node miss its reports."),
    )


def _cut_off(cluster: ClusterState) -> dict[str, list[str]]:
    by_node = defaultdict[str, list[str]](list)
    for node, other in sorted(broken_links(cluster) | _unwitnessed_links(cluster)):
        by_node[node].append(other)
    return by_node


def _unwitnessed_links(cluster: ClusterState) -> set[Link]:
    """Without replicas, no third node exchanges heartbeats with the other end. Its own report shows that it runs.

    A report of an earlier revision may be from before that node returned.
    """
    reports = {name: last.report for name, last in cluster.last_reports.items() if last.report is not None}
    reached = {name for report in reports.values() for name in report.replication.reached}
    return {
        (node, other)
        for (node, other), _, _ in silent_links(cluster)
        if cluster.is_up(other) and other not in reached and reports[node].revision >= cluster.topology.revision
    }
