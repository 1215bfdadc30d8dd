"""`TableUsers`: older and newer programs on one table, and the check that its indexes match its records."""

import asyncio
import json
from contextlib import suppress
from dataclasses import dataclass, field, replace
from math import inf

from shardkv import Table, encode_key, errors
from tests.simulation.workloads.programs import Program
from tests.simulation.world import scheduler
from tests.simulation.world.scheduler import note, rng
from tests.worlds.table_formats import empty_format_1

PREFIX = "items:"
STATES = ["new", "open", "done"]
CODES = [None, None, *"abcdefgh"]
FIELDS = {"by_state": "state", "code": "code", "by_rank": "rank", "by_mark": "marks"}
MARKS = ["x", "X", "y", "z"]
DEFAULT_RANK = 0
SHORT_TTL_S = 0.3


@dataclass
class Item:
    owner: str
    number: int
    state: str
    code: str | None


@dataclass
class RankedItem(Item):
    rank: int = DEFAULT_RANK
    marks: list[str] = field(default_factory=list)


@dataclass
class LoweredItem(Item):
    def __post_init__(self):
        self.state = self.state.lower()


class TableUsers:
    """Create and use it in a task. `timeout_s`: of the clients. `size`: the number of keys of each owner.

    `initial_format`: of the table that `create` stores.
    """

    def __init__(self, story, *, timeout_s, has_ttls, size=5, is_blocking=False, initial_format=2):
        shared = {"key": ("owner", "number"), "unique": {"code": "code"}, "tag": rng.random() < 0.5}
        self.declared = shared
        self.older = Table("items", Item, indexes={"by_state": "state"}, **shared)
        indexes = {"by_state": "state", "by_rank": "rank", "by_mark": "casefold(marks[])"}
        self.newer = Table("items", RankedItem, indexes=indexes, **shared)
        self.lowered = Table("items", LoweredItem, indexes={"by_state": "state"}, **shared)
        self._deploys = 0
        self._initial_format = initial_format
        self.programs = [Program(is_blocking=each, timeout=timeout_s) for each in (is_blocking, False, False)]
        self.is_over = self._was_dropped = False
        self._story, self._history = story, story.cluster.history
        self._has_ttls, self._size = has_ttls, size
        self._started_at = scheduler.peek()

    async def create(self):
        if self._initial_format == 1:
            [(key, value)] = empty_format_1(self.older).items()
            with suppress(errors.ConditionFailed):
                await self.programs[2].db.put(key, value, if_absent=True)

    async def attempt(self, call, *arguments):
        async def checked():
            try:
                with suppress(errors.UniqueViolation):
                    await call(*arguments)
            except errors.InvalidArgument as error:  # after a loss of data, the definition may be gone
                self.expect(False, f"{call.__name__} is refused: {error}")

        await self._story.clients.attempt(checked(), what=f"{call.__name__} of a table")

    def expect(self, condition, finding):
        self._history.checked_calls += 1
        if not condition:
            self._history.suspect(finding, since=self._started_at, prefixes=[PREFIX.encode()])

    async def work(self, pause_s):
        """Run one program with older code, and one with newer code."""

        async def run(db, table):
            calls = [self.put] * 5 + [self.delete, self.swap_codes, self.read_pages, self.update, self.load]
            calls.append(self.count_and_get_many)
            while not self.is_over:
                await self.attempt(rng.choice(calls), db, table)
                await asyncio.sleep(rng.expovariate(1 / pause_s))

        pairs = zip(self.programs, (self.older, self.newer), strict=False)
        await asyncio.gather(*(program.start(run(program.db, table)) for program, table in pairs))

    async def migrate(self):
        """Change the indexes, the format and the records again and again, and check the table after each change."""
        db = self.programs[2].db
        table = db.table(self.newer)

        async def add_index(name):
            if name == "by_mark":
                await table.upgrade()
            if await table.drop_index(name):
                await self.check()
            await table.add_index(name)

        async def drop():
            self._was_dropped = True
            with self._story.cluster.copies.drop_may_be_refused():
                await table.drop()

        while not self.is_over:
            await asyncio.sleep(rng.uniform(0.2, 1))
            await self.attempt(add_index, rng.choice(["by_rank", "by_rank", "by_mark"]))
            await self.attempt(self.rewrite, db, rng.choice([self.older, self.newer]))
            await self.attempt(self.deploy_a_validator)
            await self.attempt(self.check)
            if rng.random() < 0.2:
                await self.attempt(drop)

    # Calls

    def _key(self):
        return rng.choice(["ann", "bob", "cy d"]), rng.randrange(self._size)

    async def put(self, db, table):
        ranks = [rng.randrange(3), rng.sample(MARKS, rng.randrange(3))] if table is self.newer else []
        item = table.record_type(*self._key(), rng.choice(STATES), rng.choice(CODES), *ranks)
        options = rng.choice(
            [{}, {}, {"keep_ttl": True}, {"ttl": rng.choice([SHORT_TTL_S, 3600])} if self._has_ttls else {}]
        )
        await db.table(table).put(item, **options)

    async def delete(self, db, table):
        await db.table(table).delete(*self._key())

    async def update(self, db, table):
        key, state = self._key(), rng.choice(STATES)
        item = await db.table(table).update(*key, state=state)
        self.expect(item is None or (item.owner, item.number, item.state) == (*key, state), f"An update gave {item}.")

    async def load(self, db, table):
        await db.table(table).load([table.record_type(*self._key(), rng.choice(STATES), None) for _ in range(3)])

    async def rewrite(self, db, table):
        await db.table(table).migrate(lambda item: replace(item, state=rng.choice(STATES)))

    async def deploy_a_validator(self):
        """Old code stores a state, which a validator of new code may change. New code finds it, or names the remedy."""
        db = self.programs[2].db
        lowered = db.table(self.lowered)
        self._deploys += 1
        state = f"{rng.choice(['held', 'HELD'])}-{self._deploys}"
        key = "fay", self._deploys % 3  # no other caller puts these, but a migration may change them
        if rng.random() < 0.5:
            await self._find_lowered(lowered, "new")
        await db.table(self.older).put(Item(*key, state, None))
        found = await self._find_lowered(lowered, state.lower())
        item = await lowered.get(*key)
        if item is not None and item.state == state.lower():
            self.expect(found == [item], f"The index hides a record that old code has stored as {state}.")

    async def _find_lowered(self, lowered, state):
        while True:  # a migration that resumes misses what was written behind it
            try:
                return (await lowered.index("by_state").page(state)).items
            except errors.InvalidRecord as error:
                stored = json.loads(error.detail["value"])["state"]
                self.expect(stored != stored.lower(), f"A read is refused, although {stored} is read as it is stored.")
                self.expect(stored.lower() == state, f"A read of {state} is refused for a record with {stored}.")
            await lowered.migrate()

    async def count_and_get_many(self, db, table):
        owner = self._key()[0]

        async def read(tx):
            items = await tx.table(table).get_many([(owner, number) for number in range(self._size)])
            query = {"prefix": owner[:2]} if rng.random() < 0.5 else {"start": owner, "stop": owner + "!"}
            counts = {await tx.table(table).count(owner), await tx.table(table).count(**query)}
            return counts, [item for item in items.values() if item]

        counts, items = await db.transact(read)
        self.expect(counts == {len(items)}, f"The counts {counts} differ from {items}.")

    async def swap_codes(self, db, table):
        async def swap(tx, keys):
            items = tx.table(table)
            first, second = [await items.get(*key) for key in keys]
            if first and second and first != second:
                await items.put(replace(first, code=None))
                await items.put(replace(second, code=first.code))
                await items.put(replace(first, code=second.code))

        await db.transact(swap, [self._key(), self._key()])

    async def read_pages(self, db, table):
        state, token, keys = rng.choice(STATES), "", []
        while token is not None:
            page = await db.table(table).index("by_state").page(state, limit=max(2, self._size // 2), after=token)
            self.expect(all(item.state == state for item in page.items), f"A page of {state} has {page.items}.")
            keys, token = keys + [(item.owner, item.number) for item in page.items], page.next
            if page.previous and rng.random() < 0.3:
                earlier = await db.table(table).index("by_state").page(state, before=page.previous)
                first = [(item.owner, item.number) for item in page.items[:1]]
                wrong = [item for item in earlier.items if first and (item.owner, item.number) >= first[0]]
                self.expect(not wrong, f"The page before {first} has {wrong}.")
        self.expect(keys == sorted({*keys}), f"Pages repeat records, or are out of order: {keys}.")

    # The check

    async def check(self):
        """Compare all keys of the table at one moment. It follows TABLES.md, and shares no code with `verify`."""

        async def read(tx):
            return [row async for row in tx.scan(prefix=PREFIX, with_ttl=True)]

        rows = await self.programs[2].db.transact(read)
        values = {key.decode().removeprefix(PREFIX): value.decode() for key, value, _ in rows}
        expiring = {key.decode().removeprefix(PREFIX) for key, _, ttl in rows if ttl != inf}
        definition = json.loads(values.pop("!definition", '{"indexes": {}}'))
        indexes = definition["indexes"]
        records = {key: json.loads(value) for key, value in values.items() if not key.startswith("!")}
        note(f"TABLE of {len(records)} records, with {[(name, each['state']) for name, each in indexes.items()]}")
        self.expect(indexes or not records, "Records have no definition.")
        fences = [value for key, value in values.items() if key.startswith("!fence.")]
        stamp = definition.get("stamp")
        self.expect(fences == [stamp] * 64 * bool(stamp), f"The fences of {stamp} are {sorted({*fences})}.")
        codes = [record["code"] for record in records.values() if record.get("code")]
        self.expect(len(codes) == len({*codes}), f"A unique index has duplicates: {sorted(codes)}.")
        for name in FIELDS:
            found = {key: value for key, value in values.items() if key.startswith(f"!{name}:")}
            if name not in indexes:
                left = sorted(found.keys() - expiring if self._was_dropped else found)  # of records that have expired
                self.expect(not left, f"The dropped index {name} has entries: {left}.")
            elif indexes[name]["state"] == "ready":
                layout = indexes[name].get("layout", "spread")
                wanted = _entries(name, records, is_local=layout in ("moved", "local"))
                others = _entries(name, records, is_local=True) if layout == "both" else {}
                missing = sorted(wanted.items() - found.items())
                stale = [] if layout == "moved" else sorted(found.keys() - wanted.keys() - others.keys() - expiring)
                unequal = [
                    entry for entry in found.keys() & wanted if (entry in expiring) != (wanted[entry] in expiring)
                ]
                self.expect(not missing, f"The index {name} lacks entries: {missing}.")
                self.expect(not stale, f"The index {name} has stale entries: {stale}.")
                self.expect(not unequal, f"The index {name} has entries with wrong TTLs: {sorted(unequal)}.")


def _entries(index, records, *, is_local):
    entries = {}
    for record_id, record in records.items():
        marks = [mark.lower() for mark in record.get("marks", ())]
        tag = record_id.partition("}")[0] + "}" if "}" in record_id else f"{{{PREFIX}{record_id}}}"
        suffix = record_id.replace("{", "").replace("}", "") + tag * is_local
        for value in marks if index == "by_mark" else [record.get(FIELDS[index], DEFAULT_RANK)]:
            is_unique = index == "code" and value is not None
            entries[f"!{index}:{encode_key(value)}" + ("" if is_unique else suffix)] = record_id
    return entries
