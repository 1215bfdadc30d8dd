"""Indexes that change while older programs write, with the default timeouts and waits."""

import asyncio

from tests.simulation import scheduler
from tests.simulation.cluster import Shape
from tests.simulation.programs import Program
from tests.simulation.story import Story
from tests.simulation.tables import Item, RankedItem, TableUsers


def _play(script, *, size):
    """Run `script(users, newer table)` while both programs write."""
    story = Story(Shape(nodes=2, replicas=1, shards=2))
    story.clients.stop()

    async def play():
        users = TableUsers(story, timeout_s=5, has_ttls=True, size=size)
        await users.put(users.programs[0].db, users.older)
        working = asyncio.ensure_future(users.work(pause_s=0.15))
        await script(users, users.programs[2].db.table(users.newer))
        await asyncio.sleep(2)
        users.is_over = True
        await working
        await users.check()

    task = scheduler.Loop("tables").create_task(play())
    story.wait(task.done, 90)
    task.result()
    return story


def index_is_added_while_older_code_writes():
    async def script(users, table):
        await asyncio.sleep(2.5)
        unaware = Program(is_blocking=False).db.table(users.older)
        await unaware.get("dan", 0)
        adding = asyncio.ensure_future(table.add_index("by_rank"))
        await asyncio.sleep(0.5)
        await table.put(RankedItem("dan", 0, "new", None))
        await unaware.delete("dan", 0)  # leaves the entry in the new index
        await adding
        await users.check()

    return _play(script, size=8)


def index_is_dropped_while_older_code_writes():
    async def script(users, table):
        await table.add_index("by_rank")
        await table.drop_index("by_rank")

    return _play(script, size=100)


def transaction_outlasts_the_adding_of_an_index():
    async def script(users, table):
        async def slow(tx):
            await tx.table(users.older).put(Item("dan", 0, "new", None))
            await table.add_index("by_rank")

        # Its timeout is over when it meets the conflict, so it is not repeated.
        await users.attempt(users.programs[0].db.transact, slow)

    return _play(script, size=100)
