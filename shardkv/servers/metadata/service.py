"""Serves a metadata store to nodes, routers, the launcher and admin clients.

A watch names a revision. It is answered, from this process's view of the store, as soon as the view is newer, or after
its maximum wait. If its revision is newer than the view, the client got it from another process, so the view is updated
first. If even the store is older, the client has followed another store: it is answered at once and must start again
from revision 0.

Invariant: clients never get older data from this process than from any other process of the same store. While the store
is unreachable, watches are rejected instead of delayed, so that clients can switch to another process.
"""

import asyncio
import logging
import os
import uuid
from collections.abc import Callable, Coroutine
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from shardkv.base.log_events import event
from shardkv.base.sizing import SPLIT_NODE_PARTS
from shardkv.base.units import counted
from shardkv.errors import InvalidArgument, MetadataUnavailable, OutcomeUnknown, StoreMismatch, StorePoisoned
from shardkv.limits import DEFAULT_LIMITS, Limits
from shardkv.metrics import ProcessMetrics
from shardkv.servers.metadata.admin_handlers import AdminHandlers
from shardkv.servers.metadata.control_loop import LEADER_KEY, ControlLoop, LeaderElection
from shardkv.servers.metadata.founding import Founding, existing_cluster, sized
from shardkv.servers.metadata.meta_addresses import MetaRegistration
from shardkv.servers.metadata.store import Changes, MetadataLost, MetaStore, StoreSpec, StoreView, open_store
from shardkv.servers.startup import EXIT_FAILED, EXIT_OK, ServerSettings, listen_inside
from shardkv.topology.documents import (
    CLUSTER_KEY,
    CONTROLLER_SETTINGS,
    ClusterDocument,
    ControllerSettings,
    decode_document,
    encode_document,
)
from shardkv.topology.view import Topology
from shardkv.transport.loop import Backoff, Tasks, run_until, until_first
from shardkv.transport.serving.server import Server, handle_each, reply_with, unknown_operation
from shardkv.transport.serving.server_connection import OpenRequest, ServerConnection
from shardkv.transport.serving.systemd import report_start
from shardkv.wire.frames import Call
from shardkv.wire.hello import Identity
from shardkv.wire.messages import (
    MetaCompare,
    MetaEntries,
    MetaEntry,
    MetaPut,
    MetaRead,
    MetaTxn,
    MetaTxnReply,
    MetaWatch,
    Op,
    decode_admin,
)
lazy from shardkv.transport.tls import Tls

log = logging.getLogger(__name__)

WATCH_WAIT_MS_MAX = 60_000
STORE_TIMEOUT_S = 2.0
"""How long a request waits for one read of the store."""
NO_STORE = "Waiting for the metadata store."
REVISION_MAX = 2**63 - 1
CHANGES_TIMEOUT_S = 0.05
"""How long to wait for the newest changes from the store before reading all of it."""
REJECTION_WAIT_S = 0.2
"""How long to wait for the revision of a rejected transaction. If another user of etcd made it, no watch reports it."""


class MetaService:
    """A `Service` over one store. `on_poisoned` is called when the store cannot be written any more."""

    def __init__(
        self,
        store: MetaStore,
        *,
        me: Callable[[], Identity],
        on_poisoned: Callable[[], None],
        limits: Limits = DEFAULT_LIMITS,
        secure_etcd: StoreSpec | None = None,
        data_dir: Path | None = None,
    ) -> None:
        self.data_dir = data_dir
        self.secure_etcd = secure_etcd
        """The place of the store, if it has certificates."""
        self.limits = limits
        self.store = store
        self.me = me
        self._on_poisoned = on_poisoned
        self._watches: dict[asyncio.Future[None], ServerConnection] = {}
        """Waiting watches: a future that ends the wait, and the connection."""
        self._tasks = Tasks()
        self._catch_up_task: asyncio.Task[int] | None = None
        self._unreachable: MetadataUnavailable | None = None
        """Why the store is unreachable now."""
        self._replaced = asyncio.Event()
        """Set when the view has gone back, so that the store must be followed from there."""
        self.view = StoreView()
        self.view.observe(self._wake)
        self._admin = AdminHandlers(self)
        self.txns = 0
        self.metrics: Callable[[], ProcessMetrics] | None = None
        """Returns the measurements of the server that runs this service."""

    @property
    def topology(self) -> Topology:
        return self.view.topology

    async def follow(self) -> None:
        """Keep the view up to date, until cancelled. Raises StorageError, ClusterMismatch."""
        backoff = Backoff()
        while True:
            try:
                self._replaced.clear()
                await until_first(
                    self.store.follow(max(self.view.revision, 0), self._on_changes), self._replaced.wait()
                )
            except MetadataUnavailable as error:
                if type(self._unreachable) is not type(error):
                    log.warning("store_disconnected reason=%r", error.message)
                    backoff = Backoff()
                self._unreachable = error
                self._wake(error)
                await backoff.pause()

    def _on_changes(self, changes: Changes) -> None:
        if changes.whole or any(entry.key == CLUSTER_KEY for entry in changes.entries):
            self._check_cluster(changes.entries)
        self._unreachable = None
        self.view.take(changes)
        if changes.whole and changes.revision < self.view.revision:  # restored, or overtaken by another read
            self._tasks.start(self._reach(REVISION_MAX, wait_s=0))

    def _check_cluster(self, entries: list[MetaEntry]) -> None:
        """Raise MetadataLost unless the entries include the document of the cluster that the view has."""
        known = self.topology.cluster
        found = Topology().with_entries(0, [(each.key, each.value) for each in entries if each.key == CLUSTER_KEY])
        if known is not None and (found.cluster is None or found.cluster.cluster_id != known.cluster_id):
            raise MetadataLost(
                f"{self.store.label} was emptied: it has lost the metadata of this cluster. Restore a current backup, "
                "or stop the cluster and run `shardkv meta rebuild DIR`; see docs/store-tools.md."
            )

    async def _reach(self, revision: int, *, wait_s: float) -> None:
        """Read the store unless the view reaches `revision` by itself."""
        with suppress(MetadataUnavailable):
            if not await self.view.reached(revision, timeout_s=wait_s):
                await self.catch_up()

    async def apply(self, txn: MetaTxn) -> MetaTxnReply:
        """Apply a transaction. Raises OutcomeUnknown, MetadataUnavailable, InvalidArgument, StorageError."""
        try:
            Topology().with_entries(0, [(put.key, put.value) for put in txn.puts])
        except (msgspec.MsgspecError, ValueError) as error:  # no process of the cluster could read it
            raise InvalidArgument(f"The transaction contains an invalid document: {error}.") from error
        if isinstance(self._unreachable, MetadataLost):
            raise self._unreachable
        self.txns += 1
        try:
            reply = await self.store.txn(txn.compares, txn.puts)
        except StorePoisoned:
            self._on_poisoned()
            raise
        if not reply.applied:  # the sender waits for a view of this revision
            self._tasks.start(self._reach(reply.revision, wait_s=REJECTION_WAIT_S))
        return reply

    def close(self) -> None:
        """Answer all waiting watches from the current view, and stop polling nodes."""
        self._admin.close()
        self._wake()

    # Service

    def handle(self, batch: list[OpenRequest]) -> None:
        handle_each(batch, self._on_call)

    def _on_call(self, opened: OpenRequest, request: Call) -> None:
        match request.op:
            case Op.META_READ:
                prefix = MetaRead.decode(request.payload).prefix
                self._reply_later(opened, self.store.read(prefix))
            case Op.META_TXN:
                self._reply_later(opened, self.apply(MetaTxn.decode(request.payload)))
            case Op.META_WATCH:
                self._reply_later(opened, self._watch(opened.connection, MetaWatch.decode(request.payload)))
            case Op.META_ADMIN:
                self._reply_later(opened, self._admin.handle(decode_admin(request.payload), opened.deadline))
            case Op.METRICS if self.metrics is not None:
                opened.reply(self.metrics())
            case Op.STATUS:
                opened.reply(self.status())
            case _:
                raise unknown_operation(request.op)

    def on_closed(self, connection: ServerConnection) -> None:
        for woken, watching in self._watches.items():
            if watching is connection:
                woken.cancel()

    def _reply_later(self, opened: OpenRequest, answer: Coroutine[Any, Any, Any]) -> None:
        self._tasks.start(reply_with(opened, answer))

    def unready(self) -> str:
        """Return why this service is not ready, or "" if it is."""
        return "" if self._unreachable is None else NO_STORE

    def status(self) -> dict[str, Any]:
        """Return the status of this process, for operators and for the launcher."""
        me, leader = self.me(), self.view.get(LEADER_KEY)
        return {
            "role": me.role,
            "name": me.name,
            "cluster_id": me.cluster_id,
            "pid": os.getpid(),
            "store": self.store.label,
            "store_reached": self._unreachable is None,
            "leader": msgspec.msgpack.decode(leader.value) if leader is not None and leader.value else None,
            "revision": self.view.revision,
            "transactions": self.txns,
            "watches": len(self._watches),
            "nodes": {name: msgspec.structs.asdict(node) for name, node in self.topology.nodes.items()},
            "routers": {name: msgspec.structs.asdict(router) for name, router in self.topology.routers.items()},
            "keyspaces": {
                name: {
                    "partition": view.partition,
                    "shards": len(view.shards),
                    "replicas": self.topology.keyspace_documents[name].replicas,
                }
                for name, view in self.topology.keyspaces.items()
            },
        }

    # Watches

    async def _watch(self, connection: ServerConnection, request: MetaWatch) -> MetaEntries:
        """Return what is newer than the revision of the request. If there is nothing, wait for it, up to `wait_ms`."""
        if self._unreachable is not None:
            raise self._unreachable
        since = min(request.since, REVISION_MAX)
        if not since:  # the client may have seen newer data at another process
            await self.catch_up()
        if since > self.view.revision and (revision := await self.catch_up()) < since:
            return MetaEntries(revision, [])
        if since == self.view.revision:
            woken = asyncio.get_running_loop().create_future()
            self._watches[woken] = connection
            try:
                async with asyncio.timeout(min(max(request.wait_ms, 0), WATCH_WAIT_MS_MAX) / 1000):
                    await woken
            except TimeoutError:
                pass
            finally:
                self._watches.pop(woken, None)
        return self.view.since(since)

    def _wake(self, error: MetadataUnavailable | None = None) -> None:
        """Answer all waiting watches, with `error` or from the current view."""
        for woken in self._watches:
            if not woken.done():
                woken.set_exception(error) if error else woken.set_result(None)

    async def catch_up(self) -> int:
        """Bring the view up to all changes from before this call, and return the store's revision.

        Concurrent callers share the next read. Raises MetadataUnavailable.
        """
        if self._catch_up_task is not None and not self._catch_up_task.done():
            await self._wait_for_read(self._catch_up_task)  # it may have started before the newest change
        if self._catch_up_task is None or self._catch_up_task.done():
            self._catch_up_task = asyncio.get_running_loop().create_task(self._read_newest())
            # Its callers may all have given up by the time it fails.
            self._catch_up_task.add_done_callback(lambda task: task.cancelled() or task.exception())
        return await self._wait_for_read(self._catch_up_task)

    async def _wait_for_read(self, read: asyncio.Task[int]) -> int:
        try:
            async with asyncio.timeout(STORE_TIMEOUT_S):
                return await asyncio.shield(read)
        except TimeoutError:
            raise MetadataUnavailable(f"{self.store.label} did not answer within {STORE_TIMEOUT_S:g} s.") from None

    async def _read_newest(self) -> int:
        seen = self.view.revision
        cluster = await self.store.read(CLUSTER_KEY)
        self._check_cluster(cluster.entries)
        newest = cluster.revision
        if seen <= newest and await self.view.reached(newest, timeout_s=CHANGES_TIMEOUT_S):
            return newest
        snapshot = await self.store.read("")
        changes = Changes(snapshot.revision, snapshot.entries, whole=True, deletes_since=snapshot.revision)
        self._check_cluster(snapshot.entries)
        if snapshot.revision < seen:
            log.warning("store_restored revision=%d seen=%d", snapshot.revision, seen)
            self.view.replace(changes)
            self._replaced.set()
        else:
            self.view.take(changes)
        return snapshot.revision


DRAIN_GRACE_S = 2.0


class MetaSettings(ServerSettings, frozen=True, kw_only=True):
    """Settings of a metadata process. `initial`: the partitioning and shards of a new cluster; an existing one
    must match them. Its cluster_id is ignored."""

    store: StoreSpec
    data_dir: Path | None
    initial: ClusterDocument
    defaults: tuple[str, ...] = ()
    """The fields of `initial` that no option names. An existing cluster may have any value in them."""
    lease_s: float
    etcd_zones: dict[str, str] = {}
    by_host_up: bool = False
    founding: Founding | None = None
    existing: bool = False
    """Whether to wait for a cluster of any shape, instead of creating `initial`."""
    switches: dict[str, bool] = {}
    """The settings of a new cluster that the configuration has, such as `read_leases`."""


async def run_meta(options: MetaSettings, stop: asyncio.Event) -> int:
    """Run a metadata process until `stop` is set, and return its exit code. Waits for a store that is unreachable."""
    async with open_store(options.store, options.data_dir) as store:
        if options.existing:
            opening = existing_cluster(store)
        else:
            opening = open_cluster(
                store, options.initial, options.founding, defaults=options.defaults, **options.switches
            )
        cluster = await until_first(opening, stop.wait(), report_start(lambda: NO_STORE))
        if isinstance(cluster, ClusterDocument):
            return await _serve_cluster(store, cluster, options, stop)
    return EXIT_OK


async def _serve_cluster(store: MetaStore, cluster: ClusterDocument, options: MetaSettings, stop: asyncio.Event) -> int:
    identity = Identity("meta", options.name, cluster.cluster_id, secret=options.secret, tls=options.tls)
    poisoned = asyncio.Event()

    def on_poisoned() -> None:
        poisoned.set()
        stop.set()

    etcd = options.store if isinstance(options.store, StoreSpec) and options.store.tls_files else None
    service = MetaService(
        store,
        me=lambda: identity,
        on_poisoned=on_poisoned,
        limits=options.limits,
        secure_etcd=etcd,
        data_dir=options.data_dir,
    )
    server = Server(
        service,
        me=lambda: identity,
        limits=options.limits,
        requires_users=options.requires_users,
        serves_all_accounts=options.serves_all_accounts,
    )
    server.reserved_connections = options.reserved_connections
    service.metrics = lambda: server.meter.report(len(server.connections), {"transactions": service.txns})
    server.guard.allows_anonymous = options.allows_anonymous
    if etcd is not None and etcd.tls_files is not None:
        server.guard.etcd_tls = Tls(*etcd.tls_files)
    server.service_unready = service.unready
    listing = MetaRegistration(store, options.name)

    async def listen() -> None:
        await service.view.reached(0)
        for name, is_on in options.switches.items():
            if (setting := getattr(service.topology.settings, name)) != is_on:
                hint = "The configuration applies only to a new cluster. Use `shardkv cluster settings`."
                log.warning(event(f"{name}_differ", setting=setting, hint=hint))
        address = await listen_inside(server, options.bind, options.port, options.advertise, options.socket)
        revision = service.view.revision
        log.info(event("meta_serving", address=address, cluster=cluster.cluster_id, revision=revision))
        await listing.register(address, zone=options.zone, etcd_zones=options.etcd_zones, by_host_up=options.by_host_up)
        await lead(store, service, options.lease_s, name=options.name, address=address)

    await run_until(stop, service.follow(), listen(), report_start(server.unready))
    if options.socket is not None:  # it has a launcher; others stay listed until forgotten
        await listing.remove()
    service.close()
    await server.drain(grace_s=DRAIN_GRACE_S)
    log.info(event("meta_stopped", revision=service.view.revision, poisoned=poisoned.is_set()))
    return EXIT_FAILED if poisoned.is_set() else EXIT_OK


async def lead(store: MetaStore, service: MetaService, lease_s: float, *, name: str, address: str) -> None:
    """Take part in the leader election and control the cluster while elected. Raises StorageError."""
    document = msgspec.msgpack.encode({"name": name, "address": address, "pid": os.getpid()})
    control = ControlLoop(store, service.view, me=service.me)
    await LeaderElection(store, service.view, document, lease_s=lease_s).run(control.run)


async def open_cluster(
    store: MetaStore,
    requested: ClusterDocument,
    founding: Founding | None = None,
    *,
    defaults: tuple[str, ...] = (),
    **switches: bool,
) -> ClusterDocument:
    """Return the document of the cluster, and create it at the first start. Waits until the store is reachable.

    Raises StoreMismatch if it was created with another shape than `requested`. `defaults`: see `MetaSettings`.
    """
    backoff = Backoff()
    created = msgspec.structs.replace(requested, cluster_id=str(uuid.uuid4()))
    while True:
        try:
            entry = await store.get(CLUSTER_KEY)
            if entry is not None and entry.value is not None:
                existing = decode_document(CLUSTER_KEY, entry.value)
                assert isinstance(existing, ClusterDocument)
                created = msgspec.structs.replace(created, **{name: getattr(existing, name) for name in defaults})
                if founding is None or not founding.sizes_shards:
                    _check_shape(existing, created)
                return existing
            settings = ControllerSettings(auto_balance=True, split_node_parts=SPLIT_NODE_PARTS)
            settings = msgspec.structs.replace(settings, **switches)
            puts: list[MetaPut] = []
            if founding is not None:
                if (complete := await sized(store, founding, created)) is None:
                    await backoff.pause()
                    continue
                created, puts = complete
                settings = msgspec.structs.replace(settings, replace_on_same_host=False)
            puts += [
                MetaPut(CLUSTER_KEY, encode_document(created)),
                MetaPut(CONTROLLER_SETTINGS, encode_document(settings)),
            ]
            if (await store.txn([MetaCompare(CLUSTER_KEY, 0)], puts)).applied:
                log.info(
                    event(
                        "cluster_created",
                        cluster=created.cluster_id,
                        partition=created.partition,
                        shards=created.shards,
                    )
                )
                return created
        except (MetadataUnavailable, OutcomeUnknown) as error:
            log.warning(event("store_unreachable", store=store.label, reason=error.message))
            await backoff.pause()


def _check_shape(existing: ClusterDocument, requested: ClusterDocument) -> None:
    """Raise StoreMismatch if the requested shape differs from the one that the cluster was created with.

    What has become of the default keyspace since does not count, so that units and files stay valid.
    """
    if existing.nodes_wanted != requested.nodes_wanted:  # it matters only until shards are placed
        log.info(event("nodes_option_ignored", requested=requested.nodes_wanted, created_with=existing.nodes_wanted))
    if requested.replicas not in (1, existing.replicas, existing.first_replicas):
        raise StoreMismatch(
            f"This cluster was created with replicas = {existing.first_replicas or existing.replicas}, but "
            f"{requested.replicas} are requested.",
            hint=f"Omit the option, and use `shardkv cluster set-replicas {requested.replicas}`.",
        )
    existing_shape, requested_shape = _shape(existing), _shape(requested)
    if existing_shape != requested_shape:
        raise StoreMismatch(
            f"This cluster was created with {existing_shape}, but {requested_shape} is requested; "
            "these options apply only to a new cluster.",
            hint="Omit these options, or use another data directory.",
        )


def _shape(document: ClusterDocument) -> str:
    split_keys = f" split at {', '.join(repr(key.decode(errors='replace')) for key in document.split_at)}"
    return f"{document.partition}, {counted(document.shards, 'shard')}{split_keys if document.split_at else ''}"
