"""Bulk writers in a process of their own, so that they do not share an interpreter with the caller that is measured."""

import asyncio
import itertools
import multiprocessing
import os
import time
from contextlib import contextmanager
from functools import partial

from shardkv import AsyncClient
from tests.bench.replica_worlds import TIMEOUT_S

VALUE_BYTES = 500
WAYS = ("tasks", "clients", "router", "redis")
"""How the writers connect: as tasks of one client, as a client each, as clients of the router only, or as Redis
connections that send pipelines."""


async def _connect(address, *, direct):
    db = AsyncClient(address, timeout=TIMEOUT_S, direct=direct)
    for _ in range(50):  # until it has the routes, and connections to the nodes
        await db.get_many([b"%d" % number for number in range(50)])
    return db


async def _redis_writer(address, rows):
    reader, writer = await asyncio.open_connection(*address.split(":"))
    command = b"*3\r\n$3\r\nSET\r\n$%d\r\n%b\r\n$%d\r\n%b\r\n"
    pipeline = b"".join(command % (len(key), key, len(value), value) for key, value in rows.items())
    expected = b"+OK\r\n" * len(rows)

    async def write():
        writer.write(pipeline)
        replies = await reader.readexactly(len(expected))
        assert replies == expected, replies.replace(b"+OK\r\n", b"")[:200]

    return write


async def _load(address, way, writers, row_count, period_s, written):
    values = [os.urandom(VALUE_BYTES) for _ in range(row_count)]
    writes, db = [], None
    for writer in range(writers):
        rows = {b"bulk:%d:%d" % (writer, number): value for number, value in enumerate(values)}
        if way == "redis":
            writes.append(await _redis_writer(address, rows))
            continue
        if db is None or way != "tasks":
            db = await _connect(address, direct=way != "router")
        writes.append(partial(db.put_many, rows))

    async def repeat(write):
        for number in itertools.count(1):
            await write()
            written.value += row_count
            await asyncio.sleep(started_at + number * period_s - time.monotonic())

    started_at = time.monotonic()
    await asyncio.gather(*map(repeat, writes))


def _main(*arguments):
    asyncio.run(_load(*arguments))


@contextmanager
def loader(address, *, way="tasks", writers=1, rows=10_000, period_s=0.0):
    """Let each writer overwrite its rows again and again, at most once in `period_s`.

    After the first write, it yields a function that returns the number of rows written so far.
    """
    context = multiprocessing.get_context("spawn")
    written = context.RawValue("q", 0)
    process = context.Process(target=_main, args=(address, way, writers, rows, period_s, written))

    def rows_written():
        assert process.is_alive(), "The loader has failed."
        return written.value

    process.start()
    try:
        while not rows_written():
            time.sleep(0.05)
        yield rows_written
    finally:
        process.kill()
        process.join()
