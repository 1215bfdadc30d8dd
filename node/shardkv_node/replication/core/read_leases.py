"""`Leases`: the optional promises that let a primary answer reads without a round trip. Rules L1 to L6.

This is the only part of the protocol whose safety depends on the speed of clocks.

Invariant: a lease ends for the primary that holds it before it ends for the follower that granted it.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf
from typing import NamedTuple

from shardkv.server.config import READ_LEASE_MS_MAX
from shardkv.wire.frames import route_of, shard_of
from shardkv_node.replication.core.messages import Replicate
from shardkv_node.replication.core.state import Leader, NodeState, ReplicaProgress

MARGIN = 1.1
"""A follower keeps a lease for this many times its length, since clocks run at different speeds."""


class Asked(NamedTuple):
    """When a primary asked for leases, on `Host.uptime_s` and on its expiry clock."""

    at: float
    clock_ms: int


class Leases:
    """The leases that one node holds and has granted. `length_ms`: the longest that it asks for or grants; 0: none."""

    def __init__(self, node: NodeState, length_ms: int) -> None:
        self._node = node
        self.length_ms = length_ms
        self._granted: dict[int, tuple[int, float]] = {}
        """By shard: the route of the epoch that holds the lease, and when that ends."""
        self._earlier_until = self._end_of(max(length_ms, READ_LEASE_MS_MAX)) if length_ms else -inf
        """When the leases end that the previous start may have granted (L4)."""
        self._used: dict[Leader, None] = {}
        self._renew_at = -inf
        """The shards that were read since the last renewal, and when the next one is due."""
        self._released: dict[str, list[int]] = {}
        """By follower: the routes of epochs that have ended here, until it is told."""

    # As a primary

    def ask(self, request: Replicate, followers: Iterable[ReplicaProgress]) -> Asked | None:
        """Ask these followers for leases, in a request that is about to be sent. None: it cannot get any."""
        if not self.length_ms or not request.clock_ms:
            return None
        for progress in followers:
            progress.was_asked = True
        request.lease_ms = self.length_ms
        return Asked(self._node.host.uptime_s(), request.clock_ms)

    def take(self, progress: ReplicaProgress, asked: Asked, length_ms: int) -> None:
        """Record a lease. It runs from the request, however late the answer is (L1)."""
        progress.lease = max(progress.lease, (asked.at + length_ms / 1000, asked.clock_ms + length_ms))

    def cover(self, leaders: Iterable[Leader]) -> bool:
        """Return whether no other node can have served these shards yet (L2, L6)."""
        now, clock_ms = self._node.host.uptime_s(), self._node.storage.engine.time_ms()
        for leader in leaders:
            self._used[leader] = None
            for progress in leader.required:
                until, until_ms = progress.lease
                if now >= until or clock_ms >= until_ms:
                    return False
        return True

    def due(self) -> list[ReplicaProgress]:
        """Return the followers to ask now, so that shards that are being read keep their leases."""
        now = self._node.host.uptime_s()
        if now < self._renew_at:
            return []
        used, self._used, self._renew_at = self._used, {}, now + self.length_ms / 2000
        return [progress for leader in used for progress in leader.required]

    def end(self, leader: Leader) -> None:
        """Give up the leases of an epoch that has ended (L5). `send_releases` tells the followers."""
        self._used.pop(leader, None)
        for progress in leader.followers:
            if progress.was_asked:
                self._released.setdefault(progress.peer.name, []).append(leader.route)

    def send_releases(self) -> None:
        node, released, self._released = self._node, self._released, {}
        for name, routes in released.items():
            is_leaving = node.leaving or node.disk.problem != ""
            request = Replicate(node.storage.engine.time_ms(), [], [], is_leaving, [], node.disk, released=routes)
            node.host.send(name, request, lambda answer: None)

    # As a follower

    def grant(self, shards: Iterable[int], asked_ms: int) -> int:
        """Promise not to serve these shards for a while, and return the length of the lease."""
        length_ms = min(asked_ms, self.length_ms)
        until = self._end_of(length_ms)
        for shard in shards if length_ms else ():
            self._granted[shard] = route_of(shard, self._node.replicas[shard].promised), until
        return length_ms

    def release(self, routes: Iterable[int]) -> None:
        """Forget the leases of epochs that have ended. A late message does not end that of a later one (L5)."""
        for route in routes:
            if self._granted.get(shard_of(route), (0, 0))[0] == route:
                del self._granted[shard_of(route)]

    def forbid(self, shard: int) -> bool:
        """Return whether this node must not serve a shard yet, because another may still answer its reads (L3)."""
        if not self.length_ms:
            return False
        until = max(self._earlier_until, self._granted.get(shard, (0, -inf))[1])
        return self._node.host.uptime_s() < until

    def drop_expired(self) -> None:
        if self._granted:
            now = self._node.host.uptime_s()
            self._granted = {shard: grant for shard, grant in self._granted.items() if now < grant[1]}

    def _end_of(self, length_ms: int) -> float:
        return self._node.host.uptime_s() + MARGIN * length_ms / 1000
