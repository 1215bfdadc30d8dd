"""Keeps the expiry clocks of replicas together (P13), without letting one wrong clock expire the keys of all.

A node advances its clock to any reading within DRIFT_MS_MAX. It accepts a later one only if as many peers agree as a
commit needs. One is never enough: a wrong clock and a learner that copied it could evict the healthy node.
"""

from shardkv.base.hybrid_clock import DRIFT_MS_MAX
from shardkv_node.replication.core.state import NodeState

READING_AGE_S_MAX = 2.0


class Clocks:
    """The clock of one node, and those of its peers that are too far ahead."""

    def __init__(self, node: NodeState) -> None:
        self._node = node
        self._engine = node.storage.engine
        self._readings: dict[str, tuple[int, float]] = {}
        """By peer: its last reading that was too far ahead, and when it came."""
        self._reached_ms = 0
        """A time that this clock has passed. Under load, most readings need no look at the clock."""

    def ahead_ms(self) -> dict[str, int]:
        """Return the peers that are too far ahead, and by how much."""
        now_ms, oldest = self._engine.time_ms(), self._node.now - READING_AGE_S_MAX
        recent = {peer: reading - now_ms for peer, (reading, at) in self._readings.items() if at >= oldest}
        return {peer: ahead for peer, ahead in recent.items() if ahead > DRIFT_MS_MAX}

    def follow(self, peer: str, reading_ms: int) -> bool:
        """Advance the clock to a peer's reading. Returns False if its message must be ignored instead."""
        if reading_ms <= self._reached_ms:
            return True
        self._reached_ms = self._engine.time_ms()
        ahead_ms = reading_ms - self._reached_ms
        if ahead_ms > DRIFT_MS_MAX:
            self._readings[peer] = reading_ms, self._node.now
            agreeing = sum(abs(other - ahead_ms) <= DRIFT_MS_MAX for other in self.ahead_ms().values())
            if agreeing < max([2, *(replica.document.min_isr for replica in self._node.replicas.values())]):
                return False
        if ahead_ms > 0:
            self._engine.advance_clock(reading_ms)
        return True
