"""Programs that wait for one lock."""

import asyncio
from itertools import pairwise
from statistics import median

from shardkv import AsyncClient
from tests.simulation.story import expect
from tests.simulation.transactions import TransactionStory
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import ROUTERS, Shape
from tests.simulation.world.scheduler import run

HELD_S = 0.2
NAMES = ["a", "b", "c", "d"]


def _start_workers():
    """Each worker asks for the lock again as soon as it has released it. Returns their loops and (time, name) turns."""
    story = TransactionStory(Shape(shards=2), programs=0)
    loops, turns = {name: scheduler.Loop(name) for name in NAMES}, []

    async def work(name):
        db = AsyncClient(ROUTERS)
        while len(turns) < 40:
            async with db.lock("job-lock", ttl=60):
                turns.append((scheduler.peek(), name))
                await asyncio.sleep(HELD_S)

    for name, loop in loops.items():
        loop.create_task(story.as_program(work(name)))
    return story, loops, turns


def workers_take_turns_at_a_lock():
    story, _, turns = _start_workers()
    run(30, lambda: len(turns) >= 43)
    order = "".join(name for _, name in turns[4:40])
    # A slow link can swap two neighbors in the queue.
    expect(all(len({*order[at : at + 3]}) == 3 for at in range(34)), f"A waiter was passed over: {order}")
    usual_s = median(later[0] - earlier[0] for earlier, later in pairwise(turns))
    expect(usual_s < HELD_S + 0.05, f"A turn came only after {usual_s:.2f} s.")
    return story


def waiters_for_a_lock_freeze():
    story, loops, turns = _start_workers()
    run(30, lambda: len(turns) >= 10)
    frozen = [loops[name] for name in NAMES if name != turns[-1][1]][:2]
    for loop in frozen:
        loop.pause()
    run(4)  # time for 15 turns after one grace period, less a few for late packets
    expect(len(turns) >= 21, "Frozen waiters hold up the others.")
    for loop in frozen:
        loop.resume()
    run(30, lambda: len(turns) >= 43)
    expect({name for _, name in turns[30:40]} == {*NAMES}, "A waiter did not get back into the queue.")
    return story
