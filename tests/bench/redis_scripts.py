"""`cache.incr` of django-redis, which sends a Lua script: a cluster of three nodes against one redis-server.

    python -m tests.bench.redis_scripts [ROUNDS]

One caller. Both sync each write, and then both sync every second. The two take turns; medians count.
"""

from __future__ import annotations

import sys
import tempfile
import time
from pathlib import Path
from statistics import median

import psutil
from django.conf import settings
from django_redis.cache import RedisCache

from tests.bench.cluster_servers import REDIS, Contender, missing, ours, redis

ROUND_S = 0.5
DURABILITIES = {"always": "always", "interval": "everysec"}
"""Ours and theirs."""


def measure(contender: Contender) -> list[float]:
    """Return the calls per second, and the microseconds of CPU for one in the caller and in the servers."""
    cache = RedisCache(f"redis://{contender.server.host}:{contender.server.port}/0", {})
    cache.set("visits", 0, timeout=None)
    cache.incr("visits")
    servers = list(map(psutil.Process, contender.pids.values()))
    groups = [[psutil.Process()], servers, [child for server in servers for child in server.children()]]

    def cpu_s() -> list[float]:
        return [sum(sum(process.cpu_times()[:2]) for process in group) for group in groups]

    before, started, calls = cpu_s(), time.perf_counter(), 0
    while (seconds := time.perf_counter() - started) < ROUND_S:
        cache.incr("visits")
        calls += 1
    assert cache.get("visits") == calls + 1
    return [calls / seconds, *((now - then) / calls * 1e6 for now, then in zip(cpu_s(), before, strict=True))]


def main(rounds: int = 5) -> None:
    if problem := missing([REDIS]):
        raise SystemExit(problem)
    settings.configure()
    for durability, appendfsync in DURABILITIES.items():
        with (
            tempfile.TemporaryDirectory() as directory,
            ours(Path(directory, "ours"), durability, nodes=3, lua=True) as shardkv,
            redis(Path(directory, "theirs"), appendfsync) as real,
        ):
            runs = [[measure(one) for one in (shardkv, real)] for _ in range(rounds)]
        print(f"durability {durability}: ratio {median(we[0] / they[0] for we, they in runs):.2f}")
        for name, figures in zip(("shardkv", "Redis"), zip(*runs, strict=True), strict=True):
            rate, caller, servers, children = map(median, zip(*figures, strict=True))
            print(
                f"  {name:8}{rate:7,.0f}/s  caller {caller:.0f} us, servers {servers:.0f} us, workers {children:.0f} us"
            )


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
