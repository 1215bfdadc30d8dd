"""`AsyncQueueStore`: reads and writes the keys of one queue. It keeps nothing between calls."""

import logging
import os
import time
from collections.abc import Callable, Iterable, Sequence

from shardkv.base.units import Ttl
from shardkv.errors import ConditionFailed
from shardkv.layers.aio import AsyncRawStore
from shardkv.queues.aio.unique import holder_for_put
from shardkv.queues.arguments import JOBS_PER_WRITE_MAX, UniqueWhile, to_list
from shardkv.queues.format import ALL_QUEUES, QueueKeys, StoredJob, queue_of
from shardkv.queues.job_changes import JobChange, give_up_key, in_writes, put_jobs
from shardkv.queues.payloads import StoredPayload
from shardkv.value_codec import CheckedCodec
from shardkv.write_batch import WriteBatch

SMALL_JOB_BYTES = 16 * 1024
"""Loading this much costs less than a request. The job that holds a unique key is probably as large as the new one."""

log = logging.getLogger("shardkv.queues")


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


def new_jobs(
    store: AsyncQueueStore,
    payloads: Iterable[object],
    codec: CheckedCodec | None,
    *,
    delay: Ttl,
    priority: int,
    unique: str = "",
    unique_while: UniqueWhile = "exists",
) -> dict[str, JobChange]:
    """Return the changes that create jobs now, by id."""
    listed = to_list(payloads, "payloads")
    return put_jobs(
        store.keys,
        listed,
        codec,
        delay=delay,
        priority=priority,
        unique=unique,
        unique_while=unique_while,
        now_us=wall_us(),
        random_bytes=os.urandom(5),
        trace=store.db._layers.trace_parent(),
    )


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
            for key, lease_s in change.leases:
                leases.setdefault(lease_s, []).append(key)
        for lease_s, keys in leases.items():
            batch.put_many(keys, [b""] * len(keys), ttl=lease_s)
        if not versions:  # a plain write across shards could then store a job without its payload
            return await self.db.write(batch, atomic=len(batch) > len(changes))
        return await self.db.write(batch, if_versions=versions)

    async def try_apply(self, changes: Sequence[JobChange]) -> bool:
        """Apply all changes, or return false if a condition does not hold."""
        try:
            if changes:
                await self.apply(changes)
        except ConditionFailed:
            return False
        return True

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

    async def change_each(self, jobs: Sequence[StoredJob], change: Callable[[StoredJob], JobChange]) -> int:
        """Change each of these jobs that keeps its key, even if another caller rewrites it. Returns their number."""
        total = 0
        while jobs:
            outdated = await self.apply_each([change(job) for job in jobs])
            total += len(jobs) - len(outdated)
            rewritten = await self.db.get_many(outdated) if outdated else {}
            jobs = await self.jobs_at([key for key, value in rewritten.items() if value is not None])
        return total

    async def change_all(
        self, prefix: bytes, change: Callable[[StoredJob], JobChange], on_progress: Callable[[int], object] | None
    ) -> int:
        """Change each job with this prefix that no other caller moves first. Returns their number."""
        total, start = 0, prefix
        while jobs := await self.jobs(prefix, start=start, limit=JOBS_PER_WRITE_MAX):
            total += await self.change_each(jobs, change)
            start = jobs[-1].key + b"\0"
            if on_progress is not None:
                on_progress(total)
            if len(jobs) < JOBS_PER_WRITE_MAX:  # or it would follow a steady producer forever
                break
        return total

    async def jobs(self, prefix: bytes, *, start: bytes, limit: int, stop: bytes | None = None) -> list[StoredJob]:
        rows = self.db.scan(start, stop, prefix=prefix, limit=limit, with_version=True)
        return [self.keys.read(*row) async for row in rows]

    async def jobs_at(self, keys: Sequence[bytes], *, are_close: bool = False) -> list[StoredJob]:
        """Return the jobs of the keys that exist. `are_close`: few other keys lie between, so a scan is cheaper."""
        if keys and are_close:
            wanted, rows = set(keys), self.db.scan(min(keys), max(keys) + b"\0", with_version=True)
            return [self.keys.read(*row) async for row in rows if row[0] in wanted]
        return [self.keys.read(key, *row) for key in keys if (row := await self.db.get(key, with_version=True))]

    async def payloads_of(self, jobs: Sequence[StoredJob]) -> list[StoredPayload]:
        prefix = self.keys.payloads
        wanted = [prefix + job.id for job in jobs if job.header.is_separate]
        found = await self.db.get_many(wanted) if wanted else {}
        return [
            StoredPayload(job.header.kind, found[prefix + job.id] if job.header.is_separate else job.inline)
            for job in jobs
        ]

    async def leases_s(self) -> dict[bytes, float | None]:
        """Return the key of each running job in order, with the time that its lease has left. None: it has ended."""
        keys = self.keys
        running = [key async for key in self.db.scan(prefix=keys.running, keys_only=True)]
        if not running:
            return {}
        ttls = {key: ttl async for key, _, ttl in self.db.scan(prefix=keys.leases, with_ttl=True)}
        return {key: ttls.get(keys.lease_key(key)) for key in running}

    async def put_unique(self, id: str, change: JobChange, unique: str, scope: UniqueWhile) -> str:
        """Add a new job, unless a live one holds its unique key. Returns the id of the one or the other."""
        key = self.keys.unique_key(unique, scope)
        change.versions[key] = 0
        is_small = sum(len(value) for _, value in change.puts) <= SMALL_JOB_BYTES
        changes = [change]
        while not await self.try_apply(changes):
            row, change.versions[key] = await self.db.get(key, with_version=True) or (None, 0)
            if holder := await holder_for_put(self.db, self.keys, row, scope, may_load=is_small):
                return holder
            changes = [change, await self._displace(row)] if row is not None and scope == "exists" else [change]
        return id

    async def _displace(self, id: bytes) -> JobChange:
        """Return the change that takes the unique key from a job. It fails unless that job is dead or removed."""
        letters = await self.jobs_at([self.keys.dead + id])
        return give_up_key(letters[0]) if letters else JobChange(versions={self.keys.payloads + id: 0})

    async def drop_waiting_rows(self, jobs: Sequence[StoredJob]) -> None:
        """Delete the rows of `unique_while="waiting"` that still name these jobs, which were just taken."""
        changes = []
        for job in jobs:
            if job.header.unique_while_waiting:
                key = self.keys.unique_key(job.header.unique_while_waiting, "waiting")
                row = await self.db.get(key, with_version=True)
                if row is not None and row[0].endswith(job.id):
                    changes.append(JobChange(versions={key: row[1]}, deletes=[key]))
        if changes:
            await self.apply_each(changes)  # together, because the leases of the jobs are already running
