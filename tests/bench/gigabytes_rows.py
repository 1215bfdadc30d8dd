"""The rows of the benchmark `gigabytes`, and their checks. A value follows from its key, so nothing is remembered."""

import random
from collections.abc import Sequence
from dataclasses import dataclass

from xxhash import xxh3_128_digest

KEY_BYTES = 16
ROW_BYTES_MAX = 65536
_NOISE = random.Random(0).randbytes(2**24 + ROW_BYTES_MAX)
"""Values start with a slice of this. It is so long that the slices of a block almost never overlap."""


@dataclass
class RowShape:
    """The size of a key and its value, and how much of the value does not compress."""

    row_bytes: int = 500
    random_bytes: int = row_bytes - KEY_BYTES


SHAPE = RowShape()
"""That of this run. Set it before any caller is forked."""


class WrongAnswer(Exception):
    """The store has returned something other than what was written."""


def values_of(keys: Sequence[bytes]) -> list[bytes]:
    starts = [int.from_bytes(key[-3:]) for key in keys]
    size, rest = SHAPE.random_bytes, b"." * (SHAPE.row_bytes - KEY_BYTES - SHAPE.random_bytes)
    return [_NOISE[start : start + size] + rest for start in starts]


def keys_of(numbers: range | list[int]) -> list[bytes]:
    return [xxh3_128_digest(b"%d" % number) for number in numbers]


def random_keys(rows: int, count: int) -> list[bytes]:
    """Return `count` keys from among the first `rows` that were loaded."""
    return keys_of(random.sample(range(rows), count))


def check(keys: Sequence[bytes], found: Sequence[bytes | None]) -> None:
    expected = values_of(keys)
    if list(found) != expected:
        key, value = next(row[:2] for row in zip(keys, found, expected, strict=True) if row[1] != row[2])
        raise WrongAnswer(f"The key {key.hex()} has the wrong value {value!r:.60}.")


class KeyTally:
    """The number and a checksum of keys, whatever their order. Compare only tallies of the same process.

    It counts the keys below `stop`, which are this `share` of all.
    """

    def __init__(self, share: float = 1) -> None:
        self.share = share
        self.stop = None if share == 1 else int(share * 2**32).to_bytes(4)
        self.count = 0
        self.checksum = 0

    def add(self, keys: Sequence[bytes]) -> None:
        if (stop := self.stop) is not None:
            keys = [key for key in keys if key < stop]
        self.count += len(keys)
        self.checksum += sum(map(hash, keys))

    def require_same(self, written: KeyTally) -> None:
        if (self.count, self.checksum) != (written.count, written.checksum):
            raise WrongAnswer(f"The {self.count:,} keys that were read are not the {written.count:,} written ones.")
