"""The keys of large data blocks that scans have opened. Only for those without a head (large_rows.py): in the tables of
releases up to 0.11.0, or with a high `block_bytes`.

The index has only the last key of a block. So a page must open one block of every run to find its first row, and a
block can hold a value of many megabytes. With these keys, a page passes such a block until it reaches one of them.

They are kept apart from the blocks. There, the repeats of one page could evict what that page has learned, forever.
"""

import sys
from collections import OrderedDict

LARGE_BLOCK_BYTES = 32 * 1024
"""A body of this size is large: several times that of a block without a large value."""
LEARNED_BYTES_MAX = 2 * 1024 * 1024
"""A scan pauses once it has opened this much to learn keys. That takes a few milliseconds."""
BLOCK_KEYS_MAX = 256
"""A block with more keys is large only because `block_bytes` is."""
KEPT_BYTES_MAX = 8 * 1024 * 1024
"""Memory for the keys: enough for the next block of tens of thousands of runs."""
_OBJECT_BYTES = 100


class TooManyLargeBlocks(Exception):
    """`PageMerge` would exceed `open_bytes_max`, since it holds a block of each run. `merge_page` does not."""


class LargeBlocks:
    """The keys of the large blocks of one store. Only the store's owner uses it."""

    __slots__ = ("_kept_bytes", "keys", "learned_bytes", "open_bytes_max")

    def __init__(self) -> None:
        self.keys: OrderedDict[int, list[bytes]] = OrderedDict()
        """By the block's key in the cache, oldest first."""
        self.learned_bytes = 0
        """Size of the blocks that were added since the last pause."""
        self.open_bytes_max = sys.maxsize
        """Memory for the large blocks that one page holds at once."""
        self._kept_bytes = 0

    def add(self, block: int, keys: list[bytes], body_bytes: int) -> None:
        """Keep the keys of a block that is not here yet."""
        if len(keys) > BLOCK_KEYS_MAX:
            return
        self.keys[block] = keys
        self.learned_bytes += body_bytes
        self._kept_bytes += _memory_of(keys)
        while self._kept_bytes > KEPT_BYTES_MAX and self.keys:
            self._kept_bytes -= _memory_of(self.keys.popitem(last=False)[1])


def _memory_of(keys: list[bytes]) -> int:
    return sum(map(len, keys)) + _OBJECT_BYTES * (2 + len(keys))
