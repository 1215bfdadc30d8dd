"""A user's program with queues that `mypy --strict` has nothing to say about. Never run."""

import asyncio
import threading
from datetime import timedelta
from typing import Any, assert_type

from shardkv import (
    AsyncClient,
    AsyncQueueJob,
    AsyncTransaction,
    Client,
    JobInfo,
    Periodic,
    Queue,
    QueueCounts,
    QueueJob,
    Transaction,
)
from shardkv_node.engine import Engine


class Floats:
    def encode(self, value: float, /) -> bytes:
        return repr(value).encode()

    def decode(self, data: bytes, /) -> float:
        return float(data)


def without_a_codec(db: Client[str], engine: Engine) -> None:
    queue = db.queue("mail", max_attempts=None, backoff=timedelta(seconds=2))
    assert_type(queue, Queue[Any])
    assert_type(queue.put({"to": "ann"}, delay=1, priority=3), str)
    assert_type(queue.put_many([b"a", "b", 1]), list[str])
    assert_type(queue.take(wait=None), QueueJob[Any] | None)
    assert_type(engine.queue("mail", codec="msgpack").counts(), QueueCounts)
    assert_type(db.queue_names(), list[str])


def with_a_codec(db: Client[bytes]) -> None:
    queue = db.queue("sums", codec=Floats())
    for job in Queue.take_any([queue], 10, lease=5):
        with job as held:
            assert_type(held.payload, float)
    assert_type(queue.take_many(5, finish=queue.take_many(5)), list[QueueJob[float]])
    assert_type(queue.dead_letters()[0].payload, float)


def look_up(db: Client[bytes]) -> None:
    queue = db.queue("sums", codec=Floats())
    job_id = queue.put(1.5, unique="first")
    assert_type(queue.find(job_id), JobInfo[float] | None)
    assert_type(queue.cancel(job_id, running=True), bool)
    page = queue.jobs("delayed", limit=10)
    assert_type(queue.jobs("delayed", after=page[-1].cursor), list[JobInfo[float]])


def work(db: Client[bytes]) -> None:
    def add(job: QueueJob[float]) -> None: ...

    queue = db.queue("sums", codec=Floats())
    hourly = Periodic("hourly", 1.5, every=timedelta(hours=1))
    weekly = Periodic("weekly", 2.5, cron="0 6 * * MON", timezone="Europe/Berlin")
    assert_type(queue.put_periodic(hourly), float)
    queue.work(add, concurrency=4, time_limit=60, periodic=[hourly, weekly], stop=threading.Event())
    Queue.work_any([queue], add, grace=timedelta(seconds=5))


def finish(tx: Transaction, job: QueueJob) -> str:
    tx.queue("mail").finish(job)
    assert_type(tx.queue("mail").put_unique("sent", unique="ann"), str)
    return tx.queue("sums", codec=Floats()).put(1.5)


async def finish_awaited(tx: AsyncTransaction, job: AsyncQueueJob[float]) -> None:
    await tx.queue("sums").finish(job)
    assert_type(tx.queue("mail").put("sent"), str)
    assert_type(await tx.queue("mail").put_unique("sent", unique="ann"), str)


async def with_asyncio(db: AsyncClient[bytes]) -> None:
    if job := await db.queue("sums", codec=Floats()).take(wait=5):
        async with job:
            assert_type(job.payload, float)
            await db.transact(finish_awaited, job)


async def work_awaited(db: AsyncClient[bytes]) -> None:
    async def add(job: AsyncQueueJob[float]) -> None: ...

    queue = db.queue("sums", codec=Floats())
    await queue.work(add, periodic=[Periodic("often", 1.5, every=60)], stop=asyncio.Event())
    for job in await queue.jobs("ready"):
        assert_type(await queue.find(job.id), JobInfo[float] | None)
        assert_type(await queue.cancel(job.id), bool)
