"""Backup and restore, compared with `cp`: `python -m tests.bench.backup [MEGABYTES...]`.

Three nodes with the default configuration get random values of 1,000 bytes. Times include the start of the command.
"""

import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import psutil

from tests.worlds.cluster import cluster_world, shardkv


def put(db, numbers):
    for first in range(0, len(numbers), 2000):
        db.put_many({f"key-{number:09}": os.urandom(1000) for number in numbers[first : first + 2000]})


def timed(command):
    """Return seconds, peak memory in MB, and the output."""
    started, peak = time.monotonic(), 0
    with psutil.Popen(command, stdout=subprocess.PIPE) as process:
        while process.poll() is None:
            with suppress(psutil.Error):
                peak = max(peak, process.memory_info().rss)
            time.sleep(0.01)
        assert process.returncode == 0
        return time.monotonic() - started, peak / 1e6, process.stdout.read()


def slowest_put_ms(db, work):
    slowest = 0
    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(work)
        while not running.done():
            started = time.monotonic()
            db.put(f"probe-{random.randrange(100)}", "x")
            slowest = max(slowest, time.monotonic() - started)
            time.sleep(0.002)
        return 1000 * slowest, running.result()


def measure(directory, megabytes):
    location, keys = directory / "backups", range(megabytes * 1000)
    with cluster_world(directory, "--nodes", "3") as world, world.client(timeout=120) as db:

        def backup(verb, *options):
            return timed(shardkv("backup", verb, str(location), "--json", "--router", world.address, *options))

        def report(name, seconds, memory, _):
            print(f"  {name}: {seconds:.2f} s, {copy_s / seconds:.2f} of the speed of cp, {memory:.0f} MB of memory")

        put(db, keys)
        os.sync()
        first = backup("create")
        copy_s = timed(["sh", "-c", 'cp -r "$0" "$0.cp" && find "$0.cp" -exec sync {} +', str(location)])[0]
        shutil.rmtree(f"{location}.cp")
        print(f"{megabytes} MB; cp and fsync: {copy_s:.2f} s")
        report("backup right after loading", *first)
        put(db, random.sample(keys, len(keys) // 100))
        second = json.loads(backup("create")[2])
        print(f"  after overwriting 1%: copied {second['copied_bytes'] / second['bytes']:.1%}")
        shutil.rmtree(location)
        slowest_ms, full = slowest_put_ms(db, lambda: backup("create"))
        report("backup beside a writer", *full)
        print(f"  cut: {json.loads(full[2])['pause_ms']} ms; slowest put: {slowest_ms:.0f} ms")
        report("restore", *backup("restore", "--as", "copy"))


if __name__ == "__main__":
    for size in map(int, sys.argv[1:] or (100, 1000)):
        with tempfile.TemporaryDirectory() as temporary:
            measure(Path(temporary), size)
