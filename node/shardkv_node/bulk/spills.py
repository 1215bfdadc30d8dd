"""The files in which rows pass from one task of a build to the next. Only the release that wrote them reads them.

    spill    = { piece } index       rows in the order of the input
    piece    = a `RowsEntry`, compressed with LZ4
    index    = a list of `SpilledPiece`
    division = { place } { share }   one of each for every shard
    place    = offset, size and checksum of a share: three little-endian u64
    share    = a list of pieces. One that needed no dividing is only the `Extent` that it has in its spill

Invariant: every read is checked against a checksum, since a table would give damaged rows a valid one.
"""

import os
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

import msgspec
from lz4 import block as lz4
from xxhash import xxh3_64_intdigest

from shardkv.errors import StorageError
from shardkv.topology.documents import TopologyBound
from shardkv_node.engine.log.entries import RowsEntry

_PLACE = struct.Struct("<QQQ")
_decode_rows = msgspec.msgpack.Decoder(RowsEntry).decode


class Extent(msgspec.Struct, array_like=True, frozen=True):
    """Bytes in a file of the build."""

    file: str
    offset: int
    size: int
    checksum: int

    def read(self, folder: Path) -> bytes:
        with open(folder / self.file, "rb") as file:
            data = os.pread(file.fileno(), self.size, self.offset)
        if xxh3_64_intdigest(data) != self.checksum:
            raise damaged(folder / self.file)
        return data


class SpilledPiece(msgspec.Struct, array_like=True, frozen=True):
    """Rows whose tokens are between `low` and `high`, both included."""

    extent: Extent
    low: TopologyBound
    high: TopologyBound


class Spill(msgspec.Struct, array_like=True, frozen=True):
    index: Extent
    size: int
    """Bytes in its keys and values."""
    sample: list[bytes]
    """For a range keyspace: keys that each stand for an equal share of those bytes."""

    def pieces(self, folder: Path) -> list[SpilledPiece]:
        return msgspec.msgpack.decode(self.index.read(folder), type=list[SpilledPiece])


def damaged(path: Path) -> StorageError:
    return StorageError(f"{path} is damaged.", detail={"start_over": True})


def append(file: BinaryIO, data: bytes) -> Extent:
    extent = Extent(os.path.basename(file.name), file.tell(), len(data), xxh3_64_intdigest(data))
    file.write(data)
    return extent


def pack_piece(rows: RowsEntry) -> bytes:
    piece: bytes = lz4.compress(msgspec.msgpack.encode(rows))
    return piece


def unpack_piece(piece: bytes) -> RowsEntry:
    return _decode_rows(lz4.decompress(piece))


def write_division(file: BinaryIO, shares: list[list[bytes | Extent]]) -> None:
    file.seek(_PLACE.size * len(shares))
    extents = [append(file, msgspec.msgpack.encode(share)) for share in shares]
    file.seek(0)
    file.writelines(_PLACE.pack(each.offset, each.size, each.checksum) for each in extents)


def read_share(division: Path, shard: int) -> Iterator[RowsEntry]:
    """Yield the rows of one shard, in the order of the input."""
    with open(division, "rb") as file:
        place = os.pread(file.fileno(), _PLACE.size, shard * _PLACE.size)
        file_bytes = os.fstat(file.fileno()).st_size
    share = Extent(division.name, *_PLACE.unpack(place.ljust(_PLACE.size, b"\xff")))
    if share.offset + share.size > file_bytes:
        raise damaged(division)
    for piece in msgspec.msgpack.decode(share.read(division.parent), type=list[bytes | Extent]):
        yield unpack_piece(piece.read(division.parent) if isinstance(piece, Extent) else piece)
