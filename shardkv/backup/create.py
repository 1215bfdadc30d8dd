"""Takes a backup: a barrier, then the dumps and the new tables of all nodes in parallel, then the manifest.

Invariant: a table is never deleted here, and is replaced only by a checked copy of itself.
"""

import hashlib
import itertools
import time
from collections import ChainMap, Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from math import inf

import google_crc32c
import msgspec

from shardkv.backup.caches import Clients, mark_caches
from shardkv.backup.cluster import PAUSE_MAX_S, RETRIED, Cluster, NodeLink
from shardkv.backup.consistent_snapshot import (
    BarrierBudget,
    ConsistentSnapshot,
    PinnedNode,
    caches_of,
    check_chosen,
    existing_keyspaces,
    prepare,
    take_snapshot_patiently,
)
from shardkv.backup.followers import Followers
from shardkv.backup.location import format, records
from shardkv.backup.location.format import Manifest, SavedFile, SavedKeyspace, SavedShard
from shardkv.backup.location.key_file import KeyedLocation
from shardkv.backup.location.new_location import check_if_new, concerns_about, give_to_services
from shardkv.backup.location.objects import Outage, UploadInterrupted
from shardkv.backup.location.repository import Location, Repository, describe, open_objects, unless_outage
from shardkv.backup.results import Backup, Progress
from shardkv.backup.transfer import Transfer
from shardkv.base.names import check_name
from shardkv.client.core.retries import overload_pause_s
from shardkv.control.commands.losses import losses_of
from shardkv.errors import InvalidArgument, Overloaded, ShardKVError, StorageError, StoreLocked
from shardkv.topology.start_history import all_starts, kinship, starts_to_store
from shardkv.topology.view import Topology
from shardkv.wire.backup import DUMP, BackupPiece, BackupRead, BackupShard, PinnedShard
from shardkv.wire.messages import Op

SNAPSHOTS_WITHOUT_PROGRESS_MAX = 5
"""If the copy fails, the backup starts over with a new barrier, and keeps the tables that it has. It gives up only
after this many barriers in a row that have brought no replica closer to being complete than it has been before."""


class _DamagedSource(StorageError):
    """A node cannot deliver a table intact."""

    def __init__(self, node: str, shard: int, name: str, reason: str) -> None:
        super().__init__(
            f"File {name} of shard {shard} on node {node} is unusable, and no other replica took over. {reason}",
            hint="See `shardkv cluster status`. To check the node, stop it and run `shardkv store verify DIR`.",
        )
        self.node, self.shard = node, shard


def checked_keyspaces(keyspaces: Iterable[str] | None) -> frozenset[str] | None:
    """Check the argument that chooses keyspaces. None: all."""
    if keyspaces is None:
        return None
    names = [keyspaces] if isinstance(keyspaces, str) else list(keyspaces)
    if not names:
        raise InvalidArgument("The list of keyspaces is empty.", hint="Pass None for all keyspaces.")
    return frozenset(check_name(name, "keyspace") for name in names)


def create(
    cluster: Cluster,
    location: Location,
    *,
    full: bool,
    keyspaces: Collection[str] | None = None,
    for_series: str = "",
    is_interim: bool = False,
    client: Clients | None = None,
) -> Backup:
    """`keyspaces`: None for all. `for_series`: the id that `follow` wants. If that is taken, it gets a higher one.

    `client`: to search the caches with. `follow` does that itself. If that fails, it saves the other keyspaces before
    it raises the error.
    """
    warnings: list[str] = []
    on_progress = cluster.on_progress

    def report(progress: Progress) -> None:
        warnings.extend(filter(None, [progress.warning]))
        on_progress(progress)

    cluster = replace(cluster, on_progress=report)
    objects = open_objects(location, report)
    topology = cluster.topology()  # leave no trace if there is no cluster, or no permission
    check_if_new(location, objects)
    failures: list[ShardKVError] = []
    if client is not None and mark_caches(cluster, client, topology, keyspaces, None if keyspaces else failures):
        topology = cluster.topology()
    check_chosen(topology, keyspaces)
    concerns = concerns_about(location)  # before the lock creates the directory
    concerns += give_to_services(location, cluster.secret_file)
    with objects.locked() as check_lock:
        repository = Repository(objects)
        if not repository.sizes and not repository.ids:
            kind = "encrypted backup location" if isinstance(location, KeyedLocation) else "backup location"
            report(Progress("preparing", notice=f"Starting a new {kind} in {objects.location}."))
            for concern in [*concerns, *objects.try_server()]:
                report(Progress("preparing", warning=concern))
        is_free = for_series and format.number_of(for_series) > repository.last_number
        id = for_series if is_free else format.new_id(repository.last_number + 1)
        hint = "Repeat the command. Without --full, it reuses the files that were copied."
        cluster.limit.leaves(f"Backup {id} is incomplete. The earlier ones are unchanged.", hint)
        run = _BackupRun(cluster, repository, check_lock, id, full=full)
        if warning := _other_history(run.earlier, topology, objects.location):
            report(Progress("preparing", warning=warning))
        manifest = run.run(keyspaces, by_follow=bool(for_series), is_interim=is_interim)
    if not manifest.omitted:  # else it would hide how old the backups of the others are
        with suppress(*RETRIED, StorageError):  # the backup is complete; only its reported age stays too high
            cluster.change("backup_done", id=manifest.id, taken_ms=manifest.taken_ms)
    for error in failures:
        error.message = f"Backup {manifest.id} has the other keyspaces. {error.message}"
        raise error
    return msgspec.structs.replace(describe(manifest, []), warnings=warnings)


def _other_history(earlier: list[Manifest], topology: Topology, where: str) -> str:
    """Return a warning if the last backup with this cluster's id is that of a copy."""
    own = [each for each in earlier if topology.cluster is not None and each.cluster_id == topology.cluster.cluster_id]
    if not own or kinship(own[-1].starts, all_starts(topology)) != "forked":
        return ""
    return (
        f"Backup {own[-1].id} in {where} has this cluster's id, but another history: one of the two is a clone, or "
        "this cluster was put back to a snapshot. A clone needs a location of its own, or `restore` and `prune` take "
        "its backups for those of the original."
    )


class _BackupRun:
    def __init__(
        self, cluster: Cluster, repository: Repository, check_lock: Callable[[], None], id: str, *, full: bool
    ) -> None:
        self._cluster = cluster
        self._repository = repository
        self._objects = repository.objects
        self._check_lock = check_lock
        self._id = id
        self.earlier = sorted(repository.readable_manifests().values(), key=lambda each: format.number_of(each.id))
        saved = {name: file for each in self.earlier for name, file in each.files.items()}
        self._shared = {} if full else {name: file for name, file in saved.items() if not repository.known_error(file)}
        """The files of earlier backups that nothing speaks against."""
        self._candidates = {} if full else repository.sizes
        self._checked: dict[str, SavedFile] = {}
        """The files that this run has written, or has compared with the node's."""
        self._written: dict[str, int] = {}
        self._followers = Followers(cluster, lambda: {*self._shared, *self._candidates, *self._checked})
        self._least_missing: dict[tuple[str, int], int] = {}
        """By store and shard: the fewest bytes that were left to copy. New tables alone are no progress: while one
        shard always fails, those of the others would keep the backup running forever."""
        self._snapshots_without_progress = 0

    def run(self, keyspaces: Collection[str] | None, *, by_follow: bool, is_interim: bool) -> Manifest:
        objects, opened = self._objects, format.record_of(self._id, format.OPEN)
        records.open_backup(self._repository, self._id, self._cluster.on_progress)
        try:
            manifest = msgspec.structs.replace(self._copy(keyspaces), by_follow=by_follow, is_interim=is_interim)
            data = format.encode_manifest(manifest)
            if len(data) > format.MANIFEST_BYTES_MAX:
                raise StorageError(f"The manifest of {len(manifest.files):,} files is too large to be restored.")
            self._check_lock()
        except StoreLocked:
            with suppress(StorageError):  # the new holder may have pruned this run while it still wrote tables
                objects.write(opened, [])
            raise
        except Outage:
            raise
        except Exception:
            with suppress(StorageError):
                self._tidy_up()
            raise
        self._cluster.limit.lift()
        objects.write(format.name_in(self._id, format.MANIFEST), [data])
        self._check_lock()
        objects.write(format.record_of(self._id, format.COMPLETE), [])
        if self._written.keys() <= manifest.files.keys():
            with suppress(StorageError):  # left for `prune`
                objects.delete([opened])
        return manifest

    def _tidy_up(self) -> None:
        """Delete what the next run cannot use. Without a table, that is every trace of this one."""
        self._check_lock()
        self._objects.delete([name for name in self._written if not name.startswith(format.TABLES)])
        if not any(name.startswith(format.TABLES) for name in self._written):
            self._objects.delete([format.name_in(self._id, format.STARTED)])
            self._objects.delete([format.record_of(self._id, format.OPEN)])

    def _copy(self, keyspaces: Collection[str] | None) -> Manifest:
        cluster, followers = self._cluster, self._followers
        with suppress(*RETRIED):
            prepare(cluster, keyspaces, followers)
        cluster.on_progress(Progress("pinning"))
        take_snapshot = partial(
            take_snapshot_patiently,
            cluster,
            keyspaces,
            BarrierBudget(),
            cluster.timeout_s,
            followers=followers,
            on_failure=self._report,
        )
        while True:
            try:
                with closing(take_snapshot()) as snapshot:
                    followers.failures.clear()
                    self._snapshots_without_progress += 1
                    try:
                        manifest = self._copy_snapshot(snapshot)
                        if (error := self._lost_file(manifest)) is None:
                            return manifest
                    except (*RETRIED, UploadInterrupted) as failure:
                        error = failure
            except _DamagedSource as damage:
                if (damage.node, damage.shard) in followers.damaged or not self._wait_for_other_primary(damage):
                    raise
                self._snapshots_without_progress = 0  # each shard of a bad disk may need a barrier
                followers.damaged.add((damage.node, damage.shard))
                continue
            if isinstance(error, Overloaded):
                self._snapshots_without_progress = 0
                time.sleep(overload_pause_s(error))
            elif self._snapshots_without_progress >= SNAPSHOTS_WITHOUT_PROGRESS_MAX:
                raise error
            self._report(error)

    def _report(self, error: ShardKVError) -> None:
        self._cluster.on_progress(Progress("pinning", problem=error.message))

    def _wait_for_other_primary(self, damage: _DamagedSource) -> bool:
        """A node that has noticed damage hands the shard over. Return whether it did."""
        end = time.monotonic() + self._cluster.timeout_s
        while (shard := self._cluster.topology().shards.get(damage.shard)) and shard.node == damage.node:
            if len(shard.isr) < 2 or time.monotonic() > end:
                return False
            self._cluster.on_progress(Progress("pinning"))
            time.sleep(PAUSE_MAX_S / 4)
        warning = (
            f"Node {damage.node} has a damaged table of shard {damage.shard}. Another replica is backed up instead."
        )
        self._cluster.on_progress(Progress("pinning", warning=warning))
        return True

    def _lost_file(self, manifest: Manifest) -> ShardKVError | None:
        """Check for files that were lost, or found damaged, during the copy. The next barrier copies them.

        A mark beside a file that this run has checked is about its predecessor.
        """
        now = Repository(self._objects)
        suspects = [file for name, file in manifest.files.items() if name not in self._checked or now.problem_of(file)]
        errors = {file.name: error for file in suspects if (error := now.known_error(file))}
        for name in errors:
            self._shared.pop(name, None)
            self._checked.pop(name, None)
            self._candidates = {}
        self._repository.marks |= now.marks
        return next(iter(errors.values()), None)

    def _copy_snapshot(self, snapshot: ConsistentSnapshot) -> Manifest:
        transfer, topology = (
            Transfer("copying", self._cluster.on_progress, self._cluster.rate_bytes_s),
            snapshot.topology,
        )
        saved: dict[int, SavedShard] = {}
        failures: list[ShardKVError] = []

        def copy(node: PinnedNode) -> None:
            try:
                with closing(node.link):
                    self._copy_node(node, transfer, saved, failures)
            except RETRIED as error:
                failures.append(error)

        transfer.run([partial(copy, node) for node in snapshot.nodes])
        if failures:
            raise failures[0]
        keyspaces = []
        for name in snapshot.keyspaces:
            view = topology.keyspaces[name]
            document, shards = topology.keyspace_documents[name], [saved[shard.id] for shard in view.shards]
            keyspaces.append(
                SavedKeyspace(
                    name,
                    view.partition,
                    document.shards,
                    document.replicas,
                    shards,
                    first_id=document.first_id,
                    losses=losses_of(topology, name),
                    limit=document.limit,
                )
            )
        return Manifest(
            id=self._id,
            cluster_id=topology.cluster.cluster_id if topology.cluster is not None else "",
            taken_ms=snapshot.taken_ms,
            term=snapshot.term,
            keyspaces=keyspaces,
            documents=snapshot.documents,
            copied_bytes=sum(self._written.values()),
            pause_ms=snapshot.pause_ms,
            omitted=[name for name in existing_keyspaces(topology) if name not in snapshot.keyspaces],
            caches=caches_of(topology),
            starts=starts_to_store(topology),
        )

    def _copy_node(
        self, node: PinnedNode, transfer: Transfer, saved: dict[int, SavedShard], failures: list[ShardKVError]
    ) -> None:
        """Copy the dumps first, because they hold memory on the node.

        After one of the `failures` of other nodes, stop only between two tables. Restarts may follow each other faster
        than a table is copied.
        """
        link, prefix = node.link, format.table_prefix(node.pinned.store_id)
        known = ChainMap(self._checked, self._shared)
        transfer.keep_alive.append(link.keep_alive)
        pins = {each.id: PinnedShard.decode(link.call(Op.BACKUP_SHARD, BackupShard(each.id))) for each in node.shards}
        tables = {name: (shard, size) for shard, pin in pins.items() for name, size in pin.tables.items()}
        missing = {name: found for name, found in tables.items() if prefix + name not in known}
        transfer.expect(sum(size for _, size in missing.values()))
        dumps = {shard: self._copy_dump(link, shard, transfer) for shard in pins}
        missing_bytes = Counter[int]()
        for number, size in missing.values():
            missing_bytes[number] += size
        for name, (number, size) in missing.items():
            if not self._adopt(link, BackupRead(number, name, size), prefix + name, transfer):
                self._write(prefix + name, self._fetch(link, number, name, transfer))
            self._repository.unmark(prefix + name)
            missing_bytes[number] -= size
            if missing_bytes[number] < self._least_missing.get((prefix, number), inf):
                self._least_missing[prefix, number] = missing_bytes[number]
                self._snapshots_without_progress = 0
            if failures:
                return
        for shard in node.shards:
            files = [known[prefix + name] for name in pins[shard.id].tables]
            saved[shard.id] = SavedShard(shard.start, shard.stop, pins[shard.id].layout, files, dumps[shard.id])

    def _adopt(self, link: NodeLink, end: BackupRead, name: str, transfer: Transfer) -> bool:
        """Use a table that is in the location, but in no manifest, if it matches the checksum that the node has."""
        marks = self._repository.marks
        if self._candidates.get(name) != end.offset or name + format.DAMAGED in marks or name + format.UNREAD in marks:
            return False
        link.send(Op.BACKUP_READ, end)
        expected = _receive(link, end.shard, end.name).crc32c
        digest, crc32c, size = hashlib.sha256(), 0, 0
        with unless_outage():
            for chunk in self._objects.read(name):
                digest.update(chunk)
                crc32c, size = google_crc32c.extend(crc32c, chunk), size + len(chunk)
                transfer.count(len(chunk), is_limited=False)
        if (size, crc32c) != (end.offset, expected):
            transfer.expect(size)
            return False
        self._checked[name] = SavedFile(name, size, digest.hexdigest())
        return True

    def _copy_dump(self, link: NodeLink, shard: int, transfer: Transfer) -> SavedFile | None:
        chunks, name = self._fetch(link, shard, DUMP, transfer), format.name_in(self._id, f"{shard}.dump")
        first = next(chunks)
        return self._write(name, itertools.chain([first], chunks)) if first else None

    def _write(self, name: str, chunks: Iterable[bytes]) -> SavedFile:
        self._check_lock()
        self._written.setdefault(name, 0)  # a write that fails may still have arrived
        self._checked[name] = file = self._repository.write(name, chunks)
        self._written[name] = file.size
        return file

    def _fetch(self, link: NodeLink, shard: int, name: str, transfer: Transfer) -> Iterator[bytes]:
        """Yield the pieces of a file, at least one.

        The node reads the next piece while the caller stores this one, unless that may take long: a node closes a
        connection whose replies are not read.
        """
        offset = crc32c = 0
        reads_ahead = not self._objects.may_stall
        while True:
            if not offset or not reads_ahead:
                link.send(Op.BACKUP_READ, BackupRead(shard, name, offset))
            piece = _receive(link, shard, name)
            offset += len(piece.data)
            if name == DUMP:
                transfer.expect(len(piece.data))
            transfer.count(len(piece.data))
            if piece.crc32c is None and reads_ahead:
                link.send(Op.BACKUP_READ, BackupRead(shard, name, offset))
            crc32c = google_crc32c.extend(crc32c, piece.data)
            if piece.crc32c not in (None, crc32c):
                raise _DamagedSource(link.name, shard, name, "It does not match its checksum.")
            yield piece.data
            if piece.crc32c is not None:
                return


def _receive(link: NodeLink, shard: int, name: str) -> BackupPiece:
    try:
        return BackupPiece.decode(link.receive())
    except StorageError as error:
        raise _DamagedSource(link.name, shard, name, error.message) from error
