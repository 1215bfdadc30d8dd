"""`TableLedger`: a caller that has a table to itself, and knows each record, page and count, and each refusal."""

import asyncio
import json
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import date
from itertools import count
from math import inf

from shardkv import Table, errors
from shardkv.tables.aio.inserts import NEW_RECORDS_MIN
from tests.simulation.workloads.queue_rounds import result_of, unwrapped
from tests.simulation.workloads.rows import PRECISION_S, require
from tests.simulation.workloads.solo import Solo, equal, refused
from tests.simulation.world import scheduler
from tests.simulation.world.scheduler import rng
from tests.worlds.table_formats import empty_format_1

CUSTOMERS = ["", "ann", "ann b", "anna", "b#{x}", "é"]
NUMBERS = [-300, -10, -9, 0, 9, 10, 10**30]
STATES = ["new", "new%", "open"]
TOTALS = [None, -2.5, -0.25, 0.0, 0.001, 1.5, 1e20]
DAYS = [date(1999, 12, 31), date(2027, 1, 9), date(2027, 1, 10)]
CODES = [None] * 6 + [*"abcdefghij"]
TAGS = ["tea", "TEA", "cake", "Straße", "STRASSE"]
CITIES = ["Oslo", "Os"]
TTLS_S = [None, None, 3600, 50_000]
FIELDS = {
    "": ("customer", "number"),
    "by_state": ("state", "total"),
    "by_day": ("customer", "day"),
    "by_tag": ("casefold(tags[])",),
    "by_city": ("address.city", "number"),
    "code": ("code",),
}
"""Of the key, and of each index."""
CHOICES = {"customer": CUSTOMERS, "number": NUMBERS, "state": STATES, "total": TOTALS, "day": DAYS, "code": CODES[5:]}
CHOICES |= {"casefold(tags[])": TAGS, "address.city": [None, *CITIES]}


@dataclass
class Address:
    city: str


@dataclass
class OlderOrder:
    customer: str
    number: int
    state: str
    total: float | None
    day: date
    code: str | None


OLDER_FIELDS = [*OlderOrder.__annotations__]


@dataclass
class Order(OlderOrder):
    tags: list[str] = field(default_factory=list)
    address: Address | None = None


def _key_of(order):
    return order.customer, order.number


def _values_of(order, name):
    """Return the values under which a field lists a record."""
    if name == "casefold(tags[])":
        return {tag.casefold() for tag in order.tags}
    return [order.address and order.address.city if name == "address.city" else getattr(order, name)]


def _sortable(values):
    return [(value is not None, value) for value in values]


class _Query:
    """Random arguments of `scan`, `page` and `count`, and their result."""

    def __init__(self, index):
        self._fields = FIELDS[index]
        given = 1 if index == "by_tag" else rng.choice([0, 0, 1, 1, len(self._fields)])
        self.values = [rng.choice(CHOICES[name]) for name in self._fields[:given]]
        self.bounds, self.reverse = {}, rng.random() < 0.4
        if given < len(self._fields) and rng.random() < 0.6:
            choices = [each for each in CHOICES[self._fields[given]] if each is not None]
            start, stop = sorted(rng.choices(choices, k=2))
            ways = [{"start": start}, {"stop": stop}, {"start": start, "stop": stop}]
            if isinstance(stop, str):
                ways += [{"prefix": stop[:3]}, {"prefix": start[:1], "start": stop}, {"prefix": stop[:1], "stop": stop}]
            self.bounds = rng.choice(ways)

    def __str__(self):
        return f"{self._fields} = {self.values}, {self.bounds}, reverse={self.reverse}"

    def result(self, orders):
        wanted = [each.casefold() for each in self.values] if "casefold" in self._fields[0] else self.values
        found = []
        for order in orders:
            for first in _values_of(order, self._fields[0]):
                values = [first, *(_values_of(order, name)[0] for name in self._fields[1:])]
                if values[: len(wanted)] == wanted and (not self.bounds or self._is_within(values[len(wanted)])):
                    found.append((_sortable([*values, *_key_of(order)]), order))
        return [order for _, order in sorted(found, key=lambda pair: pair[0], reverse=self.reverse)]

    def _is_within(self, value):
        if value is None:
            return False
        if "prefix" in self.bounds and not value.startswith(self.bounds["prefix"]):
            return False
        return self.bounds.get("start", value) <= value and ("stop" not in self.bounds or value < self.bounds["stop"])


class _Abandoned(Exception):
    """The failure of a transaction's function."""


class TableLedger(Solo):
    calls_max = 60

    def __init__(self, story):
        super().__init__(story)
        self._numbers = count()

    def calls(self):
        writes = [self._put] * 5 + [
            self._put_many,
            self._load,
            self._update,
            self._update,
            self._delete,
            self._delete_many,
            self._delete_range,
            self._insert_and_erase,
            self._transact,
        ]
        reads = [self._get, self._get_by_code, self._scan, self._scan, self._count, *[self._read_pages] * 3]
        upkeep = [self._migrate, self._repair, self._rebuild_an_index, self._let_expire, self.check_everything]
        return [*writes, *reads, *upkeep, self._drop, self._put_as_older_code, self._watch]

    async def start_over(self):
        self._name, self._format = f"orders{next(self._numbers)}", rng.choice([1, 2, 2])
        names = rng.sample(["by_state", "by_day", *["by_tag", "by_city"] * (self._format == 2)], 2)
        self._indexes = [*names, "code"]
        shared = {"key": FIELDS[""], "unique": {"code": "code"}, "tag": rng.random() < 0.4}
        shared["tag_indexes"] = ["by_state"] * ("by_state" in names and rng.random() < 0.3)
        later = [name for name in names if name in ("by_tag", "by_city")]
        earlier = {name: FIELDS[name] for name in names if name not in later}
        self._older = Table(self._name, OlderOrder, indexes=earlier, **shared)
        self._declared = Table(self._name, Order, indexes={name: FIELDS[name] for name in names}, **shared)
        self._table = self.db.table(self._declared)
        self._orders, self._expiries = {}, {}
        if self._format == 1:
            await self.db.put_many(empty_format_1(self._older))
        await self._store_as_older_code(replace(self._new_order(), tags=[], address=None))
        await self._load(14)
        for name in later:
            await self._table.add_index(name)

    # The model

    def _key(self):
        if self._orders and rng.random() < 0.6:
            return rng.choice(list(self._orders))
        return rng.choice(CUSTOMERS), rng.choice(NUMBERS)

    def _new_order(self):
        fields = [rng.choice(each) for each in (STATES, TOTALS, DAYS, CODES)]
        address = rng.choice([None, *map(Address, CITIES)])
        return Order(*self._key(), *fields, rng.sample(TAGS, rng.randrange(4)), address)

    def _collides(self, order):
        others = (each for key, each in self._orders.items() if key != _key_of(order))
        return order.code is not None and any(each.code == order.code for each in others)

    def _store(self, order, started_at, ttl=None, *, keep_ttl=False):
        key, ttl = _key_of(order), ttl or inf
        if keep_ttl and key in self._orders:  # it may be read, and written later
            self._expiries[key] = self._expiries[key][0], self._expiries[key][1] + scheduler.peek() - started_at
        else:
            self._expiries[key] = started_at + ttl, scheduler.peek() + ttl
        self._orders[key] = order

    # Writes

    async def _put(self, table=None):
        order, started_at = self._new_order(), scheduler.peek()
        options = rng.choice([{"ttl": rng.choice(TTLS_S)}, {"ttl": rng.choice(TTLS_S)}, {"keep_ttl": True}])
        if_absent = rng.random() < 0.2
        is_refused = self._collides(order) or (if_absent and _key_of(order) in self._orders)
        with refused(errors.ConditionFailed, f"A put of {order}", is_due=is_refused):
            await (table or self._table).put(order, if_absent=if_absent, **options)
            self._store(order, started_at, **options)

    async def _put_many(self, table=None):
        orders = {_key_of(order): order for order in (self._new_order() for _ in range(rng.choice([2, 4, 10])))}
        orders = [order if rng.random() < 0.4 else replace(order, code=None) for order in orders.values()]
        codes = [each.code for each in (self._orders | {_key_of(each): each for each in orders}).values() if each.code]
        ttl, started_at = rng.choice(TTLS_S), scheduler.peek()
        if any(map(self._collides, orders)) and len(codes) == len({*codes}):  # the batch frees that code itself
            return
        with refused(errors.UniqueViolation, f"A put of {orders}", is_due=len(codes) != len({*codes})):
            await (table or self._table).put_many(orders, ttl=ttl)
            for order in orders:
                self._store(order, started_at, ttl)

    async def _load(self, number=6):
        orders = [replace(self._new_order(), code=None) for _ in range(number)]
        ttl, started_at = rng.choice(TTLS_S), scheduler.peek()
        equal(await self._table.load(iter(orders), ttl=ttl), number, "The number of loaded records")
        for order in orders:
            self._store(order, started_at, ttl)

    async def _update(self, table=None):
        key, other, started_at = self._key(), self._new_order(), scheduler.peek()
        fields = {name: getattr(other, name) for name in rng.sample(["state", "total", "code", "tags", "address"], 2)}
        order = key in self._orders and replace(self._orders[key], **fields)
        with refused(errors.UniqueViolation, f"An update to {order}", is_due=order and self._collides(order)):
            equal(await (table or self._table).update(*key, **fields), order or None, f"The update of {key}")
            if order:
                self._store(order, started_at, keep_ttl=True)

    async def _delete(self, table=None):
        key = self._key()
        equal(await (table or self._table).delete(*key), key in self._orders, f"The delete of {key}")
        self._orders.pop(key, None)

    async def _delete_many(self, table=None):
        keys = [self._key() for _ in range(rng.randrange(4))]
        equal(await (table or self._table).delete_many(keys), len(self._orders.keys() & keys), f"The delete of {keys}")
        self._orders = {key: order for key, order in self._orders.items() if key not in keys}

    async def _delete_range(self, table=None, query=None):
        query, started_at = query or _Query(""), scheduler.peek()
        if not query.values and query.bounds.keys() <= {"prefix"} and not query.bounds.get("prefix"):
            with refused(errors.InvalidArgument, f"The delete of {query}", is_due=True):
                await (table or self._table).delete_range(**query.bounds)
            return
        keys = [*map(_key_of, query.result(self._orders.values()))]
        with self.cluster.copies.drop_may_be_refused():
            deleted = await (table or self._table).delete_range(*query.values, **query.bounds)
            if self.cluster.progress.is_calm(started_at):
                equal(deleted, len(keys), f"The number of deleted records of {query}")
            self._orders = {key: order for key, order in self._orders.items() if key not in keys}
            return
        if table is None:  # it may have deleted some
            await self.start_over()

    async def _insert_and_erase(self):
        """After this many new records, the client guesses that the next ones are new too, rightly or not."""
        customer, started_at = f"new {next(self._numbers)}", scheduler.peek()
        orders = [replace(self._new_order(), customer=customer, number=n, code=None) for n in range(NEW_RECORDS_MIN)]
        await self._table.put_many(orders)
        for order in orders:
            self._store(order, started_at)
        for step in rng.choices([self._put, self._put, self._put_many, self._load], k=3):
            await step()
        report = await self._table.verify(customer)
        stored = sum(key[0] == customer for key in self._orders)
        equal((report.problems, report.records), ([], stored), f"The report of `verify` for {customer!r}")
        query = _Query("")
        query.values, query.bounds = [customer], {}
        await self._delete_range(query=query)

    async def _transact(self):
        before, started_at = (self._orders, self._expiries), scheduler.peek()

        async def function(tx):
            self._orders, self._expiries = ({**each} for each in before)
            steps = [
                self._put,
                self._put,
                self._put_many,
                self._update,
                self._delete,
                self._delete_many,
                self._delete_range,
                self._get,
                self._scan,
                self._count,
            ]
            for step in rng.choices(steps, k=4):
                await step(tx.table(self._declared))
            if rng.random() < 0.2:
                self._orders, self._expiries = before
                raise _Abandoned

        with suppress(_Abandoned):
            await self.db.transact(function)
        await self._table.get_many(list(self._orders))  # a commit may be applied after it has returned
        self._allow_later_expiries(started_at)

    def _allow_later_expiries(self, started_at):
        seconds = scheduler.peek() - started_at
        self._expiries = {key: (first, last + seconds) for key, (first, last) in self._expiries.items()}

    async def _let_expire(self):
        """The record leaves every index, and frees its code. One that was put again in time stays."""
        order = replace(self._new_order(), code="short-lived")
        await self._table.put(order, ttl=0.05)
        self._orders.pop(_key_of(order), None)
        if rng.random() < 0.4:
            await self._table.put(kept := replace(order, code=None))
            self._store(kept, scheduler.peek())
        await self._table.get(*_key_of(order))
        await asyncio.sleep(0.05 + PRECISION_S)
        for index in self._indexes:
            await self._scan(index=index)
        heir, started_at = replace(self._new_order(), code="short-lived"), scheduler.peek()
        await self._table.put(heir)
        self._store(heir, started_at)
        await self._table.delete(*_key_of(heir))
        del self._orders[_key_of(heir)]

    async def _put_as_older_code(self):
        """A program without the later fields keeps them, and their index entries."""
        if self._orders and self._format == 2:
            await self._store_as_older_code(replace(rng.choice([*self._orders.values()]), state="new"))
            await self.check_everything()

    async def _store_as_older_code(self, order):
        started_at = scheduler.peek()
        await self.db.table(self._older).put(OlderOrder(**{name: vars(order)[name] for name in OLDER_FIELDS}))
        self._store(order, started_at)

    # Reads

    async def _watch(self):
        """It lists the records of one customer, and not those of another whose name starts alike."""
        customer, found = rng.choice(CUSTOMERS), {}
        watch = await result_of(unwrapped(self._table).watch(customer, initial=True, keep=10))
        try:
            while None not in found:
                found |= {event.key: event.value for event in await result_of(watch.poll(1))}
        finally:
            await result_of(watch.close())
        expected = {key: order for key, order in self._orders.items() if key[0] == customer}
        equal(found, expected | {None: None}, f"What a watch of {customer!r} lists")

    async def _get(self, table=None):
        keys = list(dict.fromkeys(self._key() for _ in range(rng.choice([1, 4]))))
        table = table or self._table
        found = await table.get_many(keys) if len(keys) > 1 else {keys[0]: await table.get(*keys[0])}
        equal([*found.items()], [(key, self._orders.get(key)) for key in keys], "A get")

    async def _get_by_code(self):
        code = rng.choice(CODES[6:])
        owner = next((each for each in self._orders.values() if each.code == code), None)
        equal(await self._table.index("code").get(code), owner, f"The record with the code {code}")

    def _query(self, table=None, index=None):
        """Return what to ask, a query, and its result."""
        index, table = index or rng.choice(["", *self._indexes]), table or self._table
        query = _Query(index)
        return table.index(index) if index else table, query, query.result(self._orders.values())

    async def _scan(self, table=None, index=None):
        (source, query, expected), limit = self._query(table, index), rng.choice([None, None, 1, 3])
        scan = source.scan(*query.values, **query.bounds, reverse=query.reverse, limit=limit)
        equal([order async for order in scan], expected[:limit], f"A scan of {query} with the limit {limit}")

    async def _count(self, table=None):
        source, query, expected = self._query(table)
        equal(await source.count(*query.values, **query.bounds), len(expected), f"The count of {query}")

    async def _read_pages(self):
        """Turn pages back and forth. Each is full unless it is the last, and has tokens only for records that exist."""
        (source, query, expected), limit = self._query(), rng.choice([1, 2, 5])
        first, last, token = 0, limit, {}
        for _ in range(4):
            page = await source.page(*query.values, **query.bounds, reverse=query.reverse, limit=limit, **token)
            equal(page.items, expected[first:last], f"The page {first}:{last} of {query}")
            has_neighbors = page.previous is not None, page.next is not None
            equal(has_neighbors, (first > 0, last < len(expected)), f"Whether {first}:{last} of {query} has neighbors")
            if page.previous and rng.random() < 0.4:
                first, last, token = max(0, first - limit), first, {"before": page.previous}
            elif page.next:
                first, last, token = last, last + limit, {"after": page.next}
            else:
                return

    # Upkeep

    async def _migrate(self):
        def opened(order):
            return replace(order, state="open") if order.state == state else order

        state, name, started_at = (
            rng.choice(STATES[:2]),
            rng.choice([None, f"m{next(self._numbers)}"]),
            scheduler.peek(),
        )
        changed = await self._table.migrate(opened, name=name)
        if self.cluster.progress.is_calm(started_at):  # a repeated step is not counted
            equal(changed, sum(each.state == state for each in self._orders.values()), "The count of a migration")
        self._orders = {key: opened(order) for key, order in self._orders.items()}
        self._allow_later_expiries(started_at)
        if name:
            equal(await self._table.migrate(lambda order: replace(order, state="x"), name=name), 0, "Its second run")

    async def _rows(self):
        """Return the TTL of each record by its key, and the stored key, value and TTL of each index entry."""
        prefix = f"{self._name}:".encode()
        rows = [row async for row in self.db.scan(prefix=prefix, with_ttl=True)]
        records = [(json.loads(value), ttl) for key, value, ttl in rows if not key.startswith(prefix + b"!")]
        starts = tuple(prefix + f"!{name}:".encode() for name in FIELDS)
        entries = [row for row in rows if row[0].startswith(starts)]
        return {(record["customer"], record["number"]): ttl for record, ttl in records}, entries

    async def _repair(self):
        """Damage an entry. `verify` finds exactly that, and repairs it."""
        entries = [row for row in (await self._rows())[1] if row[2] > 1000]
        if not entries:
            return
        (key, value, _), kind = rng.choice(entries), rng.choice(["missing", "ttl"])
        await (self.db.delete(key) if kind == "missing" else self.db.put(key, value, ttl=2000))
        stored = json.loads(await self.db.get(f"{self._name}:".encode() + value))
        leading = [stored["customer"], stored["number"]][: rng.randrange(3)]
        report = await self._table.verify(*leading, repair=rng.random() < 0.5)
        equal([each.kind for each in report.problems], [kind], f"What `verify` finds after the damage of {key}")
        if not report.repaired:
            require(not report.ok, "`verify` is content with a damaged index.")
            await self._table.verify(repair=True)
        await self.check_everything()

    async def _rebuild_an_index(self):
        if self._format == 1 and rng.random() < 0.5:
            await self._table.upgrade()
        else:
            name = rng.choice(self._indexes)
            equal(await self._table.drop_index(name), True, f"Whether {name} has existed")
            left = [key for key, _, _ in (await self._rows())[1] if f"!{name}:".encode() in key]
            equal(left, [], f"What is left of {name}")
            await self._table.add_index(name)
        await self.check_everything()

    async def _drop(self):
        if rng.random() < 0.5:
            return
        foreign, started_at = f"{self._name}:no record".encode(), scheduler.peek()
        await self.db.put(foreign, b"stays")
        with self.cluster.copies.drop_may_be_refused():
            dropped = await self._table.drop()
            if self.cluster.progress.is_calm(started_at):
                equal(dropped, len(self._orders), "The number of dropped records")
            left = [key async for key, _, ttl in self.db.scan(prefix=f"{self._name}:", with_ttl=True) if ttl > 10]
            equal(left, [foreign], "What is left of a table")
        await self.start_over()

    async def check_everything(self):
        started_at = scheduler.peek()
        ttls, _ = await self._rows()
        equal(sorted(ttls), sorted(self._orders), "The list of stored records")
        for key, ttl in ttls.items():
            first, last = self._expiries[key]
            is_right = first - scheduler.peek() - 1 <= ttl <= last - started_at + 1
            require(is_right, f"The record {key} has a TTL of {ttl}, not {first - started_at}.")
        for name in self._indexes:
            if name != "by_tag":
                found = sorted([order async for order in self._table.index(name).scan()], key=_key_of)
                equal(found, sorted(self._orders.values(), key=_key_of), f"The content of {name}")
        report = await self._table.verify()
        equal((report.problems, report.records), ([], len(self._orders)), "The report of `verify`")
