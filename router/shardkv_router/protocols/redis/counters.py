"""The Redis commands that add to a number. Pure."""

import re
lazy from fractions import Fraction  # loads `decimal`, which few routers need

from shardkv.base.units import format_number, in_range
from shardkv_router.protocols.redis.parser import Words
from shardkv_router.protocols.redis.replies import OVERFLOW, RedisError, to_integer
from shardkv_router.protocols.redis.workspace import Workspace

MANTISSA_BITS = 64
DECIMALS = 17
"""Redis adds in the `long double` of x86, and prints this many decimals. With doubles, 0.1 + 0.2 would not be 0.3."""
FLOAT_BYTES_MAX = 2048

_FLOAT = re.compile(rb"[+-]?(?:\d++\.?\d*+|\.\d++)(?:e[+-]?\d{1,3})?", re.IGNORECASE)
_INFINITY = re.compile(rb"[+-]?inf(?:inity)?", re.IGNORECASE)


def amount_of(words: Words) -> int:
    """Return what INCR, DECR, INCRBY or DECRBY adds."""
    amount = to_integer(words[2]) if len(words) > 2 else 1
    if words[0].upper().startswith(b"INCR"):
        return amount
    if not in_range(-amount):
        raise RedisError("decrement would overflow")
    return -amount


def incr(workspace: Workspace, words: Words) -> int:
    """INCR, DECR key; INCRBY, DECRBY key amount"""
    amount, row = amount_of(words), workspace.get(words[1])
    total = amount + (0 if row.value is None else to_integer(row.value))
    if not in_range(total):
        raise RedisError(OVERFLOW)
    workspace.put(words[1], format_number(total), row.ttl_ms)
    return total


def incrbyfloat(workspace: Workspace, words: Words) -> bytes:
    """INCRBYFLOAT key amount"""
    row = workspace.get(words[1])
    old, amount = _to_float(b"0" if row.value is None else row.value), _to_float(words[2])
    if old is None or amount is None:
        raise RedisError("increment would produce NaN or Infinity")
    scaled = round(_rounded(old + amount) * 10**DECIMALS)
    whole, decimals = divmod(abs(scaled), 10**DECIMALS)
    total = (b"%b%d.%0*d" % (b"-" if scaled < 0 else b"", whole, DECIMALS, decimals)).rstrip(b"0").rstrip(b".")
    workspace.put(words[1], total, row.ttl_ms)
    return total


def _to_float(word: bytes) -> Fraction | None:
    """Parse a decimal number; None: it is infinite."""
    if _INFINITY.fullmatch(word):
        return None
    if len(word) > FLOAT_BYTES_MAX or not _FLOAT.fullmatch(word):
        raise RedisError("value is not a valid float")
    return _rounded(Fraction(word.decode()))


def _rounded(number: Fraction) -> Fraction:
    """Round to MANTISSA_BITS significant bits."""
    unit = type(number)(2) ** (number.numerator.bit_length() - number.denominator.bit_length() - MANTISSA_BITS)
    if abs(number) >= unit * 2**MANTISSA_BITS:
        unit *= 2
    return round(number / unit) * unit
