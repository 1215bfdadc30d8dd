"""`LinkWatch`: finds the peers that lag (S8), and whether this node is behind a slow link (S10).

Peers are compared with each other, so a delay on all links singles out none. Each is judged by the fastest of its last
round trips: a busy process delays some of them, a slow link all.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from math import inf

from shardkv_node.replication.core.state import RECENT_S, NodeState, Peer

SLOW_FACTOR = 4
"""How many times slower than the fastest peer a slow one is."""
LAG_S = 0.01
SLOW_LINK_S = 0.1
"""The shortest round trips for which a peer lags, and for which its link is slow."""
LAGS_FOR_S = 2.0
"""A peer counts as lagging for this long after it was last found to."""
SLOW_LINK_AFTER_S = 1.0
"""Time for which most peers must call a node's link slow. They have then seen that for 3 s."""


class LinkWatch:
    """Sets `lags_until` and `slow_link_s` of each peer. Call `tick` every TICK_S."""

    def __init__(self, node: NodeState) -> None:
        self._node = node
        self._slow_since = inf
        self.problem = ""
        """Why this node's own link counts as slow; empty if it does not."""

    def tick(self) -> None:
        node = self._node
        links = self._outliers(lambda peer: peer.heartbeats_s)
        batches = self._outliers(lambda peer: peer.batches_s)
        for peer in node.peers.values():
            link_s = links.get(peer, 0.0)
            peer.slow_link_s = link_s if link_s >= SLOW_LINK_S else 0.0
            peer.times_next_batch = True
            if link_s or peer in batches or node.now - max(peer.heard, peer.known_since) > RECENT_S:
                peer.lags_until = node.now + LAGS_FOR_S
        self._judge_own_link()

    def _outliers(self, samples_of: Callable[[Peer], deque[float]]) -> dict[Peer, float]:
        """Return the peers whose round trips are much longer than those of another one, with their length."""
        node = self._node
        measured = (peer for peer in node.peers.values() if len(samples_of(peer)) == samples_of(peer).maxlen)
        shortest = {peer: min(samples_of(peer)) for peer in measured if node.now - peer.heard <= LAGS_FOR_S}
        limit_s = max(LAG_S, SLOW_FACTOR * min(shortest.values(), default=0.0))
        return {peer: seconds for peer, seconds in shortest.items() if seconds > limit_s}

    def _judge_own_link(self) -> None:
        """One slow link between two nodes says nothing about which of them to do without."""
        node = self._node
        witnesses = [peer for peer in node.peers.values() if node.now - peer.called_at <= LAGS_FOR_S]
        reports = sorted(peer.reported_link_s for peer in witnesses if peer.reported_link_s)
        is_slow = len(reports) >= 2 and 2 * len(reports) > len(witnesses)
        self._slow_since = min(self._slow_since, node.now) if is_slow else inf
        is_due = node.now - self._slow_since >= SLOW_LINK_AFTER_S
        self.problem = f"A round trip to it takes {1000 * reports[0]:.0f} ms for other nodes." if is_due else ""

    def lagging_tablets(self) -> dict[int, frozenset[str]]:
        """Return the tablets that need a lagging follower, each with the names of those."""
        node, names = self._node, dict[int, set[str]]()
        for peer in node.peers.values():
            for progress in peer.following.values() if node.now < peer.lags_until else ():
                if progress in progress.leader.required:
                    names.setdefault(progress.leader.chain.tablet, set()).add(peer.name)
        return {tablet: frozenset(each) for tablet, each in names.items()}
