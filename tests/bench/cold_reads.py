"""Gets of rows that are not in the page cache: `python -m tests.bench.cold_reads`.

One node's service runs in a process of its own, once on the real disk, and once on a simulated one that takes a fixed
time for each read, and any number of reads at once. Callers talk to it directly. Each key is read once, and the page
cache is emptied before each step. `--blocking` makes the node wait for the disk on its event loop, for comparison.
"""

import argparse
import asyncio
import json
import multiprocessing
import os
import random
import statistics
import sys
import tempfile
import time
from pathlib import Path

import psutil
import uvloop

from shardkv.limits import DEFAULT_LIMITS
from shardkv.transport.loop import run_program
from shardkv.transport.serving.server import Server
from shardkv.wire.frames import Read, Write, route_of
from shardkv.wire.hello import Identity
from shardkv_node.engine.files.vfs import OsVfs
from shardkv_node.engine.log.syncer import InlineSyncer
from shardkv_node.engine.options import Options
from shardkv_node.engine.rows.columns import PUT
from shardkv_node.engine.store import Store
from shardkv_node.engine.writes.write_request import WriteRequest
from shardkv_node.ownership import Ownership
from shardkv_node.service import NodeService
from shardkv_node.writes.committer import Committer
from tests.worlds.echo_server import Raw

ROUTE = route_of(1, 1)
VALUE_BYTES = 500
KEY_STRIDE = 8
"""Only one row in this many is read, so that each is in a block of its own."""
BATCH_KEYS = 1000
KEPT_S = 0.5
"""How long the simulated page cache keeps a piece."""


def key_of(number):
    return b"%012d" % number


class _SlowDisk(OsVfs):
    """`read_s`: the time of a read; 0: the real disk. `is_blocking`: it cannot tell whether a read would wait."""

    def __init__(self, read_s, is_blocking):
        self.read_s, self.is_blocking = read_s, is_blocking

    def open_read(self, path):
        file = super().open_read(path)
        if self.is_blocking:
            file.no_wait_flag = 0
        return _SlowFile(self, file) if self.read_s and path.endswith(".sst") else file


class _SlowFile:
    def __init__(self, disk, file):
        self._disk, self._file, self._ready_at = disk, file, {}
        self.path, self.size, self.close = file.path, file.size, file.close

    def announce(self, offset, size):
        """Returns the seconds until the piece is in the page cache."""
        now = time.monotonic()
        if self._ready_at.get(offset, 0) + KEPT_S < now:
            self._ready_at[offset] = now + self._disk.read_s
        return self._ready_at[offset] - now

    def is_absent(self, offset, size):
        return False

    def pread_cached(self, offset, size):
        is_missing = self.announce(offset, size) > 0
        return None if is_missing and not self._disk.is_blocking else self.pread(offset, size)

    def pread(self, offset, size):
        if (seconds := self.announce(offset, size)) > 0:
            time.sleep(seconds)
        return self._file.pread(offset, size)


def load(directory, rows):
    options = Options(workers=0, durability="os", memtable_bytes_max=16 << 20)
    store = Store.open(directory, options, post=lambda work: work(), syncer=InlineSyncer())
    tablet = store.tablets.create(b"bench")
    for first in range(0, rows, 1000):
        numbers = range(first, first + 1000)
        write = WriteRequest(tablet, [*map(key_of, numbers)], PUT, [os.urandom(VALUE_BYTES) for _ in numbers])
        store.writer.apply_group(store.writer.log_group([write]))
    store.freezer.freeze()
    store.close()


def serve(directory, disk, ports):
    async def main(stop):
        loop = asyncio.get_running_loop()
        store = Store.open(directory, Options(scrub_bytes_per_s=0), post=loop.call_soon_threadsafe, vfs=disk)
        ownership = Ownership("node")
        ownership.serve(1, 1, store.tablets.labelled(b"bench")[0])
        service = NodeService(store, ownership, Committer(store, on_fatal=print), DEFAULT_LIMITS)
        server = Server(service, me=lambda: Identity("node", "node"))
        ports.put(await server.listen("127.0.0.1", 0))
        await stop.wait()
        await server.drain(grace_s=0)
        store.close()
        return 0

    run_program(main)


class Caller(Raw):
    async def get(self, keys):
        self.send(Read(1, 0, 0, None, keys, [ROUTE] * len(keys)))
        values = (await self.reply()).values
        assert len(values) == len(keys) and all(values)


class Steps:
    """The measurements on one running node."""

    def __init__(self, port, pid, directory, rows, seconds, is_real):
        self._port, self._node, self._seconds = port, psutil.Process(pid), seconds
        self._tables = [*Path(directory).rglob("*.sst")] if is_real else []
        self._keys = [*map(key_of, range(0, rows, KEY_STRIDE))]
        self._unread = []

    async def _caller(self):
        caller = Caller(self._port)
        await caller.connect()
        return caller

    def _empty_page_cache(self):
        for path in self._tables:
            with path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        self._unread = random.sample(self._keys, len(self._keys))

    async def _read_cold(self, callers, count):
        """Return keys per second, and the node's CPU time for each in microseconds."""
        callers = [await self._caller() for _ in range(callers)]
        self._empty_page_cache()
        started, cpu_s = time.monotonic(), sum(self._node.cpu_times()[:2])

        async def read(caller):
            while len(self._unread) >= count and time.monotonic() < started + self._seconds:
                await caller.get([self._unread.pop() for _ in range(count)])

        await asyncio.gather(*map(read, callers))
        keys = len(self._keys) - len(self._unread)
        return round(keys / (time.monotonic() - started)), round((sum(self._node.cpu_times()[:2]) - cpu_s) / keys * 1e6)

    async def run(self):
        hot = await self._caller()
        hot.send(Write(1, 0, 0, None, None, 0, PUT, [b"hot"], [b"1"], [ROUTE]))
        await hot.reply()
        for first in range(0, len(self._keys), 128 * 100):  # loads the indexes, as on a node that has run for a while
            await hot.get([key[:-1] + b"1" for key in self._keys[first : first + 128 * 100 : 128]])
        figures = {}
        figures["one caller, keys/s"], figures["one caller, CPU us/key"] = await self._read_cold(1, 1)
        figures["32 callers, keys/s"], figures["32 callers, CPU us/key"] = await self._read_cold(32, 1)
        batches, waits = asyncio.ensure_future(self._read_cold(2, BATCH_KEYS)), []
        await asyncio.sleep(0.05)
        while not (batches.done() and waits):
            started = time.monotonic()
            await hot.get([b"hot"])
            waits.append((time.monotonic() - started) * 1000)
            await asyncio.sleep(0.001)
        figures["two callers of batches, keys/s"], figures["batches, CPU us/key"] = batches.result()
        figures["a get from memory beside them, median ms"] = round(statistics.median(waits), 1)
        figures["the same, 99th percentile"] = round(sorted(waits)[len(waits) * 99 // 100], 1)
        return figures


def measure(directory, disk, rows, seconds):
    context = multiprocessing.get_context("spawn")
    ports = context.Queue()
    node = context.Process(target=serve, args=(directory, disk, ports))
    node.start()
    try:
        return uvloop.run(Steps(ports.get(timeout=60), node.pid, directory, rows, seconds, not disk.read_s).run())
    finally:
        node.terminate()
        node.join()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=600_000, help="default: %(default)s")
    parser.add_argument("--read-ms", type=float, default=1.0, help="of the simulated disk; default: %(default)s")
    parser.add_argument("--seconds", type=float, default=3.0, help="of each step; default: %(default)s")
    parser.add_argument("--blocking", action="store_true", help="also measure a node that waits on its event loop")
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    results = {}
    with tempfile.TemporaryDirectory(prefix="shardkv-cold-") as directory:
        print(f"Loading {arguments.rows:,} rows ...", file=sys.stderr)
        load(directory, arguments.rows)
        for name, read_s in (("real", 0), (f"{arguments.read_ms:g} ms", arguments.read_ms / 1000)):
            for is_blocking in (False, True) if arguments.blocking else (False,):
                label = f"{name}, blocking" if is_blocking else name
                print(f"Disk: {label} ...", file=sys.stderr)
                results[label] = measure(directory, _SlowDisk(read_s, is_blocking), arguments.rows, arguments.seconds)
    if arguments.json:
        print(json.dumps(results, indent=2))
        return
    print(f"{'disk':42}", *(f"{label:>15}" for label in results))
    for row in next(iter(results.values())):
        print(f"{row:42}", *(f"{figures[row]:>15,}" for figures in results.values()))


if __name__ == "__main__":
    main()
