"""`LinkWatch`: finds the peers that lag (S8) or are silent (S12), and whether this node is behind a slow link (S10).

Peers are compared with each other, so a delay on all links singles out none. Each is judged by the fastest of its last
round trips: a busy process delays some of them, a slow link all. Lanes cost throughput, so a peer lags only if that
is far above even the slowest ones of a typical peer.
"""

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from math import inf

from shardkv_node.replication.core.state import RECENT_S, NodeState, Peer

SLOW_FACTOR = 4
"""How many times slower than the others a slow peer is."""
LAG_S = 0.01
SLOW_LINK_S = 0.1
"""The shortest round trips for which a peer lags, and for which its link is slow."""
LAGS_FOR_S = 2.0
"""A peer counts as lagging for this long after it was last found to."""
SLOW_LINK_AFTER_S = 1.0
"""Time for which most peers must call a node's link slow. They have then seen that for 3 s."""
BREAK_S = 1.0
"""A peer that is silent for longer has missed several heartbeats."""


class LinkWatch:
    """Sets `lag_s` of a node, and `lags_until` and `slow_link_s` of each peer. Call `tick` every TICK_S."""

    def __init__(self, node: NodeState) -> None:
        self._node = node
        self._slow_since = inf
        self._hung_at = -inf
        self.problem = ""
        """Why this node's own link counts as slow; empty if it does not."""

    def tick(self) -> None:
        node = self._node
        heartbeats = self._measured(lambda peer: peer.heartbeats_s)
        batches = self._measured(lambda peer: peer.batches_s)
        fastest_s = min(map(min, heartbeats.values()), default=0.0)
        node.lag_s = max(LAG_S, SLOW_FACTOR * max(_usual_s(heartbeats), _usual_s(batches))) + node.present_slack_s
        slow_link_s = max(SLOW_LINK_S, SLOW_FACTOR * fastest_s) + node.slack_s
        for peer in node.peers.values():
            link_s, batch_s = min(heartbeats.get(peer, [0.0])), min(batches.get(peer, [0.0]))
            peer.slow_link_s = link_s if link_s >= slow_link_s else 0.0
            peer.times_next_batch = True
            is_silent = node.now - max(peer.heard, peer.known_since) > RECENT_S + node.lag_s
            if is_silent or peer.slow_link_s or max(link_s, batch_s) > node.lag_s:
                peer.lags_until = node.now + LAGS_FOR_S
            peer.answers_since = min(peer.answers_since, node.now) if node.now - peer.heard <= BREAK_S else inf
        if node.hung:  # it sends no heartbeats, so the silence of its peers means nothing
            self._hung_at = node.now
        self._judge_own_link()

    def unreachable(self) -> dict[str, float]:
        """Return the seconds for which each silent peer has been so. A refusal is an answer."""
        node = self._node
        silent_s = {
            name: node.now - max(peer.heard, peer.refused_at, peer.known_since, self._hung_at)
            for name, peer in node.peers.items()
        }
        return {name: seconds for name, seconds in silent_s.items() if seconds > BREAK_S}

    def reached(self) -> dict[str, float]:
        """Return the seconds for which each answering peer has been so."""
        node = self._node
        return {name: node.now - peer.answers_since for name, peer in node.peers.items() if peer.answers_since < inf}

    def _measured(self, samples_of: Callable[[Peer], deque[float]]) -> dict[Peer, Sequence[float]]:
        """Return the last round trips of the peers that answer, and have enough of them."""
        node = self._node
        recent = {peer: samples_of(peer) for peer in node.peers.values() if node.now - peer.heard <= LAGS_FOR_S}
        return {peer: samples for peer, samples in recent.items() if len(samples) == samples.maxlen}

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


def _usual_s(round_trips: Mapping[Peer, Sequence[float]]) -> float:
    """Return the longest recent round trip of a typical peer."""
    longest = sorted(map(max, round_trips.values()))
    return longest[(len(longest) - 1) // 2] if longest else 0.0
