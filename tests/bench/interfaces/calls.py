"""Rows for the plain calls of the Python client."""

import json
import random
from functools import partial
from itertools import starmap

from shardkv import TypedCodec
from tests.bench.interfaces.orders import KEY, Order, Orders, batches
from tests.bench.interfaces.stores import BenchCluster, BenchPostgres, BenchRedis
from tests.bench.interfaces.turns import Turn, drain, repeated, row

BATCH_KEYS, BATCHES = 100, 200
BLOB_BYTES_PER_ORDER = 400
BLOB_SIZES = {"100KB": 10**5, "1MB": 10**6, "10MB": 10**7}
UPSERT = "insert into blobs values (%s, %b) on conflict (key) do update set value = excluded.value"


def scan(kv: BenchCluster, times: int, rows: int | None = None) -> Turn:
    db = kv.client(kv.loaded)
    return repeated(times, lambda: drain(db.scan(prefix="order:", limit=rows)))


def select(pg: BenchPostgres, times: int, rows: int | None = None) -> Turn:
    return repeated(times, pg.fetch, f"select * from {pg.loaded} where key >= 'o' order by key limit {rows or 'all'}")


def count(kv: BenchCluster, times: int, rows: int | None = None) -> Turn:
    return repeated(times, kv.client(kv.loaded).count, "order:", KEY.format(id=rows or kv.orders.count))


def select_count(pg: BenchPostgres, times: int, rows: int | None = None) -> Turn:
    stop = KEY.format(id=rows or pg.orders.count)
    return repeated(times, pg.fetch, f"select count(*) from {pg.loaded} where key < '{stop}'")


def for_each_batch(call, orders: Orders, part=dict) -> Turn:
    each = list(map(part, batches(orders.pairs, BATCH_KEYS, BATCHES)))
    return Turn(lambda: drain(map(call, each)))


def get_many(kv: BenchCluster) -> Turn:
    return for_each_batch(kv.client(kv.loaded).get_many, kv.orders, list)


def mget(store: BenchCluster | BenchRedis) -> Turn:
    return for_each_batch(store.loaded_redis.mget, store.orders, list)


def put_many(kv: BenchCluster) -> Turn:
    return for_each_batch(kv.client(kv.scratch()).put_many, kv.orders)


def mset(rd: BenchRedis) -> Turn:
    return for_each_batch(rd.scratch.mset, rd.orders)


def object_batches(orders: Orders, *, typed: bool) -> list[dict]:
    objects = dict(zip(orders.documents, orders.records, strict=True)) if typed else orders.documents
    return batches(objects, BATCH_KEYS, BATCHES)


def codec(kv: BenchCluster, *, typed: bool) -> Turn:
    db = kv.client(kv.scratch(), codec=TypedCodec(order=Order) if typed else "json")
    each = object_batches(kv.orders, typed=typed)
    return Turn(lambda: drain((db.put_many(batch), db.get_many(list(batch))) for batch in each))


def redis_json(rd: BenchRedis, *, typed: bool) -> Turn:
    each, encode, decode = object_batches(rd.orders, typed=typed), json.dumps, json.loads
    if typed:
        encode, decode = lambda order: json.dumps(vars(order), default=str), lambda text: Order(**json.loads(text))

    def run() -> None:
        for batch in each:
            rd.scratch.mset({key: encode(value) for key, value in batch.items()})
            drain(map(decode, rd.scratch.mget(list(batch))))

    return Turn(run)


def blobs(orders: Orders, size: int) -> dict[str, bytes]:
    """Return values that do not compress."""
    count = max(1, orders.count * BLOB_BYTES_PER_ORDER // size)
    return {f"blob:{number}": random.randbytes(size) for number in range(count)}


def put_blobs(kv: BenchCluster, size: int) -> Turn:
    items, db = blobs(kv.orders, size), kv.client(kv.scratch())
    return Turn(lambda: drain(starmap(db.put, items.items())), writes=True)


def insert_blobs(pg: BenchPostgres, size: int) -> Turn:
    items = blobs(pg.orders, size)
    pg.execute("drop table if exists blobs; create table blobs (key text primary key, value bytea)")
    return Turn(lambda: drain(pg.execute(UPSERT, item) for item in items.items()), writes=True)


def get_blobs(kv: BenchCluster, size: int) -> Turn:
    put_blobs(kv, size).run()
    kv.servers.settle()
    db = kv.client("scratch")
    keys = list(blobs(kv.orders, size))
    return Turn(lambda: drain(map(db.get, keys)))


def select_blobs(pg: BenchPostgres, size: int) -> Turn:
    insert_blobs(pg, size).run()
    keys = list(blobs(pg.orders, size))
    return Turn(lambda: drain(pg.fetch("select value from blobs where key = %s", key, binary=True) for key in keys))


def delete_range(kv: BenchCluster) -> Turn:
    db = kv.client(kv.scratch())
    return Turn(partial(db.delete_range, prefix="order:"), partial(kv.fill, db), writes=True)


def delete_and_vacuum(pg: BenchPostgres) -> Turn:
    def run() -> None:
        pg.execute("delete from scratch where key >= 'order:'")
        pg.execute("vacuum scratch")

    return Turn(run, partial(pg.new_pairs_table, "scratch", pg.orders.pairs), writes=True)


ROWS = {
    "get_many": row(f"`get_many` of 100, {BATCHES} times; `MGET`", get_many, BenchRedis, mget),
    "put_many": row(f"`put_many` of 100, {BATCHES} times; `MSET`", put_many, BenchRedis, mset),
    "codec.json": row("both, with the JSON codec", codec, BenchRedis, redis_json, typed=False),
    "codec.typed": row("both, with dataclasses", codec, BenchRedis, redis_json, typed=True),
    "scan.small": row("`scan` of 100 rows, 200 times", scan, BenchPostgres, select, times=200, rows=100),
    "scan.large": row("`scan`", scan, BenchPostgres, select, times=1),
    "count.small": row("`count` of 100 keys, 200 times", count, BenchPostgres, select_count, times=200, rows=100),
    "count.large": row("`count`, 5 times", count, BenchPostgres, select_count, times=5),
    "delete_range": row("`delete_range`; `DELETE` and `VACUUM`", delete_range, BenchPostgres, delete_and_vacuum),
}
for name, size in BLOB_SIZES.items():
    title = f"values of {name[:-2]} {name[-2:]}"
    ROWS[f"value.put.{name}"] = row(f"`put` of {title}", put_blobs, BenchPostgres, insert_blobs, size=size)
    ROWS[f"value.get.{name}"] = row(f"`get` of {title}", get_blobs, BenchPostgres, select_blobs, size=size)
