"""Each change of a job, as rows to write and the versions that they require, or as a MOVE. Pure.

Invariant: every change of an existing job requires the version of its key. A change that moves the job deletes that key
and creates the next one in the same atomic write. So of two rival changes one fails, and an unknown outcome leaves the
job in one of two places, never in none.
"""

from collections.abc import Iterable, Iterator, Sequence

from msgspec import Struct
from msgspec.structs import replace

from shardkv.base.units import Ttl
from shardkv.queues.arguments import JOBS_PER_WRITE_MAX, RetryPolicy, UniqueWhile, to_delay_s, to_integer
from shardkv.queues.format import (
    FORMAT,
    ID_LENGTH,
    PRIORITY_MAX,
    TIME_LENGTH,
    TOGETHER,
    JobHeader,
    QueueKeys,
    StoredJob,
    decode_job,
    encode_job,
    new_id,
)
from shardkv.queues.payloads import encode_payload
from shardkv.value_codec import CheckedCodec
from shardkv.wire.moves import RowMove

INLINE_BYTES_MAX = 2048
"""A larger payload gets its own key. That costs a take one more read, but the payload is written only once."""
PUT_BYTES_MAX = 4 << 20
"""The largest size of one write of new jobs, unless it has only one."""
RETRY_ERROR_LENGTH_MAX = 200
"""Short, because it is rewritten with every change of the job."""
LEASE_ENDED = "The lease ended before the job was finished. Its worker has died, or was too slow."
NO_ROOM = "The keyspace had no room for the error of this job."
"""This text is shorter than the key of the lease, so a dead letter with it is smaller than its running job."""


class JobChange(Struct, gc=False):
    """A change of one job."""

    versions: dict[bytes, int]
    """What it requires; 0: the key is absent."""
    deletes: Sequence[bytes] = ()
    puts: Sequence[tuple[bytes, bytes]] = ()
    leases: Sequence[tuple[bytes, float]] = ()
    """The keys of leases to write, and their TTLs."""


def put_jobs(
    keys: QueueKeys,
    payloads: Iterable[object],
    codec: CheckedCodec | None,
    *,
    delay: Ttl,
    priority: int,
    now_us: int,
    random_bytes: bytes,
    unique: str = "",
    unique_while: UniqueWhile = "exists",
    is_tracked: bool = False,
    trace: str = "",
) -> dict[str, JobChange]:
    """Return the changes that create jobs, by id. Their times are a microsecond apart, which keeps their order.

    `is_tracked`: give them separate payloads, whose keys show whether they still exist.
    """
    while_exists = unique if unique_while == "exists" else ""
    delay_us = round(to_delay_s(delay) * 1e6)
    priority = to_integer(priority, "priority", least=0, most=PRIORITY_MAX)
    key_of = keys.delayed_key if delay_us else keys.ready_key
    changes = {}
    for put_us, payload in enumerate(payloads, now_us):
        kind, data = encode_payload(payload, codec)
        ready_us = put_us + delay_us
        id = new_id(ready_us if unique else put_us, random_bytes)
        is_separate = len(data) > INLINE_BYTES_MAX or bool(while_exists) or is_tracked
        header = JobHeader(
            format=FORMAT,
            kind=kind,
            priority=priority,
            attempts=0,
            since_us=ready_us,
            is_separate=is_separate,
            error="",
            unique=while_exists,
            unique_while_waiting="" if while_exists else unique,
            trace=trace,
        )
        puts = [(key_of(header, id), encode_job(header, b"" if is_separate else data))]
        if is_separate:
            puts.append((keys.payloads + id, data))
        if unique:
            puts.append((keys.unique_key(unique, unique_while), id if while_exists else keys.place(header, id)))
        changes[id.decode()] = JobChange(versions={}, puts=puts)
    return changes


def dated(keys: QueueKeys, key: bytes, value: bytes, now_us: int) -> list[tuple[bytes, bytes]]:
    """Return the rows that replace that of a new ready job, and give it another time. It keeps its id."""
    job = decode_job(key, value, 0)
    header = replace(job.header, since_us=now_us)
    rows = [(keys.ready_key(header, job.id), encode_job(header, job.inline))]
    if header.unique_while_waiting:
        rows.append((keys.unique_key(header.unique_while_waiting, "waiting"), keys.place(header, job.id)))
    return rows


def in_writes(changes: Iterable[JobChange]) -> Iterator[list[JobChange]]:
    """Split changes into groups that each fit one request."""
    group: list[JobChange] = []
    group_bytes = 0
    for change in changes:
        size = sum([len(value) for _, value in change.puts]) if change.puts else 0
        if group and (len(group) == JOBS_PER_WRITE_MAX or group_bytes + size > PUT_BYTES_MAX):
            yield group
            group, group_bytes = [], 0
        group.append(change)
        group_bytes += size
    if group:
        yield group


def take(keys: QueueKeys, count: int, token: bytes, now_us: int) -> RowMove:
    """Lease the first ready jobs, unless a delayed job is due: that might belong before them."""
    return RowMove(
        prefix=keys.prefix,
        start=keys.ready,
        stop=keys.after_rank(PRIORITY_MAX),
        limit=count,
        parts=[(-ID_LENGTH, None)],
        target=keys.running_key(token, b""),
        marks=keys.lease_key(keys.running_key(token, b"")),
        peek=(keys.delayed, keys.delayed + b"~"),
        barrier=keys.first_not_due(now_us),
    )


def make_ready(keys: QueueKeys, now_us: int) -> RowMove:
    """Move the first delayed jobs that are due to their places among the ready ones: swap their TIME and RANK."""
    time_at = len(keys.delayed)
    rank_at = time_at + TIME_LENGTH + len(b":")
    id_at = rank_at + len(b"ff:")
    return RowMove(
        prefix=keys.prefix,
        start=keys.delayed,
        stop=keys.first_not_due(now_us),
        limit=JOBS_PER_WRITE_MAX,
        parts=[(rank_at, id_at), (time_at, rank_at), (id_at, None)],
        target=keys.ready,
    )


def retake(keys: QueueKeys, job: StoredJob, token: bytes, lease_s: float) -> tuple[JobChange, bytes]:
    """Give a running job another token. Also returns its new key."""
    key = keys.running_key(token, job.id)
    is_counted_by_readers = keys.company_of(key) is not None
    change = _move(keys, job, key, replace(job.header, attempts=job.header.attempts - is_counted_by_readers))
    change.leases = [(keys.lease_key(key), lease_s)]
    return change, key


def extend(keys: QueueKeys, job: StoredJob, lease_s: float) -> JobChange:
    """Renew the lease of a running job, also if it has just ended: the job's key shows that no other worker has it."""
    return JobChange(versions={job.key: job.version}, leases=[(keys.lease_key(job.key), lease_s)])


def remove(keys: QueueKeys, job: StoredJob) -> JobChange:
    """Finish, cancel or purge a job."""
    deletes = _own_keys(keys, job)
    if job.header.is_separate:
        deletes.append(keys.payloads + job.id)
    if job.header.unique:
        deletes.append(keys.unique_key(job.header.unique))
    if job.header.unique_while_waiting and job.key.startswith(keys.waiting):  # after a take, it may name a newer job
        deletes.append(keys.unique_key(job.header.unique_while_waiting, "waiting"))
    return JobChange(versions={job.key: job.version}, deletes=deletes)


def cancel(keys: QueueKeys, job: StoredJob) -> JobChange:
    """Remove a job that no worker holds."""
    change = remove(keys, job)
    if job.key.startswith(keys.running):
        change.versions[keys.lease_key(job.key)] = 0  # a late worker may still renew it
    return change


def removals(keys: QueueKeys, jobs: Sequence[StoredJob]) -> dict[bytes, int | None]:
    """Finish jobs in a MOVE. Returns the keys to delete, and the versions that they must have."""
    deletes: dict[bytes, int | None] = {key: None for job in jobs for key in remove(keys, job).deletes}
    return deletes | {job.key: job.version for job in jobs}


def release(keys: QueueKeys, job: StoredJob, delay_s: float, now_us: int) -> JobChange:
    """Return a running job, and do not count its attempt."""
    return _wait_again(keys, job, replace(job.header, attempts=job.header.attempts - 1), delay_s, now_us)


def interrupt(keys: QueueKeys, job: StoredJob, delay_s: float = 0, now_us: int | None = None) -> JobChange:
    """Return a running job that was interrupted, and do not count its attempt. Without `now_us`, it keeps its place."""
    header = replace(job.header, attempts=job.header.attempts - 1, interruptions=job.header.interruptions + 1)
    if now_us is None:
        return _wait_again(keys, job, header, 0, 0)
    return _wait_again(keys, job, replace(header, since_us=now_us), delay_s, now_us)


def retry(keys: QueueKeys, job: StoredJob, delay_s: float, now_us: int, error: str = "") -> JobChange:
    """Return a running job that has failed. It goes behind the jobs that are ready before it."""
    summary = error.partition("\n")[0][:RETRY_ERROR_LENGTH_MAX]
    return _wait_again(keys, job, replace(job.header, since_us=now_us, error=summary), delay_s, now_us)


def bury(keys: QueueKeys, job: StoredJob, error: str, now_us: int) -> JobChange:
    """Turn a running job into a dead letter."""
    return _move(keys, job, keys.dead + job.id, replace(job.header, since_us=now_us, error=error))


def revive(keys: QueueKeys, job: StoredJob, now_us: int) -> JobChange:
    """Make a dead letter ready, with all its attempts."""
    header = replace(job.header, attempts=0, since_us=now_us, error="", interruptions=0, ended_leases=0)
    return _wait_again(keys, job, header, 0, now_us)


def give_up_key(letter: StoredJob) -> JobChange:
    """Take its unique key from a dead letter, in the write that gives the key to a new job."""
    value = encode_job(replace(letter.header, unique=""), letter.inline)
    return JobChange(versions={letter.key: letter.version}, puts=[(letter.key, value)])


def reclaim(keys: QueueKeys, job: StoredJob, policy: RetryPolicy, now_us: int) -> JobChange:
    """Take a running job from its worker, if the node finds that the lease has ended."""
    if keys.company_of(job.key) == TOGETHER and policy.excuses(job.header):
        change = interrupt(keys, replace(job, header=replace(job.header, ended_leases=job.header.ended_leases + 1)))
    elif policy.is_exhausted(job.header.attempts):
        change = bury(keys, job, LEASE_ENDED, now_us)
    else:
        change = _wait_again(keys, job, job.header, 0, now_us)
    change.versions[keys.lease_key(job.key)] = 0
    return change


def _wait_again(keys: QueueKeys, job: StoredJob, header: JobHeader, delay_s: float, now_us: int) -> JobChange:
    if not delay_s:
        return _move(keys, job, keys.ready_key(header, job.id), header)
    header = replace(header, since_us=now_us + round(delay_s * 1e6))
    return _move(keys, job, keys.delayed_key(header, job.id), header)


def _move(keys: QueueKeys, job: StoredJob, key: bytes, header: JobHeader) -> JobChange:
    return JobChange(
        versions={job.key: job.version},
        deletes=_own_keys(keys, job),
        puts=[(key, encode_job(replace(header, unique_while_waiting=""), job.inline))],
    )


def _own_keys(keys: QueueKeys, job: StoredJob) -> list[bytes]:
    return [job.key, keys.lease_key(job.key)] if job.key.startswith(keys.running) else [job.key]
