"""Client of the metadata processes, used by nodes, routers and the launcher. It reconnects automatically.

With several addresses, it switches to another process if the current one is unreachable or cannot reach the store.

Invariants: a follower never gets a view of another cluster, or one combined from two stores: if the revision of the
store goes back, or its digest differs, the view is rebuilt from scratch. If the outcome of a transaction is unknown, it
is reported as such.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from math import inf

import msgspec

from shardkv.errors import (
    AuthError,
    ClusterMismatch,
    DeadlineExceeded,
    MetadataUnavailable,
    OutcomeUnknown,
    ShardKVError,
    StorageError,
    UnavailableError,
    VersionMismatch,
)
from shardkv.limits import DEFAULT_LIMITS, Limits
from shardkv.servers.metadata.digest import Digest
from shardkv.servers.metadata.peers_file import read_peers, write_peers
from shardkv.topology.view import Topology
from shardkv.transport.address import SOCKET
from shardkv.transport.channel import Channel
from shardkv.transport.loop import Backoff
from shardkv.wire.frames import Message
from shardkv.wire.hello import Identity
from shardkv.wire.messages import MetaCompare, MetaEntries, MetaPut, MetaRead, MetaTxn, MetaTxnReply, MetaWatch, Op

log = logging.getLogger(__name__)

CALL_TIMEOUT_S = 5.0
WATCH_WAIT_MS = 20_000
WATCH_GRACE_S = 5.0
"""Time allowed for the reply of a watch in addition to its wait."""
SILENCE_MS = 1_000
"""With several addresses, the maximum time without data before the client switches to another one."""
REJECTION_CHECK_S = 0.2


class MetaClient:
    """A connection to the metadata store at any of `addresses`. Use inside a running event loop.

    With a `peers_file`, it also tries the addresses that `follow` finds in the topology, and keeps them there.
    """

    def __init__(
        self,
        addresses: Sequence[str],
        *,
        me: Callable[[], Identity],
        limits: Limits = DEFAULT_LIMITS,
        peers_file: str | None = None,
    ) -> None:
        self._me = me
        self._addresses = addresses
        self._peers_file = peers_file
        self._learned = read_peers(peers_file) if peers_file else []
        self._saving: asyncio.Task[None] | None = None
        self._limits = limits
        if len(addresses) > 1:
            self._limits = replace(limits, silence_timeout_ms=min(limits.silence_timeout_ms, SILENCE_MS))
        self._peer = self._new_peer()
        self._in_flight = Counter[Channel]()
        """Number of unanswered calls by connection."""
        self._failing_s = 0.0
        """Time from the first to the last of the attempts of `follow` that have failed in a row."""

    def _new_peer(self) -> Channel:
        """A connection to a random address."""
        addresses = [*dict.fromkeys([*self._addresses, *self._learned])]
        return Channel(addresses, me=self._me, expected=Identity("meta", ""), limits=self._limits)

    def start(self) -> None:
        """Connect, and keep connected until `close`."""
        self._peer.start()

    async def close(self) -> None:
        for peer in {self._peer, *self._in_flight}:
            await peer.close()

    @property
    def connected(self) -> bool:
        return self._peer.connected

    @property
    def outage_s(self) -> float:
        """How long the store has been unreachable, at least. Requires: `follow` runs."""
        unconnected_s = 0.0 if self.connected else asyncio.get_running_loop().time() - self._peer.down_since
        return max(unconnected_s, self._failing_s)

    async def read(self, prefix: str, *, timeout_s: float = CALL_TIMEOUT_S) -> MetaEntries:
        """Return the entries under `prefix`.

        Raises UnavailableError, DeadlineExceeded, ClusterMismatch, VersionMismatch.
        """
        try:
            payload = await self._call(Op.META_READ, MetaRead(prefix), timeout_s)
        except OutcomeUnknown as error:
            raise UnavailableError(error.message) from error
        return MetaEntries.decode(payload)

    async def txn(
        self, compares: Sequence[MetaCompare], puts: Sequence[MetaPut], *, timeout_s: float = CALL_TIMEOUT_S
    ) -> MetaTxnReply:
        """Apply all `puts` if all `compares` hold.

        Raises UnavailableError (not applied), OutcomeUnknown (resolve it by another transaction on the same keys),
        ClusterMismatch, VersionMismatch, StorageError.
        """
        txn = MetaTxn(list(compares), list(puts))
        try:
            payload = await self._call(Op.META_TXN, txn, timeout_s)
        except DeadlineExceeded as error:
            raise OutcomeUnknown(f"A metadata transaction may or may not have been applied: {error.message}") from error
        return MetaTxnReply.decode(payload)

    async def admin(self, request: msgspec.Raw, *, timeout_s: float = CALL_TIMEOUT_S) -> msgspec.Raw:
        """Forward an admin request, a META_ADMIN payload, and return the reply unchanged.

        Raises the error in the reply, UnavailableError (not sent), OutcomeUnknown, DeadlineExceeded.
        """
        return await self._call(Op.META_ADMIN, request, timeout_s)

    async def follow(self, on_topology: Callable[[Topology], None]) -> None:
        """Call `on_topology` with the current view, then with every newer one. Runs until cancelled.

        While the store is unreachable, it retries and sends no views. Raises ClusterMismatch, VersionMismatch.
        """
        topology, digest = Topology(), Digest()
        backoff, first_failure_at = Backoff(), inf
        while True:
            try:
                # After an outage, the store may be an old copy at the same revision. Only its answer shows that.
                delta = await self._watch(topology.revision, WATCH_WAIT_MS if first_failure_at == inf else 0)
            except (UnavailableError, OutcomeUnknown, DeadlineExceeded, StorageError, AuthError) as error:
                log.debug("metadata_unreachable reason=%r", error.message)
                now = asyncio.get_running_loop().time()
                first_failure_at = min(first_failure_at, now)
                self._failing_s = now - first_failure_at
                await backoff.pause()
                continue
            backoff, first_failure_at = Backoff(), inf
            self._failing_s = 0.0
            digest.update(delta.entries)
            if delta.revision < topology.revision:
                log.warning("metadata_revision_decreased from=%d to=%d", topology.revision, delta.revision)
                topology, digest = Topology(), Digest()
            elif topology.revision and delta.digest not in (None, digest.value):
                log.warning("metadata_replaced revision=%d", delta.revision)
                topology, digest = Topology(), Digest()
            elif delta.revision > topology.revision:
                entries = [(entry.key, entry.value, entry.revision) for entry in delta.entries]
                topology = topology.with_entries(delta.revision, entries)
                self._check_cluster(topology)
                on_topology(topology)
                if self._peers_file:
                    await self._learn_addresses(topology, self._peers_file)

    async def _learn_addresses(self, topology: Topology, path: str) -> None:
        current = sorted(meta.address for meta in topology.metas.values() if not meta.address.startswith(SOCKET))
        if not {*current} <= {*self._addresses, *self._learned}:
            log.info("metadata_addresses_changed addresses=%s", ",".join(current))
            self._learned = current
            # Not awaited: a disk that hangs must not hold back the next view.
            self._saving = asyncio.create_task(asyncio.to_thread(write_peers, path, current))
            await self._switch_from(self._peer)

    async def _watch(self, since: int, wait_ms: int) -> MetaEntries:
        timeout_s = WATCH_WAIT_MS / 1000 + WATCH_GRACE_S
        payload = await self._call(Op.META_WATCH, MetaWatch(since, wait_ms), timeout_s)
        return MetaEntries.decode(payload)

    async def _call(self, op: Op, message: Message | msgspec.Raw, timeout_s: float) -> msgspec.Raw:
        """Send a request. If the store permanently rejects this process, raise that error without waiting."""
        loop = asyncio.get_running_loop()
        end = loop.time() + timeout_s
        while not self._peer.connected:
            if isinstance(self._peer.last_problem, AuthError | ClusterMismatch | VersionMismatch):
                raise self._peer.last_problem
            if loop.time() >= end:
                raise UnavailableError(f"The metadata store was not reached: {self._peer.last_problem.message}")
            with suppress(ShardKVError):
                await self._peer.wait_connected(min(REJECTION_CHECK_S, end - loop.time()))
        peer = self._peer
        self._in_flight[peer] += 1
        try:
            return await peer.call(op, message, timeout_s=end - loop.time())
        except MetadataUnavailable:
            await self._switch_from(peer)
            raise
        finally:
            self._in_flight[peer] -= 1
            await self._close_unless_used(peer)

    async def _switch_from(self, peer: Channel) -> None:
        """Connect again, if there are several addresses: this process cannot reach the store, or they have changed.

        The old connection stays open until its other calls are answered. One of them may be a status request, which
        does not need the store.
        """
        if len(self._addresses) + len(self._learned) > 1 and peer is self._peer:
            self._peer = self._new_peer()
            self._peer.start()
            await self._close_unless_used(peer)

    async def _close_unless_used(self, peer: Channel) -> None:
        if peer is not self._peer and not self._in_flight[peer]:
            del self._in_flight[peer]
            await peer.close()

    def _check_cluster(self, topology: Topology) -> None:
        own_id = self._me().cluster_id
        store_id = topology.cluster.cluster_id if topology.cluster else None
        if own_id and store_id and own_id != store_id:
            raise ClusterMismatch(
                f"The metadata store at {self._peer.label} is of cluster {store_id}, this process belongs to {own_id}.",
                hint="Check the address and the data directory.",
            )
