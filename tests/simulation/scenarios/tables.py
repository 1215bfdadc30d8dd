"""Indexes and records that change while older programs write, with the default timeouts and waits."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, replace

from shardkv import InvalidRecord, Table
from tests.simulation import scheduler
from tests.simulation.cluster import Shape
from tests.simulation.programs import Program
from tests.simulation.story import Story
from tests.simulation.tables import Item, RankedItem, TableUsers


def _play(script, *, size, has_writers=True):
    """Run `script(users, newer table)` while both programs write, or only the script does."""
    story = Story(Shape(nodes=2, replicas=1, shards=2))
    story.clients.stop()

    async def play():
        users = TableUsers(story, timeout_s=5, has_ttls=True, size=size)
        await users.put(users.programs[0].db, users.older)
        users.is_over = not has_writers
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


def records_are_migrated_while_older_code_writes():
    """Two programs run one migration, and one of them is interrupted. Older code knows nothing of the ranks."""
    numbers = range(120)

    def promoted(item):
        return replace(item, rank=item.rank + 1)

    async def script(users, table):
        older = users.programs[0].db.table(users.older)

        async def update():
            for number in numbers[::4]:
                await older.update("dan", number, state="done")

        await table.load([RankedItem("dan", number, "new", None, rank=5) for number in numbers])
        await older.update("dan", 1, state="open")  # by a copy of the definition that lacks the newer type
        with suppress(TimeoutError):
            await asyncio.wait_for(table.migrate(promoted, name="promote"), scheduler.rng.uniform(0, 0.05))
        other = users.programs[1].db.table(users.newer)
        await asyncio.gather(update(), *(each.migrate(promoted, name="promote") for each in (table, other)))
        items = [item async for item in table.scan("dan")]
        wrong = [item for item in items if item.rank != 6 or (item.number % 4 == 0) != (item.state == "done")]
        users.expect(len(items) == len(numbers) and not wrong, f"The migration has left wrong records: {wrong[:3]}.")
        await users.check()
        await table.drop()
        users.expect(not await users.programs[2].db.count(prefix="items:"), "The dropped table has keys.")

    return _play(script, size=1, has_writers=False)


@dataclass
class _LoweredItem(Item):
    def __post_init__(self):
        self.code = self.code and self.code.lower()


def index_is_read_with_a_new_validator():
    async def script(users, table):
        db = users.programs[2].db
        await db.table(users.older).put(Item("dan", 0, "new", "Z"))
        lowered = db.table(Table("items", _LoweredItem, **users.declared))
        try:
            found = await lowered.index("code").get("z")
        except InvalidRecord:
            await lowered.migrate()
            found = await lowered.index("code").get("z")
        users.expect(found is not None, "The index hides a record.")

    return _play(script, size=5)
