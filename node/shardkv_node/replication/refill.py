"""`Refill`: gets snapshots for the learners of a node, and installs them (P11). The log supplies the rest.

Invariant: the checkpoint of a snapshot is synced before its tablet exists. One manifest edit then creates the tablet
and drops the old one, so after a crash the node has one of them, with its position.
"""

import asyncio
import logging
import os
from contextlib import nullcontext, suppress
from functools import partial
from time import monotonic
from typing import Any

from shardkv.base.rates import RecentRate
from shardkv.control.shards.node_steps import owned_label
from shardkv.control.shards.replicas import copies_of, intact_members
from shardkv.errors import (
    DeadlineExceeded,
    DiskFull,
    OutcomeUnknown,
    ShardKVError,
    ShardUnavailable,
    StorageError,
    UnavailableError,
)
from shardkv.topology.view import DEFAULT_SETTINGS, Topology
from shardkv.transport.channel import Channel
from shardkv.transport.loop import Backoff, Tasks
from shardkv.wire.hello import Identity
from shardkv_node.engine.transfer.staging import StagingImport
from shardkv_node.replication.core.replicator import Replicator
from shardkv_node.replication.core.state import LocalReplica
from shardkv_node.replication.download import Download
from shardkv_node.replication.log.records import Position
from shardkv_node.replication.log_holds import tablet_disk_bytes
from shardkv_node.replication.tablet_source import SnapshotBegin
from shardkv_node.runtime.failpoints import failpoint
from shardkv_node.runtime.node_context import NodeContext, called_back
from shardkv_node.runtime.pacing import ChangeProgress, Pacing

log = logging.getLogger(__name__)

SNAPSHOTS_AT_ONCE = 2
"""In addition to those of moves, which the controller limits."""
FAILURE_PAUSE_S = 5.0
PAUSE_PER_REPLICA_S = 0.02
"""Added for each replica of the node: on a full disk, all of them keep failing."""

_RETRIED = (UnavailableError, OutcomeUnknown, DeadlineExceeded)


class Refill:
    """The incoming snapshots of one node."""

    def __init__(self, context: NodeContext, core: Replicator) -> None:
        self._context = context
        self._core = core
        self._storage = core.node.storage
        self._running: dict[LocalReplica, asyncio.Task[None]] = {}
        self._turn, self._urgent_turn = asyncio.Semaphore(SNAPSHOTS_AT_ONCE), asyncio.Semaphore(SNAPSHOTS_AT_ONCE)
        self._pacing = Pacing(ChangeProgress("", 0, "ship"), self._rate_bytes_s)
        self._removing = Tasks()
        self.installed = 0
        self._progress: dict[LocalReplica, ChangeProgress] = {}
        """The snapshots outside of moves. Finished ones stay until all are in sync, so that the sum keeps rising."""
        self._rate = RecentRate(monotonic())

    def _rate_bytes_s(self) -> int:
        """All copies share one limit, which is lifted only while none of them needs it."""
        topology = self._context.views.newest
        rates = (refill_rate(topology, replica.document.keyspace) for replica in self._running)
        return next(filter(None, rates), 0)

    def start(self, replica: LocalReplica, pacing: Pacing | None = None) -> asyncio.Task[None]:
        """Fetch a snapshot, unless that is in progress. `pacing`: that of a move; the task then raises its errors."""
        if replica not in self._running:
            fetching = self._fetch(replica, pacing) if pacing else self._fetch_in_turn(replica)
            self._running[replica] = task = asyncio.get_running_loop().create_task(fetching)
            task.add_done_callback(lambda _: self._running.pop(replica))
        return self._running[replica]

    def cancel_obsolete(self) -> None:
        """Stop fetching for replicas that the topology no longer lists."""
        for replica, task in self._running.items():
            if self._core.node.replicas.get(replica.document.id) is not replica:
                task.cancel()

    def status(self) -> dict[str, Any]:
        """Return the fields of the `ReplicationReport` that are about these snapshots."""
        self._forget_ended()
        refills = {each.shard: (each.bytes_done, each.bytes_total) for each in self._progress.values()}
        bytes_done = sum(done for done, _ in refills.values())
        return {"refills": refills, "refill_bytes_s": self._rate.measure(monotonic(), bytes_done)}

    def _forget_ended(self) -> None:
        replicas = self._core.node.replicas
        kept = {each: progress for each, progress in self._progress.items() if replicas.get(progress.shard) is each}
        self._progress = {} if all(each.in_sync and each not in self._running for each in kept) else kept

    async def close(self) -> None:
        for task in self._running.values():
            task.cancel()
        await asyncio.gather(*self._running.values(), return_exceptions=True)
        self._removing.cancel()

    async def _fetch_in_turn(self, replica: LocalReplica) -> None:
        if not any(each in self._running for each in self._progress):
            self._forget_ended()  # those of an earlier repair, if no report was requested since
        if not self._progress:
            self._rate = RecentRate(monotonic())
        self._progress[replica] = ChangeProgress("", replica.document.id, "ship")
        try:
            await self._fetch(replica, self._pacing)
        except ShardKVError as error:
            log.error("snapshot_failed shard=%d reason=%r", replica.document.id, error.message)
            pause_s = FAILURE_PAUSE_S + PAUSE_PER_REPLICA_S * len(self._core.node.replicas)
            await asyncio.sleep(pause_s)  # a heartbeat then starts it again

    async def _fetch(self, replica: LocalReplica, pacing: Pacing) -> None:
        directory = os.path.join(self._context.incoming, f"{replica.document.id}-{os.urandom(4).hex()}")
        backoff = Backoff()
        try:
            while self._core.node.name not in replica.document.isr:
                try:
                    async with self._turn_of(replica) if pacing is self._pacing else nullcontext():
                        await self._attempt(replica, directory, pacing)
                    return
                except _RETRIED as error:
                    log.info("snapshot_interrupted shard=%d reason=%r", replica.document.id, error.message)
                await backoff.pause()
        finally:
            self._removing.start(self._context.after_threads(partial(self._context.vfs.remove_tree, directory)))

    def _turn_of(self, replica: LocalReplica) -> asyncio.Semaphore:
        """A shard that cannot be served without this replica does not wait behind the others."""
        members = intact_members(replica.document, self._context.views.newest.nodes)
        return self._urgent_turn if len(members) < replica.document.min_isr else self._turn

    async def _attempt(self, replica: LocalReplica, directory: str, pacing: Pacing) -> None:
        """Fetch from the primary. If its tables are damaged, try the other members of the ISR."""
        await pacing.wait_unpaused()
        document = replica.document
        try:
            await self._fetch_from(document.node, replica, directory, pacing)
        except DiskFull:
            raise
        except StorageError as error:
            for member in sorted({*document.isr} - {document.node, self._core.node.name}):
                log.warning("snapshot_retried shard=%d source=%s reason=%r", document.id, member, error.message)
                with suppress(ShardKVError):
                    return await self._fetch_from(member, replica, directory, pacing)
            raise

    async def _fetch_from(self, node: str, replica: LocalReplica, directory: str, pacing: Pacing) -> None:
        context, document = self._context, replica.document
        source = context.views.newest.nodes.get(node)
        if source is None or self._core.node.host.refuses(source.name):
            raise ShardUnavailable(f"Node {node} is not running.")
        channel = Channel(
            [source.address], me=context.me, expected=Identity("node", source.name), limits=context.limits
        )
        channel.start()
        progress = self._progress.get(replica) if pacing is self._pacing else None
        download = Download(context, channel, directory, pacing, progress)
        try:
            shift_ms = await download.clock_shift_ms() if copies_of(document) == 1 else 0
            if shift_ms:
                log.warning("clocks_differ source=%s ahead_ms=%d", source.name, -shift_ms)
            found, position = await download.run(SnapshotBegin(document.id, replica.since), shift_ms)
            await self._install(replica, found, position)
        except DiskFull:
            if replica.chain is not None and download.size is not None and not replica.damaged:
                replica.damaged = is_in_the_way(
                    tablet_disk_bytes(context.store, replica.chain.tablet), download.size, download.free_bytes()
                )
            raise
        finally:
            await channel.close()

    async def _install(self, replica: LocalReplica, found: StagingImport, position: Position) -> None:
        store, storage, shard, number = self._context.store, self._storage, replica.document.id, 0

        def install() -> None:
            if self._core.follower.needs_snapshot(replica, position):
                replaced = 0 if replica.chain is None else replica.chain.tablet
                store.incoming.install_snapshot(found, number, owned_label(shard, replica.since), replaced=replaced)
                storage.end(replaced)
                replica.shift_ms = found.shift_ms
                self._core.attach({replica: storage.chains[number]})
                self.installed += 1
                log.info("snapshot_installed shard=%d epoch=%d version=%d", shard, position.epoch, position.version)

        try:
            number = store.tablets.reserve_numbers(2)
            await self._context.manifest_synced()
            storage.begin([(shard, number, position)])
            await called_back(storage.when_durable)
            async with self._context.changing_tablets:
                await self._context.between_groups(install)
        finally:
            if number not in store.tablets.labels and not store.health.poisoned:
                found.abandon()
                storage.end(number)
        failpoint("target.staged")


def is_in_the_way(tablet_bytes: int, snapshot_bytes: int, free_bytes: int) -> bool:
    """Return whether a learner without room for a snapshot should give up its old tablet first (S7)."""
    return snapshot_bytes < tablet_bytes // 2 or snapshot_bytes < free_bytes + tablet_bytes


def refill_rate(topology: Topology, keyspace: str) -> int:
    """Return the bytes per second at which a node may fetch its copies of a keyspace; 0: no limit."""
    settings, document = topology.settings, topology.keyspace_documents.get(keyspace)
    is_chosen = settings.refill_bytes_fixed or settings.refill_bytes_s != DEFAULT_SETTINGS.refill_bytes_s
    is_alone = document is not None and document.restoring is not None and document.restoring.is_alone
    return 0 if is_alone and not is_chosen else settings.refill_bytes_s
