"""The stored format of a queue, number 4. Pure.

Each key of a queue starts with `queue:{NAME}:`, so all are in one shard of a hash keyspace, and one grant covers them.

    wait:now:RANK:TIME:ID       job     ready since TIME
    wait:until:TIME:RANK:ID     job     delayed until TIME
    run:TOKEN:ID                job     taken by a worker
    lease:TOKEN:ID              empty   the lease of that worker, with a TTL
    dead:ID                     job     a dead letter
    payload:ID                  bytes   a payload that is too large to move with its job, or that proves that it exists
    unique:DIGEST               ID      the last job that was put with a unique key
    unique:waiting:DIGEST       PLACE   the same, for a key that is taken only until a worker takes the job
    period:NAME                 TIME    the last period of a schedule that was handled
    period:NAME:notes           notes   a JSON array with the fields of `ScheduleNotes`
    move                                never exists: it is the row of each MOVE
    wait:                               never exists: a restore deletes it, so that idle workers look for ended leases

    NAME    the name in UTF-8, percent-encoded except for letters, digits and `_.-~@/`
    RANK    255 minus the priority: 2 hex digits
    TIME    microseconds since 1970, by the writer's clock: 14 hex digits
    ID      the TIME of the put, and 10 random hex digits. So dead letters are in the order of their puts. A unique
            job has the TIME at which its delay ends, so that its ID leads to its key
    PLACE   the RANK:TIME:ID with which the job was put
    TOKEN   `s` (solo) or `t` (together with other jobs of its worker), and 16 random hex digits, new for each take
    DIGEST  the first 32 hex digits of the SHA-256 of the unique key in UTF-8
    job     a JSON array with the fields of `JobHeader`, a line feed, and the payload unless it is separate

For example, `queue:{mail}:wait:now:ff:06651728988000:066517289880003f9a01c2d7` may have the value

    [1,"json",0,0,1800000000000000,false,"",0,0,""]
    {"to":"ann"}

Invariant: a job has exactly one of the keys that are marked `job`, from its put until it is finished or purged.

Invariant: only the job that `unique:DIGEST` names has that unique key in its header. The put that takes the key from a
dead letter also rewrites the letter. So whoever removes a job, in any release, may delete the row of its key.

Ready jobs have their own range so that no clock can hide them. A delayed job that is due joins them before the next
take. One watch covers both ranges. The lease is a separate key so that the node's clock ends it, and so that a renewal
leaves the job's version alone. The node takes a job without changing its value, so that does not count the attempt yet.

Format 1, of 0.4.0, has neither `unique:` nor `period:`, nor the last three fields of the header. Its TOKEN has no
letter, and its running jobs count their attempt. The first field of a header is 1 in all formats. A queue may hold
`unique:` keys that 0.4.0 has left behind, so only `payload:ID` proves that a unique job exists.

Format 2, of 0.5.0, lacks `unique:waiting:`, the notes, and the eleventh field of the header, which is written only if
it is set. A queue may hold `unique:waiting:` keys that 0.5.0 has left behind, so only the waiting key of the job proves
that it still waits.

Format 3, of 0.6.0 to 0.8.0, lacks the twelfth field, which is also written only if it is set.
"""

import hashlib
import re
from urllib.parse import quote, unquote

import msgspec
from msgspec.structs import astuple, replace

from shardkv.errors import InvalidArgument, UnsupportedFormat
from shardkv.write_batch import pack_text

FORMAT = 1
"""The oldest format whose programs can handle a job. Fields that they may drop go to the end of `JobHeader`."""
ALL_QUEUES = b"queue:{"
NAME_LENGTH_MAX = 255
PRIORITY_MAX = 255
ID_LENGTH = 24
TIME_LENGTH = 14
SOLO, TOGETHER = b"s", b"t"

_QUEUE_KEY = re.compile(rb"(queue:\{([\w.~@/%-]+)\}:)(?:wait|run|lease|dead|payload|(unique|period)):")
_WAITING_KEY = re.compile(
    rb"(?:now:([0-9a-f]{2}):([0-9a-f]{14})|until:([0-9a-f]{14}):([0-9a-f]{2})):[0-9a-f]{24}",
)


class JobHeader(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The first line of a job's value."""

    format: int
    kind: str
    """The kind of the payload: "bytes", "text" or "json"."""
    priority: int
    attempts: int
    """Takes so far, without those that were released or interrupted."""
    since_us: int
    """When it became ready, will become ready, or died. A running job keeps the time at which it became ready."""
    is_separate: bool
    """Whether the payload has its own key."""
    error: str
    """The error of a dead letter, or the start of the error of the last failure."""
    interruptions: int = 0
    """Takes that have ended without a fault of the job, and without a release."""
    ended_leases: int = 0
    """The interruptions in which its lease has ended, while its worker had other jobs too."""
    unique: str = ""
    """The key with which it was put, if any, until a newer job takes it from its dead letter."""
    unique_while_waiting: str = ""
    """The key if it was put with `unique_while="waiting"`. Any rewrite clears it, since the job has been taken then."""
    trace: str = ""
    """The W3C `traceparent` of the span in which it was put, if its client had `tracing`."""


class ScheduleNotes(msgspec.Struct, array_like=True):
    """What is known about a schedule, besides its last period."""

    since_us: dict[str, int] = {}
    """By the identity of its times: since when they apply. During a deploy, workers have different ones."""
    job: str = ""
    """The id of its last job."""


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
        self.name = name
        self.prefix = prefix = b"%s%s}:" % (ALL_QUEUES, _quoted(pack_name(name, "name of a queue", "queue name")))
        self.waiting = prefix + b"wait:"
        self.ready = self.waiting + b"now:"
        self.delayed = self.waiting + b"until:"
        self.running = prefix + b"run:"
        self.leases = prefix + b"lease:"
        self.dead = prefix + b"dead:"
        self.payloads = prefix + b"payload:"
        self.move = prefix + b"move"

    def ready_key(self, header: JobHeader, id: bytes) -> bytes:
        return b"%s%02x:%014x:%s" % (self.ready, PRIORITY_MAX - header.priority, header.since_us, id)

    def delayed_key(self, header: JobHeader, id: bytes) -> bytes:
        return b"%s%014x:%02x:%s" % (self.delayed, header.since_us, PRIORITY_MAX - header.priority, id)

    def running_key(self, token: bytes, id: bytes) -> bytes:
        return b"%s%s:%s" % (self.running, token, id)

    def lease_key(self, running_key: bytes) -> bytes:
        return self.leases + running_key[len(self.running) :]

    def unique_key(self, unique: str, scope: str = "exists") -> bytes:
        digest = hashlib.sha256(pack_name(unique, "unique key of a job", "unique key")).hexdigest()[:32]
        return b"%sunique:%s%s" % (self.prefix, b"waiting:" * (scope == "waiting"), digest.encode())

    def place(self, header: JobHeader, id: bytes) -> bytes:
        return self.ready_key(header, id).removeprefix(self.ready)

    def waiting_keys(self, place: bytes) -> list[bytes]:
        """Return the keys that a job with this PLACE can have before it is taken, in the order in which it has them."""
        rank, _, rest = place.partition(b":")
        time, _, id = rest.partition(b":")
        return [b"%s%s:%s:%s" % (self.delayed, time, rank, id), self.ready + place]

    def period_key(self, name: str) -> bytes:
        return b"%speriod:%s" % (self.prefix, _quoted(name.encode()))

    def notes_key(self, name: str) -> bytes:
        return self.period_key(name) + b":notes"

    def first_keys(self, id: bytes) -> list[bytes]:
        """Return the keys that a job can have while it waits at the TIME of its id, which lacks only the rank."""
        time = id[:TIME_LENGTH]
        ranks = [b"%02x" % rank for rank in range(PRIORITY_MAX + 1)]
        ready = [b"%s%s:%s:%s" % (self.ready, rank, time, id) for rank in ranks]
        return ready + [b"%s%s:%s:%s" % (self.delayed, time, rank, id) for rank in ranks]

    def company_of(self, key: bytes) -> bytes | None:
        """Return SOLO or TOGETHER for the key of a running job. None for other jobs, and for a take of format 1."""
        letter = key[len(self.running) : len(self.running) + 1]
        return letter if letter in (SOLO, TOGETHER) and key.startswith(self.running) else None

    def read(self, key: bytes, value: bytes, version: int) -> StoredJob:
        """Parse a row, and count the attempt of a running job. Raises UnsupportedFormat."""
        job = decode_job(key, value, version)
        if self.company_of(key) is not None:
            job.header = replace(job.header, attempts=job.header.attempts + 1)
        return job

    def first_not_due(self, now_us: int) -> bytes:
        """Return the bound between the delayed jobs that are due and the others."""
        return b"%s%014x" % (self.delayed, now_us + 1)

    def rank_prefix(self, ready_key: bytes) -> bytes:
        """Return the prefix that a ready job shares with those of its priority."""
        return ready_key[: len(self.ready) + len(b"ff:")]

    def after_rank(self, rank: int) -> bytes:
        """Return the end of the ready jobs of this rank."""
        return b"%s%02x;" % (self.ready, rank)

    def place_of(self, key: bytes) -> tuple[int, int]:
        """Return the rank and time of a waiting job, which sort in the order of taking. Raises UnsupportedFormat."""
        found = _WAITING_KEY.fullmatch(key, len(self.waiting))
        if found is None:
            raise _not_a_job(key)
        return int(found[1] or found[4], 16), int(found[2] or found[3], 16)


def pack_name(name: str, what: str, short_what: str) -> bytes:
    """Check a name and return it in UTF-8. Raises InvalidArgument."""
    if not isinstance(name, str) or not 0 < len(name) <= NAME_LENGTH_MAX:
        raise InvalidArgument(f"The {what} must be a string of 1 to {NAME_LENGTH_MAX} characters, not {name!r:.60}.")
    return pack_text(name, short_what)


def _quoted(name: bytes) -> bytes:
    return quote(name, safe="@/").encode()


def new_id(time_us: int, random_bytes: bytes) -> bytes:
    """Return the id of a job. Requires 5 random bytes."""
    return b"%014x%s" % (time_us, random_bytes.hex().encode())


def new_token(random_bytes: bytes, *, is_solo: bool) -> bytes:
    """Return the token of a take. Requires 8 random bytes."""
    return (SOLO if is_solo else TOGETHER) + random_bytes.hex().encode()


def prefix_of(key: bytes) -> bytes:
    """Return the `prefix` of the queue that has `key`, if any has it."""
    return key[: key.find(b"}") + len(b"}:")]


def queue_of(key: bytes) -> tuple[str | None, bytes]:
    """Return the name of the queue that has `key`, or None, and the first key that can belong to another one."""
    found = _QUEUE_KEY.match(key)
    if found is None:
        return None, key + b"\0"
    if found[3]:  # these alone do not make a queue
        return None, found[0][:-1] + b";"
    name = unquote(found[2].decode())
    is_canonical = len(name) <= NAME_LENGTH_MAX and QueueKeys(name).dead.startswith(found[1])
    return name if is_canonical else None, found[1][:-1] + b";"


_encode_header = msgspec.json.Encoder().encode
_decode_header = msgspec.json.Decoder(JobHeader).decode


def encode_job(header: JobHeader, inline: bytes) -> bytes:
    fields = header if header.trace else astuple(header)[: -1 if header.unique_while_waiting else -2]
    return b"%s\n%s" % (_encode_header(fields), inline)


def decode_job(key: bytes, value: bytes, version: int) -> StoredJob:
    """Parse a row. Raises UnsupportedFormat."""
    line, separator, inline = value.partition(b"\n")
    try:
        header = _decode_header(line)
    except ValueError, RecursionError:
        raise _not_a_job(key) from None
    if not (separator and header.format == FORMAT and 0 <= header.priority <= PRIORITY_MAX):
        raise _not_a_job(key)
    return StoredJob(key, version, header, inline, key[-ID_LENGTH:])


def decode_period(key: bytes, value: bytes) -> int:
    """Parse the row of a schedule. Raises UnsupportedFormat."""
    if not re.fullmatch(rb"[0-9a-f]{14}", value):
        raise _unsupported(key, "period")
    return int(value, 16)


def encode_period(time_us: int) -> bytes:
    return b"%014x" % time_us


def decode_notes(key: bytes, value: bytes | None) -> ScheduleNotes:
    """Parse the notes of a schedule, if it has any. Raises UnsupportedFormat."""
    try:
        return ScheduleNotes() if value is None else msgspec.json.decode(value, type=ScheduleNotes)
    except ValueError, RecursionError:
        raise _unsupported(key, "notes of a schedule") from None


def encode_notes(notes: ScheduleNotes) -> bytes:
    return msgspec.json.encode(notes)


def _not_a_job(key: bytes) -> UnsupportedFormat:
    return _unsupported(key, "job")


def _unsupported(key: bytes, what: str) -> UnsupportedFormat:
    return UnsupportedFormat(
        f"The key {key.decode(errors='backslashreplace')!r} holds no {what} in formats 1 to 4.",
        detail={"key": key},
        hint="If a newer shardkv wrote it, upgrade this program. Otherwise, delete the key.",
    )
