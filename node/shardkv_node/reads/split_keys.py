"""Chooses keys that divide a range of a tablet into parts of similar size.

It reads no file: the top index of each table is in memory, and has a key for about every 512 KiB. Overwritten rows
count until they are compacted. A wrong estimate makes uneven parts, but never loses a key.
"""

from collections.abc import Generator, Iterable, Iterator

from shardkv.wire.partitions import Divide, SplitKeys
from shardkv_node.engine.memtable.cells import CELL_HEADER_BYTES
from shardkv_node.engine.tablets.tablet import Tablet

PARTS_MAX = 1024
KEY_BYTES_MAX = 512
"""`KEY_BYTES_MAX` and `PARTS_MAX` bound the answer. The start of a longer key divides as well."""
POINTS_PER_PART = 64
SAMPLED_ROWS = 256

Point = tuple[bytes, float]
"""A key, and the bytes of the rows that end with it."""


def split_keys(tablet: Tablet, request: Divide) -> Generator[None, None, SplitKeys]:
    """Take a step for each table."""
    points: list[Point] = []
    for memtable in tablet.memtables():
        rows = memtable.sample(SAMPLED_ROWS)
        points += [
            (key, (size - CELL_HEADER_BYTES) * len(memtable) / len(rows)) for key, size in _inside(rows, request)
        ]
    tables = list(tablet.tables())
    # Joining points keeps the final sort short, however large the shard is.
    grain = max(request.size, sum(table.meta.raw_bytes for table in tables) / PARTS_MAX) / POINTS_PER_PART
    for table in tables:
        points += _joined(_inside(table.points(), request), table.meta.raw_bytes / table.meta.size, grain)
        yield None
    return _cut(sorted(points), request)


def _inside(points: Iterable[Point], request: Divide) -> list[Point]:
    return [each for each in points if request.start <= each[0] and (request.stop is None or each[0] < request.stop)]


def _joined(points: list[Point], scale: float, grain: float) -> Iterator[Point]:
    taken = 0.0
    for number, (key, size) in enumerate(points, 1):
        taken += size * scale
        if taken >= grain or number == len(points):
            yield key, taken
            taken = 0.0


def _cut(points: list[Point], request: Divide) -> SplitKeys:
    left_bytes = sum(size for _, size in points)
    left_parts = min(PARTS_MAX, round(left_bytes / request.size))
    found = SplitKeys([], [])
    start, taken = request.start, 0.0
    for key, size in points[:-1]:
        taken += size
        if left_parts > 1 and taken >= left_bytes / left_parts and key[:KEY_BYTES_MAX] > start:
            start = key[:KEY_BYTES_MAX]
            found.keys.append(start)
            found.sizes.append(round(taken))
            left_bytes -= taken
            left_parts -= 1
            taken = 0.0
    found.sizes.append(round(left_bytes))
    return found
