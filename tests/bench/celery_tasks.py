"""Celery tasks per second: a cluster of three nodes against one redis-server. Both sync every write.

    python -m tests.bench.celery_tasks [ROUNDS [TASKS [BUSY_WORKERS]]]

One publisher, and one prefork worker with two processes and Celery's default prefetch. Tasks do nothing, use
`acks_late`, and store their result. The two take turns; medians count.

    publish       `delay`, while the worker consumes nothing
    work          the worker drains that backlog, until the last result is stored
    both          `delay` for all, then `get` for all
    round trip    `delay` and `get`, one task at a time

It also reports the CPU time of `both`, and the share of the events that a monitor gets while eight workers with the
solo pool drain a backlog of four times as many tasks. With 0 BUSY_WORKERS, it skips that.
"""

from __future__ import annotations

import contextlib
import math
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from statistics import median
from typing import NamedTuple

import psutil
from celery import Celery

from shardkv.contrib.celery import register
from tests.bench.cluster_servers import REDIS, missing, ours, redis
from tests.worlds.waiting import until

WAIT_S = 120
EVENTS_PER_TASK = ("task-received", "task-started", "task-succeeded")
SILENCE_S = 6
"""After this long without an event, the monitor has all that it will get."""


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
def running_workers(url: str, count: int, *options: str) -> Iterator[list[int]]:
    """Yield the pids."""
    command = [sys.executable, "-m", "celery", "-A", __spec__.name, "worker", "--without-mingle", "--without-gossip"]
    environment = os.environ | {"BENCH_URL": url}
    workers = [
        subprocess.Popen([*command, *options, "-n", f"{number}@bench"], env=environment, stdout=subprocess.DEVNULL)
        for number in range(count)
    ]
    try:
        yield [worker.pid for worker in workers]
    finally:
        for worker in workers:
            worker.terminate()
        for worker in workers:
            worker.wait()


class Side(NamedTuple):
    """A broker with its worker."""

    publisher: Celery
    processes: dict[str, list[psutil.Process]]
    """By their role."""

    def cpu_s(self) -> dict[str, float]:
        return {role: sum(sum(each.cpu_times()[:2]) for each in found) for role, found in self.processes.items()}


@contextlib.contextmanager
def with_worker(url: str, server_pids: Iterable[int]) -> Iterator[Side]:
    with running_workers(url, 1, "-c2") as (pid,), new_app(url) as publisher:
        publisher.tasks["echo"].delay(0).get(WAIT_S)
        worker = psutil.Process(pid)
        processes = {
            "publisher": [psutil.Process()],
            "worker": [worker],
            "pool": worker.children(),
            "servers": list(map(psutil.Process, server_pids)),
        }
        yield Side(publisher, processes)


def events_received(url: str, workers: int, count: int) -> int:
    """Return how many of the events of `count` tasks a monitor gets."""
    seen: set[tuple[str, str]] = set()
    with new_app(url) as publisher, publisher.connection() as connection:
        results = [publisher.tasks["echo"].apply_async([number], queue="backlog") for number in range(count)]
        handlers = dict.fromkeys(EVENTS_PER_TASK, lambda event: seen.add((event["type"], event["uuid"])))
        monitor = publisher.events.Receiver(connection, handlers=handlers)
        is_listening = threading.Event()
        monitor.on_consume_ready = lambda *_, **__: is_listening.set()
        thread = threading.Thread(target=monitor.capture, daemon=True)
        thread.start()
        assert is_listening.wait(WAIT_S)
        with running_workers(url, workers, "-P", "solo", "-E"):
            until(lambda: len(publisher.control.ping(limit=workers, timeout=5)) == workers, timeout_s=WAIT_S)
            publisher.control.add_consumer("backlog")
            for result in results:
                result.get(WAIT_S)
            earlier = -1
            while earlier < len(seen) < count * len(EVENTS_PER_TASK):
                earlier = len(seen)
                time.sleep(SILENCE_S)
        monitor.should_stop = True
        thread.join()
    return len(seen)


def measure(side: Side, count: int) -> tuple[dict[str, float], dict[str, float]]:
    """Return the tasks per second of each kind of work, and the microseconds of CPU per task of `both`, by role."""
    publisher = side.publisher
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
    before = side.cpu_s()
    with timed("both", count):
        results = [echo.delay(number) for number in range(count)]
        assert [result.get(WAIT_S) for result in results] == list(range(count))
    cpu_us = {role: (seconds - before[role]) / count * 1e6 for role, seconds in side.cpu_s().items()}
    with timed("round trip", count // 5):
        for number in range(count // 5):
            assert echo.delay(number).get(WAIT_S) == number
    return rates, cpu_us


def print_medians(title: str, turns: list[list[dict[str, float]]]) -> None:
    print(f"| {title} | ratio | shardkv | Redis |\n|---|---|---|---|")
    for name in turns[0][0]:
        ratio = median(own[name] / (other[name] or math.nan) for own, other in turns)
        own_figure, other_figure = (median(turn[side][name] for turn in turns) for side in (0, 1))
        print(f"| {name} | {ratio:.2f} | {own_figure:,.0f} | {other_figure:,.0f} |")
    print(flush=True)


def main(rounds: int = 3, count: int = 1000, busy_workers: int = 8) -> None:
    if problem := missing([REDIS, "redis-py"]):
        sys.exit(problem)
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        contenders = {
            "shardkv": stack.enter_context(ours(directory / "shardkv", "always", nodes=3)),
            "redis": stack.enter_context(redis(directory / "redis", "always")),
        }
        urls = {scheme: f"{scheme}://{each.server.host}:{each.server.port}" for scheme, each in contenders.items()}
        with contextlib.ExitStack() as workers:
            sides = [workers.enter_context(with_worker(urls[name], contenders[name].pids.values())) for name in urls]
            turns = [[measure(side, count) for side in sides] for _ in range(rounds)]
        print_medians("tasks per second", [[rates for rates, _ in turn] for turn in turns])
        print_medians("both: microseconds of CPU per task", [[cpu_us for _, cpu_us in turn] for turn in turns])
        for scheme, url in urls.items() if busy_workers else ():
            received = events_received(url, busy_workers, 4 * count)
            sent = 4 * count * len(EVENTS_PER_TASK)
            print(f"{scheme}: a monitor got {received:,} of {sent:,} events ({received / sent:.1%})", flush=True)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
