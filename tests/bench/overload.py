"""Overloads a replicated cluster with values of 16 MiB, large batches, small writes, reads and scans.

    python -m tests.bench.overload [--seconds 600]

It fails if a node restarts, takes a shard over, raises its store term or exceeds its memory, if a kind of call makes no
progress, or if the replicas differ afterward.
"""

import argparse
import asyncio
import random
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from shardkv import AsyncClient
from shardkv.errors import DeadlineExceeded, OutcomeUnknown, UnavailableError
from shardkv.limits import MIB
from tests.bench.replica_worlds import KEYS, TIMEOUT_S, VALUE, cluster, node_pids, replication_status
from tests.worlds.memory import status_bytes

MEMORY_BYTES_MAX = 1536 * MIB
"""Of a node: its limits on requests, replies, queued writes, memtables and pending batches add up to less."""
REPORT_INTERVAL_S = 30
LARGE = random.randbytes(16 * MIB)


async def scan(db):
    async for _ in db.scan(prefix="user:"):
        pass


WORKS = {
    "large put": (6, lambda db: db.put(f"large:{random.randrange(24)}", LARGE)),
    "large get": (2, lambda db: db.get(f"large:{random.randrange(24)}")),
    "put_many": (8, lambda db: db.put_many(dict.fromkeys(KEYS, VALUE))),
    "incr": (500, lambda db: db.incr(f"counter:{random.randrange(100)}")),
    "get": (100, lambda db: db.get(random.choice(KEYS))),
    "scan": (2, scan),
}
"""The number of callers, and their call. Each kind has a direct and a routed client with that many."""


async def work(address, kind, direct, end, counts):
    async def call_until_end():
        while time.monotonic() < end:
            try:
                await call(db)
                counts[kind] += 1
            except (UnavailableError, DeadlineExceeded, OutcomeUnknown) as error:
                counts[f"{kind}: {error.code}"] += 1

    callers, call = WORKS[kind]
    async with AsyncClient(address, timeout=30, direct=direct) as db:
        await asyncio.gather(*(call_until_end() for _ in range(callers)))


async def overload(world, seconds):
    counts, started, pids = Counter(), time.monotonic(), node_pids(world).values()

    async def both_clients(kind):
        await asyncio.gather(
            *(work(world.address, kind, direct, started + seconds, counts) for direct in (True, False))
        )

    # A loop fills each socket buffer once per turn, so large values would crawl in one with a thousand other callers.
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(len(WORKS)))
    working = asyncio.gather(*(asyncio.to_thread(asyncio.run, both_clients(kind)) for kind in WORKS))
    while not working.done():
        before = counts.copy()
        await asyncio.wait([working], timeout=REPORT_INTERVAL_S)
        made = counts.copy() - before
        memory = [status_bytes(pid, "VmRSS") // MIB for pid in pids]
        print(f"{time.monotonic() - started:4.0f} s  nodes {memory} MiB  {dict(made)}", flush=True)
        assert working.done() or made.keys() >= WORKS.keys(), "a kind of call made no progress"
    await working
    return counts


def totals(world):
    statuses = [replication_status(world, node) for node in node_pids(world)]
    sums = {name: sum(each[name] for each in statuses) for name in ("takeovers", "isr_shrinks", "snapshots")}
    return {**sums, "term": max(each["term"] for each in statuses)}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=600)
    seconds = parser.parse_args().seconds
    with cluster() as (world, admin), world.client(timeout=TIMEOUT_S) as db:
        pids, before = node_pids(world), totals(world)
        counts = asyncio.run(overload(world, seconds))
        assert node_pids(world) == pids, world.logs()
        after, peak = totals(world), max(status_bytes(pid, "VmHWM") for pid in pids.values())
        print(f"{dict(counts)}\nbefore {before}\nafter  {after}\nat most {peak // MIB} MiB in a node", flush=True)
        admin.wait_ready(timeout=TIMEOUT_S)
        increments = sum(int(value) for _, value in db.scan(prefix="counter:"))
        assert 0 <= increments - counts["incr"] <= counts["incr: outcome_unknown"]
        assert {shard.state for shard in admin.verify()} == {"equal"}
        assert (after["takeovers"], after["term"]) == (before["takeovers"], before["term"]), world.logs()
        assert peak < MEMORY_BYTES_MAX


if __name__ == "__main__":
    main()
