"""CPU time of `export --snapshot` as JSON lines and as Parquet, on 3 and on 12 nodes.

The rows are JSON objects with five fields, in compacted tables of a hash keyspace with 24 shards and one copy. The
command runs in this process, so its imports are not counted. Neither is what the servers use while they are idle.
"""

import json
import random
import tempfile
import time
from itertools import count
from pathlib import Path
from statistics import median

import psutil

from shardkv import Admin
from shardkv.cli.main import main as command
from tests.bench.figures import table
from tests.worlds.cluster import cluster_world

WAYS = {
    "JSON lines": [],
    "Parquet, exact": ["--format", "parquet"],
    "Parquet, typed": ["--format", "parquet", "--schema", "_key:string,id:int,kind:string,x:float,ok:bool,text:string"],
}
MEGABYTES = 50
ROW_BYTES = 100
NODES = (3, 12)
BATCH_ROWS = 5000
IDLE_S = 2


def load(db, wanted_bytes, row_bytes):
    """Return the bytes of keys and values."""
    rng, size = random.Random(1), 0
    for first in range(0, wanted_bytes // row_bytes, BATCH_ROWS):
        rows = {}
        for id in range(first, first + BATCH_ROWS):
            text = rng.randbytes((row_bytes - 80) // 2).hex()
            rows[f"event:{id:09}"] = json.dumps({"id": id, "kind": "view", "x": id % 999 / 4, "ok": True, "text": text})
        db.put_many(rows)
        size += sum(map(len, rows)) + sum(map(len, rows.values()))
    return size


def cpu_of(world, work, *arguments):
    """Return the seconds on the clock, and the CPU seconds of this process, the routers and the nodes."""
    groups = [
        [psutil.Process(world.pid(name)) for name in world.records() if role in name] for role in ("router", "node")
    ]

    def clocks():
        servers = [sum(sum(each.cpu_times()[:2]) for each in group) for group in groups]
        return time.monotonic(), time.process_time(), *servers

    before = clocks()
    assert not work(*arguments)
    return [after - first for after, first in zip(clocks(), before, strict=True)]


def measure(effort, folder, nodes, wanted_bytes):
    rows = []
    with cluster_world(folder, "--nodes", str(nodes), "--shards", "24") as world:
        with world.client(timeout=120) as db, Admin(world.address, timeout=120) as admin:
            gigabytes = load(db, wanted_bytes, ROW_BYTES) / 1e9
            admin.compact()
        export = ["export", "--snapshot", "--router", world.address, "--timeout", "120"]
        assert not command([*export, "--format", "parquet", "--prefix", "event:000000", str(folder / "warm")])
        numbers = count()

        def turn(words):
            idle_s, *idle = cpu_of(world, time.sleep, IDLE_S)
            wall_s, *used = cpu_of(world, command, [*export, *words, str(folder / f"export-{next(numbers)}")])
            return [(busy - rest * wall_s / idle_s) / gigabytes for busy, rest in zip(used, idle, strict=True)]

        for name, turns in zip(WAYS, effort.turns(turn, [*WAYS.values()]), strict=True):
            rows.append([f"{name}, {nodes} nodes", *(str(round(median(costs))) for costs in zip(*turns, strict=True))])
    return rows


def formats(effort):
    wanted_bytes, rows = effort.scaled(MEGABYTES * 10**6), []
    for nodes in NODES:
        with tempfile.TemporaryDirectory() as temporary:
            rows.extend(measure(effort, Path(temporary), nodes, wanted_bytes))
    yield f"""CPU seconds per GB for one `export --snapshot` of {wanted_bytes / 1e6:g} MB,
        without start-up and idle time. The rows have {ROW_BYTES} bytes and five fields, in one copy."""
    yield table(["format", "command", "router", "nodes"], rows)
