"""`Build`: the tasks that turn rows into a backup. Any process that has the directory can run any of them.

    build.write_part(name, batches)   for each part of the input: spills its rows, and measures them
    build.lay_out(names, shards)      once: chooses the shards
    build.divide(n)                   for each group of spills: divides its rows among the shards
    build.build_shard(n)              for each shard: sorts its rows into tables
    build.finish()                    once: writes the manifest

The shards are chosen after all rows were read, because a pipe, a compressed file or a DataFrame shows neither its size
nor its keys in advance.

    rule                                                                  without it
    B1   Each attempt writes under its own names. The first receipt       retried tasks mix their rows
         wins, and later attempts return it.
    B2   The manifest needs all receipts, matching counts, and a row.     a partial build replaces good data
    B3   Repeated keys are refused. On request the last wins, by part     scheduling picks the value
         and position, and they are counted.
    B4   All rows get one random version of term 0, which no store uses.  `if_version` confuses two builds
    B5   The swap skips few terms (control/commands/restore.py).          versions soon exceed 2^53
    B6   Expiries are absolute times.                                     a retry changes them
    B7   Tasks spill beyond `memory_bytes`.                               memory follows the shard
    B8   The builder checks types and sizes, and itself puts each key     misplaced keys vanish
         into its shard. Nodes check only checksums and sizes.
    B9   A load has its own directory.                                    it passes for the newest backup
    B10  Routers hold requests during the swap.                           readers get UnknownKeyspace
    B11  Shards have half the split size. Split keys come from a sample.  splits rewrite everything at once
"""

import hashlib
import os
import random
import shutil
import time
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import chain, compress, repeat
from pathlib import Path
from typing import Any, BinaryIO

import msgspec

from shardkv.backup.location import format
from shardkv.backup.location.objects import Directory
from shardkv.base.data_directory import make_directory, open_private, sync_directory
from shardkv.base.system import sync_file
from shardkv.base.units import counted, printable
from shardkv.errors import InvalidArgument, StorageError
from shardkv.importing.blocks import RowColumns
from shardkv.key_owners import possible_prefixes
from shardkv.limits import KIB, MIB, Limits
from shardkv.topology import tokens
from shardkv.topology.documents import HASH_TOKENS, Partition
from shardkv.version import __version__
from shardkv_node.bulk import spills
from shardkv_node.bulk.shape import even_bounds, quantiles
from shardkv_node.bulk.sorting import ROW_BYTES, chunks, find_repeated, size_of, sort_rows
from shardkv_node.bulk.spills import Extent, Spill, SpilledPiece
from shardkv_node.engine.compaction.picker import LEVELS_MAX
from shardkv_node.engine.log.entries import RowsEntry, join_rows, split_by_tablet
from shardkv_node.engine.rows.columns import NO_EXPIRY, PUT, PUT_EXPIRING, SEQNO_MAX, pack_u64
from shardkv_node.engine.transfer.pin_manifest import PinManifest

MEMORY_BYTES = 128 * MIB
CACHE_BYTES = 2 * MIB
"""Rows are divided in groups that stay in the processor's cache, unless that makes their pieces too small."""
PIECE_BYTES_MIN = 16 * KIB
SAMPLE_KEYS = 64
"""Keys that stand for a batch, and for a spill. A shard of the usual size then has hundreds in the sample."""
SAMPLE_KEY_BYTES = 512
"""Split keys are cut to this length, since every process of the cluster holds them."""


class PartReceipt(msgspec.Struct):
    rows: int
    expired: int
    spills: list[Spill]
    owners: set[bytes] = set()
    """The prefixes of the tables, queues and logs that its keys may belong to."""


class BuildLayout(msgspec.Struct, frozen=True):
    parts: list[str]
    rows: int
    starts: list[Any]
    groups: list[list[Spill]]


class ShardReceipt(msgspec.Struct, frozen=True):
    rows: int
    repeated: int
    repeated_key: bytes
    saved: format.SavedShard


class Build(msgspec.Struct, frozen=True, kw_only=True):
    """A small value that can be pickled. All methods raise InvalidArgument, StorageError and OSError."""

    directory: str
    keyspace: str
    partition: Partition
    limits: Limits
    memory_bytes: int = MEMORY_BYTES
    options: str = ""
    """Whatever else decides the rows. Only a load with the same text may resume the build."""
    release: str = __version__
    version: int = msgspec.field(default_factory=lambda: 1 + int.from_bytes(os.urandom(8)) % SEQNO_MAX)
    planned_ms: int = msgspec.field(default_factory=lambda: time.time_ns() // 1_000_000)

    def create(self) -> Build:
        """Create the directory, which must not exist."""
        make_directory(Path(self.directory).parent)
        Path(self.directory).mkdir(0o700)
        Path(self.directory, format.TABLES).mkdir(0o700)
        self._work.mkdir(0o700)
        Directory(self.directory).write("plan", [msgspec.msgpack.encode(self)])
        return self

    @staticmethod
    def open(directory: str) -> Build | None:
        found = _read(Path(directory, "plan"), Build)
        return found and msgspec.structs.replace(found, directory=directory)

    def delete(self) -> None:
        # Tasks may still be running. After the rename, they can create no more files.
        doomed = Path(self.directory).with_name(f".{self.version:x}.{Path(self.directory).name}")
        os.rename(self.directory, doomed)
        shutil.rmtree(doomed, ignore_errors=True)

    @property
    def _work(self) -> Path:
        """The work directory. Its name keeps the late tasks of an earlier build in the same place out of this one."""
        return Path(self.directory, f"work-{self.version:x}")

    # Parts

    def write_part(self, name: str, batches: Iterable[RowColumns]) -> PartReceipt:
        if done := self._receipt(f"part-{name}", PartReceipt):
            return done
        receipt = PartReceipt(0, 0, [])
        entries = self._entries(batches, receipt)
        for first in entries:
            receipt.spills.append(self._spill(chain([first], entries)))
        return self._commit(f"part-{name}", receipt)

    def _entries(self, batches: Iterable[RowColumns], receipt: PartReceipt) -> Iterator[RowsEntry]:
        for batch in batches:
            self._check(batch)
            rows = RowsEntry(0, self.version, batch.keys, PUT, NO_EXPIRY, batch.values)
            if any(batch.expiries):
                is_live = [not expiry or expiry > self.planned_ms for expiry in batch.expiries]
                expiries = list(compress(batch.expiries, is_live))
                rows.keys = list(compress(batch.keys, is_live))
                rows.values = list(compress(batch.values, is_live))
                rows.kinds = bytes([PUT_EXPIRING if expiry else PUT for expiry in expiries])
                rows.expiries = pack_u64(expiries)
            receipt.rows += len(rows.keys)
            receipt.owners |= possible_prefixes(rows.keys)
            receipt.expired += len(batch.keys) - len(rows.keys)
            if rows.keys:
                yield rows

    def _check(self, batch: RowColumns) -> None:
        keys, values, expiries = batch
        if not len(keys) == len(values) == len(expiries) or {*map(type, keys), *map(type, values)} - {bytes}:
            raise InvalidArgument("The keys and values of a batch must be lists of bytes, of the same length.")
        if not all(keys) or max(map(len, keys), default=0) > self.limits.key_bytes_max:
            raise InvalidArgument(f"A key must have 1 to {self.limits.key_bytes_max:,} bytes.")
        if max(map(len, values), default=0) > self.limits.value_bytes_max:
            raise InvalidArgument(f"A value can have at most {self.limits.value_bytes_max:,} bytes.")

    def _spill(self, entries: Iterator[RowsEntry]) -> Spill:
        """Write the next entries to one file. Requires: there is at least one."""
        pieces: list[SpilledPiece] = []
        weighted: list[tuple[bytes, float]] = []
        size = 0
        chance = random.Random(os.urandom(8))
        with self._new_file() as file:
            for rows in entries:
                extent = spills.append(file, spills.pack_piece(rows))
                size += size_of(rows)
                if self.partition == "hash":
                    pieces.append(SpilledPiece(extent, 0, HASH_TOKENS - 1))
                else:
                    pieces.append(SpilledPiece(extent, min(rows.keys), max(rows.keys)))
                    weighted += _sample(rows, chance)
                if size >= self.memory_bytes // 2:
                    break
            index = spills.append(file, msgspec.msgpack.encode(pieces))
        # Spills of random keys would otherwise all name the same few places.
        shift = chance.random()
        count = min(SAMPLE_KEYS, len(weighted))
        return Spill(index, size, quantiles(weighted, [(at + shift) / count for at in range(count)]))

    # Shards

    def lay_out(
        self, parts: list[str], shards: int, split_at: Sequence[bytes] = (), *, cuts_tags: bool = True
    ) -> BuildLayout:
        """Fix the parts with their order, and the shards. A range keyspace with few keys may get fewer."""
        receipts = [self._required(f"part-{name}", PartReceipt) for name in parts]
        spilled = [spill for receipt in receipts for spill in receipt.spills]
        if not spilled:
            raise InvalidArgument("The input has no unexpired rows.", detail={"start_over": True})
        if self.partition == "range" and not split_at:
            weighted = [(key, spill.size / len(spill.sample)) for spill in spilled for key in spill.sample]
            split_at = even_bounds(weighted, shards, cuts_tags=cuts_tags)
            shards = len(split_at) + 1
        starts = tokens.initial_starts(self.partition, shards, list(split_at))
        rows = sum(receipt.rows for receipt in receipts)
        layout = self._commit("layout", BuildLayout(parts, rows, starts, _grouped(spilled, self.memory_bytes)))
        if layout.parts != parts:
            raise InvalidArgument(
                "The input has changed since the unfinished load read it.", detail={"other_load": True}
            )
        return layout

    def divide(self, number: int) -> None:
        division = self._work / f"division-{number}"
        layout = self._required("layout", BuildLayout)
        if division.exists() or self.is_finished():
            return
        try:
            shares = self._shares(layout.groups[number], layout.starts)
        except FileNotFoundError:
            if division.exists():  # another attempt has finished, and deleted the spills
                return
            raise
        with self._new_file() as file:
            spills.write_division(file, shares)
        self._publish(file.name, division)
        needed = {piece.file for share in shares for piece in share if isinstance(piece, Extent)}
        for name in {spill.index.file for spill in layout.groups[number]} - needed:
            (self._work / name).unlink(missing_ok=True)

    def _shares(self, group: list[Spill], starts: list[Any]) -> list[list[bytes | Extent]]:
        shares: list[list[bytes | Extent]] = [[] for _ in starts]
        bounds = starts[1:]
        chunk_bytes = min(max(CACHE_BYTES, PIECE_BYTES_MIN * len(starts)), self.memory_bytes // 4)
        waiting: list[Extent] = []

        def divide_waiting() -> None:
            entries = (spills.unpack_piece(extent.read(self._work)) for extent in waiting)
            for chunk, _ in chunks(entries, chunk_bytes):
                rows = join_rows(chunk)
                rows.tablets = self._shards_of(rows.keys, bounds)
                for shard, own in split_by_tablet(rows).items():
                    shares[shard].append(spills.pack_piece(own))
            waiting.clear()

        for piece in chain.from_iterable(spill.pieces(self._work) for spill in group):
            shard = bisect_right(bounds, piece.low)
            if shard == bisect_right(bounds, piece.high):  # as nearly all pieces of sorted input
                divide_waiting()  # a share keeps the order of the input (B3)
                shares[shard].append(piece.extent)
            else:
                waiting.append(piece.extent)
        divide_waiting()
        return shares

    def _shards_of(self, keys: list[bytes], bounds: list[Any]) -> list[int]:
        return list(map(bisect_right, repeat(bounds), tokens.TOKENS_OF[self.partition](keys)))

    def build_shard(self, number: int) -> ShardReceipt:
        if done := self._receipt(f"shard-{number}", ShardReceipt):
            return done
        layout = self._required("layout", BuildLayout)

        def read() -> Iterator[RowsEntry]:
            for group in range(len(layout.groups)):
                yield from spills.read_share(self._work / f"division-{group}", number)

        store_id = os.urandom(16)
        prefix = format.table_prefix(store_id.hex())
        folder = Path(self.directory, prefix)
        folder.mkdir(0o700)
        sync_directory(folder.parent)
        tables, taken = sort_rows(str(folder), read(), self.memory_bytes)
        kept = sum(meta.count for meta in tables)
        repeated_key = b""
        if kept < taken:
            keys_bytes = sum(sum(map(len, rows.keys)) for rows in read()) + ROW_BYTES // 2 * kept
            repeated_key = find_repeated(read, 1 + keys_bytes // self.memory_bytes)
        files = [
            format.SavedFile(prefix + each.file_name, each.size, _sha256(folder / each.file_name)) for each in tables
        ]
        pinned = PinManifest(store_id, 0, b"", self.version, [(LEVELS_MAX - 1, meta) for meta in tables])
        stop = [*layout.starts, None][number + 1]
        saved = format.SavedShard(layout.starts[number], stop, msgspec.msgpack.encode(pinned), files, None)
        return self._commit(f"shard-{number}", ShardReceipt(kept, taken - kept, repeated_key, saved))

    # The backup

    @property
    def backup_id(self) -> str:
        return time.strftime("000001-%Y%m%dT%H%M%SZ", time.gmtime(self.planned_ms // 1000))

    @property
    def origin(self) -> str:
        """The backup's stand-in for the id of a cluster."""
        return f"load{self.version:x}"

    def is_finished(self) -> bool:
        return Path(self.directory, format.name_in(self.backup_id, format.MANIFEST)).exists()

    def finish(self, shards_min: int, *, last_wins: bool) -> None:
        """Make the directory a backup, and free the rest. `shards_min`: automatic merges stop at this number."""
        layout = self._required("layout", BuildLayout)
        shards = [self._required(f"shard-{number}", ShardReceipt) for number in range(len(layout.starts))]
        if sum(shard.rows + shard.repeated for shard in shards) != layout.rows:
            raise StorageError("The tables do not have all rows of the input.", detail={"start_over": True})
        if not last_wins and (repeats := describe_repeats(shards)):
            raise InvalidArgument(
                repeats,
                hint="Build the key from more columns, or pass --last-wins to keep the last row of each key.",
            )
        saved = [shard.saved for shard in shards]
        keyspace = format.SavedKeyspace(self.keyspace, self.partition, min(shards_min, len(saved)), 1, saved)
        manifest = format.Manifest(self.backup_id, self.origin, self.planned_ms, 0, [keyspace], {}, 0, 0)
        objects = Directory(self.directory)
        with objects.locked():
            objects.write(format.name_in(manifest.id, format.STARTED), [])
            objects.write(format.name_in(manifest.id, format.MANIFEST), [format.encode_manifest(manifest)])
        for path in [*self._work.glob("attempt-*"), *self._work.glob("division-*")]:
            path.unlink(missing_ok=True)
        used = {Path(self.directory, name).parent for name in manifest.files}
        for folder in set(Path(self.directory, format.TABLES).iterdir()) - used:
            shutil.rmtree(folder, ignore_errors=True)

    # Receipts

    @contextmanager
    def _new_file(self) -> Iterator[BinaryIO]:
        with open(self._work / f"attempt-{os.urandom(16).hex()}", "xb", opener=open_private) as file:
            yield file
            file.flush()
            sync_file(file.fileno())

    def _publish(self, own: str, path: Path) -> None:
        """Give a file its name, unless another attempt was first. A rename would replace that one's file."""
        with suppress(FileExistsError):
            os.link(own, path)
        os.unlink(own)
        sync_directory(self._work)

    def _commit[T](self, name: str, receipt: T) -> T:
        """Store a receipt, and return the one that counts."""
        with self._new_file() as file:
            file.write(msgspec.msgpack.encode(receipt))
        self._publish(file.name, self._work / name)
        return self._required(name, type(receipt))

    def _receipt[T](self, name: str, kind: type[T]) -> T | None:
        if self.release != __version__:
            problem = f"The load was started with shardkv {self.release}, but this process runs {__version__}."
            raise InvalidArgument(problem, hint="Install the same version on all workers.")
        if not self._work.is_dir():
            raise InvalidArgument(
                f"A worker cannot find the load in {self.directory}.",
                hint="Choose a --build-dir that all workers share under the same path, and run them as one user.",
            )
        return _read(self._work / name, kind)

    def _required[T](self, name: str, kind: type[T]) -> T:
        receipt = self._receipt(name, kind)
        if receipt is None:
            raise StorageError(f"The task {name} of the load has not finished.")
        return receipt


def describe_repeats(shards: list[ShardReceipt]) -> str:
    """Return a sentence about the repeated keys, or an empty string if there are none."""
    examples = sorted(shard.repeated_key for shard in shards if shard.repeated)
    shown = ", ".join(printable(key[:100]) for key in examples[:5])
    return shown and f"{counted(sum(shard.repeated for shard in shards), 'row')} repeated a key, such as {shown}."


def _sample(rows: RowsEntry, chance: random.Random) -> list[tuple[bytes, float]]:
    """Return random keys, each with the bytes that it stands for."""
    places = chance.sample(range(len(rows.keys)), min(SAMPLE_KEYS, len(rows.keys)))
    scale = len(rows.keys) / len(places)
    return [(rows.keys[at][:SAMPLE_KEY_BYTES], scale * (len(rows.keys[at]) + len(rows.values[at]))) for at in places]


def _grouped(spilled: list[Spill], size_max: int) -> list[list[Spill]]:
    """Join consecutive spills, so that many small files do not become many small reads for every shard."""
    groups: list[list[Spill]] = []
    size = size_max
    for spill in spilled:
        if size + spill.size > size_max:
            groups.append([])
            size = 0
        groups[-1].append(msgspec.structs.replace(spill, sample=[]))
        size += spill.size
    return groups


def _read[T](path: Path, kind: type[T]) -> T | None:
    try:
        return msgspec.msgpack.decode(path.read_bytes(), type=kind)
    except FileNotFoundError:
        return None
    except msgspec.DecodeError, UnicodeError:
        raise spills.damaged(path) from None


def _sha256(path: Path) -> str:
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
