"""Searches the index of a partition for the block of a key, whole or as a packed index (packed_index.py). A kernel."""

from array import array

from shardkv.base.kernels import use_compiled
from shardkv_node.engine.tables import parsed_rows, raw
from shardkv_node.engine.tables.partition import BlockEntry, Partition


def bisect(keys: list[bytes], key: raw.Text, side: int) -> int:
    """Search like `bisect_left` if `side` is 0, and like `bisect_right` if it is 1."""
    low, high = 0, len(keys)
    while low < high:
        middle = (low + high) >> 1
        if raw.compare(raw.text_of(keys[middle]), key) < side:
            low = middle + 1
        else:
            high = middle
    return low


def _shared_bytes(one: raw.Text, two: raw.Text) -> int:
    """Return the length of their common start."""
    size, size_max = 0, min(raw.size_of(one), raw.size_of(two))
    while size < size_max and raw.byte_at(one, size) == raw.byte_at(two, size):
        size += 1
    return size


class Fences:
    """The index of a partition in one piece of memory. A search of its lists would mostly wait for the memory."""

    def __init__(self, partition: Partition) -> None:
        """Requires: it has checksums, as in format 2."""
        assert partition.checksums is not None
        self.last_keys, self.large = partition.last_keys, partition.large
        self.count = len(self.last_keys)
        self.skipped = _shared_bytes(raw.text_of(self.last_keys[0]), raw.text_of(self.last_keys[-1]))
        self.common = self.last_keys[0][: self.skipped]
        self.memory = raw.new_memory(3 * self.count)
        self.prefixes = raw.numbers_in(self.memory, 0, self.count)
        """The 8 bytes after `common` of each last key."""
        self.entries = raw.numbers_in(self.memory, self.count, 2 * self.count)
        """Two numbers for each block: its offset, and its size together with its checksum."""
        offsets, sizes, checksums = partition.offsets, partition.sizes, partition.checksums
        for block in range(self.count):
            self.prefixes[block] = raw.prefix_of(raw.text_of(self.last_keys[block]), self.skipped)
            self.entries[2 * block] = raw.item(offsets, block)
            self.entries[2 * block + 1] = raw.item(sizes, block) << 32 | raw.item(checksums, block)

    def find(self, key: raw.Text) -> int:
        """Return the first block whose last key is not below the key. Requires: there is one."""
        if raw.size_of(key) < self.skipped or raw.compare(raw.part(key, 0, self.skipped), raw.text_of(self.common)):
            return 0
        low, high, prefix = 0, self.count - 1, raw.prefix_of(key, self.skipped)
        while low < high:
            middle = (low + high) >> 1
            one = self.prefixes[middle]
            if one < prefix or (one == prefix and raw.compare(raw.text_of(self.last_keys[middle]), key) < 0):
                low = middle + 1
            else:
                high = middle
        return low

    def offset(self, block: int) -> int:
        return self.entries[2 * block]

    def size(self, block: int) -> int:
        return self.entries[2 * block + 1] >> 32

    def checksum(self, block: int) -> int:
        return self.entries[2 * block + 1] - (self.size(block) << 32)


def packed_block(fences: bytes, fence: bytes, side: int) -> int:
    """Return the first block that may have a key with this fence if `side` is 0, and the last one if it is 1."""
    each, wanted, size = raw.text_of(fences), raw.text_of(fence), len(fence)
    if not 0 < size <= len(fences):
        raise ValueError("the fences have a wrong size")
    low, high = 0, len(fences) // size - 1
    while low < high:
        middle = (low + high) >> 1
        if raw.compare(raw.part(each, middle * size, size), wanted) < side:
            low = middle + 1
        else:
            high = middle
    return low


def fence_after(key: raw.Text, skipped: int, size: int) -> bytes:
    """Return `size` bytes of a key, from `skipped` on. Beyond its end they are zeros."""
    fence = bytearray(size)
    _write_fence(fence, 0, key, skipped, size)
    return raw.bytes_of(raw.text_in(fence, size))


def _write_fence(zeros: bytearray, place: int, key: raw.Text, skipped: int, size: int) -> None:
    if skipped < raw.size_of(key):
        raw.write(zeros, place, raw.part(key, skipped, min(size, raw.size_of(key) - skipped)))


def size_before(sizes: array[int], block: int) -> int:
    """Return the size of the earlier blocks."""
    total = 0
    for earlier in range(block):
        total += raw.item(sizes, earlier)
    return total


def packed_blocks(fences: bytes, fence: bytes, sizes: array[int], offset: int) -> list[BlockEntry]:
    """Return the blocks that may have a key with this fence. `offset`: that of the first block."""
    blocks = range(packed_block(fences, fence, 0), packed_block(fences, fence, 1) + 1)
    return [(offset + size_before(sizes, block), raw.item(sizes, block), None, 0) for block in blocks]


def _padded(key: raw.Text, place: int) -> int:
    return raw.byte_at(key, place) if place < raw.size_of(key) else 0


def packed_fields(body: bytes, last_key: bytes, size_max: int) -> tuple[bytes, int, bytes, int, array[int]] | None:
    """Return the fields of the packed index of a raw partition block; None if it is unusual. Raises `ValueError`.

    `size_max`: the size of the longest fence.
    """
    reader = parsed_rows.BodyReader(body)
    if reader.number(1) != 0x96:  # format 1 has four fields
        return None
    count = reader.number(1)
    count = reader.number(2) if count == 0xDC else count & 15 if count >> 4 == 9 else 0
    if not count:
        return None
    memory = raw.new_memory(raw.TEXT_WORDS * count)
    keys = raw.texts_in(memory, 0, count)
    for block in range(count):
        keys[block] = reader.text()
    offset = reader.integer()
    sizes = reader.text()
    if raw.size_of(sizes) != 4 * count or raw.compare(keys[count - 1], raw.text_of(last_key)):
        return None
    skipped, size = _shared_bytes(keys[0], keys[count - 1]), 3
    for block in range(1, count):
        place = skipped
        while place - skipped < size_max and _padded(keys[block - 1], place) == _padded(keys[block], place):
            place += 1
        size = max(size, place - skipped + 2)
    if size > size_max:
        return None
    fences, short_sizes = bytearray(size * count), array("H")
    for block in range(count):
        if raw.little_endian(sizes, 4 * block, 4) >> 16:
            return None
        short_sizes.append(raw.little_endian(sizes, 4 * block, 2))
        _write_fence(fences, block * size, keys[block], skipped, size)
    return last_key[:skipped], size, bytes(fences), offset, short_sizes[:]  # without spare capacity


use_compiled(__name__)
