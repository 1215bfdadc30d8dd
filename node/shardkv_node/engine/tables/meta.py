"""Metadata of a table. The manifest stores it, and a table must agree with it when opened."""

import msgspec


class TableMeta(msgspec.Struct, array_like=True, frozen=True):
    """Metadata of one table file. Stored as a msgpack array: never reorder; add fields only at the end, with a default.

    It does not include the level: the manifest has that, and a table can move to another level without being read.
    """

    file_name: str
    """File name in the tables directory, see files/filenames.py."""
    size: int
    """Size of the file in bytes."""
    crc32c: int
    """Checksum of the whole file."""
    tablet: int
    """Tablet that the table was written for, in the store that wrote it. After a split or a move, the table belongs
    to another tablet, which only the manifest names."""
    first_key: bytes
    last_key: bytes
    """Inclusive."""
    min_version: int
    max_version: int
    count: int
    """Number of rows, including deletes."""
    tombstones: int
    expiring: int
    """Number of rows with an expiry."""
    raw_bytes: int
    """Size of keys and values in bytes, before compression."""
    start: bytes = b""
    """Start of the clip: only rows with keys in [start, stop) belong to the tablet. The counts cover the whole file."""
    stop: bytes | None = None
    """Exclusive end of the clip. None: no limit."""
    last_expiry: int = 0
    """Latest expiry of a row, in milliseconds since 1970. 0: no row has one, or a release before this field wrote the
    table."""
    first_expiry: int = 0
    """Earliest expiry of a row, with the unit and the 0 of `last_expiry`."""

    def may_have_dead_rows(self, now_ms: float) -> bool:
        """Return whether rewriting this file alone might remove a row."""
        return bool(self.tombstones or self.clipped or (self.expiring and self.first_expiry <= now_ms))

    @property
    def low(self) -> bytes:
        """Lower bound of the keys inside the clip."""
        return max(self.first_key, self.start)

    @property
    def high(self) -> bytes:
        """Exclusive upper bound of the keys inside the clip."""
        return self.last_key + b"\0" if self.stop is None else min(self.last_key + b"\0", self.stop)

    @property
    def clipped(self) -> bool:
        """Whether the file may have rows outside the clip."""
        return self.start > self.first_key or (self.stop is not None and self.stop <= self.last_key)

    def clip(self, start: bytes, stop: bytes | None) -> TableMeta | None:
        """Return the same file with a narrower clip, or None if no row can be inside."""
        start = max(start, self.start)
        stop = self.stop if stop is None else stop if self.stop is None else min(stop, self.stop)
        narrowed = msgspec.structs.replace(self, start=start, stop=stop)
        return narrowed if narrowed.low < narrowed.high else None

    def clip_covers(self, other: TableMeta) -> bool:
        """Return whether the clip of `other` is inside this one."""
        return self.start <= other.start and (self.stop is None or (other.stop is not None and other.stop <= self.stop))

    def without(self, start: bytes, stop: bytes | None) -> list[TableMeta]:
        """Return what remains of the file without [start, stop): at most two pieces, in key order."""
        below = self.clip(b"", start)
        above = None if stop is None else self.clip(stop, None)
        return [piece for piece in (below, above) if piece is not None]


class TableOptions(msgspec.Struct, array_like=True, frozen=True, kw_only=True):
    """Options for writing tables."""

    codec: int
    """block.CODEC_NONE, CODEC_LZ4 or CODEC_ZSTD."""
    block_bytes: int = 3 * 1024
    """Size of the rows, before compression, at which a data block ends."""
    filter_bits_per_key: int = 10
    """0: no filter."""
    table_bytes_max: int = 32 * 1024 * 1024
    """Stored size at which a job starts the next table."""


class JobResult(msgspec.Struct, array_like=True, frozen=True, tag=1):
    tables: dict[int, list[TableMeta]]
    """By tablet: its new tables in key order. Tablets without new rows are absent."""
