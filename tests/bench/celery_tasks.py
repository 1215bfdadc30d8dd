"""Celery tasks per second: a cluster of three nodes against one redis-server. Both sync every write."""

import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Iterator

from celery import Celery

from shardkv.contrib.celery import register
from tests.bench.figures import Effort, comparison
from tests.bench.stores import launched, redis_store
from tests.worlds.waiting import until

WAIT_S = 120
TASKS = 400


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
    """Run a worker, and yield its publisher."""
    command = [sys.executable, "-m", "celery", "-A", __name__, "worker", "-c2", "--without-mingle", "--without-gossip"]
    with subprocess.Popen(command, env=os.environ | {"BENCH_URL": url}, stdout=subprocess.DEVNULL) as worker:
        try:
            with new_app(url) as publisher:
                publisher.tasks["echo"].delay(0).get(WAIT_S)
                yield publisher
        finally:
            worker.terminate()


def turn(publisher: Celery, count: int) -> dict[str, float]:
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
    with timed("publish only", count):
        results = [echo.delay(number) for number in range(count)]
    publisher.control.add_consumer("celery", reply=True, limit=1, timeout=WAIT_S)
    until(results[0].ready, timeout_s=WAIT_S)
    with timed("drain a backlog", count):
        while not results[-1].ready():
            time.sleep(0.01)
    assert [result.get(WAIT_S) for result in results] == list(range(count))
    with timed("publish, and wait for all results", count):
        results = [echo.delay(number) for number in range(count)]
        assert [result.get(WAIT_S) for result in results] == list(range(count))
    with timed("one task at a time, from `delay` to its result", count // 5):
        for number in range(count // 5):
            assert echo.delay(number).get(WAIT_S) == number
    return rates


def brokers(effort: Effort) -> Iterator[str]:
    yield """One prefork worker with two processes runs empty tasks with `acks_late`, and stores their results. shardkv
        has three nodes with one copy and Unix sockets, and Redis uses TCP."""
    with (
        launched() as cluster,
        redis_store() as server,
        with_worker(cluster.address) as ours,
        with_worker(server.address) as theirs,
    ):
        sides = effort.turns(lambda publisher: turn(publisher, effort.scaled(TASKS, least=10)), [ours, theirs])
    rows = {title: [[rates[title] for rates in side] for side in sides] for title in sides[0][0]}
    yield comparison("tasks per second", ["Redis"], rows)
