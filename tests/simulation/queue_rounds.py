"""`Rounds`: short uses of a queue by rival clients, whose results are known exactly unless a call fails.

Each round has a queue of its own, so a failed one leaves no doubt for the next.
"""

import asyncio
import inspect
from contextlib import suppress
from itertools import count, permutations

from shardkv import LeaseLost, Periodic
from tests.simulation import scheduler
from tests.simulation.programs import Program
from tests.simulation.scheduler import rng

LONG_S = 10**6
"""Of leases and delays that must not end, whatever happens to the clocks."""


async def result_of(call):
    """Lets the same code use the blocking and the asyncio queue."""
    return await call if inspect.isawaitable(call) else call


def unwrapped(target):
    return getattr(target, "_target", target)


class Rounds:
    """`expect`: takes a condition, and the finding if it is false."""

    def __init__(self, story, expect, timeout_s):
        self._story = story
        self._expect = expect
        self._timeout_s = timeout_s

    async def run(self, is_over, pause_s):
        self._programs = [Program(is_blocking=rng.random() < 0.4, timeout=self._timeout_s) for _ in range(3)]
        for number in count():
            if is_over():
                return
            self._name = f"round-{number}"
            steps = [self._take_in_order, self._take_or_cancel] * 2 + [self._put_unique, self._put_periodic]
            step = rng.choice(steps)
            await self._story.clients.attempt(step(), what="a round on a queue")
            await asyncio.sleep(rng.expovariate(1 / pause_s))

    async def _each(self, call, programs=None):
        """Run `call(queue)` in all programs at once. Returns the results, or raises the first error."""

        async def run(program):
            return await result_of(call(unwrapped(program.db).queue(self._name)))

        started = [program.start(run(program)) for program in programs or self._programs]
        results = await asyncio.gather(*started, return_exceptions=True)
        for result in results:
            if isinstance(result, BaseException):
                raise result
        return results

    async def _one(self, call):
        (result,) = await self._each(call, [rng.choice(self._programs)])
        return result

    async def _take_in_order(self):
        """A take that has ended before another one starts has the earlier jobs, and is empty only if that one is."""
        takes, places = [], {}

        async def fill(queue):
            await result_of(queue.put("lost"))
            lost = await result_of(queue.take(lease=LONG_S))
            self._expect(lost is not None, "A take has missed the only job.")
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
