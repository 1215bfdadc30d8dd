"""`DiskWatch`: decides whether a node's disk is full, slow or hanging, and how long to wait for disks. Rules S1 and S2.

A disk is compared with those of the node's peers. Giving way helps only if they are faster.
"""

from collections import deque
from math import inf

from shardkv_node.replication.core.messages import DiskCapacity, DiskState
from shardkv_node.replication.core.state import TICK_S, WAIT_S, NodeState

SLOW_SYNC_S = 2 * TICK_S
WINDOW_S = 5.0
SLOW_TOTAL_S = 3.0
"""A disk is slow if its slow syncs add up to this within the window."""
BLOCKING_SYNC_S_MAX = 2.0
"""One sync that blocks the loop counts per window, for at most this long. Syncs of the log must confirm it: the
process may have been frozen, and its peers have had no cause yet to measure their disks."""
SLOW_FACTOR = 4
"""How many times slower than the usual disk a sick one is."""
COMPARE_S = 0.75
"""Time for the peers to report that their disks have become slow too."""
PROBE_INTERVAL_S = 3.0
"""Idle time after which a disk is measured while any is slow. A write would have to wait for that sync."""
WAIT_SYNCS = 3
"""A batch may wait for a sync that is running, and then for its own. The third is a margin."""
WAIT_S_MAX = 15.0
REST_S, REST_S_MAX = 4.0, 32.0
"""Time for which a disk must be well before it is relied on again. It doubles with each relapse."""
RELAPSE_S = 60.0


class DiskWatch:
    """Sets `disk`, `hung` and `wait_s` of a node. Call `tick` every TICK_S."""

    def __init__(self, node: NodeState) -> None:
        self._node = node
        self._synced = self._applied = self._synced_at = self._applied_at = 0.0
        """The progress of log and engine at the last tick, and when they last made any."""
        self._running_s = self._busy_at = 0.0
        """For how long the current sync has been seen, and when there last was one."""
        self._slow_syncs: deque[tuple[float, float]] = deque()
        """When each ended, and how long it took."""
        self._blocked_at = -inf
        """When a sync that blocked the loop was last counted."""
        self._outlier_since = inf
        self._rest_s, self._sick_until = REST_S, -inf
        self._problem = ""
        self.blames_link = False
        """Whether its last problem was that of its link, not of its disk."""
        self.slow_s = 0.0
        """How long syncs take if the disk is slow, even if all others are too; otherwise 0."""

    def tick(self, link_problem: str = "") -> None:
        """`link_problem`: why the node's link is slow. That makes it sick too (S10)."""
        node = self._node
        self._measure()
        sync_s = max((seconds for _, seconds in self._slow_syncs), default=0.0)
        others = [peer.disk.sync_s for peer in node.peers.values() if node.now - peer.reported_at <= WAIT_S]
        usual_s = sorted([sync_s, *others])[(len(others) + 1) // 2]
        node.wait_s = patience_s(usual_s) + node.slack_s
        node.hung = node.broken or node.now - min(self._synced_at, self._applied_at) > node.wait_s
        self.slow_s = sync_s if sum(seconds for _, seconds in self._slow_syncs) >= SLOW_TOTAL_S else 0.0
        self._outlier_since = min(self._outlier_since, node.now) if is_outlier(self.slow_s, usual_s) else inf
        capacity, problem = self._capacity()
        if not problem and node.now - self._outlier_since >= COMPARE_S:
            problem = f"The disk of {node.storage.segments.directory} takes {sync_s:.2g} s for a sync."
        if problem or link_problem:
            self.blames_link = not problem
        node.disk = DiskState(capacity, sync_s, self._remembered(problem or link_problem))
        is_stale = (sync_s or any(others)) and node.now - self._busy_at >= PROBE_INTERVAL_S
        if capacity < DiskCapacity.NOTHING and (is_stale or is_outlier(sync_s, usual_s)):
            node.storage.probe()

    def _measure(self) -> None:
        node, storage, slow = self._node, self._node.storage, self._slow_syncs
        busy, has_synced = storage.segments.busy, storage.segments.synced != self._synced
        if has_synced or not busy:
            if self._running_s >= SLOW_SYNC_S + node.slack_s:
                slow.append((node.now, self._running_s))
            self._synced, self._synced_at, self._running_s = storage.segments.synced, node.now, 0.0
        blocking_s = storage.engine.take_blocking_sync_s()  # no tick has run meanwhile to count this time
        if blocking_s >= SLOW_SYNC_S + node.slack_s and node.now - self._blocked_at > WINDOW_S:
            self._blocked_at = node.now
            slow.append((node.now, min(blocking_s, BLOCKING_SYNC_S_MAX)))
        if busy or has_synced:
            self._busy_at = node.now
        self._running_s += TICK_S * busy
        while slow and (slow[0][0] < self._synced_at - WINDOW_S or node.broken):
            slow.popleft()
        if not storage.urgent or storage.applied_groups != self._applied:
            self._applied, self._applied_at = storage.applied_groups, node.now

    def _capacity(self) -> tuple[DiskCapacity, str]:
        engine = self._node.storage.engine
        no_puts = engine.refusal(deletes_only=False)
        if no_puts is None:
            return DiskCapacity.ENOUGH, ""
        no_deletes = engine.refusal(deletes_only=True)
        if no_deletes is None:
            return DiskCapacity.DELETES, no_puts.message
        return DiskCapacity.FAILED if self._node.broken else DiskCapacity.NOTHING, no_deletes.message

    def _remembered(self, problem: str) -> str:
        """Return the problem, or the last one until the disk has been well for long enough (S2)."""
        now = self._node.now
        if problem:
            if not self._problem:
                self._rest_s = min(2 * self._rest_s, REST_S_MAX) if now - self._sick_until < RELAPSE_S else REST_S
            self._problem, self._sick_until = problem, now + self._rest_s
        elif now >= self._sick_until:
            self._problem = ""
        return self._problem


def is_outlier(slow_s: float, usual_s: float) -> bool:
    """Return whether the other nodes would be better off without a disk whose syncs take this long (S1)."""
    return slow_s > SLOW_FACTOR * usual_s


def patience_s(usual_s: float) -> float:
    """Return how long to wait for a sync where the usual disk takes this long (S3)."""
    return min(max(WAIT_S, WAIT_SYNCS * usual_s), WAIT_S_MAX)
