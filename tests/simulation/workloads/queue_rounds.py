"""`Rounds`: short uses of a queue by rival clients, whose results are known exactly unless a call fails.

Each round has a queue of its own, so a failed one leaves no doubt for the next.
"""

import asyncio
import inspect
from contextlib import suppress
from functools import partial
from itertools import count, permutations

from shardkv import LeaseLost, Periodic
from shardkv.queues.aio.listener import FEW_QUEUES
from tests.simulation.workloads.programs import Program
from tests.simulation.world import scheduler
from tests.simulation.world.scheduler import rng

LONG_S = 10**6
"""Of leases and delays that must not end, whatever happens to the clocks."""
SHORT_LEASE_S = 0.1
WAIT_S = 2.0


class HandlerFailed(Exception):
    is_planned = True
    """So it is no finding that `work` logs it."""


async def result_of(call):
    """Lets the same code use the blocking and the asyncio queue."""
    return await call if inspect.isawaitable(call) else call


def unwrapped(target):
    return getattr(target, "_target", target)


async def _all_of(calls):
    """Wait until all have ended. Returns their results, or raises the first error."""
    results = await asyncio.gather(*calls, return_exceptions=True)
    for result in results:
        if isinstance(result, BaseException):
            raise result
    return results


class Rounds:
    """`expect`: takes a condition, and the finding if it is false."""

    def __init__(self, story, expect, timeout_s):
        self._story = story
        self._expect = expect
        self._timeout_s = timeout_s

    async def run(self, is_over, pause_s, *, has_slow_ones=False):
        """`has_slow_ones`: also run the rounds that wait or have many steps. Each runs once at the start."""
        slow_ones = [self._wait_for_many_queues, self._let_leases_end, self._look_up_a_unique_key] * has_slow_ones
        self._programs = [Program(is_blocking=rng.random() < 0.4, timeout=self._timeout_s) for _ in range(3)]
        for number in count():
            if is_over():
                return
            self._name = f"round-{number}"
            steps = [self._take_in_order, self._take_or_cancel] * 2 + [self._put_unique, self._put_periodic]
            step = slow_ones[number] if number < len(slow_ones) else rng.choice(steps + slow_ones)
            await self._story.clients.attempt(step(), what="a round on a queue")
            await asyncio.sleep(rng.expovariate(1 / pause_s))

    async def _each(self, call, programs=None, **options):
        """Run `call(queue)` in all programs at once. Returns the results, or raises the first error."""

        async def run(program):
            return await result_of(call(unwrapped(program.db).queue(self._name, **options)))

        started = [program.start(run(program)) for program in programs or self._programs]
        return await _all_of(started)

    async def _one(self, call, **options):
        (result,) = await self._each(call, [rng.choice(self._programs)], **options)
        return result

    async def _take_in_order(self):
        """A take that has ended before another one starts has the earlier jobs, and is empty only if that one is."""
        takes, places = [], {}

        async def fill(queue):
            await result_of(queue.put("lost"))
            lost = await result_of(queue.take(lease=LONG_S))
            self._expect(lost is not None, "A take has missed the only job.")
            if lost is None:
                return queue, None
            await result_of(queue.cancel(lost.id, running=True))
            for _ in range(3):
                priority = rng.choice([0, 1, 2])
                ids = await result_of(queue.put_many([0] * 2, delay=rng.choice([0, 1e-6]), priority=priority))
                places.update({id: (-priority, id) for id in ids})
            return queue, lost

        async def drain(queue):
            if queue._store.db is filler._store.db:
                with suppress(LeaseLost):  # its rows were chosen by a move that fails
                    await result_of(filler.take_many(rng.choice([2, 9]), lease=LONG_S, finish=[lost]))
                return
            while True:
                started_at = scheduler.peek()
                jobs = await result_of(queue.take_many(rng.choice([1, 2]), lease=LONG_S))
                takes.append((started_at, scheduler.peek(), [places[job.id] for job in jobs]))
                if not jobs:
                    return

        filler, lost = await self._one(fill)
        if lost is None:
            return
        await asyncio.sleep(0.001)  # until all jobs are due
        await self._each(drain)
        taken = [place for _, _, some in takes for place in some]
        self._expect(len(set(taken)) == len(taken), "A job of a round has two holders.")
        self._expect(set(taken) == set(places.values()), "A job of a round was not handed out.")
        self._expect(all(some == sorted(some) for _, _, some in takes), "A batch is out of order.")
        for (_, ended_at, earlier), (started_at, _, later) in permutations(takes, 2):
            if ended_at < started_at and later:
                self._expect(earlier and max(earlier) < min(later), "Jobs were taken out of order.")

    async def _take_or_cancel(self):
        async def take_or_cancel(queue):
            if rng.random() < 0.5:
                return [id for id in ids[:2] if await result_of(queue.cancel(id))]
            await asyncio.sleep(rng.uniform(0, 0.01))
            return [job.id for job in await result_of(queue.take_many(2, lease=LONG_S))]

        ids = await self._one(lambda queue: queue.put_many([0] * 2))
        gone = [id for some in await self._each(take_or_cancel) for id in some]
        self._expect(len(set(gone)) == len(gone), "A job was both taken and cancelled, or taken twice.")

    async def _put_unique(self):
        for _ in range(2):
            ids = await self._each(lambda queue: queue.put("job", unique="key", delay=LONG_S))
            self._expect(len(set(ids)) == 1, "A unique key has two jobs.")
            cancels = await self._each(lambda queue, id=ids[0]: queue.cancel(id))
            self._expect(sum(cancels) == 1, f"A job was cancelled {sum(cancels)} times.")

    async def _put_periodic(self):
        periodic = Periodic("tick", every=0.02, catch_up=3)
        for _ in range(3):
            await self._each(lambda queue: queue.put_periodic(periodic))
            await asyncio.sleep(0.03)
        periods = [job.since for job in await self._one(lambda queue: queue.jobs("ready", limit=1000))]
        self._expect(len(set(periods)) == len(periods) > 0, "A period has two jobs, or none has one.")

    async def _look_up_a_unique_key(self):
        """The key belongs to its job in every state, and to none after that."""

        async def expect_id(id, state):
            found = await self._each(lambda queue: queue.id_of("key"))
            self._expect({*found} == {id}, f"id_of returns {found} for a job that is {state}, not {id}.")

        async def live(queue):
            await expect_id(id := await result_of(queue.put("job", unique="key")), "ready")
            if (job := await result_of(queue.take(lease=LONG_S))) is None:
                self._expect(False, "A take has missed the only job.")
                return
            await expect_id(id, "running")
            if rng.random() < 0.5:
                await result_of(job.finish())
            else:
                await result_of(job.fail("failed", retry=False))
                await expect_id(id, "dead")
                await result_of(queue.purge_dead())
            await expect_id(None, "gone")

        await self._one(live)

    async def _let_leases_end(self):
        """A job with one attempt runs once, also if its lease ends in a batch."""
        options = {"max_attempts": 1, "max_interruptions": rng.choice([0, None])}
        await self._one(lambda queue: queue.put_many([0] * 2))
        taken = await self._one(lambda queue: queue.take_many(2, lease=SHORT_LEASE_S), **options)
        await asyncio.sleep(SHORT_LEASE_S)
        options["max_interruptions"] = rng.choice([0, 10])  # the take decides, not the worker that reclaims a job
        again = await self._one(lambda queue: queue.take_many(2, wait=2 * SHORT_LEASE_S, lease=LONG_S), **options)
        twice = {job.id for job in taken} & {job.id for job in again}
        self._expect(not twice, f"An interruption has used no attempt of {sorted(twice)}.")

    async def _wait_for_many_queues(self):
        """One listener reports the jobs of all of them: those from before it has started, and later ones."""
        names = [f"{self._name}-{number}" for number in range(FEW_QUEUES + 3)]
        worker, producer = rng.sample(self._programs, 2)
        queues = [unwrapped(worker.db).queue(name) for name in names]

        async def put(after_s, _):
            await asyncio.sleep(after_s)
            return await result_of(unwrapped(producer.db).queue(rng.choice(names)).put("job")), scheduler.peek()

        async def take(_):
            await asyncio.sleep(0.03)
            return await result_of(queues[0].take_any(queues, wait=WAIT_S, lease=LONG_S))

        for put_after_s in rng.uniform(0, 0.06), 0.1:
            started_at = scheduler.peek()
            calls = self._each(partial(put, put_after_s), [producer]), self._each(take, [worker])
            [(id, put_at)], [jobs] = await _all_of(calls)
            if not jobs:
                had_time = put_at < started_at + WAIT_S / 2 and self._story.cluster.progress.is_steady(started_at)
                self._expect(not had_time, "A worker of many queues has slept through a job.")
                return
            self._expect([job.id for job in jobs] == [id], f"A worker of many queues gets {jobs}, not the job {id}.")
