"""`RedisModel`: what Redis replies to its commands on strings. It follows the manual of Redis, not the router.

TTLs are long multiples of STEP_S, so that the time of a story changes no comparison of them.
"""

import math
import re
from dataclasses import dataclass
from decimal import Decimal, InvalidOperation

STEP_S = 1000
MS_OF = {b"EX": 1000, b"PX": 1, b"EXAT": 1000, b"PXAT": 1}
NO_INTEGER = "not an integer"


class Refusal(Exception):
    """An error reply. Its argument is a part of the text."""


@dataclass(frozen=True)
class About:
    """A reply that is a time, and so may differ by the duration of calls."""

    number: float
    tolerance: float

    def __eq__(self, other):
        return isinstance(other, int) and abs(other - self.number) <= self.tolerance

    __hash__ = None


def _integer(word):
    if not re.fullmatch(rb"0|-?[1-9]\d*", word) or not -(2**63) <= int(word) < 2**63:
        raise Refusal(NO_INTEGER)
    return int(word)


class RedisModel:
    """Each command is a method. `now`: the time in seconds since 1970. `doubt_s`: of the times of expiry."""

    def __init__(self):
        self.values, self.expiries = {}, {}
        self.now = self.doubt_s = 0

    def reply_to(self, name, *words):
        try:
            return getattr(self, f"_{name.decode().lower()}")(*words)
        except Refusal as refusal:
            return refusal

    def _put(self, key, value, expiry=math.inf):
        self.values[key], self.expiries[key] = value, expiry
        if expiry <= self.now:
            self._del(key)

    def _change(self, key, value):
        self._put(key, value, self.expiries.get(key, math.inf))

    def _expiry(self, unit, word, *, may_be_past=False):
        if _integer(word) <= 0 and not may_be_past:
            raise Refusal("invalid expire time")
        return _integer(word) * MS_OF[unit] / 1000 + (0 if unit.endswith(b"AT") else self.now)

    # Values

    def _get(self, key):
        return self.values.get(key)

    def _mget(self, *keys):
        return [*map(self._get, keys)]

    def _set(self, key, value, *options):
        old, units = self._get(key), [each for each in options if each in MS_OF]
        if {b"NX", b"XX"} <= {*options} or len(units) + (b"KEEPTTL" in options) > 1:
            raise Refusal("syntax error")
        expiry = self._expiry(units[0], options[options.index(units[0]) + 1]) if units else math.inf
        holds = (b"XX" if old is None else b"NX") not in options
        holds = holds and (b"IFEQ" not in options or old == options[options.index(b"IFEQ") + 1])
        if holds:
            self._change(key, value) if b"KEEPTTL" in options else self._put(key, value, expiry)
        return old if b"GET" in options else "OK" if holds else None

    def _setex(self, key, seconds, value):
        return self._set(key, value, b"EX", seconds)

    def _psetex(self, key, ms, value):
        return self._set(key, value, b"PX", ms)

    def _getset(self, key, value):
        return self._set(key, value, b"GET")

    def _mset(self, *words):
        if len(words) % 2:
            raise Refusal("wrong number of arguments")
        for key, value in zip(words[::2], words[1::2], strict=True):
            self._put(key, value)
        return "OK"

    def _msetnx(self, *words):
        return int(not self._exists(*words[::2]) and bool(self._mset(*words)))

    _setnx = _msetnx

    def _getdel(self, key):
        old = self._get(key)
        self._del(key)
        return old

    def _getex(self, key, option=None, word=None):
        if (old := self._get(key)) is not None and option:
            self._put(key, old, self._expiry(option, word) if word else math.inf)
        return old

    def _append(self, key, part):
        self._change(key, self.values.get(key, b"") + part)
        return self._strlen(key)

    def _strlen(self, key):
        return len(self.values.get(key, b""))

    def _getrange(self, key, first, last):
        value, first, last = self.values.get(key, b""), _integer(first), _integer(last)
        if first < 0 and last < first:
            return b""
        first, last = max(0, first + len(value) * (first < 0)), max(0, last + len(value) * (last < 0))
        return value[first : last + 1]

    def _setrange(self, key, offset, part):
        value, offset = bytearray(self.values.get(key, b"")), _integer(offset)
        if offset < 0:
            raise Refusal("out of range")
        if part:
            value += bytes(max(0, offset - len(value)))
            value[offset : offset + len(part)] = part
            self._change(key, bytes(value))
        return len(value)

    # Counters

    def _incrby(self, key, amount=b"1", sign=1):
        total = sign * _integer(amount) + _integer(self.values.get(key, b"0"))
        if not -(2**63) <= total < 2**63:
            raise Refusal("overflow")
        self._change(key, b"%d" % total)
        return total

    def _decrby(self, key, amount=b"1"):
        return self._incrby(key, amount, -1)

    _incr, _decr = _incrby, _decrby

    def _incrbyfloat(self, key, amount):
        """Requires numbers that need no rounding."""
        try:
            total = Decimal(self.values.get(key, b"0").decode()) + Decimal(amount.decode())
        except InvalidOperation:
            raise Refusal("not a valid float") from None
        self._change(key, f"{total.normalize():f}".encode())
        return self._get(key)

    # Keys

    def _exists(self, *keys):
        return sum(key in self.values for key in keys)

    def _del(self, *keys):
        for key in keys:
            self.expiries.pop(key, None)
        return sum(self.values.pop(key, None) is not None for key in keys)

    _touch, _unlink = _exists, _del

    def _delifeq(self, key, value):
        return int(self._get(key) == value and self._del(key))

    def _type(self, key):
        return "string" if key in self.values else "none"

    def _copy(self, source, target, replace=None):
        if source == target:
            raise Refusal("are the same")
        if source not in self.values or (target in self.values and not replace):
            return 0
        self._put(target, self.values[source], self.expiries[source])
        return 1

    def _rename(self, source, target):
        if source not in self.values:
            raise Refusal("no such key")
        if source != target:
            self._copy(source, target, b"REPLACE")
            self._del(source)
        return "OK"

    def _renamenx(self, source, target):
        return int((source not in self.values or target not in self.values) and bool(self._rename(source, target)))

    # Expiry

    def _expire(self, key, word, option=None, unit=b"EX"):
        new, old = self._expiry(unit, word, may_be_past=True), self.expiries.get(key)
        if old is None:
            return 0
        holds = {None: True, b"NX": old == math.inf, b"XX": old < math.inf, b"GT": new > old, b"LT": new < old}[option]
        if holds:
            self._put(key, self.values[key], new)
        return int(holds)

    def _pexpire(self, *words):
        return self._expire(*words, unit=b"PX")

    def _expireat(self, *words):
        return self._expire(*words, unit=b"EXAT")

    def _pexpireat(self, *words):
        return self._expire(*words, unit=b"PXAT")

    def _persist(self, key):
        return self._expire(key, b"%d" % 10**15, b"XX") and int(self._set(key, self.values[key]) == "OK")

    def _time_of(self, key, origin, per_second):
        expiry = self.expiries.get(key)
        if expiry is None or expiry == math.inf:
            return -2 if expiry is None else -1
        return About((expiry - origin) * per_second, self.doubt_s * per_second + 0.5)

    def _ttl(self, key):
        return self._time_of(key, self.now, 1)

    def _pttl(self, key):
        return self._time_of(key, self.now, 1000)

    def _expiretime(self, key):
        return self._time_of(key, 0, 1)

    def _pexpiretime(self, key):
        return self._time_of(key, 0, 1000)
