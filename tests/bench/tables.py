"""Tables beside PostgreSQL, with one blocking caller."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import count
from random import Random

import psycopg

from shardkv import Client, Table
from tests.bench.figures import Effort, comparison, rate
from tests.bench.postgres import postgres_store
from tests.bench.replica_worlds import TIMEOUT_S
from tests.bench.stores import BenchStore, launched, networked

ORDERS_PER_CUSTOMER = 50
LOADED = 1000
"""Records in one call of a bulk load."""
RECORDS, TURN_S = 10_000, 0.7
STATES = ["open", "paid", "sent", "done"]
START = datetime(2027, 1, 1, tzinfo=UTC)
GET = "get of a record"
IN_SHARD, OVER_ALL = "page of 20 by an index, in one shard", "page of 20 by an index, over all shards"
MOVE, LOAD = "put that moves three index entries", "`load`, in records"


@dataclass
class Order:
    customer: str
    number: int
    state: str
    placed: datetime
    total: int


INDEXES = {"by_state": ("state", "placed"), "by_customer": ("customer", "placed"), "by_total": ("total",)}


Work = Callable[[Order], object]
"""It takes a record that is stored."""


def new_order(number: int, rng: Random) -> Order:
    placed = START + timedelta(seconds=rng.randrange(10**7))
    return Order(f"customer-{number // ORDERS_PER_CUSTOMER}", number, rng.choice(STATES), placed, rng.randrange(10**5))


def new_batches(stored: list[Order]) -> Iterator[list[Order]]:
    for first in count(step=LOADED):
        yield [replace(stored[number % len(stored)], number=number) for number in range(first, first + LOADED)]


def shardkv_works(db: Client[bytes], stored: list[Order]) -> dict[str, Work]:
    rng, batches = Random(1), new_batches(stored)
    orders = db.table(Table("orders", Order, key=("customer", "number"), indexes=INDEXES, tag=True))
    loaded = db.table(Table("loaded", Order, key=("customer", "number"), indexes=INDEXES, tag=True))
    orders.load(stored)
    by_state, by_customer = orders.index("by_state"), orders.index("by_customer")
    return {
        GET: lambda order: orders.get(order.customer, order.number),
        IN_SHARD: lambda order: by_customer.page(order.customer),
        OVER_ALL: lambda order: by_state.page("open", start=order.placed),
        MOVE: lambda order: orders.put(new_order(order.number, rng)),
        LOAD: lambda _: loaded.load(next(batches)),
    }


def sql_works(db: psycopg.Connection, stored: list[Order]) -> dict[str, Work]:
    """Return the same works for PostgreSQL. Its rows become records too."""
    rng, batches = Random(1), new_batches(stored)

    def query(where: str, *values: object) -> list[Order]:
        return [Order(*row) for row in db.execute(f"SELECT * FROM orders WHERE {where}", values).fetchall()]

    def load(table: str, orders: list[Order]) -> None:
        with db.cursor().copy(f"COPY {table} FROM STDIN") as copy:
            for order in orders:
                copy.write_row([*vars(order).values()])

    def put(order: Order) -> None:
        change = "UPDATE orders SET state = %s, placed = %s, total = %s WHERE customer = %s AND number = %s"
        db.execute(change, (order.state, order.placed, order.total, order.customer, order.number))

    for table in ("orders", "loaded"):
        columns = "customer text, number int, state text, placed timestamptz, total int"
        db.execute(f"CREATE TABLE {table} ({columns}, PRIMARY KEY (customer, number))")
        for index, fields in INDEXES.items():
            db.execute(f"CREATE INDEX {table}_{index} ON {table} ({', '.join(fields)})")
    load("orders", stored)
    db.execute("ANALYZE")
    return {
        GET: lambda order: query("customer = %s AND number = %s", order.customer, order.number),
        IN_SHARD: lambda order: query("customer = %s ORDER BY placed LIMIT 20", order.customer),
        OVER_ALL: lambda order: query("state = 'open' AND placed >= %s ORDER BY placed LIMIT 20", order.placed),
        MOVE: lambda order: put(new_order(order.number, rng)),
        LOAD: lambda _: load("loaded", next(batches)),
    }


def compare(effort: Effort, ours: BenchStore, postgres: BenchStore) -> str:
    def turn(title: str, works: dict[str, Work]) -> float:
        calls_per_s = rate(lambda: works[title](rng.choice(stored)), TURN_S * effort.scale)
        return calls_per_s * (LOADED if title == LOAD else 1)

    rng = Random(0)
    stored = [new_order(number, rng) for number in range(effort.scaled(RECORDS))]
    with Client(ours.address, timeout=TIMEOUT_S) as db, psycopg.connect(postgres.address, autocommit=True) as sql:
        sides = [shardkv_works(db, stored), sql_works(sql, stored)]
        ours.settle()
        rows = {title: effort.turns(partial(turn, title), sides) for title in sides[0]}
    return comparison("calls per second", ["PostgreSQL"], rows)


def records(effort: Effort) -> Iterator[str]:
    yield f"""One caller uses {effort.scaled(RECORDS):,} records with three indexes and a [tag](tables.md#shards).
        PostgreSQL loads with `COPY`. With one copy and Unix sockets:"""
    with launched() as ours, postgres_store(0, sockets=True) as postgres:
        yield compare(effort, ours, postgres)
    yield "With [three replicas, TLS and a login](#three-replicas-tls-and-a-login) in both stores:"
    with networked() as ours, postgres_store(secure=True) as postgres:
        yield compare(effort, ours, postgres)
