"""Makes the golden data of a release: a cluster and an embedded store, both killed. Run it once, with that release:

    PYTHON_OF_THE_RELEASE -I tests/releases/make_golden.py tests/releases/golden/RELEASE.tar.gz NAME_OF_A_NEW_NODE

The archive also has `expected.json`: what that release itself read before it was killed. From 0.4.0 on, the keyspace
`layers` has a table, a queue and the values of Celery and Django, and `backups` has what the keyspace `lost` has lost.
From 0.5.0 on, two keyspaces have a maximum size, and the queue `reports` has a unique job and a schedule.
From 0.6.0 on, the bounds of the keyspace `future` await their data, and the settings say how shards grow.
From 0.7.0 on, the keyspace `loaded` comes from a bulk load, and a range of it was dropped.
From 0.8.0 on, reads use leases, and a second cluster in `standby` has the rows of `backups`.
From 0.9.0 on, the primaries are gathered, and `layers` has a log.
From 0.10.0 on, it also has a named log, whose first entries are trimmed.
From 0.12.0 on, the keyspace `repartitioned` was a hash, and the keyspace `removed` was dropped.

Formats whose data expires or is large, and encrypted backups, have their golden copies beside their own tests.
Each release also needs `make_pickles.py`.
"""

import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
import threading
import time
from contextlib import chdir, contextmanager
from dataclasses import dataclass
from datetime import date
from itertools import islice
from pathlib import Path

import psutil

from shardkv import Admin, Client
from shardkv_node.engine import Engine

PORT = int(os.environ.get("PORT", "7390"))
CENTURY_S = 100 * 365 * 86_400
KEYS = [*(f"k{number:03}" for number in range(300)), "counter", "lasting", "expired"]
EVENTS = len(KEYS[1:300:50] + KEYS[:300:3] + KEYS[3:300:17])
"""The watched writes: those of the transaction, and of turn 3."""
HAS_LAYERS = hasattr(Client, "table")
HAS_SIZES = hasattr(Admin, "set_size")
HAS_GROWTH = hasattr(Admin, "hot_keys")
GROWTH = {"split_node_parts": 48, "merge_bytes_fixed": True}
HAS_DROPS = hasattr(Admin, "drop_range")
DROPPED = "k1"
HAS_STANDBY = hasattr(Admin, "create_standby")
HAS_LOGS = hasattr(Client, "append")
LOG, LOG_ENTRIES = "log:{shop}:", [b"opened", b"sold"]
HAS_NAMED_LOGS = hasattr(Client, "log")
NAMED_LOG = "room:{1}"
HAS_REPARTITION = hasattr(Admin, "set_partition")
MAX_BYTES = 1 << 20
CACHED = {"number": 7, "pickled": {"day": date(2027, 1, 31)}}
PAYLOADS = [{"to": "ann"}, "text", b"large" * 20_000]
"""In the order of their priorities. The last one has a key of its own."""
LOST_ROWS = {b"in the backup": b"1", b"in the changes": b"2"}


@dataclass
class Order:
    customer: str
    number: int
    placed: date
    invoice: str | None


ORDERS = [Order("ann", -1, date(2027, 2, 1), None), Order("bob", 300, date(2027, 1, 31), "R-17")]


def write(db, turn):
    db.put_many({key: f"{key} of turn {turn}" for key in KEYS[:300:turn]})
    for key in KEYS[turn:300:17]:
        db.delete(key)
    db.incr("counter", turn)


def read(db):
    found = (
        db.get_many(KEYS, with_version=True) if isinstance(db, Client) else {key: db.get_versioned(key) for key in KEYS}
    )
    return {key: [each[0].decode(), each[1]] for key, each in found.items() if each}


def watched_transaction(db):
    """Leave the hidden rows of a watch and of a transaction across shards. Returns a cursor from before it."""
    with db.watch(prefix="k", keep=7 * 86_400) as watch:
        db.transact(lambda tx: tx.put_many(dict.fromkeys(KEYS[1:300:50], "of a transaction")))
        return watch.cursor


def watched(db, cursor, count):
    """Return that many events after the cursor, sorted by key and version."""
    with db.watch(prefix="k", cursor=cursor) as watch:
        events = [
            [each.key.decode(), each.version, each.kind, (each.value or b"").decode()] for each in islice(watch, count)
        ]
    return sorted(events)


def orders_in(db):
    from shardkv import Table

    indexes = {"indexes": {"by_day": "placed"}, "unique": {"invoice": "invoice"}}
    return db.table(Table("orders", Order, key=("customer", "number"), **indexes))


def adapters_of(address):
    """Return Django's cache and a Celery app, both on the keyspace `layers`."""
    from celery import Celery

    from shardkv.contrib.celery import register
    from shardkv.contrib.django import ShardKVCache

    register()
    url = f"shardkv://{address}/layers"
    app = Celery(broker=url, backend=url, set_as_current=False)
    app.conf.result_expires = None
    return ShardKVCache(url, {"TIMEOUT": None}), app


def fill_layers(admin, address):
    from kombu import Exchange, Queue

    from shardkv.contrib.celery.chords import ChordProgress

    admin.create_keyspace("layers", shards=1)
    with Client(address, keyspace="layers", timeout=60) as db:
        orders_in(db).put_many(ORDERS)
        mail = db.queue("mail")
        mail.put("dead")
        mail.take().fail("refused", retry=False)
        mail.put("delayed", delay=CENTURY_S / 2)
        for rank, payload in enumerate(PAYLOADS):
            mail.put(payload, priority=9 - rank)
        chord = ChordProgress(db, "celery-chord-", "group", ttl=None)
        chord.set_size(2)
        chord.record("first", 0, b"outcome")
    cache, app = adapters_of(address)
    cache.set_many(CACHED)
    app.backend.store_result("finished", [1, 2], "SUCCESS")
    app.send_task("add", (2, 3), queue=Queue("sums", Exchange("math", "topic"), "sum.#"), routing_key="sum.small")


def fill_sizes_and_reports(admin, address):
    """Return the id of the unique job."""
    from shardkv import Periodic

    for name, options in {"limited": {"when_full": "refuse"}, "cache": {"cache": True}}.items():
        admin.create_keyspace(name, shards=1, max_bytes=MAX_BYTES, **options)
        with Client(address, keyspace=name, timeout=60) as db:
            db.put("large", bytes(MAX_BYTES // 4))
    with Client(address, keyspace="layers", timeout=60) as db:
        db.queue("reports").put_periodic(Periodic("cleanup", "due", every=1))
        return db.queue("reports").put("unique", unique="january", delay=CENTURY_S / 2)


def fill_named_log(address):
    """Return the positions of its entries, including the two trimmed ones."""
    with Client(address, keyspace="layers", timeout=60) as db:
        log = db.log(NAMED_LOG)
        positions = [log.append(entry) for entry in (b"trimmed", b"trimmed too", *LOG_ENTRIES)]
        log.trim(positions[1])
        return positions


def load_and_drop(admin):
    from shardkv_node.bulk import bulk_load

    Path("rows.csv").write_text("key,value\n" + "".join(f"{key},loaded\n" for key in KEYS))
    bulk_load(admin, "rows.csv", "loaded", shards=2)
    admin.wait_ready()
    assert admin.wait_job(admin.drop_range("loaded", prefix=DROPPED).id).state == "done"


def repartition_and_remove(admin, address):
    """Return a client of the keyspace whose kind has changed."""
    admin.create_keyspace("removed", shards=1)
    admin.drop_keyspace("removed")
    admin.create_keyspace("repartitioned", shards=2)
    db = Client(address, keyspace="repartitioned", timeout=60)
    write(db, 1)
    db.put("lasting", "1", ttl=CENTURY_S)
    assert admin.wait_job(admin.set_partition("repartitioned", "range").id).state == "done"
    return db


def lose_followed_keyspace(admin, address):
    """Leave stored changes, and an accepted loss of the rows that they have."""
    admin.create_keyspace("lost", shards=1, replicas=1)
    if (shard := admin.shards("lost")[0]).node != "node-3":
        admin.wait_job(admin.move_shard(shard.id, "node-3").id)
    stop, is_following = threading.Event(), threading.Event()
    options = {"keyspaces": ["lost"], "stop": stop, "on_progress": lambda each: each.stored_ms and is_following.set()}
    follower = threading.Thread(target=admin.follow_backup, args=["backups"], kwargs=options, daemon=True)
    first, second = LOST_ROWS.items()
    with Client(address, keyspace="lost", timeout=60) as db:
        db.put(*first)
        follower.start()
        assert is_following.wait(60)
        db.put(*second)
    stop.set()
    follower.join()
    records = json.loads(Path("data/run/processes.json").read_text())["processes"]
    node = psutil.Process(next(record["pid"] for record in records if record["name"] == "node-3"))
    node.suspend()  # so that it is not restarted before its directory is gone
    shutil.rmtree("data/node-3")
    node.kill()
    assert admin.recover(["node-3"])
    admin.wait_ready()


def fill_cluster(address, node):
    with Admin(address, timeout=60) as admin:
        admin.create_keyspace("ordered", partition="range", split_at=["k100", "k200"])
        clients = {name: Client(address, keyspace=name, timeout=60) for name in ("default", "ordered")}
        for db in clients.values():
            write(db, 1)
            db.put("lasting", "1", ttl=CENTURY_S)
            db.put("expired", "1", ttl=0.5)
        admin.wait_joined(admin.add_node(node, rebalance=False).node)
        admin.wait_job(admin.split_shard(1).id)
        admin.wait_job(admin.move_shard(2, node).id)
        admin.wait_job(admin.merge_shards(3, 4).id)
        if hasattr(admin, "set_replicas"):
            admin.wait_joined(admin.add_node("node-3", rebalance=False).node)
            admin.wait_job(admin.set_replicas("ordered", 3).id)
        if HAS_LAYERS:
            admin.set_cluster_replicas(3)
            admin.change_settings(auto_balance=False, balance_after_ms=12_345)
            admin.wait_ready()
            fill_layers(admin, address)
            lose_followed_keyspace(admin, address)
        if HAS_GROWTH:
            admin.change_settings(**GROWTH)
            admin.create_keyspace("future", partition="range", split_at=["2100"], replicas=1)
        if HAS_DROPS:
            admin.change_settings(replace_on_same_host=False)
            load_and_drop(admin)
        if HAS_STANDBY:
            admin.change_settings(read_leases=True, refill_bytes_fixed=True)
        if HAS_LOGS:
            admin.change_settings(gather_primaries=True)
            with Client(address, keyspace="layers", timeout=60) as db:
                for entry in LOG_ENTRIES:
                    db.append(LOG, entry)
        positions = fill_named_log(address) if HAS_NAMED_LOGS else None
        unique_job = fill_sizes_and_reports(admin, address) if HAS_SIZES else None
        if HAS_REPARTITION:
            clients["repartitioned"] = repartition_and_remove(admin, address)
        cursors = {name: watched_transaction(db) for name, db in clients.items() if hasattr(db, "watch")}
        for db in clients.values():
            write(db, 3)
        time.sleep(2)  # the key expires, and the nodes save the topology
        watches = {
            name: {"cursor": each, "events": watched(clients[name], each, EVENTS)} for name, each in cursors.items()
        }
        shards = [[shard.id, shard.node, shard.epoch] for shard in admin.shards()]
        rows = {name: read(db) for name, db in clients.items()}
        return {"rows": rows, "shards": shards, "watches": watches, "unique_job": unique_job, "positions": positions}


def fill_standby(address):
    stop = threading.Event()
    with Admin(address, timeout=60) as admin:
        admin.create_standby("../backups")
        admin.run_standby("../backups", stop=stop, on_progress=lambda each: each.stored_ms and stop.set())
        assert admin.status().site.taken_ms
    time.sleep(2)  # the node saves the topology


@contextmanager
def killed_cluster(port, options=""):
    """Start a cluster in `data`, yield its address, and kill it."""
    up = f"-m shardkv cluster up --detach --nodes 1 --routers 1 --shards 2 --data-dir data --port {port} {options}"
    subprocess.run([sys.executable, *up.split()], check=True)
    status = subprocess.check_output(
        [sys.executable, "-m", "shardkv", "cluster", "status", "--json", "--data-dir=data"]
    )
    launcher = psutil.Process(json.loads(status)["launcher_pid"])
    try:
        yield f"127.0.0.1:{port}"
    finally:
        for process in (launcher, *launcher.children(recursive=True)):
            process.kill()
    processes = Path("data/run/processes.json")
    processes.write_text(processes.read_text().replace(sys.executable, "python"))


def make(archive, node):
    if HAS_LAYERS:
        Path("zone.toml").write_text('[cluster]\nzone = "east"\n')
    with killed_cluster(PORT, "--config zone.toml" if HAS_LAYERS else "") as address:
        expected = fill_cluster(address, node)
    if HAS_STANDBY:
        os.mkdir("standby")
        with chdir("standby"), killed_cluster(PORT + 1) as address:
            fill_standby(address)
    with Engine.open("embedded", workers=0) as store:  # archived while it is open
        write(store, 1)
        store.flush()
        write(store, 3)
        Path("expected.json").write_text(json.dumps({**expected, "embedded": read(store)}))
        with tarfile.open(archive, "w:gz") as tar:
            tar.add(".", filter=lambda entry: None if entry.name.endswith(("/logs", "/secret")) else entry)


if __name__ == "__main__":
    target = os.path.abspath(sys.argv[1])
    with tempfile.TemporaryDirectory() as directory, chdir(directory):
        make(target, sys.argv[2])
