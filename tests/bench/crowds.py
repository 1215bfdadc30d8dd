"""What a crowd of callers gets from three nodes with default settings, and from PostgreSQL.

    python -m tests.bench.crowds two:loop:8 two:rate:3x:4       prints these runs; docs/performance.md names more

A run is KIND:MODE:NUMBER[:PROGRAMS]. crowd_callers.py has the kinds. The modes:

    burst    `asyncio.gather` over NUMBER calls
    loop     NUMBER tasks that call again and again
    threads  the same with threads and a blocking client, for the kinds `one` and `two`
    rate     NUMBER new calls per second

A NUMBER such as `3x` is a multiple of the calls per second in the first run of that kind, and so fits any machine.
"""

import argparse
import asyncio
import logging
import multiprocessing
import random
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Any

from shardkv import Client, ShardKVError
from shardkv.base.units import DEFAULT_TIMEOUT_S
from tests.bench import crowd_callers as callers
from tests.bench.crowd_callers import HOT, KEYS, Ended, Plan
from tests.bench.postgres import postgres_store
from tests.bench.stores import BenchStore, launched

FORK = multiprocessing.get_context("fork")
WARM_UP_S = DEFAULT_TIMEOUT_S + 1
"""Until the queues have filled. It is the same without overload, since a store is faster in its first seconds."""
MEASURED_S = 4
LIGHT_TIMEOUT_S = 0.25


@dataclass
class Result:
    outcomes: Counter[str]
    per_s: float
    slowest_s: float
    server_ms: float
    client_ms: float
    """Both are CPU time for each successful call."""
    backlogs: list[int]
    """The most calls in progress, in each quarter of the run."""
    light: list[bool]
    """Whether each get of another program was in time."""


@dataclass
class Contender:
    """A store with its rows. `db`: None for PostgreSQL."""

    store: BenchStore
    db: Client | None
    delay_s: float = 0
    cancel_s: float | None = None
    overload_s: float = WARM_UP_S + MEASURED_S
    """The length of a run in the mode `rate`."""
    loop_s: float = WARM_UP_S + MEASURED_S
    """The same in the modes `loop` and `threads`. The share of its warm-up is always the same."""
    peaks: dict[str, float] = field(default_factory=dict)

    def measure(self, run: str, **options: Any) -> Result:
        """`options`: of the clients."""
        kind, mode, number, programs = [*run.split(":"), "1"][:4]
        calls = float(number[:-1]) * self.peaks[kind] if number.endswith("x") else int(number)
        until = self.overload_s if mode == "rate" else self.loop_s
        since = WARM_UP_S if mode == "rate" else until * WARM_UP_S / (WARM_UP_S + MEASURED_S)
        plan = Plan(kind, mode, max(1, int(calls) // int(programs)), until, self.delay_s, self.cancel_s)
        counters = HOT.get(kind, []) if self.db else []
        if self.db:
            self.db.put_many(dict.fromkeys(counters, "0"))
            if kind == "long_count" and kind not in self.peaks:
                self.db.put_many({f"event:{number:06}": b"" for number in range(callers.EVENTS)})
        ended, client_s, server_s, light = self._run_programs(plan, int(programs), options)
        outcomes = Counter(call.outcome for call in ended)
        for key in counters:
            unknown = outcomes["OutcomeUnknown"] + outcomes["TimeoutError"]
            assert 0 <= int(self.db.get(key)) - outcomes["done"] <= unknown, f"{key} is wrong"
        if mode == "burst":
            since, until = 0, max(call.at_s for call in ended)
        per_s = sum(call.outcome == "done" and since <= call.at_s <= until for call in ended) / (until - since)
        times_ms = (1000 * each / max(outcomes["done"], 1) for each in (server_s, client_s))
        self.peaks.setdefault(kind, max(per_s, 1))
        return Result(outcomes, per_s, max(call.took_s for call in ended), *times_ms, _backlogs(ended), light)

    def _run_programs(self, plan: Plan, count: int, options: dict[str, Any]) -> tuple[list[Ended], float, float, list]:
        """Return the calls, the CPU time of the programs and of the servers, and the outcomes of the light gets."""
        barrier, light = FORK.Barrier(count + 1), []
        with ProcessPoolExecutor(count, FORK, _barrier.append, (barrier,)) as pool:
            arguments = self.store.address, options if self.db else None, plan
            programs = [pool.submit(_program, *arguments) for _ in range(count)]
            barrier.wait(120)
            before_s = self.store.cpu_s()
            while not all(program.done() for program in programs):
                if self.db:
                    light.append(False)
                    with suppress(ShardKVError):
                        light[-1] = bool(self.db.get(random.choice(KEYS), timeout=LIGHT_TIMEOUT_S))
                time.sleep(0.05)
            parts, client_s = zip(*(program.result() for program in programs), strict=True)
        return [call for part in parts for call in part], sum(client_s), self.store.cpu_s() - before_s, light


def _backlogs(ended: list[Ended]) -> list[int]:
    changes = sorted(change for call in ended for change in ((call.at_s - call.took_s, 1), (call.at_s, -1)))
    most, length_s = [0] * 4, changes[-1][0]
    for (at_s, _), calls in zip(changes, accumulate(step for _, step in changes), strict=True):
        quarter = min(3, int(4 * at_s / length_s))
        most[quarter] = max(most[quarter], calls)
    return most


_barrier: list[Any] = []
"""In a program: that of its run. It cannot be passed as an argument."""


def _program(address: str, options: dict[str, Any] | None, plan: Plan) -> tuple[list[Ended], float]:
    def ready() -> None:
        _barrier[0].wait(120)
        started.append(time.process_time())

    started: list[float] = []
    if options is None:
        ended = asyncio.run(callers.with_postgres(address, plan, ready))
    elif plan.mode == "threads":
        ended = callers.with_threads(address, options, plan, ready)
    else:
        ended = asyncio.run(callers.with_shardkv(address, options, plan, ready))
    return ended, time.process_time() - started[0]


@contextmanager
def _without_warnings() -> Iterator[None]:
    logger = logging.getLogger("shardkv")
    level = logger.level
    logger.setLevel(logging.ERROR)
    try:
        yield
    finally:
        logger.setLevel(level)


@contextmanager
def contender(name: str, replicas: int, nodes: int = 3) -> Iterator[Contender]:
    if name == "shardkv":
        with (
            launched(f"--nodes={nodes}", f"--replicas={replicas}") as store,
            Client(store.address, timeout=60, direct=False) as db,
        ):
            db.put_many(dict.fromkeys(KEYS, callers.VALUE))
            db.table(callers.ITEMS).put(callers.Item("tea", 0))
            yield Contender(store, db)
        return
    import psycopg

    with postgres_store(replicas - 1) as store:
        with psycopg.connect(store.address) as connection:
            connection.execute("CREATE TABLE kv (k text PRIMARY KEY, v int)")
            connection.execute("INSERT INTO kv SELECT unnest(%s::text[]), 0", [[*HOT["one"], *HOT["two"], *KEYS]])
            connection.execute("ANALYZE")
        yield Contender(store, None)


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("runs", nargs="+", metavar="RUN")
    parser.add_argument("--replicas", type=int, default=1)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--delay-ms", type=float, default=0, help="add this to each round trip of an asyncio client")
    parser.add_argument("--postgres", action="store_true", help=f"only {', '.join(callers.POSTGRES_KINDS)}")
    parser.add_argument("--timeout", type=float, help="of the clients")
    parser.add_argument("--queue-timeout", type=float, help="of the clients")
    parser.add_argument("--cancel-after", type=float, help="put `asyncio.timeout` with these seconds around each call")
    parser.add_argument("--seconds", type=float, default=Contender.overload_s, help="of a run in the mode `rate`")
    parser.add_argument("--loop-seconds", type=float, default=Contender.loop_s, help="of a run of callers in a loop")
    parser.add_argument("--routed", action="store_true", help="send all calls through the router")
    options = parser.parse_args(arguments)
    given = {
        "timeout": options.timeout,
        "queue_timeout": options.queue_timeout,
        "direct": False if options.routed else None,
    }
    given = {name: value for name, value in given.items() if value is not None}
    if options.postgres and (given or options.delay_ms or options.nodes != 3):
        parser.error("--postgres takes no option of shardkv's nodes or clients.")
    for run in options.runs:
        kind, mode, *numbers = [*run.split(":"), ""]
        kinds = callers.POSTGRES_KINDS if options.postgres else ("one", "two") if mode == "threads" else callers.KINDS
        if kind not in kinds or mode not in callers.MODES or len(numbers) not in (2, 3):
            parser.error(f"{run} is not KIND:MODE:NUMBER[:PROGRAMS]. The kinds are {', '.join(kinds)}.")
    name = "PostgreSQL" if options.postgres else "shardkv"
    with _without_warnings(), contender(name, options.replicas, nodes=options.nodes) as running:
        running.delay_s = options.delay_ms / 1000
        running.cancel_s, running.overload_s = options.cancel_after, options.seconds
        running.loop_s = options.loop_seconds
        for run in options.runs:
            result = running.measure(run, **given)
            print(
                f"{run}: {dict(result.outcomes)}, {result.per_s:.0f} per second, the slowest {result.slowest_s:.1f} s; "
                f"CPU for each: servers {result.server_ms:.2f} ms, clients {result.client_ms:.2f} ms; "
                f"most calls in progress by quarter: {result.backlogs}; "
                f"light gets in time: {sum(result.light)} of {len(result.light)}",
                flush=True,
            )


if __name__ == "__main__":
    main()
