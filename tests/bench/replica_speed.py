"""The parts of `replicas.py` that measure calls. Keys have 16 bytes and values 100; contenders take turns."""

import asyncio
import itertools
import json
import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

from shardkv import AsyncClient, Client
from tests.bench.footprint import first_put_s
from tests.bench.replica_worlds import KEYS, TIMEOUT_S, VALUE, cluster, nodes_cpu_s, scratch, show
from tests.bench.report import LESS, RATE, WITHIN
from tests.worlds.etcd import HOST, etcd_world
from tests.worlds.ports import free_port
from tests.worlds.releases import release
from tests.worlds.waiting import until

ROUNDS, ROUND_S = 3, 0.7
TURNS, TURN_S = 11, 0.15
BEFORE_REPLICATION = "6209cf0"
COUNTING = Path(__file__).parents[1] / "worlds" / "counting"
CALLS = {"put": lambda db, key: db.put(key, VALUE), "get": lambda db, key: db.get(key)}


async def calls_per_s(db, call, tasks, seconds):
    async def work():
        while time.monotonic() < started + seconds:
            await call(db, KEYS[next(numbers) % len(KEYS)])

    numbers, started = itertools.count(), time.monotonic()
    await asyncio.gather(*(work() for _ in range(tasks)))
    return next(numbers) / (time.monotonic() - started)


def etcd(scale):
    """Three replicas against three members of etcd, whose client talks to the leader."""
    with cluster() as (world, _), scratch() as directory, etcd_world(directory, 3) as members:
        asyncio.run(_against_etcd(world, members.clients[members.leader()], scale * ROUND_S))


async def _against_etcd(world, port, seconds):
    import aetcd

    async with AsyncClient(world.address, timeout=TIMEOUT_S) as db, aetcd.Client(HOST, port) as peer:
        for client, start in itertools.product((db, peer), range(0, len(KEYS), 100)):
            await asyncio.gather(*(client.put(key, VALUE) for key in KEYS[start : start + 100]))
        for (name, target), tasks in itertools.product({"put": 1.5, "get": 3}.items(), (1, 64)):
            ours, theirs, used = [], [], []
            for _ in range(ROUNDS):
                before = nodes_cpu_s(world)
                ours.append(await calls_per_s(db, CALLS[name], tasks, seconds))
                used.append(1e6 * (nodes_cpu_s(world) - before) / (ours[-1] * seconds))
                theirs.append(await calls_per_s(peer, CALLS[name], tasks, seconds))
            show(f"{name}, {tasks} tasks: calls/s against etcd", RATE, target, ours, theirs)
            show("  CPU of all nodes per call, us", WITHIN, None, used)


def leases(scale):
    """Gets with read leases of 50 ms against three members of etcd, and against gets without leases."""
    with (
        cluster(lease_ms=50) as (leased, _),
        cluster() as (default, _),
        scratch() as directory,
        etcd_world(directory, 3) as members,
    ):
        asyncio.run(_leased_gets(leased, default, members.clients[members.leader()], scale * TURN_S))


async def _leased_gets(leased, default, port, seconds):
    import aetcd

    async with (
        AsyncClient(leased.address, timeout=TIMEOUT_S) as db,
        AsyncClient(default.address, timeout=TIMEOUT_S) as plain,
        aetcd.Client(HOST, port) as peer,
    ):
        for client, start in itertools.product((db, plain, peer), range(0, len(KEYS), 100)):
            await asyncio.gather(*(client.put(key, VALUE) for key in KEYS[start : start + 100]))
        for tasks in (1, 64):
            turns = [
                [await calls_per_s(client, CALLS["get"], tasks, seconds) for client in (db, plain, peer)]
                for _ in range(TURNS)
            ]
            ours, without, theirs = zip(*turns, strict=True)
            show(f"get with leases, {tasks} tasks: calls/s against etcd", RATE, 3, ours, theirs)
            show("  without leases, against etcd", RATE, None, without, theirs)


def put_many(scale):
    """Three replicas against one: four tasks write batches of 1,000 keys."""
    rows = dict.fromkeys(KEYS[:1000], VALUE)

    async def rows_per_s(world):
        async with AsyncClient(world.address, timeout=TIMEOUT_S) as db:
            await db.put_many(rows)
            return len(rows) * await calls_per_s(db, lambda db, _: db.put_many(rows), 4, 2 * scale * ROUND_S)

    with cluster() as (three, _), cluster(replicas=1) as (one, _):
        rounds = [[asyncio.run(rows_per_s(world)) for world in (three, one)] for _ in range(ROUNDS)]
    show("put_many: rows/s with 3 replicas against 1", RATE, 0.35, *zip(*rounds, strict=True))


def single(scale):
    """The node of an unreplicated cluster against the last commit without replication, with the same client."""
    rows, keys = dict.fromkeys(KEYS[:100], VALUE), KEYS[: int(scale * 1000)]
    with ExitStack() as stack:
        programs = (sys.executable, release(BEFORE_REPLICATION).python)
        nodes = [stack.enter_context(_counted_node(python)) for python in programs]
        for name, call in {**CALLS, "put_many": lambda db, _: db.put_many(rows)}.items():
            rounds = [[node.cpu_us(call, keys) for node in nodes] for _ in range(3 * ROUNDS)]
            show(f"one replica, {name}: CPU in us against before", LESS, 1.03, *zip(*rounds, strict=True))
            show("  Python calls", LESS, 1.03, *([node.python_calls(call, keys)] for node in nodes))


class _CountedNode:
    def __init__(self, db, directory):
        records = json.loads((directory / "data/run/processes.json").read_text())["processes"]
        self.db, self.pid = db, next(record["pid"] for record in records if record["role"] == "node")
        self.counts = directory / str(self.pid)

    def _cpu_ns(self):
        return sum(int(path.read_text().split()[0]) for path in Path(f"/proc/{self.pid}/task").glob("*/schedstat"))

    def cpu_us(self, call, keys):
        before = self._cpu_ns()
        for key in keys:
            call(self.db, key)
        return (self._cpu_ns() - before) / 1000 / len(keys)

    def python_calls(self, call, keys):
        self.counts.unlink(missing_ok=True)
        os.kill(self.pid, signal.SIGUSR1)
        for key in keys:
            call(self.db, key)
            time.sleep(0.0002)  # so that no request counts as part of a burst
        os.kill(self.pid, signal.SIGUSR2)
        until(self.counts.exists)
        return sum(json.loads(self.counts.read_text()).values()) / len(keys)


@contextmanager
def _counted_node(python):
    with scratch() as directory:
        port, variables = free_port(), {**os.environ, "PYTHONPATH": str(COUNTING), "CALLS_DIRECTORY": str(directory)}
        command = [python, "-m", "shardkv", "cluster", "up", "--data-dir=data", "--nodes=1", f"--port={port}"]
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        with subprocess.Popen(command, cwd=directory, env=variables, **quiet) as launcher:
            try:
                first_put_s(port, time.perf_counter())
                with Client(f"{HOST}:{port}", timeout=TIMEOUT_S) as db:
                    yield _CountedNode(db, directory)
            finally:
                launcher.terminate()
