"""What monitoring costs: the memory of an idle cluster with its page, and the CPU of counting requests.

    python -m tests.bench.monitoring [--rounds 60] [--round-s 0.05]

The same processes serve every round, all on one core. A signal switches their counting off and on, in turns.
Prints the CPU per call without counting, and the median of what counting adds: for client, router and nodes together,
and for the servers alone.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import tempfile
import time
from pathlib import Path
from statistics import median

import psutil

from shardkv import AsyncClient
from tests.bench.report import machine
from tests.worlds.web import web_world

SWITCH = """
import signal, time

originals = []

def switch(number, frame):
    from shardkv.transport import open_requests
    originals.append(open_requests.Meter.record)
    counts = number == signal.SIGUSR1
    open_requests.Meter.record = originals[0] if counts else "".format  # takes any arguments, and does nothing
    open_requests.monotonic = time.monotonic if counts else float

signal.signal(signal.SIGUSR1, switch)
signal.signal(signal.SIGUSR2, switch)
"""
KEYS = [f"user:{number:011}" for number in range(64)]
VALUE = bytes(100)


def cpu_us(pids):
    """The CPU time of the main threads, which count. `schedstat` is exact, unlike `stat`."""
    return sum(int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) for pid in pids) / 1e3


def one_round(work, pids, seconds, switch):
    """Microseconds per call: of all processes, and of the servers."""
    for pid in pids:
        os.kill(pid, switch)
    work()
    servers, client, calls, end = cpu_us(pids), time.process_time(), 0, time.monotonic() + seconds
    while time.monotonic() < end:
        calls += len(work())
    client, servers = time.process_time() - client, cpu_us(pids) - servers
    return (servers + client * 1e6) / calls, servers / calls


def compare(name, work, pids, options):
    on, off = [], []
    for number in range(options.rounds):
        for results, switch in [(on, signal.SIGUSR1), (off, signal.SIGUSR2)][:: -1 if number % 2 else 1]:
            results.append(one_round(work, pids, options.round_s, switch))
    added = [median(a[column] / b[column] for a, b in zip(on, off, strict=True)) - 1 for column in (0, 1)]
    print(f"{name:<24}{median(each[0] for each in off):7.1f} us  {added[0]:+.1%}  servers {added[1]:+.1%}", flush=True)


async def together(call, *arguments):
    return await asyncio.gather(*(call(key, *arguments) for key in KEYS))


def measure(world, pids, options, *, direct):
    with asyncio.Runner() as runner, world.client(timeout=30, direct=direct) as db:
        aio = AsyncClient(world.address, timeout=30, direct=direct)
        works = {
            "single put": lambda: [db.put(key, VALUE) for key in KEYS],
            "single get": lambda: [db.get(key) for key in KEYS],
            "pipelined put": lambda: runner.run(together(aio.put, VALUE)),
            "pipelined get": lambda: runner.run(together(aio.get)),
        }
        for name, work in works.items():
            compare(f"{name}, {'direct' if direct else 'routed'}", work, pids, options)
        runner.run(aio.close())


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=60)
    parser.add_argument("--round-s", type=float, default=0.05)
    options = parser.parse_args()
    print(machine())
    os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[-1:])
    with tempfile.TemporaryDirectory() as place:
        Path(place, "sitecustomize.py").write_text(SWITCH)
        os.environ["PYTHONPATH"] = place
        with web_world(Path(place), "--durability", "os") as world:
            for path in ("/", "/overview.json", "/metrics"):
                world.web.get(path)
            web = psutil.Process(world.pid("web"))
            pss = {each: each.memory_full_info().pss / 1e6 for each in [web.parent(), *web.parent().children(True)]}
            print(f"idle with the page: {sum(pss.values()):.0f} MB (PSS), of which the web process has {pss[web]:.0f}")
            pids = [record["pid"] for record in world.records().values() if record["role"] in ("node", "router")]
            for direct in (True, False):
                measure(world, pids, options, direct=direct)


if __name__ == "__main__":
    main()
