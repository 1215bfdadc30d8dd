"""`AsyncQueueLookups`: finds, lists, counts and cancels the jobs of one queue, without holding any."""

from shardkv.queues import job_changes
from shardkv.queues.aio.store import AsyncQueueStore, wall_us
from shardkv.queues.format import TIME_LENGTH, StoredJob
from shardkv.queues.reports import JobState, QueueCounts
from shardkv.wire.spans import next_prefix

NEARBY_JOBS = 1000
"""How far behind the time of its id `find` first looks for a job that got the time of its commit (commit_order.py)."""


class AsyncQueueLookups:
    def __init__(self, store: AsyncQueueStore) -> None:
        self._store = store
        self._db = store.db
        self._keys = store.keys

    async def find(self, id: bytes) -> tuple[StoredJob, JobState] | None:
        while (key := await self._key_of(id)) is not None:
            for job in await self._store.jobs_at([key]):  # none if it has just changed its state
                state = await self._state_of(key)
                # A running job also lacks its lease if it has just ended.
                if state != "ready" or not key.startswith(self._keys.running) or await self._db.ttl(key) is not None:
                    return job, state
        return None

    async def _key_of(self, id: bytes) -> bytes | None:
        """Return the key of a job. No index is kept, which would cost every job two more rows.

        The places are tried in the order in which a job passes them, so that one change of its state cannot hide it.
        """
        keys = self._keys
        for key, value in (await self._db.get_many([*keys.first_keys(id), keys.dead + id])).items():
            if value is not None:
                return key
        passed = 0
        for prefix in keys.running, keys.delayed, keys.ready, keys.running, keys.dead + id:
            async for key in self._db.scan(prefix=prefix, keys_only=True):
                if key.endswith(id):
                    return key
                passed += 1
                if passed == NEARBY_JOBS and (nearby := await self._nearby_key(id)):  # the queue is long
                    return nearby
        return None

    async def _nearby_key(self, id: bytes) -> bytes | None:
        """Return the key of a job, if it is among the first ready ones of its priority since the time of its id."""
        db, ready = self._db, self._keys.ready
        start: bytes | None = ready
        while start and (first := [key async for key in db.scan(start, prefix=ready, limit=1, keys_only=True)]):
            rank = self._keys.rank_prefix(first[0])
            async for key in db.scan(rank + id[:TIME_LENGTH], prefix=rank, limit=NEARBY_JOBS, keys_only=True):
                if key.endswith(id):
                    return key
            start = next_prefix(rank)
        return None

    async def _state_of(self, key: bytes) -> JobState:
        keys = self._keys
        if key.startswith(keys.running):
            return "ready" if await self._db.ttl(keys.lease_key(key)) is None else "running"
        if key.startswith(keys.dead):
            return "dead"
        return "ready" if key < keys.first_not_due(wall_us()) else "delayed"

    async def cancel(self, id: bytes, *, running: bool) -> bool:
        while found := await self.find(id):
            job, state = found
            if state == "running" and not running:
                return False
            change = job_changes.remove(self._keys, job) if running else job_changes.cancel(self._keys, job)
            if await self._store.try_apply([change]):
                return True
        return False

    async def page(self, state: JobState, *, start: bytes, limit: int) -> list[StoredJob]:
        """Return the first jobs in a state whose keys are at or above `start`."""
        store, keys = self._store, self._keys
        not_due = keys.first_not_due(wall_us())
        if state == "dead":
            return await store.jobs(keys.dead, start=start, limit=limit)
        if state == "delayed":
            return await store.jobs(keys.delayed, start=max(start, not_due), limit=limit)
        jobs = []
        if start < keys.waiting:  # running jobs sort before waiting ones
            leases_s = await store.leases_s()
            wanted = [
                key for key, left_s in leases_s.items() if key >= start and (left_s is None) == (state == "ready")
            ]
            jobs = await store.jobs_at(wanted[:limit], are_close=True)
        if state == "ready" and len(jobs) < limit and start < not_due:
            jobs += await store.jobs(keys.waiting, start=start, stop=not_due, limit=limit - len(jobs))
        return jobs

    async def counts(self) -> QueueCounts:
        db, keys, now_us = self._db, self._keys, wall_us()
        bound = keys.first_not_due(now_us)
        taken = await db.count(prefix=keys.running)
        running = min(taken, await db.count(prefix=keys.leases))
        oldest_us = await self._oldest_us(now_us)
        if taken > running:
            oldest_us = min([oldest_us, *(job.header.since_us for job in await self._jobs_without_lease())])
        return QueueCounts(
            name=keys.name,
            ready=await db.count(keys.waiting, bound) + taken - running,
            delayed=await db.count(bound, prefix=keys.waiting),
            running=running,
            dead=await db.count(prefix=keys.dead),
            oldest_wait=(now_us - oldest_us) / 1e6,
        )

    async def _jobs_without_lease(self) -> list[StoredJob]:
        ended = [key for key, left_s in (await self._store.leases_s()).items() if left_s is None]
        return await self._store.jobs_at(ended, are_close=True)

    async def _oldest_us(self, now_us: int) -> int:
        """Return the earliest time of a waiting job: that of the first in each rank, or of the first delayed one."""
        keys, oldest_us, start = self._keys, now_us, self._keys.waiting
        while found := [key async for key in self._db.scan(start, prefix=keys.waiting, limit=1, keys_only=True)]:
            rank, since_us = keys.place_of(found[0])
            oldest_us = min(oldest_us, since_us)
            if found[0].startswith(keys.delayed):
                break
            start = keys.after_rank(rank)
        return oldest_us
