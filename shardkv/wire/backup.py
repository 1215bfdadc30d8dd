"""The payloads of the calls with which `shardkv backup` reads shards from nodes, and writes them back."""

from typing import Annotated

import msgspec

from shardkv.wire.frames import COLUMN_LENGTH_HARD_MAX, Message
from shardkv.wire.messages import IntColumn, Name, Natural

DUMP = "dump"
"""In place of the name of a table: the rows of a shard that were only in memory."""


class BackupPin(Message):
    routes: IntColumn
    is_mark: bool = False
    """Whether this is for a restore point. Pin nothing: only the versions are wanted."""
    hold_ms: Natural = 0
    """For how long the node may hold its writes; see barrier_timeouts.py."""
    on_followers: IntColumn = []
    """The shards that followers will pin. The node holds their writes too, and returns their positions."""
    checks_moment: bool = False
    """Whether the sender checks that a standby is at a whole moment. A standby refuses any other barrier."""


class BackupPinned(Message):
    store_id: str
    term: int
    """The node's store term."""
    versions: IntColumn = []
    """The last version of each shard."""
    positions: dict[int, tuple[int, int]] = {}
    """By shard in `on_followers`: the epoch and version up to which its replication log is applied."""


class ListTables(Message):
    shards: IntColumn


class ListedTables(Message):
    store_id: str
    tables: dict[int, dict[str, int]]
    """By shard: the size of each table, and under DUMP that of its rows in memory. It omits the shards of which the
    node has no healthy replica."""


class FollowerPin(Message):
    """Pins replicas while their primaries hold a barrier. Answered with `BackupPinned`, and needs no BACKUP_RESUME."""

    positions: Annotated[list[tuple[int, int, int]], msgspec.Meta(max_length=COLUMN_LENGTH_HARD_MAX)]
    """Each shard, with the epoch and version that its primary has returned."""


class BackupShard(Message):
    shard: Natural


class PinnedShard(Message):
    layout: bytes
    """A `PinManifest` of the engine."""
    tables: dict[str, int]
    """The size of each file."""


class BackupRead(Message):
    """Requests a `BackupPiece`. A dump can be read only once, in order."""

    shard: Natural
    name: Name
    offset: Natural


class BackupPiece(Message):
    data: bytes
    crc32c: int | None
    """The checksum of the whole file, in its last piece. None: more pieces follow."""


class RestoreBegin(Message):
    """Answered with the size of the pieces to send, or with 0 if the node has the shard already."""

    shard: Natural
    revision: Natural
    """The revision of a topology that has the shard."""
    layout: bytes
    size: Natural
    """The size of all files of the shard, in bytes."""


class RestoreWrite(Message):
    """Appends to a file. Only one file is incomplete at a time."""

    name: Name
    piece: BackupPiece
