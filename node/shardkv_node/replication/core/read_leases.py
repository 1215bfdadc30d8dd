"""`Leases`: the optional promises that let a primary answer reads without a round trip. Rules L1 to L7.

This is the only part of the protocol whose safety depends on the speed of clocks.

Invariant: a lease ends for the primary that holds it before it ends for the follower that granted it.
"""

from collections.abc import Iterable
from math import inf

from shardkv.servers.config import READ_LEASE_MS_MAX
from shardkv.wire.frames import route_of, shard_of
from shardkv_node.replication.core.messages import Replicate
from shardkv_node.replication.core.state import HEARTBEAT_S, Leader, LeaseTime, NodeState, ReplicaProgress

MARGIN = 1.1
"""A follower keeps a lease for this many times its length, since clocks run at different speeds."""
RENEW_S = 0.05
"""A read renews a lease that ends within this time, or within half its length. Heartbeats renew longer ones earlier."""
WANTED_FOR_S = 10.0
"""Heartbeats ask for leases this long after the last read of a shard. They cost more then, so idle shards get none."""


class Leases:
    """The leases that one node holds and has granted. There are none until its owner calls `set_length`."""

    def __init__(self, node: NodeState) -> None:
        self._node = node
        self.length_ms = 0
        """The longest lease that it asks for or grants."""
        self.may_grant = False
        """Whether the next start would call `honor_previous_start`. The owner sets it (L4)."""
        self._granted: dict[int, tuple[int, float]] = {}
        """By shard: the route of the epoch that holds the lease, and when that ends."""
        self._started_at = node.host.uptime_s()
        self._earlier_until = -inf
        """When the leases end that the previous start may have granted (L4)."""
        self._ending: dict[Leader, None] = {}
        """The shards that were read near the end of a lease."""
        self._renew_s = RENEW_S
        self._renew_at = -inf
        """Reads cause no further renewal until then, since one is on its way."""
        self._released: dict[str, list[int]] = {}
        """By follower: the routes of epochs that have ended here, until it is told."""

    def set_length(self, length_ms: int) -> None:
        """Turn leases on, or off with 0. The promises that this node has made stay (L8).

        Requires: one start uses only one length besides 0. A follower's new promise replaces its last one, so it must
        not end earlier.
        """
        self.length_ms = length_ms
        self._renew_s = min(RENEW_S, length_ms / 2000)
        if length_ms:  # a directory that was rolled back, or is from 0.7.0 or earlier, lacks the record of grants
            self.honor_previous_start()

    # As a primary

    def ask(self, request: Replicate, followers: Iterable[ReplicaProgress]) -> LeaseTime | None:
        """Ask these followers for leases, in a request that is about to be sent. None: it cannot get any."""
        if not self.length_ms or not request.clock_ms:
            return None
        for progress in followers:
            progress.was_asked = True
        request.lease_ms = self.length_ms
        host = self._node.host
        return LeaseTime(host.uptime_s(), request.clock_ms, host.wall_ms())

    def take(self, progress: ReplicaProgress, asked: LeaseTime, length_ms: int) -> None:
        """Record a lease. It runs from the request, however late the answer is (L1)."""
        end = LeaseTime(asked.uptime_s + length_ms / 1000, asked.expiry_ms + length_ms, asked.wall_ms + length_ms)
        progress.lease = max(progress.lease, end)

    def read_since(self) -> float:
        """Return the time since which a shard must have been read, for heartbeats to renew its leases."""
        return self._node.now - WANTED_FOR_S if self.length_ms > 1000 * HEARTBEAT_S else inf

    def cover(self, leaders: Iterable[Leader], sent_ms: int) -> bool:
        """Return whether no other node can have served these shards yet (L2, L6, L7)."""
        node = self._node
        now, clock_ms = node.host.uptime_s(), node.storage.engine.time_ms()
        is_covered = True
        for leader in leaders:  # all of them, so that heartbeats renew each
            leader.read_at = node.now
            for progress in leader.required:
                until, until_ms, sent_until_ms = progress.lease
                if now >= until or clock_ms >= until_ms or sent_ms >= sent_until_ms:
                    is_covered = False
                elif now >= until - self._renew_s:
                    self._ending[leader] = None
        return is_covered

    def due(self) -> list[ReplicaProgress]:
        """Return the followers to ask now, so that shards that are being read keep their leases."""
        if not self._ending:
            return []
        now = self._node.host.uptime_s()
        if now < self._renew_at:
            return []
        ending, self._ending = self._ending, {}
        self._renew_at = now + self._renew_s
        return [progress for leader in ending for progress in leader.required]

    def end(self, leader: Leader) -> None:
        """Give up the leases of an epoch that has ended (L5). `send_releases` tells the followers."""
        self._ending.pop(leader, None)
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
        length_ms = min(asked_ms, self.length_ms) if self.may_grant else 0
        until = self._node.host.uptime_s() + kept_s(length_ms)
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
        until = max(self._earlier_until, self._granted.get(shard, (0, -inf))[1])
        return until > -inf and self._node.host.uptime_s() < until

    def honor_previous_start(self) -> None:
        """Act as if the node had granted the longest lease for every shard, just before it started (L4)."""
        self._earlier_until = self._started_at + kept_s(max(self.length_ms, READ_LEASE_MS_MAX))

    def has_promises(self) -> bool:
        """Return whether a lease of this start or the previous one may still be running."""
        return bool(self._granted) or self._node.host.uptime_s() < self._earlier_until

    def drop_expired(self) -> None:
        if self._granted:
            now = self._node.host.uptime_s()
            self._granted = {shard: grant for shard, grant in self._granted.items() if now < grant[1]}


def kept_s(length_ms: int) -> float:
    """Return how long a follower keeps a lease (L3)."""
    return MARGIN * length_ms / 1000
