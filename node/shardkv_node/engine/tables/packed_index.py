"""The packed index of a partition: about 6 bytes for each block, so that a read needs nothing but its data blocks.

It has the size of each block and a *fence*: a few bytes of its last key, from where the last keys start to differ.
Checksums are left out, since each block ends with its own. It is computed from a checked index, and is never stored.

Keys with several long prefixes would need long fences. Their blocks are divided into *sections*, each with a prefix of
its own, and a fence then starts with the number of its section.

Invariant: the fences ascend strictly. So a key with the fence of a block is in that block or in the next one.
"""

from array import array
from bisect import bisect_left
from itertools import pairwise
from operator import itemgetter

import msgspec

from shardkv.wire.spans import common_prefix
from shardkv_node.engine.tables.fences import packed_blocks, packed_fields
from shardkv_node.engine.tables.partition import BlockEntry, Partition

FENCE_BYTES_MAX = 24
"""Longer fences would take the memory of several other packed indexes."""
SECTION_FENCE_BYTES = 12
SECTIONS_MAX = 32
"""With more, a packed index would be nearly as large as its index."""
_OBJECTS_BYTES = 300


class PackedIndex(msgspec.Struct, gc=False):
    """Create it with `pack_index` or `pack_body`. Methods require that a key is at or below the last key."""

    common: bytes
    fence_bytes: int
    fences: bytes
    offset: int
    """The offset of the first block."""
    sizes: array[int]
    sections: list[tuple[bytes, bytes]] | None = None
    """The last key and the prefix of each. They replace `common`."""

    @property
    def charge(self) -> int:
        """The memory that the packed index takes, in bytes."""
        sections = sum([_OBJECTS_BYTES + len(last) + len(prefix) for last, prefix in self.sections or ()])
        return _OBJECTS_BYTES + len(self.common) + len(self.fences) + self.sizes.itemsize * len(self.sizes) + sections

    def fence_of(self, key: bytes) -> bytes:
        """Return the fence that a block would have if it ended with this key."""
        common, head = self.common, b""
        if self.sections is not None:
            number = bisect_left(self.sections, key, hi=len(self.sections) - 1, key=itemgetter(0))
            common, head = self.sections[number][1], bytes((number,))
        rest = key[len(common) : len(common) + self.fence_bytes] if key.startswith(common) else b""  # else it is below
        return (head + rest)[: self.fence_bytes].ljust(self.fence_bytes, b"\0")

    def blocks_of(self, key: bytes) -> list[BlockEntry]:
        """Return the one or two data blocks that may have the key."""
        return packed_blocks(self.fences, self.fence_of(key), self.sizes, self.offset)

    def block_of(self, key: bytes) -> BlockEntry:
        """Return the first of them."""
        return self.blocks_of(key)[0]

    def edge_below(self, block: int, edge: bytes) -> bytes:
        """Return `edge`, or a lower key that is still above all keys of the blocks before this one.

        A reverse scan continues there, and so opens the previous block only if it gets that far.
        """
        size = self.fence_bytes
        if self.sections is not None or len(self.common) + size > len(edge):  # a frontier is no longer than the keys
            return edge
        above = int.from_bytes(self.fences[(block - 1) * size : block * size]) + 1
        return min(edge, self.common + above.to_bytes(size))


def pack_body(body: bytes, last_key: bytes) -> PackedIndex | None:
    """Return the packed index of an undecoded partition block, in a thirtieth of the time.

    None: use `pack_index`. That is so for all unusual blocks, such as a damaged one.
    """
    try:
        fields = packed_fields(body, last_key, FENCE_BYTES_MAX)
    except ValueError:
        return None
    return None if fields is None else PackedIndex(*fields)


def pack_index(partition: Partition) -> PackedIndex | None:
    """Return the packed index, or None if no short fences tell the blocks apart."""
    keys = partition.last_keys
    common = common_prefix([keys[0], keys[-1]])

    def are_distinct(fence_bytes: int) -> bool:
        return len(set(_fences_of(keys, len(common), fence_bytes))) == len(keys)

    # Each try is a pass over all keys, and the first get of every partition waits for them. Few bytes usually suffice.
    shortest = next(filter(are_distinct, (2, 3)), 0) or bisect_left(
        range(FENCE_BYTES_MAX), x=True, lo=4, key=are_distinct
    )
    offset, sizes = partition.offsets[0], array("H" if max(partition.sizes) < 1 << 16 else "I", partition.sizes)
    if shortest < FENCE_BYTES_MAX:
        # With one more byte, few keys share the fence of the block before theirs, which costs them a second read.
        return PackedIndex(common, shortest + 1, b"".join(_fences_of(keys, len(common), shortest + 1)), offset, sizes)
    packed = PackedIndex(b"", SECTION_FENCE_BYTES, b"", offset, sizes, sections := _sections_of(keys))
    if len(sections) > SECTIONS_MAX:
        return None
    fences = [*map(packed.fence_of, keys)]
    packed.fences = b"".join(fences)
    return packed if len(set(fences)) == len(keys) else None


def _fences_of(keys: list[bytes], skipped: int, size: int) -> list[bytes]:
    end = skipped + size
    return [key[skipped:end].ljust(size, b"\0") for key in keys]


def _sections_of(keys: list[bytes]) -> list[tuple[bytes, bytes]]:
    """Divide the keys so that neighbors in a section differ within SECTION_FENCE_BYTES after its prefix."""
    sections, longest = [(keys[0], keys[0])], 0
    for earlier, key in pairwise(keys):
        size = min(len(earlier), len(key))
        shared = size - ((int.from_bytes(earlier[:size]) ^ int.from_bytes(key[:size])).bit_length() + 7) // 8
        prefix, longest = sections[-1][1][:shared], max(longest, shared)
        if longest - len(prefix) + 3 <= SECTION_FENCE_BYTES:  # its number, the byte that differs, and one more
            sections[-1] = key, prefix
        else:
            sections.append((key, key))
            longest = 0
    return sections
