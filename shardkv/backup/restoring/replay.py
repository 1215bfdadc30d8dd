"""Turns a backup and the changes after it into a backup of a later moment (F3), which is then restored like any other.

The changes of each shard become further slices of its dump. They wait in a temporary file, because they are stored in
the order of time, and uploaded shard by shard. A drop clips the tables and the dump, and omits earlier changes (F14).
"""

import struct
import tempfile
import threading
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec
import zstandard
from msgspec.structs import replace

from shardkv.backup.background import read_ahead
from shardkv.backup.location.changes_format import LENGTH_BYTES, Change, Stored, StoredDrop, encode_frame
from shardkv.backup.location.format import BackupDamage, Manifest, SavedKeyspace, SavedShard, number_of
from shardkv.backup.location.series import RestorableMoment, StoredChanges
from shardkv.backup.results import OnProgress, Progress
from shardkv.errors import StorageError
from shardkv.limits import DEFAULT_LIMITS, KIB, MIB, Limits
from shardkv.topology.tokens import TOKEN_OF
from shardkv.wire.frames import encode

SLICE_BYTES = 256 * KIB
BUFFERED_BYTES_MAX = 16 * MIB
READ_AHEAD_BYTES = 32 * MIB
ROW_OVERHEAD_BYTES = 128
PUT, DELETE, PUT_EXPIRING = 1, 2, 4
"""The kinds of rows in a dump."""


class Spool:
    """A temporary file of compressed pieces. Threads may read it at once."""

    def __init__(self) -> None:
        self._file = tempfile.SpooledTemporaryFile(MIB)  # noqa: SIM115 - see `close`
        self._lock = threading.Lock()

    def add(self, data: bytes) -> tuple[int, int]:
        """Return the offset and size of the new piece."""
        try:
            piece = self._file.seek(0, 2), self._file.write(zstandard.compress(data, 1))
            self._file.flush()
            return piece
        except OSError as error:
            raise StorageError(
                f"Cannot keep the changes in {tempfile.gettempdir()}: {error.strerror}.",
                hint="Set TMPDIR to a directory with more room.",
            ) from error

    def read(self, offset: int, size: int) -> bytes:
        with self._lock:
            self._file.seek(offset)
            data = self._file.read(size)
        return zstandard.decompress(data)

    def close(self) -> None:
        with suppress(OSError):  # it tries again to write what `add` could not
            self._file.close()


class LaterRows:
    """The rows that one shard gets on top of its dump."""

    def __init__(self, spool: Spool, after_version: int, drops: Sequence[StoredDrop] = ()) -> None:
        self.after_version = after_version
        self.drops = drops
        """The drops that came after the backup."""
        self.buffered: dict[bytes, Change] = {}
        self.buffered_bytes = 0
        self._spool = spool
        self._pieces: list[tuple[int, int]] = []

    @property
    def size(self) -> int:
        return sum(size for _, size in self._pieces)

    def flush(self) -> None:
        if self.buffered:
            versions, keys, expiries, values = zip(*map(self.buffered.__getitem__, sorted(self.buffered)), strict=True)
            kinds = [DELETE if v is None else PUT_EXPIRING if e else PUT for e, v in zip(expiries, values, strict=True)]
            numbers = struct.Struct(f"<{len(keys)}Q").pack
            columns = keys, bytes(kinds), numbers(*versions), numbers(*expiries), [value or b"" for value in values]
            self._pieces.append(self._spool.add(encode(columns)))
            self.buffered, self.buffered_bytes = {}, 0

    def after(self, dump: Iterable[bytes]) -> Iterator[bytes]:
        """Yield the chunks of a dump, and then these rows as its next slices."""
        slices, skipped, length = 0, 0, b""
        for chunk in dump:
            at = skipped
            while at < len(chunk):
                length += (part := chunk[at : at + LENGTH_BYTES - len(length)])
                at += len(part)
                if len(length) == LENGTH_BYTES:
                    slices, at, length = slices + 1, at + int.from_bytes(length, "big"), b""
            skipped = at - len(chunk)
            yield chunk
        for index, piece in enumerate(self._pieces, slices):
            yield encode_frame(encode((index, False, msgspec.Raw(self._spool.read(*piece)))))


class ReplayedShard(SavedShard, frozen=True):
    later: LaterRows

    @property
    def size(self) -> int:
        return super().size + self.later.size


class ChangesReplay:
    """`manifest` describes the moments, which are of one cluster. Its shards have their later rows after `load`."""

    def __init__(self, changes: StoredChanges, moments: Mapping[str, RestorableMoment], spool: Spool) -> None:
        self._changes = changes
        self._moments = moments
        self._rows: dict[str, list[LaterRows]] = {}
        keyspaces = [
            self._replayed(saved, moment, spool)
            for name, moment in sorted(self._moments.items())
            for saved in moment.manifest.keyspaces
            if saved.name == name
        ]
        chosen = self._moments.values()
        backups = {moment.manifest.id: moment.manifest for moment in chosen}
        self.backups = sorted(backups, key=number_of)
        """The ids of those that it builds on."""
        changed_ms = max(moment.objects[-1].taken_ms for moment in chosen)
        self.manifest: Manifest = replace(
            backups[self.backups[-1]],
            taken_ms=min((each.taken_ms for each in chosen if each.taken_ms >= changed_ms), default=changed_ms),
            term=max(max(moment.manifest.term, moment.point.term) for moment in chosen),
            keyspaces=keyspaces,
            omitted=[],
        )

    def _replayed(self, saved: SavedKeyspace, moment: RestorableMoment, spool: Spool) -> SavedKeyspace:
        drops = self._changes.drops(moment)
        last_version = max(moment.point.keyspaces[saved.name].last)
        shards: list[SavedShard] = []
        self._rows[saved.name] = []
        for shard in saved.shards:
            own_drops = [drop for drop in drops if drop.is_after(shard.id, (shard.start, shard.stop))]
            later = LaterRows(spool, shard.last_version, own_drops)
            self._rows[saved.name].append(later)
            left = shard
            for drop in own_drops:
                left = left.clipped(drop.start, drop.stop)
            layout = left.layout_up_to(last_version)
            shards.append(ReplayedShard(left.start, left.stop, layout, left.tables, left.dump, later))
        if (definition := moment.point.definition) is not None:
            saved = replace(saved, replicas=definition.replicas, limit=definition.limit)
        return replace(saved, shards=shards)

    def load(
        self, keyspaces: Collection[str], prefix: bytes, on_progress: OnProgress, limits: Limits = DEFAULT_LIMITS
    ) -> None:
        """Read the changes of these keyspaces, as far as their keys have this prefix. Raises StorageError.

        `limits`: of the cluster that gets the rows.
        """
        saved = {each.name: each for each in self.manifest.keyspaces if each.name in keyspaces}
        runs = defaultdict[tuple[Stored, ...], list[str]](list)  # in format 1, keyspaces share their objects
        for name in saved:
            runs[tuple(self._moments[name].objects)].append(name)
        sizes = self._changes.sizes
        all_rows = [rows for name in saved for rows in self._rows[name]]
        done = 0
        total = sum(sizes[stored] for objects in runs for stored in objects)
        for objects, names in runs.items():
            on_progress(Progress("replaying", done, total))
            for stored, frames in self._read(objects, limits):
                for name, changes in frames:
                    if name in names:
                        self._add(saved[name], changes, prefix)
                    if sum(rows.buffered_bytes for rows in all_rows) > BUFFERED_BYTES_MAX:
                        _flush(all_rows)
                done += sizes[stored]
                on_progress(Progress("replaying", done, total))
        _flush(all_rows)

    def _read(
        self, objects: Sequence[Stored], limits: Limits
    ) -> Iterator[tuple[Stored, Iterable[tuple[str, list[Change]]]]]:
        read = partial(self._changes.read, limits=limits)
        contents = read_ahead(read, objects, lambda stored: self._changes.sizes[stored] / READ_AHEAD_BYTES)
        previous = None
        for stored, (header, frames) in zip(objects, contents, strict=True):
            if previous not in (None, header.previous):
                raise BackupDamage(f"{stored.name} does not continue {previous}, but {header.previous!r}.")
            yield stored, frames
            previous = stored.name

    def _add(self, saved: SavedKeyspace, changes: list[Change], prefix: bytes) -> None:
        point_versions, all_rows, token_of = (
            self._moments[saved.name].point.keyspaces[saved.name],
            self._rows[saved.name],
            TOKEN_OF[saved.partition],
        )
        starts: list[Any] = [shard.start for shard in saved.shards]
        for change in changes:
            version, key, _, value = change
            rows = all_rows[bisect_right(starts, token := token_of(key)) - 1]
            if rows.after_version < version <= point_versions.at(token) and key.startswith(prefix):
                if rows.drops and any(drop.covers(key, version) for drop in rows.drops):
                    continue
                rows.buffered[key] = change
                rows.buffered_bytes += len(key) + len(value or b"") + ROW_OVERHEAD_BYTES
                if rows.buffered_bytes > SLICE_BYTES:
                    rows.flush()


def _flush(all_rows: list[LaterRows]) -> None:
    for rows in all_rows:
        rows.flush()
