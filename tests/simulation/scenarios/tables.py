"""Indexes and records that change while older programs write, and while programs and nodes freeze."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import combinations, count
from unittest.mock import patch

import msgspec
from pydantic import AliasChoices, BaseModel, Field

from shardkv import AsyncClient, Client, InvalidRecord, Table, TableMismatch, UniqueViolation, encode_key, errors
from shardkv.control.shards import replicas
from shardkv.control.shards.meta_txn import MetaTxnBuilder
from shardkv.control.status import kind_notes
from shardkv.tables.aio import index_validation, validation_feed
from shardkv.tables.aio.inserts import NEW_RECORDS_MIN
from tests.simulation.story import FOREVER_S, Story, expect
from tests.simulation.workloads.programs import Program
from tests.simulation.workloads.tables import Item, RankedItem, TableUsers
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import ROUTERS, Shape
from tests.simulation.world.scheduler import rng

FREEZES_S = 0.05, 0.5, 4, 12, 45
"""Some outlast every timeout and lease."""


def _play(script, *, size, has_writers=True, initial_format=2):
    """Run `script(users, newer table)` while both programs write, or only the script does."""
    story = Story(Shape(nodes=2, replicas=1, shards=2))
    story.clients.stop()

    async def play():
        users = TableUsers(story, timeout_s=5, has_ttls=True, size=size, initial_format=initial_format)
        await users.create()
        await users.programs[0].db.table(users.older).put(Item("ann", 0, "new", None))
        users.is_over = not has_writers
        working = asyncio.ensure_future(users.work(pause_s=0.15))
        await script(users, users.programs[2].db.table(users.newer))
        await asyncio.sleep(2)
        users.is_over = True
        await working
        await users.check()

    task = scheduler.Loop("tables").create_task(play())
    story.wait(task.done, 400)
    task.result()
    return story


def index_is_added_while_older_code_writes():
    async def script(users, table):
        await asyncio.sleep(2.5)
        started_at = scheduler.peek()
        await table.add_index("by_rank")
        await table.add_index("by_mark")
        users.expect(scheduler.peek() < started_at + 5, "add_index waits.")
        await asyncio.sleep(5)

    return _play(script, size=8)


def records_are_inserted_while_an_index_is_added():
    """Two programs put only new records, and so read nothing. Both try to take the same codes."""

    async def script(users, table):
        async def insert(owner):
            items = Program(is_blocking=False).db.table(users.older)
            await items.put_many([Item(owner, number, "new", None) for number in range(NEW_RECORDS_MIN)])
            for number in range(NEW_RECORDS_MIN, 70):
                with suppress(UniqueViolation):
                    await items.put(Item(owner, number, "new", f"code-{number}" if number % 20 == 0 else None))
                await asyncio.sleep(0.02)

        inserting = asyncio.gather(insert("dan"), insert("eve"))
        await asyncio.sleep(0.4)
        await table.add_index("by_rank")
        await inserting

    return _play(script, size=1, has_writers=False)


_CODED = Table("items", Item, key=("owner", "number"), unique={"code": "code"})


def _item_in(view, record_shard, entry_shard):
    """Return an item of `_CODED` whose record and entry are in these shards, and the key of the record."""

    def first_in(shard, key_of):
        return next(number for number in count() if view.shard_for(key_of(number).encode()).id == shard.id)

    def record_key(number):
        return f"items:{encode_key('ann', number)}"

    number = first_in(record_shard, record_key)
    return Item("ann", number, "old", f"c{first_in(entry_shard, 'items:!code:c{}#'.format)}"), record_key(number)


def _finished(story, program):
    task = scheduler.Loop("tables").create_task(program())
    story.wait(task.done, 60)
    task.result()
    return story


def record_is_replaced_after_inserts_while_the_node_of_its_entry_is_down():
    """A put that keeps its unique value needs only the record's shard, even if the client first guesses wrong."""
    story = Story(Shape(nodes=2, replicas=1, shards=2))
    story.clients.stop()
    view = story.cluster.topology.keyspaces["default"]
    item, _ = _item_in(view, *view.shards)

    async def program():
        items = Program(is_blocking=False, timeout=2).db.table(_CODED)
        await items.put_many([item, *(Item("dan", number, "new", None) for number in range(NEW_RECORDS_MIN))])
        await asyncio.sleep(1)
        story.faults.kill(view.shards[1].node, 20)
        await asyncio.sleep(1)
        try:
            await items.put(replace(item, state="new"))
        except errors.TryAgain as error:
            expect(False, f"A put needs the shard of an unchanged entry: {error}")

    return _finished(story, program)


def unique_get_meets_a_node_that_was_deposed_for_the_record():
    """The entry's shard has no followers, so the node can still confirm that one after it has lost the other."""
    story = Story(Shape(nodes=3, shards=4))
    story.clients.stop()
    cluster, stale_router = story.cluster, "router-3"
    cluster.add_machine(stale_router)
    view = cluster.topology.keyspaces["default"]
    of_record, of_entry = next(pair for pair in combinations(view.shards, 2) if pair[0].node == pair[1].node)
    item, key = _item_in(view, of_record, of_entry)
    old, changed = of_record.node, replace(item, state="new")
    heir = min({*of_record.holders} - {old})

    async def store(shard):
        builder = MetaTxnBuilder(cluster.topology)
        builder.put_shard(shard, shard.isr)
        txn = builder.txn()
        cluster.machines["meta"].loop.create_task(cluster.store.txn(txn.compares, txn.puts))
        while cluster.machines[shard.node].process._ownership.epoch_of(shard.id) != shard.epoch:
            await asyncio.sleep(0.001)

    async def program():
        db = AsyncClient("router-1:1", timeout=10, direct=False)
        codes = AsyncClient(f"{stale_router}:1", timeout=1, direct=False).table(_CODED).index("code")
        await db.table(_CODED).put(item)
        await asyncio.sleep(2)
        shard = cluster.topology.shards[of_entry.id]
        await store(replicas.without_followers(shard, {*shard.holders} - {old}))
        expect(await codes.get(item.code) == item, "A get by a unique index misses its record.")
        others = [name for name in cluster.machines if name not in (old, stale_router)]
        links = [(old, other)[::way] for other in others for way in (1, -1)]
        story.faults.cut_links([*links, ("meta", stale_router)], FOREVER_S)
        shard = replicas.appointed(cluster.topology.shards[of_record.id], cluster.topology.nodes[heir])
        await store(replicas.with_isr(shard, {*shard.isr} - {old}))
        await db.put(key, msgspec.json.encode(changed))
        with suppress(errors.TryAgain):
            expect(await codes.get(item.code) == changed, "The record of a unique index is outdated.")

    return _finished(story, program)


def unique_index_is_declared_before_it_is_added():
    """Programs keep trying to take the ranks of old records, and the same new ones, while the index is added."""

    async def script(users, table):
        await table.load([RankedItem("dan", number, "new", None, rank=number + 1) for number in range(500)])
        declared = users.declared | {"unique": {"code": "code", "rank": "rank"}}
        unique = Table("items", RankedItem, indexes={"by_state": "state"}, **declared)

        async def write(owner):
            items = Program(is_blocking=False).db.table(unique)
            for number in count():
                if adding.done():
                    return
                with suppress(TableMismatch, UniqueViolation):
                    rank = rng.choice([rng.randint(401, 500), 1000 + number])
                    await items.put(RankedItem(owner, number, "new", None, rank=rank))
                await asyncio.sleep(0.002)

        items = Program(is_blocking=False).db.table(unique)
        adding = asyncio.ensure_future(_later(0.1, items.add_index("rank")))
        await asyncio.gather(write("eve"), write("fay"))
        users.expect(adding.exception() is None, f"The table has duplicates: {adding.exception()}")
        await items.drop_index("rank")

    return _play(script, size=1, has_writers=False)


def a_hundred_programs_add_an_index_at_their_start():
    async def script(users, table):
        await table.load([RankedItem("dan", number, "new", None) for number in range(500)])
        steps = []
        tables = [Program(is_blocking=False).db.table(users.newer) for _ in range(100)]
        await asyncio.gather(*(each.add_index("by_rank", progress=steps.append) for each in tables))
        filled = [step.done for step in steps if step.phase != "waiting"]
        users.expect(filled == [0, 200, 400, 501], f"The index is filled more than once: {filled}.")

    return _play(script, size=1, has_writers=False)


def index_of_format_1_is_added_over_a_stale_entry():
    async def script(users, table):
        await users.programs[0].db.put("items:!by_rank:a7#dan#a3#", "dan#a3#")
        await asyncio.sleep(1)
        await table.add_index("by_rank")
        await users.check()
        await table.drop_index("by_rank")

    return _play(script, size=8, initial_format=1)


def table_is_upgraded_while_older_code_writes():
    async def script(users, table):
        async def read():
            """Records that do not change are in every result."""
            while not upgrading.done():
                count = len([item async for item in by_state.scan("kept")])
                users.expect(count == 5, f"An index has {count} of 5 records during an upgrade.")
                await asyncio.sleep(0.02)

        by_state = users.programs[0].db.table(users.older).index("by_state")
        await table.load([RankedItem("eve", number, "kept", None) for number in range(5)])
        upgrading = asyncio.ensure_future(_later(0.5, table.upgrade()))
        await asyncio.gather(upgrading, read())

    return _play(script, size=8, initial_format=1)


async def _later(seconds, call):
    await asyncio.sleep(seconds)
    await call


def index_is_read_after_it_was_dropped():
    async def script(users, table):
        await table.add_index("by_rank")
        by_rank = users.programs[1].db.table(users.newer).index("by_rank")
        await by_rank.page()
        await table.drop_index("by_rank")
        with suppress(TableMismatch):
            users.expect((await by_rank.page()).items, "A dropped index hides a record.")

    return _play(script, size=1, has_writers=False)


def index_is_read_while_commits_are_finished_late():
    """A new unique value is in another shard, so the record may still be locked when its put returns."""

    async def script(users, table):
        for number in range(12):
            await table.put(RankedItem("dan", number % 3, "kept", f"code-{number}"))
            codes = [item.code for item in (await table.index("by_state").page("kept")).items]
            users.expect(f"code-{number}" in codes, f"A record of a page is outdated: {codes}.")

    return _play(script, size=1, has_writers=False)


def record_is_written_while_its_table_is_dropped():
    async def script(users, table):
        def write_once(step):
            if step.phase == "entries" and not writes:
                writes.append(asyncio.ensure_future(users.programs[0].db.table(users.older).put(late)))

        late, writes = Item("ann", 0, "new", "z"), []
        await table.drop(progress=write_once)
        await writes[0]
        await users.check()

    return _play(script, size=1, has_writers=False)


def transaction_outlasts_the_adding_of_an_index():
    async def script(users, table):
        async def slow(tx):
            await tx.table(users.older).put(Item("dan", 0, "new", None))
            await table.add_index("by_rank")

        await users.attempt(users.programs[0].db.transact, slow)

    return _play(script, size=100)


def everything_freezes_during_add_index_and_migrate():
    """Each program has a loop of its own. Two run the same changes; old and new code write; any of them may freeze."""
    numbers = range(30)

    async def until_done(call, *arguments, **options):
        while True:
            with suppress(errors.TryAgain, errors.OutcomeUnknown, errors.DeadlineExceeded):
                return await call(*arguments, **options)

    async def change(users):
        table = Program(is_blocking=False).db.table(users.newer)
        await until_done(table.add_index, "by_rank")
        await until_done(table.migrate, lambda item: replace(item, rank=item.rank + item.owner.count("d")), name="up")
        await until_done(table.add_index, "by_mark")

    async def write(users, declared, is_over):
        table = Program(is_blocking=False).db.table(declared)
        slower_at = scheduler.peek() + 3
        while not is_over():
            with suppress(UniqueViolation):
                await until_done(
                    table.update, "dan", rng.choice(numbers), state="open", code=rng.choice([*"abc", None])
                )
                await until_done(table.put, declared.record_type("eve", rng.randrange(50), "new", None))
            await asyncio.sleep(rng.expovariate(10 if scheduler.peek() < slower_at else 0.5))

    async def script(users, table):
        def is_over():
            return all(task.done() for task in changes)

        await table.load([RankedItem("dan", number, "new", None, 5, ["X"]) for number in numbers])
        loops = [scheduler.Loop(f"program-{number}") for number in range(4)]
        changes = [loop.create_task(change(users)) for loop in loops[:2]]
        writers = [
            loop.create_task(write(users, each, is_over))
            for loop, each in zip(loops[2:], (users.older, users.newer), strict=True)
        ]
        for _ in range(8):
            await asyncio.sleep(rng.uniform(0, 0.15))
            if rng.random() < 0.2:
                users._story.faults.pause(rng.choice([*users._story.cluster.nodes]), rng.choice(FREEZES_S[:4]))
            else:
                (frozen := rng.choice(loops)).pause()
                scheduler.current().call_later(rng.choice(FREEZES_S), frozen.resume)
        await asyncio.sleep(max(FREEZES_S[:4]))  # the tasks may end before the pause of a node
        while not all(task.done() for task in changes + writers):
            await asyncio.sleep(0.5)
        for task in changes + writers:
            task.result()
        wrong = [item async for item in table.scan("dan") if (item.rank, item.marks) != (6, ["X"])]
        users.expect(not wrong, f"The migration has left wrong records: {wrong[:3]}.")
        users.expect(await table.index("by_mark").count("x") == len(numbers), "An index hides a record.")

    return _play(script, size=1, has_writers=False)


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


def validator_is_deployed_while_older_code_writes():
    async def script(users, table):
        for _ in range(8):
            await users.deploy_a_validator()
            for _ in range(rng.choice([0, 0, 0, index_validation.QUIET_CHECKS + 1])):
                await users.programs[2].db.table(users.lowered).index("by_state").page("none")
            await asyncio.sleep(rng.uniform(0, 0.2))

    return _play(script, size=3)


def pending_validations_are_watched_while_older_code_writes():
    async def script(users, table):
        for _ in range(16):
            await users.deploy_a_validator()
            await asyncio.sleep(rng.uniform(0, 0.1))

    with patch.object(validation_feed, "WATCH_PENDING_MIN", 1):
        return _play(script, size=3)


class _RenamedItem(BaseModel):
    owner: str
    number: int
    state: str
    voucher: str | None = Field(validation_alias=AliasChoices("voucher", "code"))


def field_of_a_unique_index_is_renamed():
    async def script(users, table):
        db = users.programs[2].db
        await db.table(users.older).put(Item("dan", 0, "new", "z"))
        renamed = db.table(Table("items", _RenamedItem, **users.declared | {"unique": {}}))
        await renamed.migrate()
        users.expect(await db.table(users.older).index("code").get("z"), "The index hides a record.")

    return _play(script, size=1, has_writers=False)


def status_advises_a_hash_for_puts_that_span_ranges():
    story = Story(Shape(nodes=2, replicas=1, shards=2))
    story.clients.stop()
    story.admin.create_keyspace("shop", partition="range", split_at=[b"m"])

    def is_noted():
        return any("commits a second span shards" in note for note in story.admin.status().notes)

    def write(*keys):
        for number in range(10):
            db.transact(lambda tx, number=number: tx.put_many({key % number: "v" for key in keys}))
        scheduler.run(3)

    with Client(ROUTERS, keyspace="shop") as db, patch.object(kind_notes, "NOTED_COMMITS_S", 0.1):
        write("a{%d}", "b{%d}")
        write("a{%d}", "z{other%d}")
        expect(not is_noted(), "A hash would not help these commits.")
        write("a{%d}", "z{%d}")
        expect(is_noted(), "The status does not advise a hash.")
    story.admin.drop_keyspace("shop")
    return story
