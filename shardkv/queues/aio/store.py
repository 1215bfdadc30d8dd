"""`AsyncQueueStore`: reads and writes the keys of one queue. It keeps nothing between calls."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

from shardkv.errors import ConditionFailed, InvalidArgument
from shardkv.layers.aio import AsyncRawStore
from shardkv.queues.arguments import JOBS_PER_WRITE_MAX
from shardkv.queues.format import ALL_QUEUES, QueueKeys, StoredJob, decode_job, queue_of
from shardkv.queues.job_changes import JobChange, in_writes
from shardkv.queues.payloads import StoredPayload
from shardkv.queues.reports import QueueCounts
from shardkv.write_batch import WriteBatch


def wall_us() -> int:
    return time.time_ns() // 1000


async def names_of_queues(db: AsyncRawStore) -> list[str]:
    """Return the names of the queues that have keys. It costs one scan for each."""
    names, start = [], ALL_QUEUES
    while found := [key async for key in db.scan(start, prefix=ALL_QUEUES, limit=1, keys_only=True)]:
        name, start = queue_of(found[0])
        if name is not None:
            names.append(name)
    return sorted(names)


class AsyncQueueStore:
    def __init__(self, db: AsyncRawStore, keys: QueueKeys) -> None:
        self.db = db
        self.keys = keys

    async def apply(self, changes: Sequence[JobChange]) -> int | None:
        """Apply all changes or none. Returns their version, unless they span shards. Raises ConditionFailed."""
        batch = WriteBatch()
        versions: dict[bytes, int] = {}
        leases: dict[float, list[bytes]] = {}
        for change in changes:
            versions.update(change.versions)
            for key in change.deletes:
                batch.delete(key)
            for key, value in change.puts:
                batch.put(key, value)
            if change.lease is not None:
                leases.setdefault(change.lease[1], []).append(change.lease[0])
        for lease_s, keys in leases.items():
            batch.put_many(keys, [b""] * len(keys), ttl=lease_s)
        if not versions:  # a plain write across shards could then store a job without its payload
            return await self.db.write(batch, atomic=len(batch) > len(changes))
        try:
            return await self.db.write(batch, if_versions=versions)
        except InvalidArgument as error:
            if "shards" not in error.detail:
                raise
        return await self.db.write(batch, if_versions=versions, atomic=True)  # a range keyspace has split the queue

    async def apply_each(self, changes: Sequence[JobChange]) -> set[bytes]:
        """Apply the changes whose conditions hold. Returns the keys that had another version."""
        outdated = set()
        for group in in_writes(changes):
            remaining = group
            while remaining:
                try:
                    await self.apply(remaining)
                    break
                except ConditionFailed as error:
                    outdated.add(error.detail["key"])
                if len(remaining) > 1:  # the error names one key, but jobs are often lost together
                    outdated |= await self._missing_keys(remaining)
                remaining = [change for change in remaining if outdated.isdisjoint(change.versions)]
        return outdated

    async def _missing_keys(self, changes: Sequence[JobChange]) -> set[bytes]:
        required = [key for change in changes for key, version in change.versions.items() if version]
        return {key for key, value in (await self.db.get_many(required)).items() if value is None}

    async def change_all(
        self, prefix: bytes, change: Callable[[StoredJob], JobChange], on_progress: Callable[[int], object] | None
    ) -> int:
        """Change each job with this prefix that no other caller changes first. Returns their number."""
        total, start = 0, prefix
        while jobs := await self.jobs(prefix, start=start, limit=JOBS_PER_WRITE_MAX):
            total += len(jobs) - len(await self.apply_each([change(job) for job in jobs]))
            start = jobs[-1].key + b"\0"
            if on_progress is not None:
                on_progress(total)
            if len(jobs) < JOBS_PER_WRITE_MAX:  # or it would follow a steady producer forever
                break
        return total

    async def jobs(self, prefix: bytes, *, start: bytes, limit: int) -> list[StoredJob]:
        return [decode_job(*row) async for row in self.db.scan(start, prefix=prefix, limit=limit, with_version=True)]

    async def jobs_at(self, keys: Sequence[bytes], *, are_close: bool = False) -> list[StoredJob]:
        """Return the jobs of the keys that exist. `are_close`: few others are between them, so one scan is cheaper."""
        if keys and are_close:
            wanted, rows = set(keys), self.db.scan(min(keys), max(keys) + b"\0", with_version=True)
            return [decode_job(*row) async for row in rows if row[0] in wanted]
        return [decode_job(key, *row) for key in keys if (row := await self.db.get(key, with_version=True))]

    async def payloads_of(self, jobs: Sequence[StoredJob]) -> list[StoredPayload]:
        prefix = self.keys.payloads
        wanted = [prefix + job.id for job in jobs if job.header.is_separate]
        found = await self.db.get_many(wanted) if wanted else {}
        return [
            StoredPayload(job.header.kind, found[prefix + job.id] if job.header.is_separate else job.inline)
            for job in jobs
        ]

    async def counts(self) -> QueueCounts:
        db, keys, now_us = self.db, self.keys, wall_us()
        bound = keys.first_not_due(now_us)
        taken = await db.count(prefix=keys.running)
        running = min(taken, await db.count(prefix=keys.leases))
        return QueueCounts(
            name=keys.name,
            ready=await db.count(keys.waiting, bound) + taken - running,
            delayed=await db.count(bound, prefix=keys.waiting),
            running=running,
            dead=await db.count(prefix=keys.dead),
            oldest_wait=(now_us - await self._oldest_us(now_us)) / 1e6,
        )

    async def _oldest_us(self, now_us: int) -> int:
        """Return the earliest time of a waiting job: that of the first in each rank, or of the first delayed one."""
        keys, oldest_us, start = self.keys, now_us, self.keys.waiting
        while found := [key async for key in self.db.scan(start, prefix=keys.waiting, limit=1, keys_only=True)]:
            rank, since_us = keys.place_of(found[0])
            oldest_us = min(oldest_us, since_us)
            if found[0].startswith(keys.delayed):
                break
            start = keys.after_rank(rank)
        return oldest_us
