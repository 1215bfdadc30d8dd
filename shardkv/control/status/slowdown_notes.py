"""Names the nodes that run without their compiled modules, or must block on their file system."""

from collections import defaultdict
from collections.abc import Iterator

from shardkv.control.state.cluster_state import ClusterState


def slowdown_notes(cluster: ClusterState) -> Iterator[str]:
    """Yield one note for each slowdown, since nodes are usually installed alike."""
    nodes_by_text: dict[str, list[str]] = defaultdict(list)
    for name, last in sorted(cluster.last_reports.items()):
        if last.report is not None and cluster.is_up(name):
            for text in last.report.slowdowns:
                nodes_by_text[text].append(name)
    for text, nodes in nodes_by_text.items():
        yield f"On {', '.join(nodes)}: {text}"
