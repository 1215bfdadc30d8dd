"""The starts of a cluster's nodes, which tell its history from that of a copy. Pure.

A cluster that is cloned, or put back to a snapshot, keeps its id, and repeats the terms and sequence numbers of the
original. But each start of a node has a random id, and the node's document keeps the earlier ones. Two views of one
history agree on the starts that both know. A process that resumes from a snapshot of its memory makes no new start, and
is not noticed.

`KnownStarts` is a part of backups, stored changes and positions, and so a stored format.
"""

from collections.abc import Sequence
from typing import Literal

import msgspec

from shardkv.topology.documents import NODES, NodeDocument, NodeStart
from shardkv.topology.view import Topology

ID_DIGITS = 8
EARLIER_STARTS_MAX = 100
"""In the document of a node. After more starts than this, it no longer proves a history."""
STORED_STARTS_MAX, STORED_STARTS_OF_A_NODE_MIN = 64, 3
"""Each object of changes has them, so they must be few."""

Kinship = Literal["same", "forked", "unknown"]


class KnownStarts(msgspec.Struct, frozen=True):
    """The last starts of each node, as of one revision of the metadata."""

    revision: int
    nodes: dict[str, list[NodeStart]]
    """Oldest first."""

    def is_behind(self, other: KnownStarts) -> bool:
        """Return whether the other view knows a later start of some node."""
        return any(own[-1:] < other.nodes.get(name, [])[-1:] for name, own in self.nodes.items())


def earlier_starts(
    node: NodeDocument, start_ids: Sequence[str], registered: NodeDocument | None, revision: int
) -> list[NodeStart]:
    """Return the starts before the one that `node` registers, in place of `registered` with this revision.

    `start_ids`: those in its directory. They fill in what the metadata has lost, or an earlier release has not kept.
    """
    first = node.incarnation - len(start_ids) + 1
    starts = {number: (number, id[:ID_DIGITS], 0) for number, id in enumerate(start_ids, first)}
    if registered is not None:
        starts |= {start[0]: start for start in _starts_of(registered, revision)}
    return [starts[number] for number in sorted(starts) if 0 < number < node.incarnation][-EARLIER_STARTS_MAX:]


def _starts_of(node: NodeDocument, revision: int) -> list[NodeStart]:
    last = [(node.incarnation, node.start_id[:ID_DIGITS], revision)] if node.start_id else []
    return [*(node.earlier_starts or ()), *last]


def all_starts(topology: Topology) -> KnownStarts:
    nodes = {name: _starts_of(node, topology.revision_of(f"{NODES}{name}")) for name, node in topology.nodes.items()}
    return KnownStarts(topology.revision, nodes)


def starts_to_store(topology: Topology) -> KnownStarts | None:
    """Return the last starts of the nodes that can prove them later. None: none has registered any."""
    names = [name for name, node in topology.nodes.items() if node.earlier_starts is not None]
    if not names:
        return None
    nodes, count = all_starts(topology).nodes, max(STORED_STARTS_OF_A_NODE_MIN, STORED_STARTS_MAX // len(names))
    return KnownStarts(topology.revision, {name: nodes[name][-count:] for name in sorted(names)})


def kinship(one: KnownStarts | None, other: KnownStarts | None) -> Kinship:
    """Return whether two views are of one history, in either order. What has no starts counts as the same."""
    if one is None or other is None:
        return "same"
    found = {_kinship_of(name, one, other) for name in one.nodes if one.nodes[name] and other.nodes.get(name)}
    return "forked" if "forked" in found else "same" if "same" in found else "unknown"


def _kinship_of(node: str, one: KnownStarts, other: KnownStarts) -> Kinship:
    earlier, later = sorted((one, other), key=lambda view: view.nodes[node][-1][0])
    (number, id, _), starts = earlier.nodes[node][-1], later.nodes[node]
    if number < starts[0][0]:
        return "unknown"
    if (number, id) not in [start[:2] for start in starts]:
        return "forked"
    # A snapshot of a running node has the same start. But after some minutes, the original has reached revisions
    # at which the copy has registered its next start.
    has_missed_a_start = any(next_number > number and 0 < at <= earlier.revision for next_number, _, at in starts)
    return "forked" if has_missed_a_start else "same"
