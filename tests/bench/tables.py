"""Tables beside plain keys: one blocking caller at one cluster, in turns.

    python -m tests.bench.tables [--records 10000] [--rounds 9] [--round-s 0.15] [--nodes 3] [--json]

A record has about 100 bytes, and three index entries. Each round does every work once, in turning order. Prints, for
each work, medians over the rounds of the time of a call, and of its ratio to a plain get of the same keys.
"""

from __future__ import annotations

import argparse
import json
import statistics
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from random import Random

from shardkv import Client, Table, encode_key
from tests.bench.report import machine
from tests.worlds.cluster import cluster_world

ORDERS_PER_CUSTOMER = 50
STATES = ["open", "paid", "sent", "done"]
START = datetime(2027, 1, 1, tzinfo=UTC)
PLAIN_GET = "plain get"


@dataclass
class Order:
    customer: str
    number: int
    state: str
    placed: datetime
    total: int


ORDERS = Table(
    "orders",
    Order,
    key=("customer", "number"),
    indexes={"by_state": ("state", "placed"), "by_customer": ("customer", "placed"), "tagged": ("state", "placed")},
    tag=True,
    tag_indexes="tagged",
)


def new_order(number: int, rng: Random) -> Order:
    placed = START + timedelta(seconds=rng.randrange(10**7))
    return Order(f"customer-{number // ORDERS_PER_CUSTOMER}", number, rng.choice(STATES), placed, rng.randrange(10**5))


def works(db: Client[bytes], records: int) -> dict[str, Callable[[int], object]]:
    """Fill the table. Returns each work as a function of the number of a record."""
    rng = Random(0)
    stored = [new_order(number, rng) for number in range(records)]
    orders = db.table(ORDERS)
    for first in range(0, records, 500):
        orders.put_many(stored[first : first + 500])
    keys = [f"orders:{{{encode_key(order.customer)}}}{encode_key(order.number)}" for order in stored]
    value = db.get(keys[0])
    assert value is not None
    by_state, by_customer, tagged = map(orders.index, ("by_state", "by_customer", "tagged"))
    return {
        PLAIN_GET: lambda number: db.get(keys[number]),
        "get of a record": lambda number: orders.get(stored[number].customer, number),
        "page of 20 by the key, in one shard": lambda number: orders.page(stored[number].customer),
        "page of 20 by an index, in one shard": lambda number: by_customer.page(stored[number].customer),
        "page of 20 by an index, entries in one shard": lambda number: tagged.page("open", start=stored[number].placed),
        "page of 20 by an index, over all shards": lambda number: by_state.page("open", start=stored[number].placed),
        "plain put": lambda number: db.put(f"plain:{number}", value),
        "put that moves three entries": lambda number: orders.put(new_order(number, rng)),
    }


def median_us(work: Callable[[int], object], records: int, seconds: float, rng: Random) -> float:
    took: list[int] = []
    end = time.perf_counter() + seconds
    while time.perf_counter() < end:
        number = rng.randrange(records)
        started = time.perf_counter_ns()
        work(number)
        took.append(time.perf_counter_ns() - started)
    return statistics.median(took) / 1000


def measure(db: Client[bytes], records: int, rounds: int, seconds: float) -> dict[str, dict[str, float]]:
    calls, rng = works(db, records), Random(1)
    times: dict[str, list[float]] = {name: [] for name in calls}
    for turn in range(rounds):
        for name in list(calls)[:: -1 if turn % 2 else 1]:
            times[name].append(median_us(calls[name], records, seconds, rng))
    return {
        name: {
            "us": statistics.median(each),
            "gets": statistics.median(mine / plain for mine, plain in zip(each, times[PLAIN_GET], strict=True)),
        }
        for name, each in times.items()
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--records", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--round-s", type=float, default=0.15)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as directory,
        cluster_world(Path(directory), "--nodes", str(options.nodes)) as world,
        world.client() as db,
    ):
        figures = measure(db, options.records, options.rounds, options.round_s)
    if options.json:
        print(json.dumps({"machine": machine(), "figures": figures}))
        return
    for name, each in figures.items():
        print(f"{name:<46}{each['us']:>8.0f} µs{each['gets']:>7.2f} gets")


if __name__ == "__main__":
    main()
