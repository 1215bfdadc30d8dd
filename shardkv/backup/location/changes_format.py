"""The format of stored changes, number 3. `backup follow` adds these objects to a location.

    follow.lock                                                 taken by `follow`
    changes/<series>/<number>.<size>                            some changes; <size> is that of the object, in bytes
    changes/<series>/<number>-<from>-<until>[-<quiet>].<size>   some changes, and a restore point
    <either>.damaged                                            empty; the object did not match its checksums
    ends/...                                                    see series_ends.py

A *series* has all changes of one keyspace since before a backup was taken, in objects that are numbered from 1. Its
name is <id of that backup>.<id of the keyspace's first shard>. In format 1, a series has several keyspaces, its name is
the id of the backup, and there is no <quiet>. Since format 3, a series starts before its backup does, so that id may
never be used. Any backup with a higher number will do too. A series that `has_all_rows` needs none of them: until
there is one, its restore points name an earlier backup, in which its keyspace counts as empty.

A *restore point* (stored as "mark") is a moment that can be restored: the last version of each shard under one barrier.
<from> is its time, and it stands for the times up to the next restore point if that comes by <until>. A barrier that
finds the keyspace unchanged stores no object. It only moves that deadline: the time of the last such barrier is in the
record of the ends, and later it is the <quiet> of the next restore point. All times are in milliseconds since 1970.

    object  = "shardkv-changes " format " " sha256 "\\n" header "\\n" frames
    header  = `ChangesHeader` as JSON, with bytes in base64; sha256 is its hash, in hex
    frames  = { length frame }              length: of the frame, 4 bytes, big-endian
    frame   = msgpack [keyspace, [change ...]], compressed with Zstandard
    change  = [version, key, expiry_ms, value]      value nil: a delete; expiry_ms 0: never

The changes of a key are in the order of their versions. An object with a restore point and those before it have all
changes up to that restore point. They may have later ones too. So the state at a restore point is any backup that was
taken during the series and before the restore point, plus the changes whose versions are above the backup's and at most
the restore point's. A writer may omit a change that is overwritten before the next restore point, and may store a put
that has expired as a delete.

Format 3 adds drops of ranges, users and settings to the restore points. The state at a restore point lacks the rows and
changes that are covered by its `dropping`, or by its `drops` and those of earlier restore points. A series of format 2
continues in format 3.

tests/shardkv/backup/golden has an example. Readers ignore unknown fields; any other change needs a new format number.
"""

import hashlib
import io
import re
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from typing import Annotated, Any, NamedTuple

import msgspec
import zstandard

from shardkv.backup.location.format import ID, BackupDamage, SavedKeyspace
from shardkv.errors import StorageError, UnsupportedFormat
from shardkv.limits import DEFAULT_LIMITS, MIB, Limits
from shardkv.topology.documents import KeyspaceDocument, Loss, Partition, TopologyBound
from shardkv.topology.promotion_lineage import PromotionClaim, Upstream
from shardkv.topology.start_history import KnownStarts
from shardkv.topology.tokens import TOKEN_OF, has_one_tag, hash_token
from shardkv.wire.frames import encode
from shardkv.wire.spans import Span, overlap

FORMAT = 3
CHANGES, ENDS = "changes", "ends"
FOLLOW_LOCK = "follow.lock"
_NAME = re.compile(
    rf"changes/(?P<series>{ID}(?:\.[0-9]{{1,20}})?)/(?P<number>[0-9]{{1,18}})"
    r"(?:-(?P<from>[0-9]{1,14})-(?P<until>[0-9]{1,14})(?:-(?P<quiet>[0-9]{1,14}))?)?\.(?P<size>[0-9]{1,12})"
)
LENGTH_BYTES = 4
HEADER_BYTES_MAX = 64 * MIB
FRAME_BYTES = MIB
"""A frame ends with the change that takes it to this size, counting CHANGE_OVERHEAD_BYTES for each."""
CHANGE_OVERHEAD_BYTES = 128
FRAME_CHANGES_MAX = FRAME_BYTES // CHANGE_OVERHEAD_BYTES
OBJECT_BYTES_MAX = 2048 * MIB
_FIRST_LINE = re.compile(rb"shardkv-changes ([1-9][0-9]{0,5}) ([0-9a-f]{64})\n")
_UNDECODABLE = (msgspec.MsgspecError, zstandard.ZstdError, ValueError, RecursionError)

_Natural = Annotated[int, msgspec.Meta(ge=0)]
Change = tuple[_Natural, bytes, _Natural, bytes | None]
Identity = tuple[int, int]
"""The id of a keyspace's first shard, and its highest `term_min`, which rises with a restore or a loss."""
_decode_frame = msgspec.msgpack.Decoder(
    tuple[str, Annotated[list[Change], msgspec.Meta(max_length=FRAME_CHANGES_MAX)]]
).decode


class Stored(NamedTuple):
    """An object of changes, as far as a listing shows it."""

    series: str
    number: int
    taken_ms: int = 0
    """0: it has no restore point."""
    until_ms: int = 0
    size: int = 0
    quiet_ms: int = 0
    """The keyspace was still as in the previous restore point at this time."""

    @classmethod
    def parse(cls, name: str) -> Stored | None:
        if not (found := _NAME.fullmatch(name)):
            return None
        stored = cls(found["series"], *(int(found[part] or 0) for part in ("number", "from", "until", "size", "quiet")))
        return stored if stored.name == name else None

    @property
    def name(self) -> str:
        return f"{self.stem}.{self.size}"

    @property
    def stem(self) -> str:
        times = f"-{self.taken_ms}-{self.until_ms}" if self.taken_ms else ""
        quiet = f"-{self.quiet_ms}" if self.taken_ms and self.quiet_ms else ""
        return f"{CHANGES}/{self.series}/{self.number:09d}{times}{quiet}"


def is_format_1(series: str) -> bool:
    return "." not in series


def first_backup_of(series: str) -> str:
    return series.partition(".")[0]


def first_id_of(series: str) -> int:
    """Return the `first_id` of its keyspace. 0: unknown."""
    return int(series.partition(".")[2] or 0)


class Versions(msgspec.Struct, frozen=True):
    """The last version of each shard of a keyspace at some moment. The versions of a key only rise."""

    partition: Partition
    starts: list[TopologyBound]
    last: list[int]
    shards: list[int] = []
    """The shards' ids, which only rise too. A drop takes no version, but shows in them. Empty: before format 3."""

    def __post_init__(self) -> None:
        lowest = 0 if self.partition == "hash" else b""
        if self.starts[:1] != [lowest] or len(self.last) != len(self.starts) or len({*map(type, self.starts)}) > 1:
            raise ValueError("The shards of a restore point do not cover their keyspace")
        if len(self.shards) not in (0, len(self.starts)):
            raise ValueError("Some shards of a restore point have no id")

    def at(self, token: Any) -> int:
        return self.last[bisect_right(self.starts, token) - 1]

    def shard_at(self, token: Any) -> int:
        return self.shards[bisect_right(self.starts, token) - 1]

    def within(self, tokens: Span) -> slice:
        """Return which of its shards have any of these tokens."""
        low, high = tokens
        return slice(bisect_right(self.starts, low) - 1, None if high is None else bisect_left(self.starts, high))

    def includes(self, other: Versions) -> bool:
        """Return whether this moment has every write and drop that the other one has."""
        if self.partition != other.partition:
            return False
        tokens = [*self.starts, *other.starts]
        if self.shards and other.shards and any(self.shard_at(token) < other.shard_at(token) for token in tokens):
            return False
        return all(self.at(token) >= other.at(token) for token in tokens)

    @classmethod
    def of_backup(cls, saved: SavedKeyspace) -> Versions:
        starts = [shard.start for shard in saved.shards]
        last = [shard.last_version for shard in saved.shards]
        return cls(saved.partition, starts, last, [shard.id for shard in saved.shards])


class ShardDrop(msgspec.Struct, frozen=True, array_like=True):
    """The drop of the keys [start, stop) in the tokens [low, high), between the shards `parent` and `child`."""

    start: bytes
    stop: bytes | None
    low: TopologyBound
    high: TopologyBound | None
    parent: int
    child: int
    version: int
    first: int
    """`version` and `first` mean what the versions and `first` of a `StoredDrop` do."""


class StoredDrop(msgspec.Struct, frozen=True):
    """The drop of the keys [start, stop). Each shard drops them at another time."""

    start: bytes
    stop: bytes | None
    versions: Versions
    """The version up to which rows were dropped, and the first shard without them. Both are 0 where none were."""
    first: int
    """The number of the first object that may have a later change of these keys."""

    def __post_init__(self) -> None:
        if not self.versions.shards or (self.stop is not None and self.stop <= self.start):
            raise ValueError("A drop has no shards or no keys")

    def covers(self, key: bytes, version: int) -> bool:
        """Return whether it has dropped this change."""
        if key < self.start or (self.stop is not None and key >= self.stop):
            return False
        return version <= self.versions.at(TOKEN_OF[self.versions.partition](key))

    def is_after(self, shard: int, tokens: Span) -> bool:
        """Return whether a shard with this id and these tokens has since lost all its keys of the range."""
        if self.versions.partition == "range":
            common = overlap(tokens, (self.start, self.stop))
        elif has_one_tag(self.start, self.stop):
            common = overlap(tokens, (hash_token(self.start), hash_token(self.start) + 1))
        else:
            common = tokens
        return common is not None and shard < min(self.versions.shards[self.versions.within(common)])

    @property
    def is_complete(self) -> bool:
        """Whether it has reached all shards that can have its keys."""
        return self.is_after(0, (self.versions.starts[0], None))


class RecordedRole(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a standby must know of the cluster and its `follow`. The first two fields are from its `RoleDocument`."""

    changes: int = 0
    ancestors: list[str] = []
    follows: str = ""
    """If it is a standby itself: the id of its source."""
    tag: bytes = b""
    """Tells the location from its copies. Empty: it was stored beside nodes older than 0.8.0."""
    chosen: list[str] | None = None
    """The keyspaces that are followed. None: all."""
    state: str = ""
    """Empty: 0.8.0 has stored the point, without this field and the next ones. They are from the `RoleDocument`."""
    is_rehearsal: bool = False
    successor: str = ""
    """If it is superseded: its `peer`."""
    term_min: int = 0
    taken_over: dict[str, int] = {}
    settled: list[str] = []
    promotion: PromotionClaim | None = None
    upstream: Upstream | None = None
    """If it is a standby itself."""
    emptied: int = 0
    tested_before: list[str] = []
    """`emptied` and `tested` of the `RoleDocument`. 0.9.0 stores neither."""

    @property
    def forebears(self) -> list[str]:
        """The other clusters from which its data stems, unless that came through a rehearsal."""
        if self.follows:
            return [] if self.upstream is None else self.upstream.ancestors
        return self.ancestors

    @property
    def tested(self) -> list[str]:
        """The clusters from which its data stems only through a rehearsal, its own or an earlier one."""
        if self.follows:
            return [] if self.upstream is None else self.upstream.tested
        return [*self.tested_before, *(self.taken_over if self.is_rehearsal else ())]

    @property
    def is_serving(self) -> bool:
        """Whether it is known to take the writes of programs."""
        return self.state == "writable" and not self.is_rehearsal


class RestorePoint(msgspec.Struct, frozen=True):
    backup: Annotated[str, msgspec.Meta(pattern=rf"\A{ID}\Z")]
    """The newest backup of its keyspaces that was complete before the barrier."""
    first: int
    """The number of the first object written after the barrier. Earlier ones have no change beyond this point."""
    term: int
    """The highest store term of the nodes, as in a manifest."""
    keyspaces: dict[str, Versions]
    existing: list[str] | None = None
    """All keyspaces that the cluster had, whether or not they were followed or available. None: format 1."""
    losses: list[Loss] | None = None
    """The accepted losses of its keyspace that were not put back. None: unknown."""
    drops: list[StoredDrop] = []
    """The drops whose jobs have ended since the previous restore point. They are complete."""
    dropping: list[StoredDrop] = []
    """What the unfinished jobs have dropped so far."""
    definition: KeyspaceDocument | None = None
    """The document of its keyspace, with the replicas and the maximum size. None: before format 3."""
    documents: dict[str, bytes] | None = None
    """All users, the settings, and the keyspaces that are caches, by their keys in the metadata store."""
    documents_in: str = ""
    """If `documents` are unchanged: the object that has them. `prune` keeps it, since its `backup` is the same."""
    role: RecordedRole | None = None
    """The cluster's role before the barrier. None: before format 3."""
    revision: int = 0
    """The revision of the metadata. It orders the points of different series, which clocks cannot. 0: up to 0.8.0."""
    source_ms: int | None = None
    """In a standby: the `taken_ms` of its summary, which is the real time of its data."""


class ChangesHeader(msgspec.Struct, frozen=True):
    name: str
    """Without the size."""
    previous: str
    """The name of the object before it; empty for the first."""
    cluster_id: str
    keep_ms: int
    identities: dict[str, Identity]
    cursors: dict[str, str]
    """For each keyspace, where its watch continues after this object."""
    point: RestorePoint | None = msgspec.field(name="mark")
    sha256: str = ""
    """The hash of the frames."""
    open_drops: list[ShardDrop] = []
    """The drops before the cursor that are in the `drops` of no restore point yet."""
    last_drops: int = 0
    """The number of the last object before this one whose restore point has `drops`; 0: none."""
    has_all_rows: bool = False
    """Whether the first object of the series has all rows that its keyspace had then, as changes."""
    starts: KnownStarts | None = None
    """The node starts, read after its changes (F17). None: it or the nodes are of 0.9.0 or earlier."""


def encode_frame(data: bytes) -> bytes:
    """Compress a frame, of changes or of a dump, and put its length in front."""
    frame = zstandard.compress(data, 1)
    return len(frame).to_bytes(LENGTH_BYTES, "big") + frame


def encode_changes(keyspace: str, changes: Iterable[Change]) -> Iterator[bytes]:
    """Yield the frames that have these changes."""
    framed: list[Change] = []
    size = 0
    for change in changes:
        framed.append(change)
        size += len(change[1]) + len(change[3] or b"") + CHANGE_OVERHEAD_BYTES
        if size >= FRAME_BYTES:
            yield encode_frame(encode((keyspace, framed)))
            framed = []
            size = 0
    if framed:
        yield encode_frame(encode((keyspace, framed)))


def encode_object(header: ChangesHeader, frames: list[bytes]) -> list[bytes]:
    body = b"".join(frames)
    line = msgspec.json.encode(msgspec.structs.replace(header, sha256=hashlib.sha256(body).hexdigest()))
    return [f"shardkv-changes {FORMAT} {hashlib.sha256(line).hexdigest()}\n".encode() + line + b"\n", body]


def sized(stored: Stored, chunks: list[bytes]) -> Stored:
    return stored._replace(size=sum(map(len, chunks)))


def decode_header(chunks: Iterator[bytes], name: str, location: str) -> tuple[ChangesHeader, bytes]:
    """Read a header. Also return what was read after it. Raises BackupDamage, UnsupportedFormat."""
    where, data = f"{location}/{name}", bytearray()
    while data.count(b"\n") < 2 and len(data) < HEADER_BYTES_MAX and (chunk := next(chunks, None)) is not None:
        data += chunk
    first = _FIRST_LINE.match(data)
    if first is None:
        raise BackupDamage(f"{where} is damaged: its first line is not that of stored changes.")
    if int(first[1]) > FORMAT:
        raise UnsupportedFormat(
            f"{where} has format {int(first[1])}, but this version reads only up to {FORMAT}.", hint="Upgrade shardkv."
        )
    line, end, rest = data[first.end() :].partition(b"\n")
    if not end or hashlib.sha256(line).hexdigest().encode() != first[2]:
        raise BackupDamage(f"{where} is damaged: its header does not match its checksum.")
    try:
        header = msgspec.json.decode(line, type=ChangesHeader)
    except _UNDECODABLE as error:
        raise BackupDamage(f"{where} is invalid: {error}.") from None
    stem = name.rpartition(".")[0]
    if header.name != stem or (header.point is None) != (stem.rpartition("/")[2].isdigit()):
        raise BackupDamage(f"{where} was written as {header.name!r}.")
    if header.point is not None and header.point.keyspaces.keys() != header.cursors.keys():
        raise BackupDamage(f"{where} is invalid: its restore point is of other keyspaces than its cursors.")
    if header.point is not None and header.has_all_rows:
        definition = header.point.definition
        if definition is None or definition.name not in header.cursors:
            raise BackupDamage(f"{where} is invalid: its restore point does not define its keyspace.")
    return header, bytes(rest)


def decode_object(
    chunks: Iterator[bytes], name: str, location: str, limits: Limits = DEFAULT_LIMITS
) -> tuple[ChangesHeader, Iterable[tuple[str, list[Change]]]]:
    """Check a whole object, and return its header and its frames. Both raise BackupDamage.

    The frames also raise StorageError, before they unpack one that a cluster with these limits could not have stored.
    """
    header, start = decode_header(chunks, name, location)
    body = io.BytesIO()
    body.write(start)
    for chunk in chunks:
        if body.write(chunk) and body.tell() > OBJECT_BYTES_MAX:
            break
    if hashlib.sha256(body.getbuffer()).hexdigest() != header.sha256:
        raise BackupDamage(f"{location}/{name} is damaged: it does not match its checksum.")
    body.seek(0)
    return header, _frames(body, f"{location}/{name}", 2 * FRAME_BYTES + max(limits.frame_bytes_max, 32 * MIB))


def _frames(body: io.BytesIO, where: str, bytes_max: int) -> Iterator[tuple[str, list[Change]]]:
    while length := body.read(LENGTH_BYTES):
        frame = body.read(int.from_bytes(length, "big"))
        try:
            size = zstandard.frame_content_size(frame)
            if size < 0:
                raise ValueError("a frame does not state its size")
            if size > bytes_max:
                raise StorageError(
                    f"{where} has a frame of {size:,} bytes, but the limits of this cluster allow {bytes_max:,}.",
                    hint="If the original cluster had a higher `value_bytes_max` and `frame_bytes_max`, raise them in "
                    "this one. Otherwise the file is invalid: restore an earlier time.",
                )
            found = _decode_frame(zstandard.decompress(frame))
        except _UNDECODABLE as error:
            raise BackupDamage(f"{where} is invalid: {error}.") from None
        yield found
