"""Celery tasks per second: a cluster of three nodes against one redis-server. Both sync every write.

    python -m tests.bench.celery_tasks [ROUNDS [TASKS]]

One publisher, and one prefork worker with two processes and Celery's default prefetch. Tasks do nothing, use
`acks_late`, and store their result. The two take turns; medians count.

    publish       `delay`, while the worker consumes nothing
    work          the worker drains that backlog, until the last result is stored
    both          `delay` for all, then `get` for all
    round trip    `delay` and `get`, one task at a time
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median

from celery import Celery

from shardkv.contrib.celery import register
from tests.bench.cluster_servers import REDIS, missing, ours, redis
from tests.worlds.waiting import until

WAIT_S = 120


def new_app(url: str | None) -> Celery:
    register()
    created = Celery("bench", broker=url, backend=url, set_as_current=False)
    created.conf.task_acks_late = True

    @created.task(name="echo", shared=False)
    def echo(number: int) -> int:
        return number

    return created


app = new_app(os.environ.get("BENCH_URL"))
"""For the worker."""


@contextlib.contextmanager
def with_worker(url: str) -> Iterator[Celery]:
    command = [
        sys.executable,
        "-m",
        "celery",
        "-A",
        __spec__.name,
        "worker",
        "-c2",
        "--without-mingle",
        "--without-gossip",
    ]
    worker = subprocess.Popen(command, env=os.environ | {"BENCH_URL": url}, stdout=subprocess.DEVNULL)
    try:
        with new_app(url) as publisher:
            publisher.tasks["echo"].delay(0).get(WAIT_S)
            yield publisher
    finally:
        worker.terminate()
        worker.wait()


def measure(publisher: Celery, count: int) -> dict[str, float]:
    """Return the tasks per second of each kind of work."""
    echo = publisher.tasks["echo"]
    rates = {}

    @contextlib.contextmanager
    def timed(name: str, tasks: int) -> Iterator[None]:
        started = time.perf_counter()
        yield
        rates[name] = tasks / (time.perf_counter() - started)

    publisher.control.cancel_consumer("celery", reply=True, limit=1, timeout=WAIT_S)
    time.sleep(1.1)  # a take that was waiting would release what it gets
    with timed("publish", count):
        results = [echo.delay(number) for number in range(count)]
    publisher.control.add_consumer("celery", reply=True, limit=1, timeout=WAIT_S)
    until(results[0].ready, timeout_s=WAIT_S)
    with timed("work", count):
        while not results[-1].ready():
            time.sleep(0.01)
    assert [result.get(WAIT_S) for result in results] == list(range(count))
    with timed("both", count):
        results = [echo.delay(number) for number in range(count)]
        assert [result.get(WAIT_S) for result in results] == list(range(count))
    with timed("round trip", count // 5):
        for number in range(count // 5):
            assert echo.delay(number).get(WAIT_S) == number
    return rates


def main(rounds: int = 3, count: int = 1000) -> None:
    if problem := missing([REDIS, "redis-py"]):
        sys.exit(problem)
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        servers = {
            "shardkv": stack.enter_context(ours(directory / "shardkv", "always", nodes=3)).server,
            "redis": stack.enter_context(redis(directory / "redis", "always")).server,
        }
        urls = [f"{scheme}://{server.host}:{server.port}" for scheme, server in servers.items()]
        publishers = [stack.enter_context(with_worker(url)) for url in urls]
        turns = [[measure(publisher, count) for publisher in publishers] for _ in range(rounds)]
    print("| tasks per second | ratio | shardkv | Redis |\n|---|---|---|---|")
    for name in turns[0][0]:
        ratio = median(own[name] / other[name] for own, other in turns)
        own_rate, other_rate = (median(turn[side][name] for turn in turns) for side in (0, 1))
        print(f"| {name} | {ratio:.2f} | {own_rate:,.0f} | {other_rate:,.0f} |")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
