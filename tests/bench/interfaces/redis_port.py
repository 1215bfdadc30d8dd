"""Rows for redis-py, which runs the same calls on the Redis port and on Redis."""

from itertools import islice

from tests.bench.interfaces.calls import BATCHES, mget
from tests.bench.interfaces.stores import BenchCluster, BenchRedis
from tests.bench.interfaces.turns import Row, Turn, drain, row


def scan(store: BenchCluster | BenchRedis, keys: int | None = None, **options: object) -> Turn:
    db = store.loaded_redis
    return Turn(lambda: drain(islice(db.scan_iter(**options), keys)))


def scan_row(title: str, **options: object) -> Row:
    return row(title, scan, BenchRedis, scan, **options)


ROWS = {
    "redis.mget": row(f"`MGET` of 100, {BATCHES} times", mget, BenchRedis, mget),
    "redis.scan.default": scan_row("`SCAN` of 5,000 keys, without `COUNT`", keys=5000),
    "redis.scan.1000": scan_row("`SCAN` with `COUNT 1000`", count=1000),
    "redis.scan.match": scan_row("the same with a `MATCH` of 1% of the keys", count=1000, match="*:*77"),
}
