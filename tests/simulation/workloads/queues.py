"""`QueueUsers`: a producer and workers of one queue, and the checks that no job is lost, finished twice or held twice.

A job's payload starts with its number. A transaction that puts or finishes it also writes a key with that number, which
tells its outcome at the end. One worker writes format 1, one excuses no interruption, and one runs `work`.
queue_rounds.py checks the order, unique keys, the count of attempts, and the wait for many queues.
"""

import asyncio
from collections import Counter
from contextlib import suppress
from functools import partial
from itertools import count
from types import SimpleNamespace

from shardkv import LeaseLost, OutcomeUnknown, StorageError, TryAgain
from shardkv.queues.format import QueueKeys, decode_job
from tests.simulation.workloads.programs import Program, drive
from tests.simulation.workloads.queue_format_1 import OldWorker
from tests.simulation.workloads.queue_rounds import HandlerFailed, Rounds, result_of, unwrapped
from tests.simulation.world import scheduler
from tests.simulation.world.scheduler import note, rng

NAME = "jobs"
KEYS = QueueKeys(NAME)
SPLIT_KEY = KEYS.running + b"t"
"""A bound of range shards that makes most changes of a job span two."""
PUT, FINISHED = b"j-put:", b"j-finished:"
ROUNDS = b"queue:{round-"
"""The prefix of the queues of `Rounds`."""
LEASE_S = 0.4
WORKERS = 3


def _payload(number):
    return b"%d " % number + b"x" * (2500 if number % 7 == 0 else 10)


def _number(payload):
    return int(payload.split()[0])


async def _finish(tx, job):
    await result_of(unwrapped(tx).queue(NAME).finish(job))
    tx.add(FINISHED + b"%d" % _number(job.payload))


class QueueUsers:
    """`has_ttls`: whether the clocks of the nodes are right, so that the length of a lease can be checked."""

    def __init__(self, story, is_over, *, timeout_s, pause_s, has_ttls):
        self._is_over = is_over
        self._story, self._timeout_s, self._pause_s, self._has_ttls = story, timeout_s, pause_s, has_ttls
        self._started_at = scheduler.peek()
        self._numbers = count()
        self._put, self._maybe_put = set(), set()
        self._ids = {}
        """The number of each job that was put outside of a transaction, by its id."""
        self._finished, self._maybe_finished = Counter(), set()
        """By calls outside of transactions."""
        self._holders = {}
        """By number: the job objects whose workers have not tried to end them."""
        self._overtaken = set()
        """Job objects whose job was taken again."""
        self._tasks = [scheduler.Loop("producer").create_task(self._run(self._produce))]
        for number in range(WORKERS):
            loop = scheduler.Loop(f"worker-{number}")
            loop.clock.offset_s = [0, 3600, -3600][number]
            work = self._run(self._work, callers=rng.choice([1, 2]), max_interruptions=[10, 10, 0][number])
            self._tasks.append(loop.create_task(work))
        self._tasks.append(scheduler.Loop("old-worker").create_task(self._run(self._work_in_format_1, slowness=3)))
        self._tasks.append(scheduler.Loop("managed-worker").create_task(self._run_work()))
        rounds = Rounds(story, partial(self._expect, prefixes=[ROUNDS]), timeout_s)
        self._tasks.append(scheduler.Loop("rounds").create_task(rounds.run(is_over, 3 * pause_s, has_slow_ones=True)))

    def _expect(self, condition, finding, prefixes=(KEYS.prefix, PUT, FINISHED)):
        history = self._story.cluster.history
        history.checked_calls += 1
        if not condition:
            history.suspect(finding, since=self._started_at, prefixes=prefixes)

    async def _run(self, step, callers=1, slowness=1, **options):
        program = Program(is_blocking=rng.random() < 0.5, timeout=self._timeout_s)
        queue = unwrapped(program.db).queue(NAME, max_attempts=3, backoff=0.05, **options)

        async def repeat():
            while not self._is_over():
                await self._story.clients.attempt(step(program.db, queue), what=f"a queue's {step.__name__[1:]}")
                await asyncio.sleep(rng.expovariate(1 / self._pause_s / slowness))

        await asyncio.gather(*(program.start(repeat()) for _ in range(callers)))

    async def _produce(self, db, queue):
        numbers = [next(self._numbers) for _ in range(rng.choice([1, 1, 3]))]
        options = {"delay": rng.choice([0, 0, 0.1]), "priority": rng.choice([0, 0, 5])}

        async def put(tx):
            unwrapped(tx).queue(NAME).put_many(map(_payload, numbers), **options)
            tx.put_many({PUT + b"%d" % number: b"" for number in numbers})

        if rng.random() < 0.3:
            await db.transact(put)
        else:
            self._maybe_put.update(numbers)
            if len(numbers) == 1 and rng.random() < 0.5:
                ids = [await result_of(queue.put(_payload(numbers[0]), unique=str(numbers[0]), **options))]
            else:
                ids = await result_of(queue.put_many(map(_payload, numbers), **options))
            self._ids.update(zip(ids, numbers, strict=True))
        self._put.update(numbers)
        if self._ids and rng.random() < 0.15:
            await self._cancel(queue, rng.choice(list(self._ids)[-6:]))
        if rng.random() < 0.2:
            await result_of(queue.retry_dead())

    async def _cancel(self, queue, id):
        """A job that was cancelled counts as finished."""
        try:
            is_cancelled = await result_of(queue.cancel(id))
        except OutcomeUnknown:
            self._maybe_finished.add(self._ids[id])
            raise
        self._finished[self._ids[id]] += is_cancelled

    async def _work_in_format_1(self, db, queue):
        worker = OldWorker(db, KEYS)
        await worker.sweep()
        if (job := await worker.take(LEASE_S)) is None or rng.random() < 0.1:  # or it dies
            return
        if (payload := await worker.payload_of(job)) is None or rng.random() < 0.3:
            await worker.fail(job)
            return
        try:
            is_finished = await worker.finish(job)
        except OutcomeUnknown:
            self._maybe_finished.add(_number(payload))
            raise
        self._finished[_number(payload)] += is_finished

    async def _run_work(self):
        """Let `work` run a handler that finishes its job in a transaction, fails, or exceeds its time limit."""
        program = Program(is_blocking=rng.random() < 0.5, timeout=self._timeout_s)
        queue = unwrapped(program.db).queue(NAME, max_attempts=3, backoff=0.05)

        async def handle(job):
            await asyncio.sleep(rng.expovariate(1 / self._pause_s / 4))
            if job._payload.data is not None:
                with suppress(LeaseLost, TryAgain, OutcomeUnknown):
                    await program.db.transact(_finish, job)
            await result_of(job.release())  # after a commit, this finds that the job is no longer held

        async def handle_quietly(job):
            with suppress(LeaseLost, TryAgain, OutcomeUnknown, StorageError):
                await handle(job)
            if job._state == "held":  # or `work` would finish it, unknown to the checks
                raise HandlerFailed("The job was not ended.")

        async def work():
            handler = (lambda job: drive(handle_quietly(job))) if program.is_blocking else handle_quietly
            stop = SimpleNamespace(is_set=self._is_over)
            options = {"concurrency": 2, "time_limit": 8 * self._pause_s, "lease": LEASE_S, "grace": 0.1}
            await result_of(queue.work(handler, stop=stop, **options))

        await program.start(work())

    async def _work(self, db, queue):
        started_at = scheduler.peek()
        jobs = await result_of(queue.take_many(rng.choice([1, 1, 3]), wait=rng.choice([0, 0.5]), lease=LEASE_S))
        jobs = [job for job in jobs if self._on_taken(job, started_at)]
        for job in jobs:
            if rng.random() < 0.1:
                await asyncio.sleep(rng.uniform(1, 4) * LEASE_S)
            ways = [self._finish, self._finish_in_transaction] * 3 + [self._finish_in_block, self._fail, self._release]
            was_overtaken = job in self._overtaken
            with suppress(LeaseLost):
                if rng.random() < 0.2:
                    await result_of(job.extend())
                    self._expect(not was_overtaken, f"A late worker has extended {job}.")
                if rng.random() < 0.95:  # or its worker dies
                    await rng.choice(ways)(db, queue, job)
                    self._expect(not was_overtaken, f"A late worker has ended {job}.")

    def _on_taken(self, job, started_at):
        """Check a job that a take has returned. Returns whether it may be worked on."""
        if job._payload.data is None:
            is_overdue = scheduler.peek() - started_at > LEASE_S or not self._has_ttls
            self._expect(is_overdue, f"A late worker has deleted the payload of {job}.")
            return False
        number = _number(job.payload)
        self._expect(job.payload == _payload(number), f"The payload of {job} has changed.")
        holders = self._holders.setdefault(number, {})
        for earlier, taken_at in holders.items():
            self._expect(not (self._has_ttls and _is_held(earlier) and _is_held(job)), f"{job} has two holders.")
            if taken_at < started_at:
                self._overtaken.add(earlier)
        holders[job] = scheduler.peek()
        return True

    def _on_ending(self, job):
        self._holders[_number(job.payload)].pop(job, None)
        return _number(job.payload)

    async def _finishing(self, job, call):
        number = self._on_ending(job)
        try:
            await result_of(call())
        except OutcomeUnknown:
            self._maybe_finished.add(number)
            raise
        self._finished[number] += 1

    async def _finish(self, db, queue, job):
        if rng.random() < 0.7:
            await self._finishing(job, job.finish)
            return
        started_at, taken = scheduler.peek(), []

        async def finish_and_take():
            self._maybe_finished.add(_number(job.payload))  # an error may come after the finish
            taken.extend(await result_of(queue.take_many(1, lease=LEASE_S, finish=[job])))

        await self._finishing(job, finish_and_take)
        if taken and self._on_taken(taken[0], started_at):
            await self._finishing(taken[0], taken[0].finish)

    async def _finish_in_transaction(self, db, queue, job):
        self._on_ending(job)
        await db.transact(_finish, job)

    async def _finish_in_block(self, db, queue, job):
        enter, leave = (getattr(job, f"__{name}__", None) or getattr(job, f"__a{name}__") for name in ("enter", "exit"))
        await result_of(enter())
        await asyncio.sleep(rng.uniform(0, 2) * LEASE_S)
        await self._finishing(job, lambda: leave(None, None, None))

    async def _fail(self, db, queue, job):
        self._on_ending(job)
        await result_of(job.fail("failed", retry=rng.random() < 0.7))

    async def _release(self, db, queue, job):
        self._on_ending(job)
        await result_of(job.release(delay=rng.choice([0, 0.1])))

    async def check(self):
        """Requires: `is_over` returns true, and the cluster is ready."""
        await self._until_stopped()
        db = Program(is_blocking=False, timeout=self._timeout_s).db
        await self._story.clients.attempt(self._check(db), what="the check of a queue")

    async def _until_stopped(self):
        while not all(task.done() for task in self._tasks):
            await asyncio.sleep(0.05)

    async def _check(self, db):
        async def read(tx):
            return {key: value for prefix in ("j-", KEYS.prefix) async for key, value in tx.scan(prefix=prefix)}

        rows, stored, payload_keys = await db.transact(read), Counter(), set()
        for key, value in rows.items():
            if key.startswith((KEYS.waiting, KEYS.running, KEYS.dead)):
                job = decode_job(key, value, 0)
                payload_keys |= {KEYS.payloads + job.id} if job.header.is_separate else set()
                stored[_number(rows.get(KEYS.payloads + job.id, job.inline) or b"-1")] += 1
        self._expect(payload_keys == {key for key in rows if key.startswith(KEYS.payloads)}, "Payloads are astray.")
        total = next(self._numbers)
        for number in range(total):
            finished = self._finished[number] + int(rows.get(FINISHED + b"%d" % number, 0))
            is_put = number in self._put or PUT + b"%d" % number in rows
            most = is_put or number in self._maybe_put
            least = is_put and number not in self._maybe_finished
            self._expect(finished <= 1, f"Job {number} was finished twice.")
            self._expect(stored[number] + finished <= most, f"Job {number} exists too often.")
            self._expect(stored[number] + finished >= least, f"Job {number} is lost.")
        note(f"QUEUE of {total} jobs, {stored.total()} left")
        await self._drain(db.queue(NAME, max_attempts=None))

    async def _drain(self, queue):
        """Every job that is left can be taken, by a clock that has passed the delays of all workers."""
        await queue.retry_dead()
        scheduler.current().clock.offset_s += 7200
        try:
            while jobs := await queue.take_many(1000, wait=LEASE_S + 1.2):
                await queue.finish_many(jobs)
        finally:
            scheduler.current().clock.offset_s -= 7200
        counts = await queue.counts()
        self._expect(counts[1:4] == (0, 0, 0) or not self._has_ttls, f"Jobs are stuck: {counts}")


def _is_held(job):
    """Whether its lease certainly runs, with a margin for the speed of clocks."""
    return job._state == "held" and scheduler.peek() < job._held_until - 0.1 * LEASE_S
