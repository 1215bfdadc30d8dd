"""The callers of one store in `ycsb` and `replica_calls`: processes with the store's usual blocking client.

    python -m tests.bench.ycsb_callers KIND ADDRESS RECORDS CALLERS

It loads the records, and then runs a turn for each line of its input.
"""

import json
import multiprocessing
import sys
import time
from contextlib import suppress
from random import Random

from shardkv import Client
from tests.bench.ycsb_workloads import VALUE_BYTES, key_of, operations, random_value

LOAD_ROWS = 1000
WARM_UP_CALLS = 40
"""A client of shardkv learns the routes with its first calls."""


class YcsbStore:
    """`scan` returns the values or rows that it finds."""

    def read_and_update(self, key, value):
        found = self.read(key)
        self.update(key, value)
        return found

    def insert(self, key, value):
        self.update(key, value)

    def audit(self, *accounts):
        self.transact(lambda read, _: [int(read(key)) for key in accounts])

    def transfer(self, source, target):
        def move(read, update):
            source_balance, target_balance = int(read(source)), int(read(target))
            update(source, b"%d" % (source_balance - 1))
            update(target, b"%d" % (target_balance + 1))

        self.transact(move)

    def prepare(self):
        """Run before the load."""

    def finish_load(self):
        """Run after the load."""

    def finish_turn(self):
        """Write out what the store would not write by itself once it is idle."""


class ShardkvStore(YcsbStore):
    def __init__(self, address, keyspace):
        self._db = Client(address, keyspace=keyspace, timeout=120)
        self.read, self.load = self._db.get, self._db.put_many

    def update(self, key, value):
        self._db.put(key, value)

    def scan(self, key, rows):
        return list(self._db.scan(key, limit=rows))

    def transact(self, function):
        self._db.transact(lambda tx: function(tx.get, tx.put))


class RedisStore(YcsbStore):
    """Redis has no order of keys, so a sorted set lists them."""

    def __init__(self, address):
        import redis

        self._db = redis.Redis.from_url(address, socket_timeout=120)
        self.read = self._db.get

    def load(self, rows):
        with self._db.pipeline(transaction=False) as pipeline:
            pipeline.mset(rows)
            pipeline.zadd("keys", dict.fromkeys(rows, 0))
            pipeline.execute()

    def insert(self, key, value):
        self.load({key: value})

    def update(self, key, value):
        self._db.set(key, value)

    def scan(self, key, rows):
        return self._db.mget(self._db.zrangebylex("keys", b"[" + key, b"+", start=0, num=rows))


class PostgresStore(YcsbStore):
    """Prepared statements with binary parameters. Outside `transact`, they have the default isolation level."""

    def __init__(self, address):
        import psycopg

        self._cursor = psycopg.connect(address, autocommit=True, prepare_threshold=0).cursor(binary=True)
        self._cursor.execute("SET default_transaction_isolation = 'read committed'")
        self._cursor.connection.isolation_level = psycopg.IsolationLevel.SERIALIZABLE
        self._conflicts = psycopg.errors.SerializationFailure, psycopg.errors.DeadlockDetected

    def prepare(self):
        self._cursor.execute("CREATE TABLE records (key bytea PRIMARY KEY, value bytea)")

    def load(self, rows):
        with self._cursor.copy("COPY records FROM STDIN (FORMAT binary)") as copy:
            for row in rows.items():
                copy.write_row(row)

    def finish_load(self):
        self._cursor.execute("VACUUM ANALYZE records")
        self.finish_turn()

    def finish_turn(self):
        self._cursor.execute("CHECKPOINT")

    def read(self, key):
        return self._cursor.execute("SELECT value FROM records WHERE key = %s", [key]).fetchone()[0]

    def insert(self, key, value):
        self._cursor.execute("INSERT INTO records VALUES (%s, %s)", [key, value])

    def update(self, key, value):
        self._cursor.execute("UPDATE records SET value = %s WHERE key = %s", [value, key])

    def scan(self, key, rows):
        query = "SELECT key, value FROM records WHERE key >= %s ORDER BY key LIMIT %s"
        return self._cursor.execute(query, [key, rows]).fetchall()

    def transact(self, function):
        while True:
            with suppress(*self._conflicts), self._cursor.connection.transaction():
                return function(self.read, self.update)


def connect(kind, address):
    peers = {"Redis": RedisStore, "PostgreSQL": PostgresStore}
    return peers[kind](address) if kind in peers else ShardkvStore(address, keyspace=kind)


def load(kind, address, records):
    store, chance = connect(kind, address), Random(0)
    store.prepare()
    for first in range(0, records, LOAD_ROWS):
        store.load({key_of(record): random_value(chance) for record in range(first, min(first + LOAD_ROWS, records))})
    store.finish_load()


def run_turns(pipe, kind, address, records, caller):
    """Run each turn that arrives, and report its end. All stores get the same operations."""
    store, chance, new_records = connect(kind, address), Random(caller), [(caller + 1) << 40]
    for _ in range(WARM_UP_CALLS):
        store.read(key_of(0))
        time.sleep(0.002)
    pipe.send(None)
    while turn := pipe.recv():
        planned = operations(turn["workload"], turn["operations"], records, new_records, chance)
        for name, *arguments in planned:
            found = getattr(store, name)(*arguments)
            if name == "scan":
                assert 0 < len(found) <= arguments[1]
            elif name.startswith("read"):
                assert len(found) == VALUE_BYTES
        pipe.send(None)


def main(kind, address, records, callers):
    # The load has its own process, so that the callers inherit no connections or threads.
    forks = multiprocessing.get_context("fork")
    loader = forks.Process(target=load, args=(kind, address, records))
    loader.start()
    loader.join()
    if loader.exitcode:
        sys.exit(f"The load of {kind} failed.")
    pipes = []
    for caller in range(callers):
        ours, theirs = forks.Pipe()
        forks.Process(target=run_turns, args=(theirs, kind, address, records, caller), daemon=True).start()
        theirs.close()
        pipes.append(ours)
        ours.recv()  # one after another, since many logins at once would leave some without connections to the nodes
    store = connect(kind, address)
    print("ready", flush=True)
    for turn in map(json.loads, sys.stdin):
        active = pipes[: turn["callers"]]
        for pipe in active:
            pipe.send(turn)
        wait_for(active)
        if turn["writes_out"]:
            store.finish_turn()
        print("done", flush=True)


def wait_for(pipes):
    for pipe in pipes:
        pipe.recv()


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], *map(int, sys.argv[3:]))
