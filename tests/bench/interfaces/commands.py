"""Rows for whole commands and scripts, apart from imports and exports."""

from functools import partial

from tests.bench.interfaces.stores import BenchCluster, BenchPostgres, BenchRedis
from tests.bench.interfaces.turns import StartTurn, Turn, repeated, row
from tests.bench.postgres import postgres_store
from tests.bench.stores import launched

KEY = "order:00000000"
RUNS = 5
"""Linux reports the time of a backend that has ended in steps of 10 ms, which is too coarse for one short command."""


def get(kv: BenchCluster) -> Turn:
    return repeated(RUNS, kv.command, "get", KEY, "--keyspace", kv.loaded)


def psql_get(pg: BenchPostgres) -> Turn:
    return repeated(RUNS, pg.psql, f"select value from {pg.loaded} where key = '{KEY}'")


def script(kv: BenchCluster) -> Turn:
    program = f"from shardkv import Client; Client('{kv.address}', keyspace='{kv.loaded}').get('{KEY}')"
    return repeated(RUNS, kv.python, program)


def redis_script(rd: BenchRedis) -> Turn:
    assert rd.loaded_redis
    return repeated(RUNS, rd.python, f"from redis import Redis; Redis.from_url('{rd.servers.address}').get('{KEY}')")


def count(kv: BenchCluster) -> Turn:
    return repeated(RUNS, kv.command, "count", "--keyspace", kv.loaded)


def psql_count(pg: BenchPostgres) -> Turn:
    return repeated(RUNS, pg.psql, f"select count(*) from {pg.loaded}")


def scan(kv: BenchCluster, options: tuple[str, ...] = (), **variables: str) -> Turn:
    return Turn(partial(kv.command, "scan", "--keyspace", kv.loaded, *options, **variables))


def psql_scan(pg: BenchPostgres, **_: object) -> Turn:
    return Turn(partial(pg.psql, f"\\copy (select * from {pg.loaded} order by key) to stdout"))


def backup_command(kv: BenchCluster, *arguments: str) -> None:
    kv.command("backup", *arguments, "--keyspace", kv.loaded, "--data-dir", kv.servers.directory / "data")


def backup(kv: BenchCluster) -> Turn:
    assert kv.loaded
    return Turn(lambda: backup_command(kv, "create", next(kv.new_names)))


def pg_dump(pg: BenchPostgres) -> Turn:
    return Turn(partial(pg.command, "pg_dump", "-Fc", "-Z1", "-t", pg.loaded, "-f", "pairs.dump"))


def restore(kv: BenchCluster) -> Turn:
    backup_command(kv, "create", "saved")
    options = ("--as", "scratch", "--replace", "--yes")
    return Turn(partial(backup_command, kv, "restore", "saved", *options), kv.scratch, writes=True)


def pg_restore(pg: BenchPostgres) -> Turn:
    pg_dump(pg).run()
    return Turn(partial(pg.command, "pg_restore", "--clean", "pairs.dump"), writes=True)


ROWS = {
    "cli.get": row(f"`shardkv get`, {RUNS} times; `psql`", get, BenchPostgres, psql_get),
    "script.get": row(f"a script with one get, {RUNS} times", script, BenchRedis, redis_script),
    "cli.count": row(f"`shardkv count`, {RUNS} times; `psql`", count, BenchPostgres, psql_count),
    "cli.scan": row("`shardkv scan`; `\\copy`", scan, BenchPostgres, psql_scan),
    "cli.scan.json": row("the same with `--json`", scan, BenchPostgres, psql_scan, options=("--json",)),
    "cli.scan.unbuffered": row(
        "the same with `PYTHONUNBUFFERED`", scan, BenchPostgres, psql_scan, PYTHONUNBUFFERED="1"
    ),
    "backup": row("`backup create`; `pg_dump`", backup, BenchPostgres, pg_dump),
    "restore": row("`backup restore`; `pg_restore`", restore, BenchPostgres, pg_restore),
    "cluster.up": row(
        "`cluster up`; `initdb` and a start",
        lambda _: StartTurn(launched),
        BenchPostgres,
        lambda _: StartTurn(partial(postgres_store, 0)),
    ),
}
