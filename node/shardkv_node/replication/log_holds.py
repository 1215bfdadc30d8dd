"""`LogHolds`: keeps the replication log since a snapshot, until its learner has caught up or stops advancing (S14).

No safety depends on it: a learner that loses its hold fetches another snapshot.
"""

import logging
from dataclasses import dataclass
from time import monotonic

from shardkv.limits import MIB
from shardkv_node.engine.store import Store
from shardkv_node.replication.core.state import LocalReplica, NodeState
from shardkv_node.runtime.node_context import NodeContext

log = logging.getLogger(__name__)

COPY_BYTES_MIN = 64 * MIB
"""What a full copy costs at least, with its flushes and syncs for each shard. So small nodes restart without one."""
STALLED_AFTER_S = 60.0
"""Time without progress after which a copy counts as stalled, unless the setting `stuck_ms` is longer."""


@dataclass(slots=True, eq=False)
class LogHold:
    """The claim of one learner on a segment and all later ones."""

    shard: int
    learner: str
    since: int
    """The `since` of the learner's replica in the topology."""
    segment: int
    appended_bytes: int
    """`Segments.appended_bytes` when the snapshot was taken."""
    advanced_at: float
    is_fetching: bool = True
    """Whether the snapshot is still pinned. After that, the learner advances by catching up from the log."""
    match: int = -1
    """The last version that the learner was seen to have."""


class LogHolds:
    """The holds of one node. Call `review` about once a second."""

    def __init__(self, context: NodeContext, node: NodeState) -> None:
        self._context = context
        self._node = node
        self._segments = node.storage.segments
        self._holds: dict[tuple[int, str], LogHold] = {}
        """By shard and learner: only the newest snapshot of a learner needs the log."""

    def take(self, shard: int, learner: str, since: int) -> LogHold:
        """Keep the log from now on."""
        hold = LogHold(shard, learner, since, self._segments.number, self._segments.appended_bytes, monotonic())
        self._holds[shard, learner] = hold
        self._segments.holds.append(hold.segment)
        return hold

    def shards(self) -> list[int]:
        """Return the shards that are being copied from this node."""
        return sorted({shard for shard, _ in self._holds})

    def review(self) -> list[LogHold]:
        """End the holds that are no longer useful, and return them."""
        ended = [hold for hold in self._holds.values() if not self._is_useful(hold)]
        for hold in ended:
            del self._holds[hold.shard, hold.learner]
        self._segments.holds = [hold.segment for hold in self._holds.values()]
        return ended

    def _is_useful(self, hold: LogHold) -> bool:
        replica = self._node.replicas.get(hold.shard)
        entry = None if replica is None else replica.document.replica_on(hold.learner)
        if replica is None or replica.chain is None or entry is None or entry.since != hold.since:
            return False
        if not hold.is_fetching:
            _note_catch_up(hold, replica)
            return not entry.in_sync and not self._is_stalled(hold)
        change = replica.document.change
        is_paused = change is not None and change.paused and change.target == hold.learner
        if not is_paused and not self._is_stalled(hold):
            return True
        held_bytes = self._segments.appended_bytes - hold.appended_bytes
        if held_bytes <= max(COPY_BYTES_MIN, tablet_disk_bytes(self._context.store, replica.chain.tablet)):
            return True
        log.info("snapshot_given_up shard=%d node=%s log_bytes=%d", hold.shard, hold.learner, held_bytes)
        return False

    def _is_stalled(self, hold: LogHold) -> bool:
        stuck_s = self._context.views.newest.settings.stuck_ms / 1000
        return monotonic() - hold.advanced_at > max(STALLED_AFTER_S, stuck_s)


def _note_catch_up(hold: LogHold, replica: LocalReplica) -> None:
    for follower in [] if replica.leader is None else replica.leader.followers:
        if follower.peer.name == hold.learner and follower.match > hold.match:
            hold.match = follower.match
            hold.advanced_at = monotonic()


def tablet_disk_bytes(store: Store, tablet: int) -> int:
    """Return about how many bytes a tablet takes on disk; 0 if it was just dropped."""
    if tablet not in store.catalog.tablets:
        return 0
    size = store.tablets.size(tablet)
    return size.stored_bytes + size.memtable_bytes
