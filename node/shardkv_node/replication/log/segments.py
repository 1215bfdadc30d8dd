"""`Segments`: the files of a replication log. Appends records, syncs them, starts new segments and deletes old ones.

Invariants:
  - the first `synced` records are durable, or what they say is repeated at the start of a later segment;
  - a new segment exists only once the engine has synced everything that its checkpoint claims (P12);
  - after a failed write or sync, nothing more is written, and `synced` does not rise.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from shardkv.errors import StorageError
from shardkv.limits import MIB
from shardkv_node.engine.files.vfs import Vfs
from shardkv_node.engine.log.store_log import BLOCKING_SYNC_BYTES_MAX, RESERVE_BYTES
from shardkv_node.engine.log.syncer import Done, Syncer
from shardkv_node.engine.log.writer import LogWriter
from shardkv_node.replication.log.records import MAGIC, Group, GroupRows, Record, payload_parts
from shardkv_node.replication.log.recovery import segment_numbers, segment_path

SEGMENT_BYTES = 16 * MIB
"""New records after which the next segment starts. Recovery reads this much."""
SEGMENT_BATCHES = 256 * 1024
"""Batches after which the next segment starts. Recovery needs some 500 bytes for each, however small."""


@dataclass(slots=True)
class ClosedSegment:
    size: int
    closed_at_s: float = 0.0
    """Time from the start of the node until it was closed. 0: before that start."""


class Segments:
    """The segments in `directory`. Call `start` before the first record."""

    def __init__(
        self, vfs: Vfs, directory: str, store_id: bytes, syncer: Syncer, segment_bytes: int = SEGMENT_BYTES
    ) -> None:
        self.vfs, self.directory, self.store_id = vfs, directory, store_id
        self.closed = {
            number: ClosedSegment(vfs.size(segment_path(directory, number)))
            for number in segment_numbers(vfs, directory)
        }
        """Earlier segments by number, ascending. Only catch-up reads them."""
        self.closed_bytes = sum(segment.size for segment in self.closed.values())
        self._now_s = 0.0
        self.current: LogWriter | None = None
        self.holds: list[int] = []
        """Segments that transfers still need, with all later ones."""
        self.appended = self.synced = 0
        """Numbers of records."""
        self.appended_bytes = 0
        self.busy = False
        """Whether a sync or the start of a segment is in progress."""
        self.failure: StorageError | None = None
        self.on_progress: Callable[[], None] = lambda: None
        """Called after each sync, and after a failure."""
        self.memory_scale = 1.0
        """The share of their sizes that the buffers of replication get; see `shardkv.base.sizing`."""
        self._batches = 0
        self._syncer = syncer
        self._segment_bytes = segment_bytes
        self._full_at = 0
        self._marked = 0
        self._unwritten: list[tuple[bytes, GroupRows]] | None = None
        """Records for the next segment, while it is being created."""

    @property
    def number(self) -> int:
        """The number of the newest segment; 0 if there is none."""
        return next(reversed(self.closed), 0) if self.current is None else self.current.number

    @property
    def size(self) -> int:
        return self.closed_bytes + (self.current.offset if self.current else 0)

    @property
    def is_full(self) -> bool:
        return self.current is not None and self.current.offset >= self._full_at

    def end_early(self, size: int) -> bool:
        """Call the segment full if it has `size` bytes of new records. Returns whether it is."""
        if self.current is not None and self.current.offset >= self._full_at - self._segment_bytes + size:
            self._full_at = min(self._full_at, self.current.offset)
        return self.is_full

    def start(self, first_records: Sequence[Record]) -> None:
        """Create a segment; durable on return. Requires: the engine is synced. Raises StorageError."""
        self._switch_to(self._create(self.number + 1, first_records))

    def append(self, record: Record) -> int:
        """Write a record, and return its serial number."""
        payload, rest = payload_parts(record)
        if isinstance(record, Group):
            self._batches += len(record.links)
            if self._batches >= SEGMENT_BATCHES * self.memory_scale:
                self._full_at = 0
        self.appended += 1
        self.appended_bytes += len(payload) + len(rest)
        if self._unwritten is None:
            self._write(payload, rest)
        else:
            self._unwritten.append((payload, rest))
        return self.appended

    def _write(self, payload: bytes, rest: GroupRows = b"") -> None:
        assert self.current is not None
        if self.failure is None:
            try:
                self.current.append_payload(payload, 0, rest)
            except StorageError as error:
                self._finish(self.synced, error)

    def sync(self) -> None:
        """Start to sync all records. Requires: not `busy`."""
        segment = self.current
        assert segment is not None
        self.busy = True
        is_small = segment.offset - segment.synced_offset <= BLOCKING_SYNC_BYTES_MAX
        done = partial(self._on_synced, segment, segment.offset, self.appended)
        self._syncer.submit(segment.sync, done, may_block=is_small)

    def _on_synced(self, segment: LogWriter, offset: int, serial: int, error: StorageError | None) -> None:
        if error is None:
            segment.note_synced(offset)
        self._finish(serial, error)

    def _finish(self, serial: int, error: StorageError | None) -> None:
        self.failure = self.failure or error
        self.busy = self.failure is not None
        if self.failure is None:
            self.synced = serial
        self.on_progress()

    def mark(self) -> None:
        """Record in an idle log that all of it is synced, so that damage to its end is not taken for a torn tail."""
        if self._marked < self.synced == self.appended and not self.busy:
            self._marked = self.synced
            self._write(b"")

    def roll(self, first_records: Sequence[Record], sync_engine: Callable[[Done], None]) -> None:
        """Start the next segment in the background. `first_records` replace all so far. Requires: not `busy`."""
        self.busy, self._unwritten = True, []
        self._batches = 0
        serial, number, created = self.appended, self.number + 1, list[LogWriter]()

        def on_engine_synced(error: StorageError | None) -> None:
            if error is None:
                self._syncer.submit(lambda: created.append(self._create(number, first_records)), on_created)
            else:
                self._finish(serial, error)

        def on_created(error: StorageError | None) -> None:
            if error is None:
                self._switch_to(created[0])
            self._finish(serial, error)

        sync_engine(on_engine_synced)

    def _create(self, number: int, records: Sequence[Record]) -> LogWriter:
        """Blocks on the disk."""
        if self.current is not None:
            self.current.trim()
        path, payloads = segment_path(self.directory, number), map(payload_parts, records)
        segment = LogWriter.create(
            self.vfs, path, store_id=self.store_id, number=number, magic=MAGIC, payloads=payloads
        )
        segment.reserve_ahead(min(RESERVE_BYTES, self._segment_bytes // 4))
        return segment

    def _switch_to(self, segment: LogWriter) -> None:
        if self.current is not None:
            self.closed[self.current.number] = ClosedSegment(self.current.offset, self._now_s)
            self.closed_bytes += self.current.offset
            with suppress(StorageError):  # only catch-up needs it from now on
                self.current.close()
        self.current, self._full_at = segment, segment.offset + self._segment_bytes
        unwritten, self._unwritten = self._unwritten, None
        for payload, rest in unwritten or ():
            self._write(payload, rest)

    def expire(self, elapsed_s: float, bytes_max: int, age_s_max: float, held_bytes_max: int) -> list[str]:
        """Forget the oldest segments beyond these limits, and return their paths, for the caller to delete.

        Only `held_bytes_max` applies to segments in `holds`.
        """
        self._now_s += elapsed_s
        first_held, expired = min(self.holds, default=self.number), []
        for number, segment in self.closed.items():
            is_wanted = self.size <= bytes_max and self._now_s - segment.closed_at_s <= age_s_max
            if self.size <= held_bytes_max and (number >= first_held or is_wanted):
                break
            self.closed_bytes -= segment.size
            expired.append(number)
        for number in expired:
            del self.closed[number]
        return [segment_path(self.directory, number) for number in expired]

    def close(self) -> None:
        self._syncer.close()
        if self.current is not None:
            self.mark()
            self.current.close()
        self.failure, self.busy = self.failure or StorageError("The replication log is closed."), True
