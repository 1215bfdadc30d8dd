"""`OldWorker`: takes, fails, finishes and reclaims jobs with the same writes as a worker of 0.4.0."""

import json
from typing import NamedTuple

from shardkv import ConditionFailed, WriteBatch
from tests.simulation.world.scheduler import rng

FIELDS = 7
PRIORITY, ATTEMPTS, SINCE, IS_SEPARATE = 2, 3, 4, 5


class OldJob(NamedTuple):
    key: bytes
    version: int
    header: list
    inline: bytes

    @property
    def id(self):
        return self.key[-24:]

    @property
    def value(self):
        return json.dumps(self.header).encode() + b"\n" + self.inline


class OldWorker:
    def __init__(self, db, keys):
        self._db = db
        self._keys = keys

    async def _jobs(self, prefix, limit=None):
        jobs = []
        async for key, value, version in self._db.scan(prefix=prefix, limit=limit, with_version=True):
            line, _, inline = value.partition(b"\n")
            jobs.append(OldJob(key, version, json.loads(line)[:FIELDS], inline))
        return jobs

    async def _replace(self, job, batch, *, also_requires=None):
        """Delete a job and its lease in this batch. Returns whether it still had its version."""
        batch.delete(job.key)
        if job.key.startswith(self._keys.running):
            batch.delete(self._keys.lease_key(job.key))
        try:
            await self._db.write(batch, if_versions={job.key: job.version} | (also_requires or {}), atomic=True)
        except ConditionFailed:
            return False
        return True

    async def take(self, lease_s):
        for job in await self._jobs(self._keys.ready, limit=1):
            key = self._keys.running_key(b"%016x" % rng.getrandbits(64), job.id)
            job.header[ATTEMPTS] += 1
            batch = WriteBatch()
            batch.put(key, job.value)
            batch.put(self._keys.lease_key(key), b"", ttl=lease_s)
            if await self._replace(job, batch):
                return next(iter(await self._jobs(key)), None)
        return None

    async def payload_of(self, job):
        return await self._db.get(self._keys.payloads + job.id) if job.header[IS_SEPARATE] else job.inline

    async def finish(self, job):
        batch = WriteBatch()
        if job.header[IS_SEPARATE]:
            batch.delete(self._keys.payloads + job.id)
        return await self._replace(job, batch)

    async def fail(self, job, **options):
        batch = WriteBatch()
        place = b"%02x:%014x:%s" % (255 - job.header[PRIORITY], job.header[SINCE], job.id)
        batch.put(self._keys.ready + place, job.value)
        await self._replace(job, batch, **options)

    async def sweep(self):
        for job in await self._jobs(self._keys.running):
            lease = self._keys.lease_key(job.key)
            if not await self._db.exists(lease):
                await self.fail(job, also_requires={lease: 0})
