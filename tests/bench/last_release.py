"""Uncached reads and the pauses of compactions, against version 0.2.0 with its compiled merge.

python -m tests.bench.last_release [reads] [tail]
"""

import json
import random
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

from shardkv import Admin, Client
from tests.bench.footprint import first_put_s
from tests.bench.replica_worlds import TIMEOUT_S, scratch, show
from tests.bench.report import LESS, RATE
from tests.worlds.ports import free_port
from tests.worlds.releases import THIRD, release

KEYS = [b"user:%011d" % number for number in range(200_000)]
SMALL_CACHE = '[engine]\nblock_cache_bytes = "1M"\ndurability = "os"\n'
TURNS, TURN_S, TAIL_TURNS = 15, 0.2, 5


def _record(number):
    rng = random.Random(number)
    tags = rng.choices(["admin", "trial", "paid", "mobile", "beta"], k=rng.randrange(5))
    return json.dumps(
        {"id": number, "name": rng.randbytes(rng.randrange(4, 12)).hex(), "tags": tags, "at": rng.random()}
    )


@contextmanager
def _compacted_cluster(python):
    with scratch() as directory:
        port = free_port()
        (directory / "small.toml").write_text(SMALL_CACHE)
        command = [python, "-m", "shardkv", "cluster", "up", "--config=small.toml", f"--port={port}"]
        with subprocess.Popen(command, cwd=directory, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as launcher:
            try:
                first_put_s(port, time.perf_counter())
                address = f"127.0.0.1:{port}"
                with Client(address, timeout=TIMEOUT_S) as db, Admin(address, timeout=TIMEOUT_S) as admin:
                    db.batch_put(KEYS, [_record(number) for number in range(len(KEYS))])
                    admin.compact()
                    yield db
            finally:
                launcher.terminate()


def _keys_per_s(db):
    start, count = time.perf_counter(), 0
    while time.perf_counter() < start + TURN_S:
        count += len(db.get_many(random.sample(KEYS, 100)))
    return count / (time.perf_counter() - start)


def reads(old):
    """Today's client against both clusters, whose rows do not fit into their caches."""
    with _compacted_cluster(sys.executable) as ours, _compacted_cluster(old) as theirs:
        turns = [(_keys_per_s(ours), _keys_per_s(theirs)) for _ in range(1 + TURNS)]
    show("uncached get_many of 100 JSON rows, keys per second", RATE, 2, *zip(*turns[1:], strict=True))


def tail(old):
    program = Path(__file__).with_name("compacting_tail.py")
    with scratch() as directory:
        commands = [[python, "-I", program, directory / name] for python, name in ((sys.executable, "a"), (old, "b"))]
        turns = [[float(subprocess.check_output(command)) for command in commands] for _ in range(TAIL_TURNS)]
    show("p99 while compacting at 25,000 calls a second, ms", LESS, 0.5, *zip(*turns, strict=True))


if __name__ == "__main__":
    last = release(THIRD)
    if not any(last.source.rglob("_merger*.so")):
        subprocess.run([last.python, "hatch_build.py"], cwd=last.source, check=True)
    for part in sys.argv[1:] or ("reads", "tail"):
        {"reads": reads, "tail": tail}[part](last.python)
