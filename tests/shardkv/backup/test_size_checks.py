"""Files of a backup that claim more than they may, with valid checksums."""

import random
import struct
import tracemalloc

import google_crc32c
import msgspec
import pytest
import zstandard

from shardkv.backup.location.repository import Repository, open_objects
from shardkv.errors import InvalidArgument, UnsupportedFormat
from shardkv.limits import MIB, Limits
from shardkv_node.backup.dump_file import read_slices
from shardkv_node.backup.size_checks import check_table_sizes, unit_bytes_max
from shardkv_node.engine.files.vfs import OsVfs
from shardkv_node.engine.tables.format import Footer, encode_footer
from shardkv_node.engine.transfer.pin_manifest import decode_manifest
from tests.shardkv.backup.world import GOLDEN

LIMIT = unit_bytes_max(Limits())
pack = msgspec.msgpack.encode
LONG_LIST = b"\xdd" + (2 << 20).to_bytes(4, "big") + b"\xc4\x02ab" * (2 << 20)


@pytest.fixture(scope="module")
def meta():
    repository = Repository(open_objects(GOLDEN))
    return decode_manifest(repository.manifest(repository.ids[0]).keyspaces[0].shards[0].layout).tables[0][1]


def frame_that_claims(size):
    return b"\x28\xb5\x2f\xfd\xe0" + struct.pack("<Q", size) + b"\x01\0\0"


def table(blocks, *, index=None, offset=0):
    """Return a table of these data blocks, each given as codec and body."""
    data = bytearray()

    def add(framed):
        start = len(data)
        data.extend(framed + struct.pack("<I", google_crc32c.value(framed) ^ start))
        return len(data) - start

    sizes = struct.pack(f"<{len(blocks)}I", *map(add, blocks))
    at = len(data)
    size = add(b"\0" + pack([[b"k"] * len(blocks), offset, sizes, sizes, sizes, b""]))
    index_at = len(data)
    footer = Footer(index_at, add(index or b"\0" + pack([[b"k"], [at], [size]])), add(b"\0" + pack([0])))
    return bytes(data) + encode_footer(footer)


def check_table(path, data, meta, **changes):
    path.write_bytes(data)
    check_table_sizes(OsVfs(), str(path), msgspec.structs.replace(meta, size=len(data), **changes), LIMIT)


def check_dump(path, data):
    path.write_bytes(data)
    return [*read_slices(OsVfs(), str(path), LIMIT)]


def with_length(frame):
    return len(frame).to_bytes(4, "big") + frame


@pytest.fixture
def little_memory():
    tracemalloc.start()
    yield
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 2 * LIMIT


def test_oversized_slices_are_refused(tmp_path, little_memory):
    rows = zstandard.compress(b"\x93\0\xc2\x95" + LONG_LIST + b"\1\1\0\x90")
    for data in (b"\xff" * 9, with_length(frame_that_claims(2 << 30)), with_length(rows)):
        with pytest.raises(InvalidArgument, match="the limit is"):
            check_dump(tmp_path / "dump", data)


def test_oversized_blocks_are_refused(tmp_path, meta, little_memory):
    path, small = tmp_path / "table", b"\0" + pack([[b"k", b"v"], 1, 1, 0])
    check_table(path, table([small]), meta)
    for data, raw_bytes in (
        (table([b"\1" + struct.pack("<I", 2 << 30) + b"x"]), 1 << 40),
        (table([b"\2" + frame_that_claims(200 * MIB)]), 1 << 40),
        (table([b"\2" + frame_that_claims(60_000)] * 200), 100),
        (table([b"\2" + zstandard.compress(b"\x94" + LONG_LIST + b"\1\1\0")]), 1 << 40),
        (table([small], index=b"\2" + frame_that_claims(200 * MIB)), 100),
        (table([small], index=b"\2" + zstandard.compress(b"\x93" + LONG_LIST + b"\x90\x90")), 100),
    ):
        with pytest.raises(InvalidArgument, match="the limit is"):
            check_table(path, data, meta, raw_bytes=raw_bytes)


def test_any_file_is_accepted_or_refused_with_little_memory(tmp_path, meta, little_memory):
    def mutated(data):
        at = rng.randrange(min(len(data), rng.choice([12, 1000])))
        new = rng.choice([rng.randbytes(rng.randrange(5)), b"\xff" * 4, b"\xdd\x7f\xff\xff\xff", b"\xcf" + b"\xff" * 8])
        return data[:at] + new + data[at + rng.choice([0, 1, len(new)]) :]

    rng, path, refused = random.Random(1), tmp_path / "file", 0
    dump = min(GOLDEN.glob("backups/*/*.dump")).read_bytes()
    body, block = zstandard.decompress(dump[4:]), b"\2" + zstandard.compress(pack([[b"k", bytes(99)], 1, 1, 0]))
    assert check_dump(path, dump)
    attempts = (
        lambda: check_dump(path, mutated(dump)),
        lambda: check_dump(path, with_length(zstandard.compress(mutated(body)))),
        lambda: check_table(path, mutated(table([block])), meta),
        lambda: check_table(path, table([mutated(block)], offset=rng.choice([0, 0, -1, 1 << 63])), meta),
        lambda: check_table(path, table([block], index=mutated(b"\0" + pack([[b"k"], [len(block) + 4], [34]]))), meta),
    )
    for attempt in attempts * 60:
        try:
            attempt()
        except InvalidArgument, UnsupportedFormat:
            refused += 1
    assert refused > 150
