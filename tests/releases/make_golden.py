"""Makes the golden data of a release: a cluster and an embedded store, both killed. Run it once, with that release:

    PYTHON_OF_THE_RELEASE -I tests/releases/make_golden.py tests/releases/golden/RELEASE.tar.gz NAME_OF_A_NEW_NODE

The archive also has `expected.json`: what that release itself read before it was killed.
"""

import json
import os
import subprocess
import sys
import tarfile
import tempfile
import time
from contextlib import chdir
from itertools import islice
from pathlib import Path

import psutil

from shardkv import Admin, Client
from shardkv_node.engine import Engine

PORT = 7390
CENTURY_S = 100 * 365 * 86_400
KEYS = [*(f"k{number:03}" for number in range(300)), "counter", "lasting", "expired"]
EVENTS = len(KEYS[1:300:50] + KEYS[:300:3] + KEYS[3:300:17])
"""The watched writes: those of the transaction, and of turn 3."""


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
    with db.watch(cursor=cursor) as watch:
        events = [
            [each.key.decode(), each.version, each.kind, (each.value or b"").decode()] for each in islice(watch, count)
        ]
    return sorted(events)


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
        cursors = {name: watched_transaction(db) for name, db in clients.items() if hasattr(db, "watch")}
        for db in clients.values():
            write(db, 3)
        time.sleep(2)  # the key expires, and the nodes save the topology
        watches = {
            name: {"cursor": each, "events": watched(clients[name], each, EVENTS)} for name, each in cursors.items()
        }
        shards = [[shard.id, shard.node, shard.epoch] for shard in admin.shards()]
        return {"rows": {name: read(db) for name, db in clients.items()}, "shards": shards, "watches": watches}


def make(archive, node):
    up = f"-m shardkv cluster up --detach --nodes 1 --routers 1 --shards 2 --data-dir data --port {PORT}"
    subprocess.run([sys.executable, *up.split()], check=True)
    status = subprocess.check_output(
        [sys.executable, "-m", "shardkv", "cluster", "status", "--json", "--data-dir=data"]
    )
    launcher = psutil.Process(json.loads(status)["launcher_pid"])
    try:
        expected = fill_cluster(f"127.0.0.1:{PORT}", node)
    finally:
        for process in (launcher, *launcher.children(recursive=True)):
            process.kill()
    processes = Path("data/run/processes.json")
    processes.write_text(processes.read_text().replace(sys.executable, "python"))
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
