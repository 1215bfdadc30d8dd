"""The format of backups, number 1. A location has these objects:

    lock                                taken by `create` and `prune`
    tables/<store id>/<file name>       a table of the engine, unchanged; shared between backups
    backups/<id>/started                written first; contains "records 1\\n", or nothing if it has no records
    backups/<id>/<shard>.dump           the rows of a shard that were only in memory, if any
    backups/<id>/manifest               written last: only then does the backup exist

and these, of which a restore needs none. The backups of 0.2.0 lack them.

    records/<id>.open                   empty; `create` may have left files that no manifest lists
    records/<id>.complete               empty; the manifest was written, so it must be there
    records/<id>.deleting               empty; `prune` is deleting the backup
    records/<id>.strays                 empty; `create` found tables that nothing accounted for
    <table or dump>.damaged             empty; the file did not match its checksum
    <table or dump>.unread              empty; the file could not be read
    readers/<id>.<token>                only on S3: the lease of a `restore` or `verify` (s3_lease.py)

changes_format.py has the objects of `backup follow`, and encryption_format.py wraps both in an encrypted location.

    id       = number "-" time          000012-20270131T020000Z. The number orders backups, whatever clocks do
    manifest = "shardkv-backup " format " " sha256 "\\n" body
    body     = `Manifest` as JSON, with bytes in base64; sha256 is its hash, in hex
    dump     = { length frame }         length: of the frame, 4 bytes, big-endian
    frame    = a `DumpSlice` (engine/transfer/memtable_dump.py), compressed with Zstandard

Later slices are newer than earlier ones, and all are newer than the tables. tests/shardkv/backup/golden has an example.

A table is identified by its store and name, never by size and CRC: each block ends in its own CRC, which cancels the
block out of the file's. Readers ignore unknown fields; any other change needs a new format number.
"""

import hashlib
import re
import time
from itertools import compress
from typing import Annotated

import msgspec
from msgspec.structs import replace

from shardkv.control.shards.node_steps import parse_label
from shardkv.errors import StorageError, UnsupportedFormat
from shardkv.topology.documents import Loss, Partition, SizeLimit, TopologyBound
from shardkv.topology.start_history import KnownStarts
from shardkv.wire.spans import outside

FORMAT = 1
LOCK = "lock"
TABLES, BACKUPS, RECORDS, READERS = "tables", "backups", "records", "readers"
STARTED, MANIFEST = "started", "manifest"
STARTED_TEXT = b"records 1\n"
OPEN, COMPLETE, DELETING, STRAYS = "open", "complete", "deleting", "strays"
DAMAGED, UNREAD = ".damaged", ".unread"
PART = ".part"
"""Suffix of a file that is being written to a directory."""
MARKER, MARKER_BYTES_MAX = "shardkv-encryption", 4096
"""The object that shows a location to be encrypted."""
ENCRYPTED = ".enc"
"""Suffix of the objects and locks of an encrypted location."""

_TABLE = r"tables/[0-9a-f]+/[0-9]+-[0-9a-f]+\.sst"
ID = r"(?P<id>[0-9]{6,18}-[0-9]{8}T[0-9]{6}Z)"
_OF_BACKUP = rf"backups/{ID}/(?:started|manifest|[0-9]+\.dump)"
OWN_NAME = re.compile(rf"(?:{_TABLE}|{_OF_BACKUP})(?:\.part)?")
RECORD_NAME = re.compile(rf"records/{ID}\.(?P<kind>open|complete|deleting|strays)")
MARK_NAME = re.compile(rf"(?:{_TABLE}|{_OF_BACKUP})\.(?:damaged|unread)")
READER_NAME = re.compile(rf"readers/(?:{ID}|clock)\.[0-9a-f]+")
"""Objects with other names are never read or deleted."""
MANIFEST_BYTES_MAX = 128 << 20
"""Enough for some 400,000 tables."""
_HEADER = re.compile(rb"shardkv-backup ([1-9][0-9]{0,5}) ([0-9a-f]{64})\n")


class SavedFile(msgspec.Struct, frozen=True):
    name: Annotated[str, msgspec.Meta(pattern=rf"\A{OWN_NAME.pattern}\Z")]
    size: Annotated[int, msgspec.Meta(ge=0)]
    sha256: str


class _Layout(msgspec.Struct, array_like=True):
    """The fields of a `PinManifest` that a backup uses."""

    store_id: bytes
    tablet: int
    label: bytes
    last_version: int
    tables: list[msgspec.Raw]


class SavedTable(msgspec.Struct, array_like=True, frozen=True):
    """A `TableMeta` of the engine (engine/tables/meta.py), which explains the fields."""

    file_name: str
    size: int
    crc32c: int
    tablet: int
    first_key: bytes
    last_key: bytes
    min_version: int
    max_version: int
    count: int
    tombstones: int
    expiring: int
    raw_bytes: int
    start: bytes = b""
    stop: bytes | None = None
    last_expiry: int = 0
    first_expiry: int = 0

    @property
    def is_clipped(self) -> bool:
        return self.start > self.first_key or (self.stop is not None and self.stop <= self.last_key)

    def may_have(self, start: bytes, stop: bytes | None) -> bool:
        """Return whether its shard may have a key of [start, stop) in it."""
        first = max(start, self.first_key, self.start)
        return first <= self.last_key and all(end is None or first < end for end in (stop, self.stop))


class SavedShard(msgspec.Struct, frozen=True):
    start: TopologyBound
    stop: TopologyBound | None
    layout: bytes
    """The level and key range of each table: a `PinManifest` (engine/transfer/pin_manifest.py)."""
    tables: list[SavedFile]
    dump: SavedFile | None

    @classmethod
    def empty(cls, start: TopologyBound, stop: TopologyBound | None) -> SavedShard:
        """Return a shard that has never had a write."""
        return cls(start, stop, msgspec.msgpack.encode(_Layout(b"", 1, b"", 0, [])), [], None)

    @property
    def id(self) -> int:
        """The shard's id in the cluster that it was saved from. 0: it had none. Raises BackupDamage."""
        label = parse_label(self._fields().label)
        return 0 if label is None else label.shard

    @property
    def files(self) -> list[SavedFile]:
        return self.tables if self.dump is None else [self.dump, *self.tables]

    @property
    def size(self) -> int:
        return sum(file.size for file in self.files)

    @property
    def last_version(self) -> int:
        """The shard has the writes of its keys up to this version, and no later one. Raises BackupDamage."""
        return self._fields().last_version

    def layout_up_to(self, version: int) -> bytes:
        """Return the layout for a dump that has rows up to this version."""
        return msgspec.msgpack.encode(replace(self._fields(), last_version=max(version, self.last_version)))

    def emptied(self) -> SavedShard:
        layout = msgspec.msgpack.encode(replace(self._fields(), tables=[]))
        return SavedShard(self.start, self.stop, layout, [], None)

    def narrowed(self, start: bytes, stop: bytes | None) -> SavedShard:
        """Leave out the tables that have no key of [start, stop). Raises BackupDamage."""
        fields, tables = self._fields(), [table for _, table in self.layout_tables()]
        is_needed = [table.may_have(start, stop) for table in tables]
        names = {table.file_name for table in compress(tables, is_needed)}
        return replace(
            self,
            layout=msgspec.msgpack.encode(replace(fields, tables=[*compress(fields.tables, is_needed)])),
            tables=[file for file in self.tables if file.name.rpartition("/")[2] in names],
        )

    def clipped(self, start: bytes, stop: bytes | None) -> SavedShard:
        """Clip its tables around [start, stop), as a drop does. The dump stays as it is. Raises BackupDamage."""
        pieces = [
            (level, replace(table, start=low, stop=high))
            for level, table in self.layout_tables()
            for low, high in outside((table.start, table.stop), (start, stop))
        ]
        tables = [msgspec.Raw(msgspec.msgpack.encode(piece)) for piece in pieces]
        layout = msgspec.msgpack.encode(replace(self._fields(), tables=tables))
        return replace(self, layout=layout).narrowed(b"", None)

    def layout_tables(self) -> list[tuple[int, SavedTable]]:
        """Return the level and metadata of each table. Raises BackupDamage."""
        try:
            return [msgspec.msgpack.decode(each, type=tuple[int, SavedTable]) for each in self._fields().tables]
        except (msgspec.MsgspecError, UnicodeError, RecursionError) as error:
            raise BackupDamage(f"The layout of a saved shard is invalid: {error}.") from None

    def _fields(self) -> _Layout:
        try:
            return msgspec.msgpack.decode(self.layout, type=_Layout)
        except (msgspec.MsgspecError, RecursionError) as error:
            raise BackupDamage(f"The layout of a saved shard is invalid: {error}.") from None


class SavedKeyspace(msgspec.Struct, frozen=True):
    name: str
    partition: Partition
    initial_shards: int
    replicas: int
    shards: list[SavedShard]
    """In token order."""
    first_id: int = 0
    """Tells it from other keyspaces that had this name. 0: unknown."""
    losses: list[Loss] = []
    """The accepted losses that were not put back."""
    limit: SizeLimit | None = None
    """The keyspace's maximum size. A restore names it, but never sets it: the data might not survive that."""

    def __post_init__(self) -> None:
        starts = [0 if self.partition == "hash" else b"", *(shard.stop for shard in self.shards)]
        if starts != [*(shard.start for shard in self.shards), None]:
            raise ValueError(f"The shards of keyspace {self.name!r} do not cover it exactly once")


class Manifest(msgspec.Struct, frozen=True):
    id: str
    cluster_id: str
    taken_ms: int
    term: int
    """The highest store term of the nodes: the upper 24 bits of their versions."""
    keyspaces: list[SavedKeyspace]
    documents: dict[str, bytes]
    """Users and settings, by their keys in the metadata store."""
    copied_bytes: int
    pause_ms: float
    by_follow: bool = False
    """Whether `follow` took it to start a series."""
    omitted: list[str] = []
    """The keyspaces that the cluster had, but that were not chosen or not available."""
    caches: list[str] = []
    """The keyspaces that it leaves out because they are caches. A backup without them is still whole."""
    is_interim: bool = False
    """Whether `follow` took it of the unprotected keyspaces alone, ahead of a whole one."""
    starts: KnownStarts | None = None
    """The node starts, which tell it from the backup of a clone. None: it or the nodes are of 0.9.0 or earlier."""

    @property
    def files(self) -> dict[str, SavedFile]:
        return {file.name: file for keyspace in self.keyspaces for shard in keyspace.shards for file in shard.files}


class BackupDamage(StorageError):
    """An object of a backup is missing, or differs from what was written."""


class MissingObject(BackupDamage):
    """The location answered that it has no such object."""


def table_prefix(store_id: str) -> str:
    return f"{TABLES}/{store_id}/"


def name_in(backup: str, name: str) -> str:
    return f"{BACKUPS}/{backup}/{name}"


def record_of(backup: str, kind: str) -> str:
    return f"{RECORDS}/{backup}.{kind}"


def new_id(number: int) -> str:
    return f"{number:06d}-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}"


def number_of(backup: str) -> int:
    return int(backup.partition("-")[0])


def encode_manifest(manifest: Manifest) -> bytes:
    body = msgspec.json.encode(manifest) + b"\n"
    return f"shardkv-backup {FORMAT} {hashlib.sha256(body).hexdigest()}\n".encode() + body


def decode_manifest(data: bytes, where: str) -> Manifest:
    """Decode the manifest that was read from `where`. Raises BackupDamage, UnsupportedFormat."""
    header = _HEADER.match(data)
    if header is None:
        raise BackupDamage(f"{where} is damaged: its first line is not that of a manifest.")
    if int(header[1]) > FORMAT:
        raise UnsupportedFormat(
            f"{where} has format {int(header[1])}, but this version reads only up to {FORMAT}.", hint="Upgrade shardkv."
        )
    body = data[header.end() :]
    if hashlib.sha256(body).hexdigest().encode() != header[2]:
        raise BackupDamage(f"{where} is damaged: it does not match its checksum.")
    try:
        return msgspec.json.decode(body, type=Manifest)
    except (msgspec.MsgspecError, UnicodeError, RecursionError) as error:
        raise BackupDamage(f"{where} is invalid: {error}.") from None
