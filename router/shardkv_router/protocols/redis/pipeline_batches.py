"""Pipeline batches: consecutive GETs, or consecutive SETs without conditions, as one frame. Pure.

A batch of SETs also takes a GET of a key that it has just set, which returns that value once the write is acknowledged.
A watch gets every value of a key that it sets several times (W33 in WATCH.md).
"""

from collections.abc import Callable, Iterable
from typing import Any

import msgspec

from shardkv.base.units import TTL_MS_MAX, parse_number
from shardkv.errors import ShardKVError
from shardkv.wire.checks import PUT
from shardkv.wire.frames import WANT_EACH_VALUE, Read, Refused, Rows, Values, Write
from shardkv_router.protocols.redis.parser import Words
from shardkv_router.protocols.redis.replies import encode_values

REPEATED_BYTES_MAX = 4096
"""Maximum size of a value that a batch of SETs returns to a GET. It bounds the replies of the batch."""

GET, SET = (b"GET", b"get"), (b"SET", b"set")
_OPTION_UNITS_MS = {b"EX": 1000, b"PX": 1}
_COMMAND_UNITS_MS = {b"SETEX": 1000, b"PSETEX": 1}


class PipelineBatch(msgspec.Struct):
    """Some commands and their frame."""

    frame: Rows
    count: int
    """Number of commands."""
    gets: Iterable[tuple[int, int, bytes]] = ()
    """GETs among SETs: the place of each among the commands, and the row and value that it returns."""

    def encode(self, reply: Any, protocol: int, encode_error: Callable[[ShardKVError], bytes]) -> bytes:
        """Return the replies to the commands, given that to the frame; None: the database is empty."""
        if type(reply) is Refused:
            return encode_error(reply.error()) * self.count
        if reply is None:
            reply = Values(0, 0, [None] * self.count)
        replies = (
            encode_values(reply.values, protocol) if type(reply) is Values else [b"+OK\r\n"] * len(self.frame.keys)
        )
        failed: dict[int, bytes] = {}
        for problem in reply.problems:
            error = encode_error(problem.error())
            for row in problem.places:
                replies[row] = failed[row] = error
        for place, row, value in self.gets:
            replies.insert(place, failed.get(row) or encode_values([value], protocol)[0])
        return b"".join(replies)


def batch_of(first: Words, commands: Iterable[Words]) -> PipelineBatch | None:
    """Return the batch at the start of these commands, the first of which is `first`; None: there is none."""
    if first[0] not in GET:
        return _run_of_sets(commands)
    keys = []
    for words in commands:
        if len(words) != 2 or words[0] not in GET:
            break
        keys.append(words[1])
    return PipelineBatch(Read(0, 0, 0, None, keys, apart=len(keys) > 1), len(keys)) if keys else None


def _run_of_sets(commands: Iterable[Words]) -> PipelineBatch | None:
    keys: list[bytes] = []
    values: list[bytes] = []
    ttls: dict[int, int] = {}
    gets: list[tuple[int, int, bytes]] = []
    for words in commands:
        if len(words) == 3 and words[0] in SET:
            values.append(words[2])
        elif expiring := expiring_set(words):
            values.append(expiring[0])
            ttls[len(keys)] = expiring[1]
        elif keys and words[0] in GET and [*words[1:]] == keys[-1:] and len(values[-1]) <= REPEATED_BYTES_MAX:
            gets.append((len(keys) + len(gets), len(keys) - 1, values[-1]))
            continue
        else:
            break
        keys.append(words[1])
    if not keys:
        return None
    write = Write(0, 0, 0, None, None, 0, PUT, keys, values)
    if len(keys) > 1:
        write.want = WANT_EACH_VALUE
    if ttls:
        write.ttl_ms = [ttls.get(row, 0) for row in range(len(keys))]
    return PipelineBatch(write, len(keys) + len(gets), gets)


def expiring_set(words: Words) -> tuple[bytes, int] | None:
    """Return the value and TTL of a valid SETEX, PSETEX, or SET with only EX or PX."""
    if len(words) == 5 and words[0] in SET:
        value, time, unit_ms = words[2], words[4], _OPTION_UNITS_MS.get(words[3].upper(), 0)
    elif len(words) == 4:
        value, time, unit_ms = words[3], words[2], _COMMAND_UNITS_MS.get(words[0].upper(), 0)
    else:
        return None
    ttl_ms = (parse_number(time) or 0) * unit_ms
    return (value, ttl_ms) if 0 < ttl_ms <= TTL_MS_MAX else None
