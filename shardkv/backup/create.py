"""Takes a backup: a cut, then the dumps and the new tables of all nodes in parallel, then the manifest.

Invariant: a file that an earlier backup uses is never deleted, and is replaced only by a checked copy of itself.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from functools import partial

import google_crc32c

from shardkv.backup import format
from shardkv.backup.cluster import RETRIED, Cluster, NodeLink
from shardkv.backup.cut import Cut, PinnedNode, prepare, take_cut
from shardkv.backup.format import Manifest, SavedFile, SavedKeyspace, SavedShard
from shardkv.backup.repository import Location, Repository, describe, open_objects
from shardkv.backup.results import Backup, Progress
from shardkv.backup.transfer import Transfer
from shardkv.errors import ShardKVError, StorageError
from shardkv.wire.backup import DUMP, BackupPiece, BackupRead, BackupShard, PinnedShard
from shardkv.wire.messages import Op

CUTS_MAX = 5
"""If a node fails during the copy, the backup starts over with a new cut, and keeps the tables that it has."""


def create(cluster: Cluster, location: Location, *, full: bool) -> Backup:
    objects = open_objects(location)
    cluster.view()  # leave no trace if there is no cluster, or no permission
    with objects.locked() as check_lock:
        run = _Run(cluster, Repository(objects), full=full)
        try:
            manifest = run.copy()
        except BaseException:
            with suppress(StorageError):
                check_lock()
                objects.delete(run.new_names)
            raise
        check_lock()
        objects.write(format.name_in(manifest.id, format.MANIFEST), [format.encode_manifest(manifest)])
    with suppress(*RETRIED, StorageError):  # the backup is complete; only its reported age stays too high
        cluster.change("backup_done", id=manifest.id, taken_ms=manifest.taken_ms)
    return describe(manifest, [])


def _saved_tables(repository: Repository) -> dict[str, SavedFile]:
    tables: dict[str, SavedFile] = {}
    for id in repository.finished:
        with suppress(StorageError):
            tables |= repository.manifest(id).files
    return {name: file for name, file in tables.items() if not repository.problem_of(file)}


class _Run:
    def __init__(self, cluster: Cluster, repository: Repository, *, full: bool) -> None:
        self._cluster = cluster
        self._repository = repository
        number = 1 + max(map(format.number_of, repository.ids), default=0)
        self._id = f"{number:06d}-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}"
        self._tables = {} if full else _saved_tables(repository)
        self._written: dict[str, SavedFile] = {}

    @property
    def new_names(self) -> list[str]:
        """The objects that did not exist before."""
        return [name for name in self._written if name not in self._repository.sizes]

    def copy(self) -> Manifest:
        cluster, cuts = self._cluster, 0
        self._write(format.name_in(self._id, format.STARTED), [])
        with suppress(*RETRIED):
            prepare(cluster)
        cluster.on_progress(Progress("pinning"))
        while True:
            cuts += 1
            with closing(cluster.retrying(partial(take_cut, cluster), self._report)) as cut:
                try:
                    return self._copy_cut(cut)
                except RETRIED as error:
                    if cuts == CUTS_MAX:
                        raise
                    self._report(error)

    def _report(self, error: ShardKVError) -> None:
        self._cluster.on_progress(Progress("pinning", problem=error.message))

    def _copy_cut(self, cut: Cut) -> Manifest:
        transfer, topology = Transfer("copying", self._cluster.on_progress, self._cluster.rate_bytes_s), cut.topology
        saved: dict[int, SavedShard] = {}
        transfer.run([partial(self._copy_node, node, transfer, saved) for node in cut.nodes])
        keyspaces = []
        for name, view in sorted(topology.keyspaces.items()):
            document, shards = topology.keyspace_documents[name], [saved[shard.id] for shard in view.shards]
            keyspaces.append(SavedKeyspace(name, view.partition, document.shards, document.replicas, shards))
        return Manifest(
            id=self._id,
            cluster_id=topology.cluster.cluster_id if topology.cluster is not None else "",
            taken_ms=cut.taken_ms,
            term=max((node.pinned.term for node in cut.nodes), default=0),
            keyspaces=keyspaces,
            documents=cut.documents,
            copied_bytes=sum(file.size for file in self._written.values()),
            pause_ms=cut.pause_ms,
        )

    def _copy_node(self, node: PinnedNode, transfer: Transfer, saved: dict[int, SavedShard]) -> None:
        """Copy the dumps first, because they hold memory on the node."""
        link, prefix = node.link, f"{format.TABLES}/{node.pinned.store_id}/"
        pins = {each.id: PinnedShard.decode(link.call(Op.BACKUP_SHARD, BackupShard(each.id))) for each in node.shards}
        tables = {name: (shard, size) for shard, pin in pins.items() for name, size in pin.tables.items()}
        missing = {name: found for name, found in tables.items() if prefix + name not in self._tables}
        transfer.expect(sum(size for _, size in missing.values()))
        dumps = {shard: self._copy_dump(link, shard, transfer) for shard in pins}
        for name, (number, _) in missing.items():
            self._tables[prefix + name] = self._write(prefix + name, _fetch(link, number, name, transfer))
        link.close()
        for shard in node.shards:
            files = [self._tables[prefix + name] for name in pins[shard.id].tables]
            saved[shard.id] = SavedShard(shard.start, shard.stop, pins[shard.id].layout, files, dumps[shard.id])

    def _copy_dump(self, link: NodeLink, shard: int, transfer: Transfer) -> SavedFile | None:
        chunks, name = _fetch(link, shard, DUMP, transfer), format.name_in(self._id, f"{shard}.dump")
        first = next(chunks)
        return self._write(name, itertools.chain([first], chunks)) if first else None

    def _write(self, name: str, chunks: Iterable[bytes]) -> SavedFile:
        self._written[name] = self._repository.write(name, chunks)
        return self._written[name]


def _fetch(link: NodeLink, shard: int, name: str, transfer: Transfer) -> Iterator[bytes]:
    """Yield the pieces of a file, at least one. The node reads the next piece while the caller stores this one."""
    offset = crc32c = 0
    link.send(Op.BACKUP_READ, BackupRead(shard, name, 0))
    while True:
        piece = BackupPiece.decode(link.receive())
        offset += len(piece.data)
        if name == DUMP:
            transfer.expect(len(piece.data))
        transfer.count(len(piece.data))
        if piece.crc32c is None:
            link.send(Op.BACKUP_READ, BackupRead(shard, name, offset))
        crc32c = google_crc32c.extend(crc32c, piece.data)
        if piece.crc32c not in (None, crc32c):
            raise StorageError(
                f"File {name} of shard {shard} on node {link.name} does not match its checksum.",
                hint="Check the node with `shardkv store verify`.",
            )
        yield piece.data
        if piece.crc32c is not None:
            return
