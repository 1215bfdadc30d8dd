"""The state files of a node in its data directory, apart from its store: its identity, its fences, and a topology.

node.json          its name, cluster and incarnation
fences.json        its fences, and the metadata revision it has acted on
topology.msgpack   a copy of a recent topology
topology.changes   the changes since then, saved before the node acts on them
"""

import asyncio
import os
import struct
from collections.abc import Iterable, Iterator
from pathlib import Path

import google_crc32c
import msgspec

from shardkv.base.data_directory import decode_state
from shardkv.base.names import check_name
from shardkv.control.shards.node_steps import Fence
from shardkv.errors import StoreMismatch
from shardkv.topology.documents import METAS, ROUTERS, encode_document
from shardkv.topology.remedies import Step, refusal
from shardkv.topology.view import Topology
from shardkv_node.engine.files.vfs import OsVfs, Vfs, WritableFile

IDENTITY_FILE, FENCES_FILE = "node.json", "fences.json"
TOPOLOGY_FILE, TOPOLOGY_CHANGES_FILE = "topology.msgpack", "topology.changes"
FORMAT = 1
"""The format of each file but `node.json`."""
IDENTITY_FORMAT = 6
"""The format of `node.json`. Formats 1 to 5 have some of its fields, and format 2 implies a replication log."""
STARTS_KEPT = 100
"""Ids of registered starts that a node remembers. A restored backup of the metadata store has an earlier one."""


def _read[T](vfs: Vfs, path: str, kind: type[T], format_max: int = FORMAT) -> T | None:
    """Read a JSON file. None: it does not exist."""
    return decode_state(vfs.read_all(path), path, kind, format_max=format_max) if vfs.exists(path) else None


class NodeFile(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of `node.json`."""

    format: int
    name: str
    cluster_id: str | None
    incarnation: int
    start_ids: list[str] = []
    """Random ids of the latest registered starts and of all later ones, this one last. If the registered start
    belongs to this directory, it has one of them."""
    repairs: int = 0
    """How often `store repair` has changed the store. Each time, the node's replicas count as lost."""
    replication_log: bool = False
    """Whether the node has a replication log."""
    grants_leases: bool = False
    """Whether a read lease that the node has granted may still be running."""


def _read_identity(vfs: Vfs, directory: str) -> NodeFile | None:
    """Read `node.json`, of any format, as the newest. None: it does not exist."""
    file = _read(vfs, os.path.join(directory, IDENTITY_FILE), NodeFile, IDENTITY_FORMAT)
    if file is None:
        return None
    return msgspec.structs.replace(
        file, format=IDENTITY_FORMAT, replication_log=file.replication_log or file.format == 2
    )


def needs_replication_log(vfs: Vfs, directory: str) -> bool:
    """Return whether a directory is that of a node with a replication log."""
    file = _read_identity(vfs, directory)
    return file is not None and file.replication_log


class NodeIdentity:
    """The identity of a node across restarts, stored in `directory`.

    Invariant: the incarnation on disk is raised durably before the one in the metadata store, so a directory that is
    behind the store is an old copy. After enough restarts an old copy would catch up. Therefore each start also gets a
    random id, and the file lists the latest ones. If the store has another id, it has seen a later state of this
    directory.
    """

    def __init__(self, directory: str, name: str, vfs: Vfs | None = None) -> None:
        self._path = os.path.join(directory, IDENTITY_FILE)
        self._vfs = vfs or OsVfs()
        self.file = self._load(name)
        """The contents of the file."""

    def _load(self, name: str) -> NodeFile:
        stored_file = _read_identity(self._vfs, os.path.dirname(self._path))
        if stored_file is None:
            return NodeFile(format=IDENTITY_FORMAT, name=check_name(name, "node"), cluster_id=None, incarnation=0)
        if stored_file.name != name:
            raise StoreMismatch(
                f"The data directory of {self._path} belongs to node {stored_file.name!r}, not to {name!r}.",
                hint="Check --name and --data-dir.",
            )
        return stored_file

    def begin(self) -> int:
        """Raise the incarnation on disk and add a random id for this start. Returns the previous incarnation."""
        previous = self.file.incarnation
        start_ids = [*self.file.start_ids, os.urandom(8).hex()]
        self._store(msgspec.structs.replace(self.file, incarnation=previous + 1, start_ids=start_ids))
        return previous

    def registered(self) -> None:
        """Record that this start is registered, and drop the oldest ids."""
        self._store(msgspec.structs.replace(self.file, start_ids=self.file.start_ids[-STARTS_KEPT:]))

    @property
    def has_replication_log(self) -> bool:
        return self.file.replication_log

    def note_replication_log(self) -> None:
        """Record that the node has a replication log, and must not start without it."""
        self._store(msgspec.structs.replace(self.file, replication_log=True))

    def note_leases(self, *, grants: bool) -> None:
        self._store(msgspec.structs.replace(self.file, grants_leases=grants))

    def note_repair(self) -> None:
        self._store(msgspec.structs.replace(self.file, repairs=self.file.repairs + 1))

    def join(self, cluster_id: str, incarnation: int) -> None:
        """Record the cluster and the incarnation. Raises StoreMismatch if the directory belongs to another cluster."""
        if self.file.cluster_id not in (None, cluster_id):
            raise refusal(
                StoreMismatch,
                f"The data directory of {self._path} belongs to cluster {self.file.cluster_id}, "
                f"the metadata store to cluster {cluster_id}.",
                "Check --data-dir and --meta. If the metadata was lost, ",
                Step("rebuild"),
                ".",
            )
        self._store(msgspec.structs.replace(self.file, cluster_id=cluster_id, incarnation=incarnation))

    def _store(self, file: NodeFile) -> None:
        self._vfs.write_atomic(self._path, msgspec.json.encode(file) + b"\n")
        self.file = file


class _Fences(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of `fences.json`."""

    format: int
    revision: int
    """Highest revision of the metadata store that the node has acted on."""
    fences: list[Fence]


class FenceFile:
    """A node's fences, and the metadata revision it has acted on, stored in `directory`. Used on one event loop only.

    Invariants: `add` and `remove` return once the result is on disk. They replace the file atomically, one call at a
    time. `holds` includes fences that are still being written, so that a shard that may be fenced is never served.
    """

    def __init__(self, directory: str, vfs: Vfs | None = None) -> None:
        self._path = os.path.join(directory, FENCES_FILE)
        self._vfs = vfs or OsVfs()
        contents = _read(self._vfs, self._path, _Fences) or _Fences(format=FORMAT, revision=0, fences=[])
        self.revision = self._saved_revision = contents.revision
        """Highest revision that the node has acted on since the metadata store was last restored."""
        self._fences = set(contents.fences)
        self._adding: set[Fence] = set()
        self._write_lock = asyncio.Lock()

    @property
    def all(self) -> set[Fence]:
        """Fences on disk, and those being written."""
        return self._fences | self._adding

    def holds(self, shard: int, epoch: int) -> bool:
        """Whether a fence forbids to serve the shard at this epoch."""
        return any(fence.shard == shard and fence.epoch >= epoch for fence in self.all)

    def note_revision(self, revision: int) -> None:
        """Record that the node acts on `revision`. The next `add`, `remove` or `save` writes it to disk."""
        self.revision = max(self.revision, revision)

    async def save(self) -> None:
        """Write the revision to disk, if it has changed. Raises StorageError."""
        if self.revision != self._saved_revision:
            async with self._write_lock:
                await self._write(self._fences)

    async def add(self, fences: Iterable[Fence]) -> None:
        """Write new fences to disk. If this raises StorageError, they may or may not be on disk."""
        new = set(fences)
        self._adding |= new
        async with self._write_lock:
            if not new <= self._fences:
                await self._write(self._fences | new)
            self._adding -= new

    async def remove(self, fences: Iterable[Fence]) -> None:
        """Remove fences from disk. Raises StorageError."""
        removed = set(fences)
        async with self._write_lock:
            await self._write(self._fences - removed)
            self._adding -= removed

    async def _write(self, fences: set[Fence]) -> None:
        contents = _Fences(format=FORMAT, revision=self.revision, fences=sorted(fences))
        data = msgspec.json.encode(contents) + b"\n"
        writing = asyncio.get_running_loop().run_in_executor(None, self._vfs.write_atomic, self._path, data)
        try:
            await asyncio.shield(writing)
        finally:
            if not writing.done():  # the caller was cancelled, but the next write must not overtake this one
                await asyncio.wait([writing])  # its error must not replace the cancellation, or the caller would go on
            if writing.exception() is None:
                self._fences, self._saved_revision = fences, contents.revision


class SavedTopology(msgspec.Struct, array_like=True, frozen=True):
    """The contents of `topology.msgpack`. New fields go to the end, with a default.

    If the metadata store is lost, it can be rebuilt from these files of all nodes (meta_rebuild.py). Invariant: a node
    saves a topology before it acts on it, that is, before it creates or drops a tablet, serves a shard after a split or
    merge, or removes a fence. A shard that moved to a node is identified by the label of its tablet there, which has
    the epoch.
    """

    format: int
    cluster_id: str
    revision: int
    entries: list[tuple[str, bytes, int]]
    """Entries of the metadata store as (key, document, revision), without routers."""

    def view(self) -> Topology:
        return Topology().with_entries(self.revision, self.entries)


class SavedChanges(msgspec.Struct, array_like=True, frozen=True):
    """A record of `topology.changes`: what has changed since the previous record. New fields go to the end."""

    base: int
    """Revision of the `topology.msgpack` that the changes belong to. Those of an earlier one are ignored."""
    revision: int
    entries: list[tuple[str, bytes | None, int]]
    """The changed entries, in the form of `SavedTopology.entries`. Without a document: deleted."""


_RECORD_HEADER = struct.Struct("<II")
"""Size and CRC-32C of a record of `topology.changes`."""
CHANGES_BYTES_MIN = 64 * 1024


class TopologyFile:
    """Saves the topology of a node in `directory`.

    A save appends what has changed to `topology.changes`. Once that file is as large as `topology.msgpack`, both are
    replaced. So a save costs about as much as the change, however large the cluster is.
    """

    def __init__(self, directory: str, vfs: Vfs | None = None) -> None:
        self._path = os.path.join(directory, TOPOLOGY_FILE)
        self._changes_path = os.path.join(directory, TOPOLOGY_CHANGES_FILE)
        self._vfs = vfs or OsVfs()
        self.saved: Topology | None = None
        """The topology on disk. None: not saved since the start, or the last save failed."""
        self._base = 0
        self._changes: WritableFile | None = None
        self._changes_bytes_max = 0

    def save(self, topology: Topology) -> None:
        """Save the topology; durable on return. Requires that it has a cluster. Raises StorageError."""
        before, self.saved = self.saved, None
        if before is None or self._changes is None or self._changes.offset >= self._changes_bytes_max:
            self._replace(topology)
        else:
            self._append(self._changes, topology, before)
        self.saved = topology

    def _replace(self, topology: Topology) -> None:
        data = encode_topology(topology)
        self._vfs.write_atomic(self._path, data)
        if self._changes is not None:
            self._changes.close()
            self._changes = None
        if self._vfs.exists(self._changes_path):
            self._vfs.remove(self._changes_path)
        self._changes = self._vfs.create(self._changes_path)
        self._vfs.sync_dir(os.path.dirname(self._path))
        self._base, self._changes_bytes_max = topology.revision, max(len(data), CHANGES_BYTES_MIN)

    def _append(self, file: WritableFile, topology: Topology, before: Topology) -> None:
        record = msgspec.msgpack.encode(SavedChanges(self._base, topology.revision, _changed_entries(topology, before)))
        file.write(_RECORD_HEADER.pack(len(record), google_crc32c.value(record)) + record)
        file.sync()


def read_topology(directory: Path, vfs: Vfs | None = None) -> SavedTopology | None:
    """Return the newest topology that a node has saved; None if there is none.

    Raises `msgspec.MsgspecError` if the file is invalid or has a newer format; StorageError.
    """
    vfs = vfs or OsVfs()
    if not vfs.exists(str(directory / TOPOLOGY_FILE)):
        return None
    saved = decode_topology(vfs.read_all(str(directory / TOPOLOGY_FILE)))
    entries: dict[str, tuple[str, bytes, int]] = {entry[0]: entry for entry in saved.entries}
    revision, path = saved.revision, str(directory / TOPOLOGY_CHANGES_FILE)
    for changes in _decode_changes(vfs.read_all(path)) if vfs.exists(path) else ():
        if changes.base == saved.revision:
            revision = changes.revision
            for key, document, written in changes.entries:
                if document is None:
                    entries.pop(key, None)
                else:
                    entries[key] = (key, document, written)
    return SavedTopology(saved.format, saved.cluster_id, revision, list(entries.values()))


def _decode_changes(data: bytes) -> Iterator[SavedChanges]:
    """Decode the records up to the first incomplete one. A crash interrupted it, so the node did not act on it."""
    position = 0
    while position + _RECORD_HEADER.size <= len(data):
        size, checksum = _RECORD_HEADER.unpack_from(data, position)
        position += _RECORD_HEADER.size
        record = data[position : position + size]
        if not size or len(record) < size or google_crc32c.value(record) != checksum:
            return
        yield msgspec.msgpack.decode(record, type=SavedChanges)
        position += size


def encode_topology(topology: Topology) -> bytes:
    """Encode a topology for the file. Requires that it has a cluster."""
    assert topology.cluster is not None
    entries = [(key, value, written) for key, value, written in _changed_entries(topology, Topology()) if value]
    return msgspec.msgpack.encode(SavedTopology(FORMAT, topology.cluster.cluster_id, topology.revision, entries))


def _changed_entries(topology: Topology, before: Topology) -> list[tuple[str, bytes | None, int]]:
    """Return the entries for the files that have changed since `before`."""
    return [
        (key, None if document is None else encode_document(document), topology.revision_of(key))
        for key, document in topology.changed_since(before).items()
        if not key.startswith((ROUTERS, METAS))
    ]


def decode_topology(data: bytes) -> SavedTopology:
    """Decode the file. Raises `msgspec.MsgspecError` if it is invalid or has a newer format."""
    saved = msgspec.msgpack.decode(data, type=SavedTopology)
    if saved.format > FORMAT:
        raise msgspec.ValidationError(f"it has format {saved.format}; this version of shardkv knows up to {FORMAT}")
    return saved
