"""`FollowerLag`: how much each node that is behind has missed of this node's replication log, and since when (S16).

All shards of a node share one log, so its length says little about what a replica would have to fetch from it.
No safety depends on these counts. They lack the first second of an absence, and all writes before a restart of this
node. That only keeps the log for longer.
"""

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import takewhile
from math import inf

from shardkv.topology.documents import ShardDocument
from shardkv_node.replication.core.state import NodeState
from shardkv_node.replication.log.chain import Chain


@dataclass(slots=True)
class _AbsenceStart:
    segment: int
    """The oldest segment that the replica may need."""
    applied_bytes: int
    """The bytes that the shard's chain on this node had applied when the absence started."""
    missed_by_segment: float = inf
    """The replica lacks a write in this segment or an earlier one. Without them, it needs a full copy anyway."""


class FollowerLag:
    """Call `review` about once a second."""

    def __init__(self, node: NodeState) -> None:
        self._node = node
        self._segments = node.storage.segments
        self._starts: dict[str, dict[Chain, _AbsenceStart]] = {}
        """By node: its replicas that are behind."""
        self._reviewed_segment = 0
        """The current segment at the last review. Before the first one, any segment may be needed."""

    def review(self) -> None:
        """Note which replicas have fallen behind, and which have caught up."""
        starts: defaultdict[str, dict[Chain, _AbsenceStart]] = defaultdict(dict)
        for replica in self._node.replicas.values():
            if (chain := replica.chain) is None:
                continue
            for name in _nodes_behind(replica.document):
                # One more segment covers the time until this node learns that a replica has left the ISR.
                new = _AbsenceStart(self._reviewed_segment - 1, chain.applied_bytes)
                start = starts[name][chain] = self._starts.get(name, {}).get(chain, new)
                if name == self._node.name or self._node.is_reachable(name):  # it may have fetched that write
                    start.missed_by_segment = inf
                elif chain.applied_bytes > start.applied_bytes:
                    start.missed_by_segment = min(start.missed_by_segment, self._segments.number)
        self._starts = starts
        self._node.storage.counts_bytes = bool(starts)
        if self._node.replicas:
            self._reviewed_segment = self._segments.number

    def needed_bytes(self, sizes: Mapping[int, int], copy_bytes_min: int) -> int:
        """Return the length of log for the nodes that have missed less than a copy costs. `sizes`: by shard."""
        segments = self._segments
        if not self._reviewed_segment:  # it has no view yet
            return segments.size
        first = segments.number
        oldest = next(iter(segments.closed), first)
        for all_starts in self._starts.values():
            starts = {chain: start for chain, start in all_starts.items() if start.missed_by_segment >= oldest}
            if not starts:
                continue
            missed_bytes = sum(chain.applied_bytes - start.applied_bytes for chain, start in starts.items())
            copy_bytes = sum(sizes.get(chain.shard, 0) for chain in starts)
            if missed_bytes <= max(copy_bytes_min, copy_bytes):
                first = min(first, *(start.segment for start in starts.values()))
        older = takewhile(lambda number: number < first, segments.closed)
        return segments.size - sum(segments.closed[number].size for number in older)


def _nodes_behind(document: ShardDocument) -> list[str]:
    """Leave out the target of a move. It starts with a snapshot, which has a hold on the log."""
    target = document.change.target if document.change is not None else ""
    return [each.node for each in document.replicas if not each.in_sync and each.node != target]
