"""Rows for the commands that import and export files."""

from functools import partial

from tests.bench.interfaces.orders import COLUMNS, FEW, KEY, TABLE, Orders
from tests.bench.interfaces.stores import BenchCluster, BenchDuckDB, BenchPostgres
from tests.bench.interfaces.turns import Row, Turn, row

BULK = ("--bulk", "--replace", "--yes")


def import_file(kv: BenchCluster, form: str, orders: Orders | None = None, options: tuple[str, ...] = ()) -> Turn:
    name = (orders or kv.orders).file(form)
    command = partial(kv.command, "import", name, "--key", KEY, "--keyspace", "scratch", *options)
    return Turn(command, kv.scratch, writes=True)


def duck_import(duck: BenchDuckDB, form: str, orders: Orders | None = None, **_: object) -> Turn:
    name = (orders or duck.orders).file(form)
    return Turn(partial(duck.execute, f"create or replace table t ({COLUMNS}); insert into t from '{name}'"))


def copy_in(pg: BenchPostgres, orders: Orders | None = None, *, indexes: bool = False, **_: object) -> Turn:
    """Load CSV, also where shardkv loads Parquet, which PostgreSQL cannot read."""
    copy = partial(pg.psql, f"\\copy scratch from {(orders or pg.orders).file('csv')} csv header")
    return Turn(copy, partial(pg.new_orders_table, "scratch", indexes=indexes), writes=True)


def import_export(kv: BenchCluster) -> Turn:
    kv.command("export", "dump.jsonl", "--keyspace", kv.loaded)
    return Turn(partial(kv.command, "import", "dump.jsonl", "--keyspace", "scratch"), kv.scratch, writes=True)


def copy_in_pairs(pg: BenchPostgres) -> Turn:
    pg.psql(f"\\copy {pg.loaded} to dump.txt")
    copy = partial(pg.psql, "\\copy scratch from dump.txt")
    return Turn(copy, partial(pg.new_pairs_table, "scratch", {}), writes=True)


def export(kv: BenchCluster, form: str) -> Turn:
    keyspace = kv.loaded
    return Turn(lambda: kv.command("export", next(kv.new_names), "--format", form, "--keyspace", keyspace))


def copy_out_pairs(pg: BenchPostgres, **_: object) -> Turn:
    return Turn(partial(pg.psql, f"\\copy (select row_to_json(t) from {pg.loaded} t order by key) to out.txt"))


def duck_export(duck: BenchDuckDB, form: str) -> Turn:
    pairs = f"select id as key, to_json(t)::text as value from '{duck.orders.file('csv')}' t"
    duck.execute(f"create or replace table pairs as {pairs}")
    return Turn(partial(duck.execute, f"copy (from pairs order by key) to 'out.{form}'"))


def table_import(kv: BenchCluster, form: str, orders: Orders | None = None) -> Turn:
    def prepare() -> None:
        with kv.client(kv.scratch()) as db:
            db.table(TABLE).migrate()

    name = (orders or kv.orders).file(form)
    return Turn(partial(kv.command, "table", "import", "orders", name, "--keyspace", "scratch"), prepare, writes=True)


def table_export(kv: BenchCluster, form: str) -> Turn:
    assert kv.table
    return Turn(partial(kv.command, "table", "export", "orders", f"out.{form}", "--keyspace", "tables"))


def copy_out_table(pg: BenchPostgres, form: str) -> Turn:
    as_csv = f"\\copy (select * from {pg.table} order by id) to out.txt csv"
    as_json = f"\\copy (select to_json(t) from {pg.table} t) to out.txt"
    return Turn(partial(pg.psql, as_csv if form == "csv" else as_json))


def import_row(title: str, **options: object) -> Row:
    return row(f"`import` of {title}", import_file, BenchDuckDB, duck_import, **options)


def bulk_row(title: str, **options: object) -> Row:
    return row(f"`import --bulk` of {title}; `\\copy`", import_file, BenchPostgres, copy_in, options=BULK, **options)


def table_import_row(title: str, **options: object) -> Row:
    theirs = partial(copy_in, indexes=True)
    return row(f"`table import` of {title}; `\\copy`", table_import, BenchPostgres, theirs, **options)


def table_export_row(title: str, form: str) -> Row:
    return row(f"`table export` to {title}; `\\copy`", table_export, BenchPostgres, copy_out_table, form=form)


ROWS = {
    "import.csv.small": import_row("100 rows of CSV", form="csv", orders=FEW),
    "import.csv": import_row("CSV", form="csv"),
    "import.jsonl": import_row("JSON lines", form="jsonl"),
    "import.parquet": import_row("Parquet", form="parquet"),
    "import.export": row("`import` of an export; `\\copy`", import_export, BenchPostgres, copy_in_pairs),
    "bulk.csv.small": bulk_row("100 rows of CSV", form="csv", orders=FEW),
    "bulk.csv": bulk_row("CSV", form="csv"),
    "bulk.parquet": bulk_row("Parquet", form="parquet"),
    "export.jsonl": row("`export` to JSON lines; `\\copy`", export, BenchPostgres, copy_out_pairs, form="jsonl"),
    "export.parquet": row("`export` to Parquet", export, BenchDuckDB, duck_export, form="parquet"),
    "table.import.small": table_import_row("100 rows of CSV", form="csv", orders=FEW),
    "table.import.csv": table_import_row("CSV", form="csv"),
    "table.import.parquet": table_import_row("Parquet", form="parquet"),
    "table.export.csv": table_export_row("CSV", "csv"),
    "table.export.jsonl": table_export_row("JSON lines", "jsonl"),
}
