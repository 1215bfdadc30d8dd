"""`MetadataGuard`: stands between the metadata store and a node, and holds back views that are outdated.

Invariant: the node only gets views that contain its current start and every change of shards that it has seen, in this
start or an earlier one. The revision of such a view may be lower than that of the last one, if the store was restored.
After a rebuild that the node has missed, it first adds those changes to the metadata
(`shardkv.control.recovery.rebuilding`).
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec

from shardkv.control.recovery import rebuilding
from shardkv.errors import ShardKVError, StorageError, StoreMismatch
from shardkv.servers.metadata.client import MetaClient
from shardkv.topology.history import OUTDATED_HINT, disputed_shards, lost_change, stays_outdated
from shardkv.topology.remedies import refusal
from shardkv.topology.view import Topology
from shardkv.transport.loop import Backoff
from shardkv.wire.messages import MetaTxn
from shardkv_node.engine.files.vfs import Vfs
from shardkv_node.runtime.node_context import NodeContext
from shardkv_node.runtime.resolver import TXN_TIMEOUT_S
from shardkv_node.state_files import read_topology

log = logging.getLogger(__name__)


class MetadataGuard:
    """Checks the views for the node with this data directory, and publishes those that pass."""

    def __init__(self, context: NodeContext, directory: Path) -> None:
        self._context = context
        self._known = _saved_topology(context.vfs, directory)
        """The last view that passed."""
        self._revision = max(self._known.revision, context.fences.revision)
        self._disputed: set[int] = set()
        """While the store is outdated: the shards that showed it."""
        self._started = False
        self._unregistered = asyncio.Event()
        self._news: MetaTxn | None = None
        """What the last view lacks of the history before its rebuild."""
        self._has_news = asyncio.Event()

    @property
    def known(self) -> Topology:
        """The last view that passed, or else the saved one."""
        return self._known

    def offer(self, topology: Topology) -> None:
        """Publish a view from the store, unless it is outdated: a running node then continues with the one it has.

        Raises StoreMismatch if the first view is outdated, or if a later start of this node is registered.
        """
        if not self._is_registered(topology):
            self._unregistered.set()
            return
        self._news = rebuilding.news_txn(topology, self._known, self._context.me().name)
        if self._news is not None:
            self._has_news.set()
            return
        views, problem = self._context.views, lost_change(self._known, topology)
        if problem and not views.outdated:
            self._disputed = disputed_shards(self._known, topology)
        if views.outdated and stays_outdated(self._known, topology, self._disputed):
            problem = problem or views.outdated
        if self._known.cluster is None and topology.revision < self._revision:  # there is nothing else to compare
            problem = f"It is at revision {topology.revision}, and this node has seen {self._revision}."
        if problem and not self._started:
            raise refusal(StoreMismatch, f"The metadata store is outdated. {problem}", OUTDATED_HINT)
        if problem and problem != views.outdated:
            log.error("metadata_outdated reason=%r hint=%r", problem, OUTDATED_HINT.text)
        views.outdated = problem
        if problem:
            return
        if topology.revision <= self._revision:
            self._context.fences.revision = topology.revision
            views.start_over(topology)
        else:
            views.publish(topology)
        self._known, self._revision, self._started = topology, topology.revision, True

    def _is_registered(self, topology: Topology) -> bool:
        me = self._context.me()
        registered = topology.nodes.get(me.name)
        if registered is not None and registered.incarnation > me.incarnation:
            raise StoreMismatch(
                f"A later start ({registered.incarnation}) of node {me.name} is registered; this is "
                f"start {me.incarnation}."
            )
        return registered is not None and registered.incarnation == me.incarnation

    async def keep_registered(self, register: Callable[[], Awaitable[None]]) -> None:
        """Call `register` whenever the store has lost the registration of this start. Runs until cancelled."""
        while True:
            await self._unregistered.wait()
            self._unregistered.clear()
            await register()

    async def send_news(self, meta: MetaClient) -> None:
        """Send the news of this node. The next view shows whether there is more. Runs until cancelled."""
        backoff = Backoff()
        while True:
            await self._has_news.wait()
            self._has_news.clear()
            if (txn := self._news) is None:
                continue
            try:
                reply = await meta.txn(txn.compares, txn.puts, timeout_s=TXN_TIMEOUT_S)
                log.info("news_sent documents=%d applied=%s", len(txn.puts), reply.applied)
            except ShardKVError as error:
                log.warning("news_delayed reason=%r", error.message)
                await backoff.pause()
                self._has_news.set()


def _saved_topology(vfs: Vfs, directory: Path) -> Topology:
    try:
        saved = read_topology(directory, vfs)
        return Topology() if saved is None else saved.view()
    except (msgspec.MsgspecError, ValueError, StorageError) as error:
        log.warning("saved_topology_unreadable reason=%r", str(error))
        return Topology()
