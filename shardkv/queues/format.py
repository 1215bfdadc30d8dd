"""The stored format of a queue, number 1. Pure.

Each key of a queue starts with `queue:{NAME}:`, so all are in one shard of a hash keyspace, and one grant covers them.

    wait:now:RANK:TIME:ID       job     ready since TIME
    wait:until:TIME:RANK:ID     job     delayed until TIME
    run:TOKEN:ID                job     taken by a worker
    lease:TOKEN:ID              empty   the lease of that worker, with a TTL
    dead:ID                     job     a dead letter
    payload:ID                  bytes   a payload that is too large to move with its job

    NAME    the name in UTF-8, percent-encoded except for letters, digits and `_.-~@/`
    RANK    255 minus the priority: 2 hex digits
    TIME    microseconds since 1970, by the writer's clock: 14 hex digits
    ID      the TIME of the put, and 10 random hex digits
    TOKEN   16 random hex digits, new for each take
    job     a JSON array with the fields of `JobHeader`, a line feed, and the payload unless it is separate

For example, `queue:{mail}:wait:now:ff:06651728988000:066517289880003f9a01c2d7` may have the value

    [1,"json",0,0,1800000000000000,false,""]
    {"to":"ann"}

Invariant: a job has exactly one of the keys that are marked `job`, from its put until it is finished or purged.

Ready jobs have their own range so that no clock can hide them. The delayed ones follow directly, so one scan finds both
the ready jobs and the next due time, and one watch covers both. The lease is a separate key so that the node's clock
ends it, and so that a renewal leaves the job's version alone.
"""

from __future__ import annotations

import re
from urllib.parse import quote, unquote

import msgspec

from shardkv.errors import InvalidArgument, UnsupportedFormat
from shardkv.write_batch import pack_text

FORMAT = 1
"""Never renumber. Fields that older readers may drop go to the end of `JobHeader`; other changes need a number."""
ALL_QUEUES = b"queue:{"
NAME_LENGTH_MAX = 255
PRIORITY_MAX = 255
ID_LENGTH = 24

_QUEUE_KEY = re.compile(rb"(queue:\{([\w.~@/%-]+)\}:)(?:wait|run|lease|dead|payload):")
_WAITING_KEY = re.compile(
    rb"(?:now:([0-9a-f]{2}):([0-9a-f]{14})|until:([0-9a-f]{14}):([0-9a-f]{2})):[0-9a-f]{24}",
)


class JobHeader(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The first line of a job's value."""

    format: int
    kind: str
    """Of the payload: "bytes", "text" or "json"."""
    priority: int
    attempts: int
    """Takes so far, without those that were released."""
    since_us: int
    """When it became ready, will become ready, or died. A running job keeps the time at which it became ready."""
    is_separate: bool
    """Whether the payload has its own key."""
    error: str
    """Of a dead letter."""


class StoredJob(msgspec.Struct, gc=False):
    """A job as it was read or written."""

    key: bytes
    version: int
    header: JobHeader
    inline: bytes
    """The payload, unless it is separate."""
    id: bytes


class QueueKeys:
    """The keys of one queue. Its attributes are their prefixes. Raises InvalidArgument for a bad name."""

    def __init__(self, name: str) -> None:
        if not isinstance(name, str) or not 0 < len(name) <= NAME_LENGTH_MAX:
            raise InvalidArgument(
                f"The name of a queue must be a string of 1 to {NAME_LENGTH_MAX} characters, not {name!r:.60}."
            )
        self.name = name
        prefix = b"%s%s}:" % (ALL_QUEUES, quote(pack_text(name, "queue name"), safe="@/").encode())
        self.waiting = prefix + b"wait:"
        self.ready = self.waiting + b"now:"
        self.delayed = self.waiting + b"until:"
        self.running = prefix + b"run:"
        self.leases = prefix + b"lease:"
        self.dead = prefix + b"dead:"
        self.payloads = prefix + b"payload:"

    def ready_key(self, header: JobHeader, id: bytes) -> bytes:
        return b"%s%02x:%014x:%s" % (self.ready, PRIORITY_MAX - header.priority, header.since_us, id)

    def delayed_key(self, header: JobHeader, id: bytes) -> bytes:
        return b"%s%014x:%02x:%s" % (self.delayed, header.since_us, PRIORITY_MAX - header.priority, id)

    def running_key(self, token: bytes, id: bytes) -> bytes:
        return b"%s%s:%s" % (self.running, token, id)

    def lease_key(self, running_key: bytes) -> bytes:
        return self.leases + running_key[len(self.running) :]

    def first_not_due(self, now_us: int) -> bytes:
        """Return the bound between the delayed jobs that are due and the others."""
        return b"%s%014x" % (self.delayed, now_us + 1)

    def after_rank(self, rank: int) -> bytes:
        """Return the end of the ready jobs of this rank."""
        return b"%s%02x;" % (self.ready, rank)

    def place_of(self, key: bytes) -> tuple[int, int]:
        """Return the rank and time of a waiting job, which sort in the order of taking. Raises UnsupportedFormat."""
        found = _WAITING_KEY.fullmatch(key, len(self.waiting))
        if found is None:
            raise _not_a_job(key)
        return int(found[1] or found[4], 16), int(found[2] or found[3], 16)


def new_id(now_us: int, random_bytes: bytes) -> bytes:
    """Return the id of a job. Requires 5 random bytes."""
    return b"%014x%s" % (now_us, random_bytes.hex().encode())


def queue_of(key: bytes) -> tuple[str | None, bytes]:
    """Return the name of the queue that has `key`, or None, and the first key that can belong to another one."""
    found = _QUEUE_KEY.match(key)
    if found is None:
        return None, key + b"\0"
    name = unquote(found[2].decode())
    is_canonical = len(name) <= NAME_LENGTH_MAX and QueueKeys(name).dead.startswith(found[1])
    return name if is_canonical else None, found[1][:-1] + b";"


_encode_header = msgspec.json.Encoder().encode
_decode_header = msgspec.json.Decoder(JobHeader).decode


def encode_job(header: JobHeader, inline: bytes) -> bytes:
    return b"%s\n%s" % (_encode_header(header), inline)


def decode_job(key: bytes, value: bytes, version: int) -> StoredJob:
    """Parse a row. Raises UnsupportedFormat."""
    line, separator, inline = value.partition(b"\n")
    try:
        header = _decode_header(line)
    except (ValueError, RecursionError):
        raise _not_a_job(key) from None
    if not (separator and header.format == FORMAT and 0 <= header.priority <= PRIORITY_MAX):
        raise _not_a_job(key)
    return StoredJob(key, version, header, inline, key[-ID_LENGTH:])


def _not_a_job(key: bytes) -> UnsupportedFormat:
    return UnsupportedFormat(
        f"The key {key.decode(errors='backslashreplace')!r} holds no job in format {FORMAT}.",
        detail={"key": key},
        hint="If a newer shardkv wrote it, upgrade this program. Otherwise, delete the key.",
    )
