"""`IsolationDetector`: detects that the router has lost the metadata and most nodes, and sends clients elsewhere.

The cluster may just as well be down, and the shards that the router still reaches may be all that is left. So it
refuses nobody, and does nothing unless another router may be better off.

Then it closes the connections of the clients that know other routers, and answers their next hello late. They try their
routers in overlapping attempts (`shardkv.transport.staggered_connect`), so they return only if no other answers. A
client whose timeout is too short for that says so after its first attempt, and is answered at once.

Other clients may have an alternative without saying so: Redis clients, and all that are behind a load
balancer. For them it fails its readiness probe, and closes those connections that wait for what it cannot serve. Their
clients try their next address. One that has no other returns, and is served as before: a request that is near its
deadline stays, and gets its error.

Invariant: no safety depends on the verdict. A wrong one only costs clients new connections.
"""

import asyncio
import logging
from collections.abc import Callable
from itertools import count
from math import inf
from typing import Any

import msgspec

from shardkv.errors import Draining, ShardKVError
from shardkv.servers.metadata.client import MetaClient
from shardkv.topology.documents import CLUSTER_KEY, RouterDocument
from shardkv.transport.address import is_socket
from shardkv.transport.channel import Channel
from shardkv.transport.serving.server import Server
from shardkv.transport.serving.server_connection import ServerConnection
from shardkv.transport.single_call import call_once
from shardkv.wire.hello import Identity
from shardkv.wire.messages import NOTHING, Op
from shardkv_router.forwarding import Forwarder
from shardkv_router.node_calls import CUT_OFF_HINT

log = logging.getLogger(__name__)

CHECK_INTERVAL_S = 1.0
"""While all is well, a check is one ping to one node."""
ANSWER_S = 1.0
METADATA_FIRST_S = 0.2
"""If the metadata answers within this time, the nodes are not pinged. So a node that stays down costs little."""
HELLO_DELAY_S = 1.0
"""Longer than a client takes to try two other routers."""
NOTICE_S = 3.0
"""Time that another router gets to notice the same outage. Until then, it means nothing that it seems well."""
ROUND_S = 10.0
"""Interval at which clients that have returned are sent away again, since another router may be back."""
STUCK_S = 1.0
RETRY_S = 2.0
"""A client is sent away if a request has waited for the first time, and has the second left to try another router."""
WATCH_S = 3.0
"""A watch always waits, so it is sent away once its connection is this old."""


class _Metrics(msgspec.Struct):
    """The part of a router's answer to METRICS that is used here."""

    details: dict[str, Any] = {}


class IsolationDetector:
    """Sets `has_metadata` and `cut_off` of the router's `NodeLinks`.

    `end_subscriptions`: disconnects the Redis subscribers that get no messages here.
    """

    def __init__(
        self, meta: MetaClient, forwarder: Forwarder, server: Server, end_subscriptions: Callable[[], None]
    ) -> None:
        self.has_alternative = False
        """Whether this router is cut off, and another one may not be."""
        self._end_subscriptions = end_subscriptions
        self._meta = meta
        self._forwarder = forwarder
        self._links = forwarder.calls.links
        self._server = server
        self._loop = asyncio.get_running_loop()
        self._metadata_answers = True
        self._leaving: list[ServerConnection] = []
        self._next_round_at = -inf
        self._cut_off_at = -inf
        self._links.has_metadata = lambda: self._metadata_answers and meta.connected

    async def run(self) -> None:
        """Check until cancelled."""
        for turn in count():
            if self._links.cut_off:
                await asyncio.gather(asyncio.sleep(CHECK_INTERVAL_S), self._look_for_alternative())
            else:
                await asyncio.sleep(CHECK_INTERVAL_S)
            peers = [*self._links.peers.values()]
            seems_well = self._metadata_answers and self._links.reaches_all_nodes
            if peers and not (seems_well and await _answers(peers[turn % len(peers)])):
                was_cut_off = self._links.cut_off
                await self._check(peers)
                if self._links.cut_off and not was_cut_off:
                    await self._look_for_alternative()
                self._send_clients_away()

    async def _check(self, peers: list[Channel]) -> None:
        started_at = self._loop.time()
        reading = self._loop.create_task(self._reaches_metadata())
        try:
            await asyncio.wait([reading], timeout=METADATA_FIRST_S)
            answers = [] if reading.done() and reading.result() else await asyncio.gather(*map(_answers, peers))
            self._metadata_answers = await reading
        finally:
            reading.cancel()
        lost = 0 if self._metadata_answers else answers.count(False)
        if 2 * lost <= len(peers):
            self._set_verdict("")
        elif self._loop.time() - started_at < 2 * ANSWER_S:  # else this process was paused, and missed the answers
            self._set_verdict(
                f"Router {self._server.me().name} is probably cut off from the cluster: "
                f"it has lost the metadata, and {lost} of {len(peers)} nodes."
            )

    async def _reaches_metadata(self) -> bool:
        """A ping would not do: the metadata process may be on this machine, and cut off too."""
        try:
            await self._meta.read(CLUSTER_KEY, timeout_s=ANSWER_S)
        except ShardKVError:
            return False
        return True

    async def _look_for_alternative(self) -> None:
        routers = self._forwarder.calls.topology.routers
        others = [routers[name] for name in sorted(routers) if name != self._server.me().name]
        self.has_alternative = any(await asyncio.gather(*map(self._may_serve, others)))
        self._server.hello_delay_s = HELLO_DELAY_S if self.has_alternative else 0.0

    async def _may_serve(self, router: RouterDocument) -> bool:
        """Return False if a router is known to be stopped or cut off. A silent one may be on the other side."""
        peer = Identity("router", router.name)
        try:
            answer = await call_once(peer, router.address, Op.METRICS, NOTHING, me=self._server.me, timeout_s=ANSWER_S)
        except ShardKVError as error:
            return not isinstance(error.__cause__, ConnectionRefusedError | FileNotFoundError)
        had_time = self._loop.time() - self._cut_off_at >= NOTICE_S
        return had_time and not msgspec.msgpack.decode(answer, type=_Metrics).details.get("cut_off")

    def _set_verdict(self, cut_off: str) -> None:
        if cut_off and not self._links.cut_off:
            log.warning("router_cut_off reason=%r", cut_off)
            self._cut_off_at = self._loop.time()
        elif self._links.cut_off and not cut_off:
            log.info("router_reconnected")
            self.has_alternative = False
            self._server.hello_delay_s = 0.0
        self._links.cut_off = cut_off

    def _send_clients_away(self) -> None:
        if not self.has_alternative:
            self._leaving = []
            return
        if self._loop.time() >= self._next_round_at:
            self._next_round_at = self._loop.time() + ROUND_S
            connections = (each for each in self._server.connections if each.peer and each.peer.has_other_routers)
            self._leaving = sorted(connections, key=lambda each: each.number)
        self._end_subscriptions()
        stuck = sorted(filter(self._waits_in_vain, self._server.connections), key=lambda each: each.number)
        retrying = {connection for connection in self._leaving + stuck if connection.peer_retries}
        # A client that reads Draining knows that its rows were not applied, and does not use the connection again.
        reason = Draining(self._links.cut_off, hint=CUT_OFF_HINT)
        self._forwarder.refuse_parked(retrying, reason)
        staying = self._forwarder.callers_that_cannot_retry()
        for connection in stuck:
            if connection not in staying:
                connection.send_away(reason)
        for connection in self._leaving:
            if connection not in staying:
                connection.close()
        self._leaving = [connection for connection in self._leaving if connection in staying]

    def _waits_in_vain(self, connection: ServerConnection) -> bool:
        if connection.peer is None or connection.peer.role != "client":
            return False
        return connection.is_stuck(STUCK_S, RETRY_S) or (connection.has_watched and connection.age_s >= WATCH_S)


async def _answers(peer: Channel) -> bool:
    """Return whether the network to a node works. A node behind a Unix socket needs none."""
    if is_socket(peer.addresses[0][0]):
        return True
    try:
        await peer.call(Op.PING, NOTHING, timeout_s=ANSWER_S)
    except ShardKVError:
        return False
    return True
