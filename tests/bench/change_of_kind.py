"""Changes the kind of a replicated keyspace and back, under writes, and checks every call.

Three nodes have three replicas. Five callers increment, append, overwrite, transfer and read. The CPU time includes
their calls.

python -m tests.bench.change_of_kind --size 5G
"""

import argparse
import random
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import batched, count
from pathlib import Path
from typing import NamedTuple

import psutil
from xxhash import xxh3_64

from shardkv import Admin
from shardkv.base.units import parse_size, size_text
from tests.worlds.cluster import cluster_world

KEYSPACE = "changed"
VALUE_BYTES = 1000
ACCOUNTS = [f"{letter}:account" for letter in "aglrz"]
PAUSE_S = 0.005
"""Between the calls of each caller."""


class Change(NamedTuple):
    partition: str
    seconds: float
    shards: int
    calls: int
    longest_write_s: float
    longest_read_s: float

    def __str__(self):
        return (
            f"to {self.partition}: {self.seconds:.1f} s, {self.shards} shards, {self.calls:,} calls; the longest write "
            f"took {self.longest_write_s:.2f} s, and the longest read {self.longest_read_s:.2f} s"
        )


class Callers:
    """Each method is one call, and checks its result. With the default timeout, any error ends the run."""

    def __init__(self, rows):
        self._rows = rows
        self.acknowledged = Counter()
        self.overwritten = {}
        self.longest_s = Counter()
        self.is_stopped = threading.Event()

    def increment(self, db, number):
        assert db.incr("counter") == number + 1, "an increment was lost or doubled"

    def append(self, db, number):
        db.log("entries").append(b"%d" % number)

    def overwrite(self, db, number):
        """Among the loaded rows, so on both sides of the copy's frontier."""
        keys = [key_of(random.randrange(self._rows)) + b"!" for _ in range(20)]
        db.put_many(dict.fromkeys(keys[1:], b"%d" % number))
        gone = next(iter(self.overwritten), keys[0])
        self.overwritten |= dict.fromkeys(keys[1:], b"%d" % number)
        assert db.delete(gone) == (self.overwritten.pop(gone, None) is not None), "a put or a delete was lost"

    def transfer(self, db, number):
        def move(tx, payer, payee):
            tx.put(payer, b"%d" % (int(tx.get(payer) or 0) - 1))
            tx.put(payee, b"%d" % (int(tx.get(payee) or 0) + 1))
            tx.add("transfers")

        db.transact(move, *random.sample(ACCOUNTS, 2))

    def read(self, db, number):
        least = self.acknowledged["increment"]
        assert int(db.get("counter") or 0) >= least, "a read is stale"
        key = key_of(random.randrange(self._rows))
        assert next(iter(db.scan(key, limit=5)))[0] == key, "a scan has missed a row"

    def run(self, world, name):
        with world.client(keyspace=KEYSPACE) as db:
            for number in count():
                started = time.monotonic()
                getattr(self, name)(db, number)
                self.longest_s[name] = max(self.longest_s[name], time.monotonic() - started)
                self.acknowledged[name] += 1
                if self.is_stopped.wait(PAUSE_S):
                    return

    def check(self, db):
        assert int(db.get("counter")) == self.acknowledged["increment"]
        assert int(db.get("transfers")) == self.acknowledged["transfer"]
        assert sum(int(db.get(account) or 0) for account in ACCOUNTS) == 0
        entries = [int(value) for _, value in db.scan(prefix="log.1:{entries}:entry:")]
        assert entries == [*range(self.acknowledged["append"])]


def key_of(number):
    return b"row:%010d" % number


def nodes_cpu_s(world):
    nodes = [psutil.Process(world.pid(name)) for name in world.records() if name.startswith("node-")]
    total_s = 0.0
    for process in (each for node in nodes for each in (node, *node.children())):
        with suppress(psutil.NoSuchProcess):  # a worker that has exited counts among the children's times
            total_s += sum(process.cpu_times()[:4])
    return total_s


def survey(db):
    """Return a digest of the loaded rows with their versions, and the other rows among them."""
    digest, others = xxh3_64(), {}
    for key, value, version in db.scan(prefix="row:", with_version=True):
        if key.endswith(b"!"):
            others[key] = value
        else:
            digest.update(b"%s%s%d" % (key, value, version))
    return digest.hexdigest(), others


def change_under_writes(directory, size_bytes, replicas=3, report=print):
    """Return both changes. Raises AssertionError, or the error of a call."""
    rows = size_bytes // VALUE_BYTES
    callers, changes = Callers(rows), []
    with (
        cluster_world(directory, "--nodes", "3") as world,
        Admin(world.address, timeout=60) as admin,
        ThreadPoolExecutor() as pool,
    ):
        admin.create_keyspace(KEYSPACE, partition="hash", replicas=replicas)
        with world.client(keyspace=KEYSPACE, timeout=120) as db:
            for numbers in batched(range(rows), 2000, strict=False):  # half of each value compresses
                db.put_many({key_of(each): random.randbytes(VALUE_BYTES // 2).hex().encode() for each in numbers})
            loaded, _ = survey(db)
            report(f"loaded {size_text(size_bytes)}")
            names = ["increment", "append", "overwrite", "transfer", "read"]
            running = [pool.submit(callers.run, world, name) for name in names]
            try:
                for partition in "range", "hash":
                    started, calls = time.monotonic(), callers.acknowledged.total()
                    callers.longest_s.clear()
                    cpu_s = nodes_cpu_s(world)
                    job = admin.wait_job(admin.set_partition(KEYSPACE, partition).id, timeout=86_400)
                    report(f"the nodes and their workers used {nodes_cpu_s(world) - cpu_s:.0f} s of CPU")
                    assert job.state == "done", job.problem
                    seconds, before = time.monotonic() - started, callers.acknowledged.copy()
                    while any(callers.acknowledged[name] < before[name] + 2 for name in names):
                        for each in running:
                            assert not each.done(), each.exception()
                        time.sleep(PAUSE_S)
                    calls, longest_s = callers.acknowledged.total() - calls, callers.longest_s.copy()
                    read_s = longest_s.pop("read")
                    changes.append(Change(partition, seconds, len(job.done), calls, max(longest_s.values()), read_s))
                    report(changes[-1])
            finally:
                callers.is_stopped.set()
            for each in running:
                each.result()
            callers.check(db)
            assert survey(db) == (loaded, callers.overwritten), "the rows differ"
        for line in (line for log in (world.data_dir / "logs").glob("node*.log") for line in log.open()):
            if " switch_" in line or " repartition_" in line:
                report(line.rstrip())
    return changes


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--size", type=parse_size, default="300M", help="of the loaded values (default: 300M)")
    parser.add_argument("--replicas", type=int, default=3)
    parser.add_argument("--dir", help="where to put the cluster; it needs three times the size for each replica")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=arguments.dir) as directory:
        change_under_writes(Path(directory), arguments.size, arguments.replicas, lambda line: print(line, flush=True))
    print("holds: no call was lost, doubled or failed")


if __name__ == "__main__":
    main()
