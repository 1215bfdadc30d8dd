"""How cost grows with rows, shards, nodes, clients, value sizes and keyspaces: one series each, so that bends show.

    python -m tests.bench.growth [--quick] [--only rows shards ...] [--json]

Every series runs on a cluster of its own, with the default client, and prints one line for each size. A column that
should be level as the size grows, and is not, is a bend. `--quick` takes smaller sizes, and two minutes in all.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import platform
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from shardkv import Admin, AsyncClient, Client
from shardkv.limits import KIB, MIB
from shardkv.loadgen.load import Server
from tests.bench.cluster_servers import FLUSH_AFTER_S, Contender
from tests.worlds.cluster import ClusterWorld, cluster_world

Line = dict[str, float]
"""A size and what was measured at it, by column."""

LOAD_ROWS = 50_000
"""Rows of one `put_many` of a load."""
PROBE_S = 2.0
"""For how long single gets are timed, at least."""
PROBE = """
import select, sys, time
from shardkv import Client
took = []
with Client(sys.argv[1], timeout=60) as db:
    db.get("k0")
    print("ready", flush=True)
    while not select.select([sys.stdin], [], [], 0.001)[0]:
        before = time.perf_counter()
        db.get("k%d" % (len(took) % 1000))
        took.append(time.perf_counter() - before)
print(*took)
"""
"""Another client, in a process of its own, that sends a get every millisecond until it is told to stop."""


def ms_of(times: int, call: Callable[..., object], *arguments: object) -> float:
    """Median milliseconds of a call, made so many times."""
    took = []
    for _ in range(times):
        began = time.perf_counter()
        call(*arguments)
        took.append((time.perf_counter() - began) * 1e3)
    return statistics.median(took)


def _scan(db: Client[bytes], start: str, limit: int) -> None:
    for _ in db.scan(start, limit=limit):
        pass


def _each(call: Callable[..., object], keys: list[str], *more: object) -> None:
    for key in keys:
        call(key, *more)


def load(db: Client[bytes], rows: int, value: bytes = b"v" * 100, first: int = 0) -> float:
    """Store that many rows; returns rows a second."""
    began = time.perf_counter()
    for start in range(first, first + rows, LOAD_ROWS):
        db.put_many({f"k{number}": value for number in range(start, min(start + LOAD_ROWS, first + rows))})
    return rows / (time.perf_counter() - began)


def settle(world: ClusterWorld) -> None:
    """Wait until the nodes have flushed and compacted what was loaded, which would take time from everybody."""
    pids = {name: record["pid"] for name, record in world.records().items() if record["role"] == "node"}
    time.sleep(FLUSH_AFTER_S)
    Contender(Server(protocol="shardkv", host="127.0.0.1", port=world.port), pids).settle()


def beside(world: ClusterWorld, heavy: Callable[[], object]) -> tuple[float, float]:
    """p50 and p99, in ms, of another client's gets while `heavy` runs, again and again for PROBE_S."""
    command = [sys.executable, "-c", PROBE, world.address]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as probe:
        assert probe.stdout is not None
        probe.stdout.readline()
        end = time.perf_counter() + PROBE_S
        while time.perf_counter() < end:
            heavy()
        took = [float(each) * 1e3 for each in probe.communicate("stop\n")[0].split()]
    return statistics.median(took), statistics.quantiles(took, n=100)[98]


def rows(quick: bool) -> Iterator[Line]:
    """Others' gets while all rows are counted, or scanned, and the speed of loading."""
    with _cluster() as world, world.client(timeout=120) as db:
        stored = 0
        for size in (100_000, 500_000) if quick else (100_000, 1_000_000, 10_000_000):
            rate = load(db, size - stored, first=stored)
            stored = size
            settle(world)
            alone = beside(world, lambda: time.sleep(0.1))
            counting = beside(world, db.count)
            scanning = beside(world, lambda: _scan(db, "", 200_000))
            yield {
                "rows": size,
                "loaded/s": rate,
                "count ms": ms_of(1, db.count),
                "get p50 ms": alone[0],
                "p99": alone[1],
                "beside count p50": counting[0],
                "count p99": counting[1],
                "beside scan p50": scanning[0],
                "scan p99": scanning[1],
            }


def shards(quick: bool) -> Iterator[Line]:
    """Small calls on keyspaces of 10,000 rows in more and more shards, by hash and by range."""
    with _cluster() as world:
        for count in (16, 256, 1024) if quick else (1, 16, 64, 256, 1024):
            found: Line = {"shards": count}
            for partition in ("hash", "range"):
                cuts = [f"k{number:05}" for number in range(0, 10_000, -(-10_000 // count))][1:]
                with Admin(world.address) as admin:
                    name = f"{partition}-{count}"
                    if partition == "range":
                        admin.create_keyspace(name, partition="range", split_at=cuts)
                    else:
                        admin.create_keyspace(name, shards=count)
                with world.client(keyspace=name, timeout=30) as db:
                    db.put_many({f"k{number:05}": b"v" * 100 for number in range(10_000)})
                    for number in range(5):
                        _scan(db, f"k{number * 1000:05}", 10)
                    keys = [f"k{number:05}" for number in range(0, 10_000, 100)]
                    found[f"{partition} scan(10) ms"] = ms_of(30, _scan, db, "k05000", 10)
                    found["get_many(100) ms"] = ms_of(30, db.get_many, keys)
                    found["get ms"] = ms_of(100, db.get, "k05000")
            yield found


def nodes(quick: bool) -> Iterator[Line]:
    """The same small calls on more and more nodes."""
    for count in (1, 3, 6) if quick else (1, 3, 6, 12):
        with _cluster("--nodes", str(count)) as world, world.client(timeout=30) as db:
            rate = load(db, 100_000)
            keys = [f"k{number}" for number in range(100)]
            yield {
                "nodes": count,
                "loaded/s": rate,
                "get ms": ms_of(200, db.get, "k1"),
                "get_many(100) ms": ms_of(50, db.get_many, keys),
                "scan(10) ms": ms_of(50, _scan, db, "k5", 10),
            }


def clients(quick: bool) -> Iterator[Line]:
    """Gets of many clients, each with a connection of its own, one get after the other."""
    with _cluster() as world:
        with world.client() as db:
            load(db, 1_000)
        for count in (1, 16, 256) if quick else (1, 16, 256, 1_000, 4_000):
            took = asyncio.run(_many_clients(world.address, count, PROBE_S))
            yield {
                "clients": count,
                "gets/s": len(took) / PROBE_S,
                "p50 ms": statistics.median(took) * 1e3,
                "p99": statistics.quantiles(took, n=100)[98] * 1e3,
            }


async def _many_clients(address: str, count: int, seconds: float) -> list[float]:
    """Seconds of each get."""
    took: list[float] = []
    dbs = [AsyncClient(address, timeout=30) for _ in range(count)]
    await asyncio.gather(*(db.get("k1") for db in dbs))
    end = time.perf_counter() + seconds

    async def work(db: AsyncClient[bytes]) -> None:
        while (before := time.perf_counter()) < end:
            await db.get("k1")
            took.append(time.perf_counter() - before)

    await asyncio.gather(*map(work, dbs))
    await asyncio.gather(*(db.close() for db in dbs))
    return took


def values(quick: bool) -> Iterator[Line]:
    """MB/s of writing and reading values one by one and many at once."""
    total = (64 if quick else 256) * MIB
    with _cluster() as world, world.client(timeout=60) as db:
        for size in (
            (4 * KIB, 256 * KIB, 2 * MIB, 8 * MIB) if quick else [KIB << (2 * step) for step in range(1, 7)] + [8 * MIB]
        ):
            value, count = os.urandom(size), max(4, min(total // size, 2_000))
            names = [f"v{number}" for number in range(count)]
            megabytes = size * count / 1e6
            yield {
                "value KiB": size // KIB,
                "put MB/s": megabytes * 1e3 / ms_of(1, _each, db.put, names, value),
                "put_many": megabytes * 1e3 / ms_of(1, db.put_many, dict.fromkeys(names, value)),
                "get": megabytes * 1e3 / ms_of(1, _each, db.get, names),
                "get_many": megabytes * 1e3 / ms_of(1, db.get_many, names),
            }


def keyspaces(quick: bool) -> Iterator[Line]:
    """Making, listing and dropping a keyspace beside more and more others."""
    with _cluster() as world, Admin(world.address) as admin:
        there = 1
        for count in (1, 50, 150) if quick else (1, 100, 400, 1_000):
            while there < count:
                admin.create_keyspace(f"other-{there}")
                there += 1
            yield {
                "keyspaces": count,
                "create ms": statistics.median(
                    ms_of(1, admin.create_keyspace, f"new-{count}-{number}") for number in range(5)
                ),
                "list ms": ms_of(5, admin.keyspaces),
                "drop ms": statistics.median(
                    ms_of(1, admin.drop_keyspace, f"new-{count}-{number}") for number in range(5)
                ),
            }


SERIES: dict[str, Callable[[bool], Iterator[Line]]] = {
    "rows": rows,
    "shards": shards,
    "nodes": nodes,
    "clients": clients,
    "values": values,
    "keyspaces": keyspaces,
}


@contextmanager
def _cluster(*options: str) -> Iterator[ClusterWorld]:
    with (
        tempfile.TemporaryDirectory(prefix="shardkv-growth-") as directory,
        cluster_world(Path(directory), *options) as world,
    ):
        yield world


def _show(name: str, lines: Iterator[Line]) -> None:
    """Print a table, each line as soon as it is measured."""
    for number, line in enumerate(lines):
        widths = [max(8, len(column)) for column in line]
        if not number:
            print(f"\n{name}: {SERIES[name].__doc__}")
            print("  ".join(f"{column:>{width}}" for column, width in zip(line, widths, strict=True)))
        cells = [f"{cell:,.0f}" if cell >= 1_000 or cell == int(cell) else f"{cell:.3g}" for cell in line.values()]
        print("  ".join(f"{cell:>{width}}" for cell, width in zip(cells, widths, strict=True)), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--only", nargs="+", choices=SERIES, default=list(SERIES), metavar="SERIES")
    parser.add_argument("--json", action="store_true", help="one line of JSON for each line of a table")
    options = parser.parse_args()
    if not options.json:
        print(f"{os.cpu_count()} cores, {platform.machine()}, CPython {platform.python_version()}")
    for name in options.only:
        lines = SERIES[name](options.quick)
        if not options.json:
            _show(name, lines)
            continue
        for line in lines:
            print(json.dumps({"series": name, **line}), flush=True)


if __name__ == "__main__":
    main()
