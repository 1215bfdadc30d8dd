"""Rows for tables, logs, watches and queues."""

from datetime import date, timedelta
from functools import partial
from itertools import islice

lazy from psycopg.rows import class_row

from tests.bench.interfaces.orders import FEW, FIRST_DAY, Order, batches
from tests.bench.interfaces.stores import BenchCluster, BenchPostgres, BenchRedis
from tests.bench.interfaces.turns import Turn, drain, repeated, row

LOG_BATCHES, APPENDS = 50, 5
"""Both in hundreds of entries."""
TAKE = """update jobs set taken = true where id in
    (select id from jobs where not taken order by id limit %s for update skip locked) returning id, payload"""


def days(count: int) -> list[date]:
    return [FIRST_DAY + timedelta(day) for day in range(count)]


def page(kv: BenchCluster, rows: int, times: int) -> Turn:
    index = kv.table.index("by_state")
    return Turn(lambda: drain(index.page("paid", start=day, limit=rows) for day in days(times)))


def select_page(pg: BenchPostgres, rows: int, times: int) -> Turn:
    query = f"select * from {pg.table} where state = 'paid' and placed >= %s order by placed, id limit {rows}"
    return Turn(lambda: drain(pg.fetch(query, day, row_factory=class_row(Order)) for day in days(times)))


def scan(kv: BenchCluster, *, by_index: bool) -> Turn:
    records = partial(kv.table.index("by_state").scan, "paid") if by_index else kv.table.scan
    return Turn(lambda: drain(records()))


def select(pg: BenchPostgres, *, by_index: bool) -> Turn:
    rest = "where state = 'paid' order by placed, id" if by_index else "order by id"
    return Turn(partial(pg.fetch, f"select * from {pg.table} {rest}", row_factory=class_row(Order)))


def append(kv: BenchCluster) -> Turn:
    log = kv.client(kv.scratch()).log("log")
    return repeated(APPENDS, lambda: drain(map(log.append, FEW.pairs.values())))


def xadd(rd: BenchRedis) -> Turn:
    name = next(rd.new_names)
    return repeated(APPENDS, lambda: drain(rd.scratch.xadd(name, {"v": value}) for value in FEW.pairs.values()))


def read_log(kv: BenchCluster, entries: int) -> Turn:
    db = kv.client(kv.scratch())
    for _ in range(LOG_BATCHES):
        db.transact(lambda tx: drain(map(tx.log("log").append, FEW.pairs.values())))

    def run() -> None:
        log, after = db.log("log"), None
        while found := log.read(after=after, limit=entries):
            after = found[-1].position

    return Turn(run)


def xrange(rd: BenchRedis, entries: int) -> Turn:
    name = next(rd.new_names)
    with rd.scratch.pipeline() as pipeline:
        drain(pipeline.xadd(name, {"v": value}) for value in [*FEW.pairs.values()] * LOG_BATCHES)
        pipeline.execute()

    def run() -> None:
        after = b"0"
        while found := rd.scratch.xrange(name, b"(" + after, count=entries):
            after = found[-1][0]

    return Turn(run)


def watch(kv: BenchCluster, size: int, times: int) -> Turn:
    """Write batches, and receive each change."""
    db, each = kv.client(kv.scratch()), batches(kv.orders.pairs, size, times)

    def run() -> None:
        with db.watch(prefix="order:") as changes:
            for batch in each:
                db.put_many(batch)
                drain(islice(changes, len(batch)))

    return Turn(run)


def publish(rd: BenchRedis, size: int, times: int) -> Turn:
    each = batches(rd.orders.pairs, size, times)

    def run() -> None:
        with rd.scratch.pubsub() as listener:
            listener.subscribe("changes")
            messages = listener.listen()
            next(messages)
            for batch in each:
                pipeline = rd.scratch.pipeline().mset(batch)
                drain(pipeline.publish("changes", value) for value in batch.values())
                pipeline.execute()
                drain(islice(messages, len(batch)))

    return Turn(run)


def queue(kv: BenchCluster, size: int, times: int) -> Turn:
    """Put, take and finish jobs in batches."""
    jobs, payloads = kv.client(kv.scratch()).queue("jobs"), [*FEW.pairs.values()][:size]
    return repeated(times, lambda: (jobs.put_many(payloads), jobs.finish_many(jobs.take_many(size))))


def skip_locked(pg: BenchPostgres, size: int, times: int) -> Turn:
    payloads = [*FEW.pairs.values()][:size]
    pg.execute("drop table if exists jobs; create table jobs (id bigserial primary key, taken bool, payload text)")

    def run() -> None:
        pg.execute("insert into jobs (taken, payload) select false, unnest(%s::text[])", [payloads])
        pg.execute("delete from jobs where id = any(%s)", [[number for number, _ in pg.fetch(TAKE, size)]])

    return repeated(times, run)


ROWS = {
    "table.page.20": row("a page of 20 by an index, 210 times", page, BenchPostgres, select_page, rows=20, times=210),
    "table.page.500": row("a page of 500, 18 times", page, BenchPostgres, select_page, rows=500, times=18),
    "table.scan.index": row("a quarter of a table, by an index", scan, BenchPostgres, select, by_index=True),
    "table.scan.key": row("a table, by its key", scan, BenchPostgres, select, by_index=False),
    "log.append": row("500 appends to a log; `XADD`", append, BenchRedis, xadd),
    "log.read.10": row("5,000 entries, in reads of 10; `XRANGE`", read_log, BenchRedis, xrange, entries=10),
    "log.read.1000": row("the same in reads of 1,000", read_log, BenchRedis, xrange, entries=1000),
    "watch.1": row("300 watched puts; `MSET` and `PUBLISH`", watch, BenchRedis, publish, size=1, times=300),
    "watch.100": row("100 watched batches of 100", watch, BenchRedis, publish, size=100, times=100),
    "queue.1": row("200 jobs of a queue; `SKIP LOCKED`", queue, BenchPostgres, skip_locked, size=1, times=200),
    "queue.100": row("30 batches of 100 jobs", queue, BenchPostgres, skip_locked, size=100, times=30),
}
