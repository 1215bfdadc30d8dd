"""The stores that are compared, each with its client, its command, and the data that rows share."""

import itertools
import os
import subprocess
import sys
from contextlib import ExitStack
from functools import cached_property
from pathlib import Path

import redis
lazy import psycopg

from shardkv import Client
from tests.bench.interfaces.orders import COLUMNS, KEY, TABLE, Orders, batches
from tests.bench.postgres import postgres_store, programs
from tests.bench.replica_worlds import TIMEOUT_S
from tests.bench.stores import SETTLE_TIMEOUT_S, BenchStore, launched, redis_store
from tests.worlds.cpu import family_wants_cpu
from tests.worlds.waiting import until

IDLE_SHARE = 0.1
"""The share of a core below which the servers have no background work."""
SAMPLE_S = 0.25
LOAD_BATCH_ROWS = 2000
WARMING_CALLS = 40
"""A client asks for the routes after 20 calls."""


class ComparedStore(ExitStack):
    name: str
    servers = BenchStore("", [], Path())

    def __init__(self, orders: Orders) -> None:
        super().__init__()
        self.orders = orders
        self.new_names = (f"new-{number}" for number in itertools.count())
        unusual = ("PYTHONUNBUFFERED", "PYTHONDONTWRITEBYTECODE")
        self.environment = {name: value for name, value in os.environ.items() if name not in unusual}

    def run(self, *command: object, **variables: str) -> None:
        """Run a program, with its output in a file."""
        with open("output", "wb") as output:
            options = {"env": self.environment | variables, "stdout": output, "stderr": subprocess.PIPE, "text": True}
            done = subprocess.run(list(map(str, command)), stdin=subprocess.DEVNULL, check=False, **options)
        assert done.returncode == 0, f"{command} failed: {done.stderr}"

    def python(self, program: str) -> None:
        self.run(sys.executable, "-c", program)

    def wait_idle(self, *, after_writes: bool) -> None:
        """Wait until no server runs, such as a backend of PostgreSQL that outlives its `psql`."""

        def is_idle() -> bool:
            is_quiet = not after_writes or self.servers.core_share(SAMPLE_S) < IDLE_SHARE
            return is_quiet and not any(map(family_wants_cpu, self.servers.pids))

        until(is_idle, timeout_s=SETTLE_TIMEOUT_S, what=f"an idle {self.name}")

    def idle_share(self) -> float:
        """Return the share of a core that the idle servers use. It grows with the shards."""
        self.wait_idle(after_writes=True)
        return min(self.servers.core_share(SAMPLE_S) for _ in range(2))


class BenchCluster(ComparedStore):
    name = "shardkv"

    def __init__(self, orders: Orders) -> None:
        super().__init__(orders)
        self.servers = self.enter_context(launched())
        self.address = self.servers.address.removeprefix("shardkv://")
        self.environment["SHARDKV_ROUTER"] = self.address

    def command(self, *arguments: object, **variables: str) -> None:
        self.run(Path(sys.executable).with_name("shardkv"), *arguments, **variables)

    def client(self, keyspace: str, **options: object) -> Client:
        """Return a client that knows the routes."""
        db = self.enter_context(Client(self.address, keyspace=keyspace, timeout=TIMEOUT_S, **options))
        for _ in range(WARMING_CALLS):
            db.get_many([f"missing:{number}" for number in range(100)])
        return db

    def scratch(self) -> str:
        """Empty the keyspace for rows that write, and return its name."""
        admin = self.servers.admin
        if any(keyspace.name == "scratch" for keyspace in admin.keyspaces()):
            admin.drop_keyspace("scratch")
        admin.create_keyspace("scratch")
        return "scratch"

    def fill(self, db: Client) -> None:
        for batch in batches(self.orders.pairs, LOAD_BATCH_ROWS):
            db.put_many(batch)

    @cached_property
    def loaded(self) -> str:
        """The name of a keyspace that has the orders as keys and values, in files. The Redis port serves it."""
        self.command("import", self.orders.file("parquet"), "--key", KEY, "--bulk", "--replace", "--yes")
        return "default"

    @cached_property
    def table(self):
        """The table of orders in the keyspace `tables`, in files."""
        self.servers.admin.create_keyspace("tables")
        table = self.client("tables").table(TABLE)
        table.load(self.orders.records)
        self.servers.settle()
        return table

    @cached_property
    def loaded_redis(self) -> redis.Redis:
        url = f"redis://{self.address}"
        assert self.loaded
        return self.enter_context(redis.Redis.from_url(url, socket_timeout=TIMEOUT_S))


class BenchPostgres(ComparedStore):
    name = "PostgreSQL"

    def __init__(self, orders: Orders) -> None:
        super().__init__(orders)
        self.servers = self.enter_context(postgres_store(0))
        with psycopg.connect(self.servers.address, autocommit=True) as connection:
            connection.execute("create database orders template template0 encoding utf8 locale 'C'")  # as shardkv sorts
            connection.execute("alter database orders set default_transaction_isolation = 'read committed'")
        self.address = f"{self.servers.address} dbname=orders"
        self.connection = self.enter_context(psycopg.connect(self.address, autocommit=True))
        self.execute = self.connection.execute

    def command(self, program: str, *arguments: object) -> None:
        self.run(programs() / program, "-d", self.address, *arguments)

    def psql(self, statement: str) -> None:
        """Run Debian's `psql`, as its users do."""
        self.run("psql", "-d", self.address, "-XAtq", "-v", "ON_ERROR_STOP=1", "-c", statement)

    def fetch(self, query: str, *arguments: object, **options: object) -> list:
        return self.connection.cursor(**options).execute(query, arguments or None, prepare=True).fetchall()

    def new_pairs_table(self, name: str, pairs: dict[str, str]) -> str:
        self.execute(f"drop table if exists {name}; create table {name} (key text primary key, value text)")
        with self.connection.cursor().copy(f"copy {name} from stdin") as copy:
            for pair in pairs.items():
                copy.write_row(pair)
        self.execute(f"vacuum analyze {name}")
        return name

    def new_orders_table(self, name: str, *, indexes: bool) -> None:
        self.execute(f"drop table if exists {name}; create table {name} ({COLUMNS})")
        if indexes:
            self.execute(f"create index on {name} (state, placed, id); create index on {name} (customer, id)")

    @cached_property
    def loaded(self) -> str:
        """The name of a table that has the orders as keys and values."""
        return self.new_pairs_table("pairs", self.orders.pairs)

    @cached_property
    def table(self) -> str:
        """The name of a table that has the orders in columns, with the indexes of `TABLE`."""
        self.new_orders_table("orders", indexes=True)
        self.psql(f"\\copy orders from {self.orders.file('csv')} csv header")
        self.execute("vacuum analyze orders")
        return "orders"


class BenchRedis(ComparedStore):
    name = "Redis"

    def __init__(self, orders: Orders) -> None:
        assert redis.utils.HIREDIS_AVAILABLE, "Redis would be slower than it can be. Install hiredis."
        super().__init__(orders)
        self.servers = self.enter_context(redis_store())
        self.scratch = self.enter_context(redis.Redis.from_url(self.servers.address, db=1))
        self.scratch.config_set("auto-aof-rewrite-percentage", 0)

    @cached_property
    def loaded_redis(self) -> redis.Redis:
        """A client of a database that has only the orders."""
        db = self.enter_context(redis.Redis.from_url(self.servers.address))
        for batch in batches(self.orders.pairs, LOAD_BATCH_ROWS):
            db.mset(batch)
        return db


class BenchDuckDB(ComparedStore):
    name = "DuckDB"

    def execute(self, statement: str) -> None:
        """Run a statement in a new process, as a command would."""
        self.python(f"import duckdb; duckdb.connect('duck.db').execute({statement!r})")


STORES = {store.name: store for store in (BenchCluster, BenchPostgres, BenchRedis, BenchDuckDB)}
