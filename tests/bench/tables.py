"""Tables beside plain keys, PostgreSQL and SQLite: one blocking caller, in turns. All of them sync every write.

    python -m tests.bench.tables [--records 10000] [--rounds 9] [--round-s 0.15] [--nodes 3] [--format 2] [--json]
    python -m tests.bench.tables --growth 1000000

A record has about 100 bytes, and three index entries. Each round does every work once, in turning order. Prints, for
each work, medians over the rounds of the time of a call, of its ratio to the plain call of its kind, and of that ratio
in CPU time, for the caller and all servers together.

--growth compares a table of this size with one of --records: the time of a page, and the memory that `migrate` takes.
"""

from __future__ import annotations

import argparse
import json
import sqlite3
import statistics
import tempfile
import time
import tracemalloc
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from itertools import count, islice
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import msgspec

from shardkv import Client, Table, TableProgress
from shardkv.tables.table import schema_of
from tests.bench.postgres import postgres, programs
from tests.bench.report import machine
from tests.worlds.cluster import cluster_world

ORDERS_PER_CUSTOMER = 50
LOADED = 1000
"""Records in one call of a bulk load."""
MIGRATED = 2000
"""Records after which --growth interrupts `migrate`, unless it is given --whole."""
STATES = ["open", "paid", "sent", "done"]
START = datetime(2027, 1, 1, tzinfo=UTC)
GET, PUT, PUT_MANY = "plain get", "plain put", "plain put_many, per key"
IN_SHARD, OVER_ALL = "page of 20 by an index, in one shard", "page of 20 by an index, over all shards"
MOVE, LOAD = "put that moves three entries", "load with three indexes, per record"


@dataclass
class Order:
    customer: str
    number: int
    state: str
    placed: datetime
    total: int


INDEXES = {"by_state": ("state", "placed"), "by_customer": ("customer", "placed"), "by_total": ("total",)}


class Work(NamedTuple):
    call: Callable[[int], object]
    """It takes the number of a record."""
    plain: str
    """The work that it is compared with."""
    records: int = 1


def new_order(number: int, rng: Random) -> Order:
    placed = START + timedelta(seconds=rng.randrange(10**7))
    return Order(f"customer-{number // ORDERS_PER_CUSTOMER}", number, rng.choice(STATES), placed, rng.randrange(10**5))


def orders_table(name: str, initial_format: int = 2, **more: Any) -> Table[Order]:
    declared = {"indexes": INDEXES, "tag": True} | more
    return Table(name, Order, key=("customer", "number"), initial_format=initial_format, **declared)


def shardkv_works(db: Client[bytes], stored: list[Order], initial_format: int) -> dict[str, Work]:
    rng = Random(1)
    orders = db.table(orders_table("orders", initial_format))
    tagged = db.table(orders_table("tagged", initial_format, tag_indexes="by_state"))
    loaded = db.table(orders_table("loaded", initial_format))
    orders.load(stored)
    tagged.load(stored)
    value = bytes(100)
    db.put_many({f"plain:{order.number}": value for order in stored[:10_000]})
    by_state, by_customer = orders.index("by_state"), orders.index("by_customer")
    new_numbers = count()
    return {
        GET: Work(lambda number: db.get(f"plain:{number % 10_000}"), GET),
        "get of a record": Work(lambda number: orders.get(stored[number].customer, number), GET),
        "page of 20 by the key, in one shard": Work(lambda number: orders.page(stored[number].customer), GET),
        IN_SHARD: Work(lambda number: by_customer.page(stored[number].customer), GET),
        "page of 20 by an index in tag_indexes": Work(
            lambda number: tagged.index("by_state").page("open", start=stored[number].placed), GET
        ),
        OVER_ALL: Work(lambda number: by_state.page("open", start=stored[number].placed), GET),
        PUT: Work(lambda number: db.put(f"plain:{number}", value), PUT),
        MOVE: Work(lambda number: orders.put(new_order(number, rng)), PUT),
        PUT_MANY: Work(
            lambda _: db.put_many({f"many:{number}": value for number in islice(new_numbers, LOADED)}), PUT_MANY, LOADED
        ),
        LOAD: Work(
            lambda _: loaded.load(
                [replace(stored[number % len(stored)], number=number) for number in islice(new_numbers, LOADED)]
            ),
            PUT_MANY,
            LOADED,
        ),
    }


def sql_works(name: str, db: Any, stored: list[Order]) -> dict[str, Work]:
    """The same works for a connection of psycopg or sqlite3, in autocommit mode. Its rows become records too."""
    is_sqlite = isinstance(db, sqlite3.Connection)
    mark = "?" if is_sqlite else "%s"
    rng = Random(1)
    new_numbers = count()

    def row_of(order: Order) -> tuple[object, ...]:
        placed = order.placed.isoformat() if is_sqlite else order.placed
        return order.customer, order.number, order.state, placed, order.total

    def query(where: str, *values: object) -> list[Order]:
        rows = db.execute(f"SELECT * FROM orders WHERE {where.replace('?', mark)}", values).fetchall()
        return [Order(*row[:3], datetime.fromisoformat(row[3]) if is_sqlite else row[3], row[4]) for row in rows]

    def load(table: str, orders: list[Order]) -> None:
        db.execute("BEGIN")
        db.cursor().executemany(f"INSERT INTO {table} VALUES ({', '.join([mark] * 5)})", [*map(row_of, orders)])
        db.execute("COMMIT")

    def put(number: int) -> None:
        row = row_of(new_order(number, rng))
        change = "UPDATE orders SET state = ?, placed = ?, total = ? WHERE customer = ? AND number = ?"
        db.execute(change.replace("?", mark), (*row[2:], *row[:2]))

    for table in ("orders", "loaded"):
        columns = f"customer text, number int, state text, placed {'text' if is_sqlite else 'timestamptz'}, total int"
        db.execute(f"CREATE TABLE {table} ({columns}, PRIMARY KEY (customer, number))")
        for index, fields in INDEXES.items():
            db.execute(f"CREATE INDEX {table}_{index} ON {table} ({', '.join(fields)})")
    load("orders", stored)
    db.execute("ANALYZE")
    first = "ORDER BY placed LIMIT 20"
    works = {
        "get of a record": Work(lambda n: query("customer = ? AND number = ?", stored[n].customer, n), GET),
        IN_SHARD: Work(lambda n: query(f"customer = ? {first}", stored[n].customer), GET),
        OVER_ALL: Work(lambda n: query(f"state = 'open' AND placed >= ? {first}", row_of(stored[n])[3]), GET),
        MOVE: Work(put, PUT),
        LOAD: Work(
            lambda _: load("loaded", [replace(stored[n % len(stored)], number=n) for n in islice(new_numbers, LOADED)]),
            PUT_MANY,
            LOADED,
        ),
    }
    return {f"{name}: {work}": each for work, each in works.items()}


def cpu_ns(pids: list[int]) -> int:
    """Return the CPU time of this process and some others, by Linux's clock of each process."""
    return time.process_time_ns() + sum(time.clock_gettime_ns(~pid << 3 | 2) for pid in pids)


def one_round(work: Work, records: int, seconds: float, pids: list[int], rng: Random) -> tuple[float, float]:
    """Return the median time and the mean CPU time for each record, in microseconds."""
    took: list[int] = []
    cpu_before = cpu_ns(pids)
    end = time.perf_counter() + seconds
    while time.perf_counter() < end:
        number = rng.randrange(records)
        started = time.perf_counter_ns()
        work.call(number)
        took.append(time.perf_counter_ns() - started)
    return statistics.median(took) / 1000 / work.records, (cpu_ns(pids) - cpu_before) / 1000 / len(took) / work.records


def measure(works: dict[str, Work], options: argparse.Namespace, pids: list[int]) -> dict[str, dict[str, float]]:
    rng = Random(2)
    rounds: dict[str, list[tuple[float, float]]] = {name: [] for name in works}
    for turn in range(options.rounds):
        for name in list(works)[:: -1 if turn % 2 else 1]:
            rounds[name].append(one_round(works[name], options.records, options.round_s, pids, rng))
    figures = {}
    for name, each in rounds.items():
        pairs = list(zip(each, rounds[works[name].plain], strict=True))
        figures[name] = {
            "us": statistics.median(mine[0] for mine in each),
            "ratio": statistics.median(mine[0] / plain[0] for mine, plain in pairs),
            "cpu_ratio": statistics.median(mine[1] / plain[1] for mine, plain in pairs),
        }
    return figures


def compare(db: Client[bytes], directory: str, options: argparse.Namespace, pids: list[int]) -> dict[str, Any]:
    rng = Random(0)
    stored = [new_order(number, rng) for number in range(options.records)]
    works = shardkv_works(db, stored, options.format)
    with ExitStack() as peers:
        if programs() and not options.no_peers:
            import psycopg

            connection = peers.enter_context(psycopg.connect(peers.enter_context(postgres(0)), autocommit=True))
            pids = [*pids, connection.info.backend_pid]
            works |= sql_works("PostgreSQL", connection, stored)
        if not options.no_peers:
            lite = peers.enter_context(closing(sqlite3.connect(f"{directory}/orders.db", isolation_level=None)))
            lite.executescript("PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL")
            works |= sql_works("SQLite", lite, stored)
        return measure(works, options, pids)


def migration_bytes(db: Client[bytes], name: str, *, whole: bool) -> int:
    """Return the peak of the memory that the caller allocates."""

    def interrupt(step: TableProgress) -> None:
        if step.done >= MIGRATED and not whole:
            raise InterruptedError

    tracemalloc.start()
    with suppress(InterruptedError):
        db.table(orders_table(name)).migrate(lambda order: replace(order, total=order.total + 1), progress=interrupt)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    return peak


def fill(db: Client[bytes], table: Table[Order], size: int, rng: Random) -> None:
    """Store the keys that `load` would, with plain writes, which are faster. Nothing else uses the table yet."""
    schema = schema_of(table)
    db.table(table).migrate()  # creates it
    for first in range(0, size, LOADED):
        rows = {}
        for order in (new_order(number, rng) for number in range(first, min(first + LOADED, size))):
            record_id = schema.id_of(order)
            data = rows[schema.keys.prefix + record_id] = msgspec.json.encode(order)
            rows |= dict.fromkeys(schema.keys.entries_if_any(schema.declared.indexes, record_id, data), record_id)
        db.put_many(rows)


def growth(db: Client[bytes], options: argparse.Namespace, pids: list[int]) -> dict[str, Any]:
    works = {}
    rng = Random(0)
    for name, size in (("small", options.records), ("large", options.growth)):
        table = db.table(orders_table(name))
        fill(db, orders_table(name), size, rng)

        def in_shard(_: int, table: Any = table, size: int = size) -> None:
            table.index("by_customer").page(new_order(rng.randrange(size), rng).customer)

        def over_all(_: int, table: Any = table) -> None:
            table.index("by_state").page("open", start=new_order(0, rng).placed)

        works[f"{name}: {IN_SHARD}"] = Work(in_shard, f"small: {IN_SHARD}")
        works[f"{name}: {OVER_ALL}"] = Work(over_all, f"small: {OVER_ALL}")
    figures: dict[str, Any] = measure(works, options, pids)
    small, large = (migration_bytes(db, name, whole=options.whole) for name in ("small", "large"))
    return figures | {"memory of migrate": {"small_bytes": small, "large_bytes": large, "ratio": large / small}}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--records", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--round-s", type=float, default=0.15)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--format", type=int, default=2)
    parser.add_argument("--no-peers", action="store_true")
    parser.add_argument("--growth", type=int)
    parser.add_argument("--whole", action="store_true", help="migrate all records")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as directory,
        cluster_world(Path(directory), "--nodes", str(options.nodes)) as world,
        world.client(timeout=60) as db,
    ):
        pids = [world.pid(name) for name in world.records() if name.startswith(("node", "router"))]
        figures = growth(db, options, pids) if options.growth else compare(db, directory, options, pids)
    if options.json:
        print(json.dumps({"machine": machine(), "figures": figures}))
        return
    for name, each in figures.items():
        print(f"{name:<54}", *(f"{value:>9,.1f} {unit}" for unit, value in each.items()))


if __name__ == "__main__":
    main()
