"""`put_periodic`: adds the jobs of a schedule that are due.

Invariant: the row of the schedule only grows, in the write that adds the job, so no period gets two. Its notes change
only in a write that requires the version of that row.
"""

import os

from shardkv.errors import ConditionFailed, KeyspaceFull
from shardkv.queues.aio.store import AsyncQueueStore, wall_us
from shardkv.queues.aio.unique import has_unique_job, is_dead
from shardkv.queues.format import ScheduleNotes, decode_notes, decode_period, encode_notes, encode_period
from shardkv.queues.job_changes import JobChange, put_jobs
from shardkv.queues.periodic import Periodic
from shardkv.value_codec import CheckedCodec

CLOCK_AHEAD_S = 600


class _OwnSchedules(dict[tuple[str, str], tuple[str, int]]):
    """By queue and name: the identity of the schedule that a client has, and since when it has had that."""


async def put_periodic(store: AsyncQueueStore, periodic: Periodic, codec: CheckedCodec | None) -> float:
    """Add the jobs that are due, unless another caller has. Returns the time until the next period."""
    key, notes_key = store.keys.period_key(periodic.name), store.keys.notes_key(periodic.name)
    now_us = wall_us()  # once, or a call whose writes take longer than a period would never return
    own_since_us = _own_since_us(store, periodic, now_us)
    while True:
        value, version = await store.db.get(key, with_version=True) or (encode_period(now_us), 0)
        last_us = decode_period(key, value)
        notes = decode_notes(notes_key, await store.db.get(notes_key) if version else None)
        change = JobChange(versions={key: version})
        is_known = periodic._identity in notes.since_us
        # A changed schedule owes no job for the times before a worker had it. Without notes, it counts as unchanged.
        since_us = notes.since_us.setdefault(periodic._identity, own_since_us if notes.since_us else last_us)
        if due := periodic._due(max(last_us, min(since_us, own_since_us)), now_us):
            last_us = due[0]
            notes.since_us = {periodic._identity: last_us}  # so that a return to an earlier schedule is a change too
            if periodic.overlap or not await _is_unfinished(store, notes):
                notes.job, change.puts = _new_job(store, periodic, codec, last_us)
        elif is_known:
            break
        change.puts = [*change.puts, (key, encode_period(last_us)), (notes_key, encode_notes(notes))]
        try:
            await store.try_apply([change])
        except KeyspaceFull:
            if due or not version:
                raise
            break  # the notes can wait
    if (ahead_s := (last_us - wall_us()) / 1e6) > CLOCK_AHEAD_S:
        raise ConditionFailed(
            f"The schedule {periodic.name!r} of the queue {store.keys.name!r} is {ahead_s:.0f} seconds ahead of this "
            "clock, so it adds no job until then.",
            detail={"key": key},
            hint=f"Correct the clocks of the workers. If one was ahead, delete the key {key.decode()}.",
        )
    return max(0, periodic._next_after(now_us) - wall_us()) / 1e6


def _own_since_us(store: AsyncQueueStore, periodic: Periodic, now_us: int) -> int:
    """Return since when this client has had a schedule.

    The notes cannot say: during a deploy, each job of the other schedule removes this one from them.
    """
    own = store.db._layers.state(_OwnSchedules)
    identity, since_us = own.get((store.keys.name, periodic.name), ("", now_us))
    since_us = min(since_us, now_us) if identity == periodic._identity else now_us
    own[store.keys.name, periodic.name] = periodic._identity, since_us
    return since_us


async def _is_unfinished(store: AsyncQueueStore, notes: ScheduleNotes) -> bool:
    """Return whether the last job of a schedule waits or runs."""
    id = notes.job.encode()
    return bool(id) and await has_unique_job(store.db, store.keys, id) and not await is_dead(store.db, store.keys, id)


def _new_job(
    store: AsyncQueueStore, periodic: Periodic, codec: CheckedCodec | None, start_us: int
) -> tuple[str, list[tuple[bytes, bytes]]]:
    """Return the id and the rows of the job for one period."""
    id, change = put_jobs(
        store.keys,
        [periodic.payload],
        codec,
        delay=0,
        priority=periodic.priority,
        now_us=start_us,
        random_bytes=os.urandom(5),
        is_tracked=not periodic.overlap,
    ).popitem()
    return id, [*change.puts]
