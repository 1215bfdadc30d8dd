"""The value of an INCR row in a commit: the amount to add, and perhaps the bounds of the sum (T44). Pure.

amount                  `-1`
amount least most       `-1 0 100`; the lowest and the highest 64-bit integer stand for no bound
"""

from typing import NamedTuple

from shardkv.base.units import LEAST, MOST, format_number, parse_number

_SPACE = ord(" ")


class Amount(NamedTuple):
    by: int
    least: int = LEAST
    most: int = MOST

    def encode(self) -> bytes:
        return format_number(self.by) if (self.least, self.most) == (LEAST, MOST) else b"%d %d %d" % self


def decode_amount(value: bytes) -> Amount:
    """Requires that the value `is_amount`."""
    return Amount(*map(int, value.split()))


def has_bounds(value: bytes) -> bool:
    return _SPACE in value


def is_amount(value: bytes) -> bool:
    if not has_bounds(value):
        return parse_number(value) is not None
    numbers = value.split(b" ", 3)
    return len(numbers) == 3 and None not in map(parse_number, numbers)
