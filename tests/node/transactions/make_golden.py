"""Makes the golden copy of an unfinished commit: `python -m tests.node.transactions.make_golden ARCHIVE`.

It is the data directory of a cluster that was killed just after the commit point. Never make an existing one again.
"""

import os
import sys
import tarfile
import tempfile
import threading
from contextlib import closing, suppress
from pathlib import Path

import psutil

from shardkv import Admin, ShardKVError
from shardkv_node.runtime import failpoints
from tests.worlds.cluster import ClusterWorld
from tests.worlds.waiting import until

CENTURY_S = 100 * 365 * 86_400
BEFORE = {b"m-counter": b"41", b"m-deleted": b"old", b"m-read": b"same", b"r-found": b"same"}
AFTER = BEFORE | {b"a-home": b"new", b"m-counter": b"42", b"m-deleted": None, b"m-expiring": b"new"}


def _change(tx):
    tx.get("m-read"), tx.count(prefix="r-")
    tx.put("a-home", "new"), tx.add("m-counter"), tx.delete("m-deleted"), tx.put("m-expiring", "new", ttl=CENTURY_S)


def _commit(db):
    with suppress(ShardKVError):
        db.transact(_change)


def make(archive, directory):
    os.environ[failpoints.VARIABLE] = "home.committed:STOP"
    with closing(ClusterWorld(directory, "--nodes", "1", "--routers", "1", "--shards", "1")) as world:
        world.start()
        with Admin(world.address) as admin, world.client(keyspace="bank") as db:
            admin.create_keyspace("bank", partition="range", split_at=["m"])
            db.put_many(BEFORE)
            db.expire("m-counter", CENTURY_S)
            threading.Thread(target=_commit, args=[db], daemon=True).start()
            node = psutil.Process(world.pid("node-1"))
            until(lambda: node.status() == psutil.STATUS_STOPPED)
            workers = node.children(recursive=True)
            world.kill("launcher", *world.records())
            for worker in workers:
                with suppress(psutil.NoSuchProcess):
                    worker.kill()
            with tarfile.open(archive, "w:gz") as tar:
                tar.add(world.data_dir, "data", filter=_without_leftovers)


def _without_leftovers(entry):
    entry.uname = entry.gname = ""
    return None if entry.name.endswith(("/logs", "/secret", "/run", "/ballast")) else entry


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        make(sys.argv[1], Path(temporary))
