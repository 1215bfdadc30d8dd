"""The rows of the benchmark `large_node`, and its reads. A value follows from its key, so each read checks its rows."""

import asyncio
import random
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import cycle
from typing import Any, NamedTuple

from shardkv import AsyncClient, Client, Table
from tests.bench.gigabytes_rows import WrongAnswer

BATCH_ROWS = 4000
SIDE_ROWS = 40
"""Of each batch: the rows in the range keyspace, in the table, and in tags. It is also the number of tags."""
LONG_ROWS = 200
PREFIX = b"row:"
LONG_PREFIXES = [b"tenants/%d/" % number + b"folder/" * 14 for number in range(3)]
"""Their partitions have keys that differ only after 100 bytes, beside keys that differ at once."""
PAGE_ROWS = 20
_FACTOR = 0x9E3779B97F4A7C15
_NOISE = random.Random(1).randbytes(1 << 26)


@dataclass
class Item:
    id: int
    rank: int


ITEMS = Table("items", Item, key="id", indexes={"by_rank": "rank"})


class ModelRead(NamedTuple):
    name: str
    call: Callable[[Client], object]
    count: int
    warm_up: int = 0
    is_cached: bool = False
    keyspace: str = "default"


def rank_of(number: int) -> int:
    return number * _FACTOR % 2**64


def rows_of(numbers: Iterable[int], prefix: bytes = PREFIX) -> dict[bytes, bytes]:
    return {key: value_of(key) for key in (b"%s%016x" % (prefix, rank_of(number)) for number in numbers)}


def value_of(key: bytes) -> bytes:
    """Return 980 bytes, of which 400 are random."""
    start = int(key[-16:], 16) % (len(_NOISE) - 400)
    return _NOISE[start : start + 400] + b"." * 580


def check(found: Iterable[tuple[bytes, Any]], count: int, *, reverse: bool = False) -> None:
    rows = list(found)
    keys = [key for key, _ in rows]
    if len(rows) != count or keys != sorted(set(keys), reverse=reverse):
        raise WrongAnswer(f"Expected {count} keys in order, got {len(keys)}: {keys[:5]}...")
    if any(value != value_of(key) for key, value in rows):
        raise WrongAnswer(f"One of the keys from {keys[0]!r} on has a wrong value.")


def some_rank() -> int:
    """Return a rank with enough rows on either side."""
    return int(random.uniform(0.1, 0.9) * 2**64)


def page(db: Any, limit: int = PAGE_ROWS, prefix: bytes = PREFIX, *, reverse: bool = False, rank: int = 0) -> None:
    edge = b"%s%016x" % (prefix, rank or some_rank())
    start, stop = (prefix, edge) if reverse else (edge, prefix + b"g")
    check(db.scan(start, stop, limit=limit, reverse=reverse), limit, reverse=reverse)


def empty_prefix(db: Client) -> None:
    check(db.scan(prefix=b"%s%016x-" % (PREFIX, some_rank())), 0)


def pages_at_once(db: Client) -> None:
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(page, [db] * 8))


def pages_of_callers(address: str, callers: int, seconds: float) -> int:
    """Let each caller read pages for this long, and return how many were finished."""
    pages = 0

    async def call(db: AsyncClient) -> None:
        nonlocal pages
        while True:
            rows = db.scan(b"%s%016x" % (PREFIX, some_rank()), PREFIX + b"g", limit=PAGE_ROWS)
            check([row async for row in rows], PAGE_ROWS)
            pages += 1

    async def call_all() -> None:
        async with AsyncClient(address, timeout=300) as db:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await asyncio.gather(*(call(db) for _ in range(callers)))

    asyncio.run(call_all())
    return pages


def page_in_snapshot(db: Client) -> None:
    with db.snapshot() as snapshot:
        page(snapshot)


def page_of_index(db: Client) -> None:
    start = some_rank() >> 1
    items = db.table(ITEMS).index("by_rank").page(start=start, limit=PAGE_ROWS).items
    ranks = [rank_of(item.id) >> 1 for item in items]
    if len(items) != PAGE_ROWS or ranks != sorted(item.rank for item in items if item.rank >= start):
        raise WrongAnswer(f"The index has wrong records from the rank {start} on.")


class ModelRows(NamedTuple):
    count: int
    shards: int

    def load(self, db: Client, ranged: Client) -> Iterator[float]:
        """Write all rows, and yield the share that is done."""

        def write(first: int) -> float:
            side = range(first, first + SIDE_ROWS)
            rows = rows_of(range(first, min(first + BATCH_ROWS, self.count)))
            for number in side:
                rows |= rows_of([number], b"{%d}" % (number % SIDE_ROWS))
            for number in range(first, first + LONG_ROWS):
                rows |= rows_of([number], LONG_PREFIXES[number % len(LONG_PREFIXES)])
            db.put_many(rows)
            ranged.put_many(rows_of(side))
            db.table(ITEMS).put_many(Item(number, rank_of(number) >> 1) for number in side)
            return first / self.count

        yield write(0)
        with ThreadPoolExecutor(2) as pool:
            yield from pool.map(write, range(BATCH_ROWS, self.count, BATCH_ROWS))

    def reads(self) -> list[ModelRead]:
        def batch(db: Client) -> None:
            check(sorted(db.get_many(list(rows_of(random.sample(range(self.count), 100)))).items()), 100)

        def within_tag(db: Client) -> None:
            check(db.scan(prefix=b"{%d}" % random.randrange(SIDE_ROWS), limit=PAGE_ROWS), PAGE_ROWS)

        long_rows = min(50_000, self.count // 20)
        few_ranks = cycle([some_rank() for _ in range(5)])
        return [
            ModelRead("batch of 100, first ones", batch, 20),
            ModelRead("page of 20, first ones", page, 10),
            ModelRead("page of 20", page, 40),
            ModelRead("8 pages of 20 at once", pages_at_once, 4),
            ModelRead("page of 20 in reverse", partial(page, reverse=True), 20),
            ModelRead("page of 500", partial(page, limit=500), 10),
            ModelRead("prefix without rows", empty_prefix, 20),
            ModelRead("page of 20 in a snapshot", page_in_snapshot, 20),
            ModelRead("page of 20 of an index", page_of_index, 20),
            ModelRead("page of 20 long keys", lambda db: page(db, prefix=random.choice(LONG_PREFIXES)), 20),
            ModelRead("long scan", partial(page, limit=long_rows), 3),
            ModelRead("long scan in reverse", partial(page, limit=long_rows, reverse=True), 3),
            ModelRead("page of 20, range keyspace", page, 50, keyspace="ranged"),
            ModelRead("page of 20 within a tag", within_tag, 50),
            ModelRead("batch of 100", batch, 50),
            ModelRead("page of 20, cached", lambda db: page(db, rank=next(few_ranks)), 300, 20, is_cached=True),
        ]
