"""Useful calls at five times the peak. Needs root: the nodes get a CPU quota, so that one program can overload them.

`python -m tests.bench.overload` prints the table of RESULTS.md. With KIND..., it makes one run for each of these kinds.
"""

import logging
import multiprocessing
import sys
import textwrap
import time
from collections import Counter
from contextlib import AsyncExitStack, ExitStack, contextmanager
from dataclasses import dataclass

import uvloop

from shardkv import AsyncClient, Client, ShardKVError
from shardkv.base.units import DEFAULT_TIMEOUT_S
from tests.bench.figures import rounded, table
from tests.bench.stores import networked
from tests.worlds import flood
from tests.worlds.control_groups import ControlGroup

CORES = 0.1
CLIENTS = 8
CALLERS = (32, 128, 512, 2048, 8192)
GAIN_MIN = 1.1
"""The search for the peak ends when four times the callers gain less."""
FACTOR = 5
SECONDS = 8
LIGHT_TIMEOUT_S = 0.25
MEMTABLE_BYTES = 1 << 20
"""So small that each run of writes has flushes, although the nodes are slow."""
KINDS = {**flood.KINDS, "mix": flood.mix}
RUNS = [*KINDS, *["count", "put_many"] * 2, *["put"] * 5]
"""The kinds with a target run more often, since single runs differ widely."""


@dataclass
class Run:
    kind: str
    peak: float
    offered: float
    useful: float
    """All three are calls per second."""
    outcomes: Counter
    """Those of the whole overload."""
    light: Counter
    later: Counter
    flushes: int = 0


async def find_peak(callers, seconds):
    """Return the highest rate of callers that wait for their answers. More of them make larger groups.

    The best number of them is measured again, for as long as an overload: the first seconds have no flushes.
    """
    rates = {}
    for count in CALLERS:
        rate = await callers.peak(count, seconds / 4)
        is_last = rate < GAIN_MIN * max(rates.values(), default=0) or 4 * count / max(rate, 1) > DEFAULT_TIMEOUT_S
        rates[count] = rate
        if is_last:
            break
    best = max(rates, key=rates.get)
    await callers.peak(best, min(seconds, DEFAULT_TIMEOUT_S))
    return await callers.peak(best, seconds)


def scan_lightly(address, pipe):
    """Make short scans in a process of their own, from one message until the next. Send their outcomes back."""
    logging.disable(logging.WARNING)
    with Client(address, timeout=60) as db:
        for _ in range(30):
            db.get(flood.key())
        while pipe.recv():
            outcomes = Counter()
            while not pipe.poll(0.05):
                try:
                    list(db.scan(flood.key(), limit=10, timeout=LIGHT_TIMEOUT_S))
                    outcomes["done"] += 1
                except ShardKVError as error:
                    outcomes[type(error).__name__] += 1
            pipe.recv()
            pipe.send(outcomes)


@contextmanager
def light_caller(address):
    """Give a context manager, which makes short scans during its block and counts their outcomes."""
    pipe, theirs = multiprocessing.Pipe()
    process = multiprocessing.get_context("fork").Process(target=scan_lightly, args=(address, theirs), daemon=True)
    process.start()

    @contextmanager
    def scanning():
        pipe.send(1)
        yield (outcomes := Counter())
        pipe.send(1)
        outcomes.update(pipe.recv())

    try:
        yield scanning
    finally:
        process.kill()
        process.join()


async def measure(address, kind, seconds, scanning):
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(AsyncClient(address)) for _ in range(CLIENTS)]
        await flood.connect_to_nodes(clients)
        peak = await find_peak(flood.Flood(clients, KINDS[kind]), seconds)
        callers, later = flood.Flood(clients, KINDS[kind]), flood.Flood(clients, KINDS[kind])
        with scanning() as light:
            await callers.offer(FACTOR * peak, min(seconds, DEFAULT_TIMEOUT_S))  # the queues fill
            started_at, started = time.monotonic(), callers.started
            done = (await callers.offer(FACTOR * peak, seconds))["done"]
            measured_s = time.monotonic() - started_at
        await callers.finish()
        await later.offer(peak / 3, seconds / 8)
        await later.finish()
    offered = (callers.started - started) / measured_s
    return Run(kind, peak, offered, done / measured_s, callers.outcomes, light, later.outcomes)


def measure_kinds(kinds, seconds):
    """Return a run for each kind, and how often replicas have changed their roles."""
    runs = []
    logging.getLogger("shardkv").setLevel(logging.ERROR)
    with ExitStack() as stack:
        store = stack.enter_context(networked(config=f"[engine]\nmemtable_bytes_max = {MEMTABLE_BYTES}\n"))
        scanning = stack.enter_context(light_caller(store.address))
        db = stack.enter_context(Client(store.address, timeout=60))
        db.put_many({b"user:%06d" % number: flood.VALUE for number in range(flood.ROWS)})
        changes_before = role_changes(db)
        groups = [stack.enter_context(ControlGroup(cores=1)) for _ in store.pids[1:-1]]
        for group, pid in zip(groups, store.pids[1:-1], strict=True):
            group.add_with_children(pid)
        for kind in kinds:
            store.admin.compact()  # or one kind would pay for the writes of the last
            flushes_before = flushes(db)
            for group in groups:
                group.limit_cpu(CORES)
            runs.append(uvloop.run(measure(store.address, kind, seconds, scanning)))
            for group in groups:
                group.limit_cpu(0)
            runs[-1].flushes = flushes(db) - flushes_before
            print(runs[-1], flush=True)
        return runs, role_changes(db) - changes_before


def role_changes(db):
    nodes = db.status()["nodes"].values()
    return sum(node["replication"][name] for node in nodes for name in ("takeovers", "handovers", "isr_shrinks"))


def flushes(db):
    return sum(node["engine"]["flushes"] for node in db.status()["nodes"].values())


def row_of(runs):
    """Summarize all runs of one kind."""

    def span(values, text):
        return " to ".join(dict.fromkeys([text(min(values)), text(max(values))]))

    outcomes, light = (sum((getattr(run, name) for run in runs), Counter()) for name in ("outcomes", "light"))
    return [
        runs[0].kind,
        str(len(runs)),
        span([run.peak for run in runs], rounded),
        span([run.offered / run.peak for run in runs], "{:.1f}".format),
        span([run.useful / run.peak for run in runs], "{:.0%}".format),
        f"{outcomes['OutcomeUnknown']:,} of {outcomes.total() - outcomes['done']:,}",
        f"{light['done']:,} of {light.total():,}",
        str(sum(run.flushes for run in runs)),
    ]


def describe(runs, seconds, changes):
    yield f"""Four nodes with {CORES:.0%} of a core each, three replicas, memtables of {MEMTABLE_BYTES >> 20} MiB, TLS
        and a login. The peak is the best rate of up to {CALLERS[-1]:,} callers that wait for their answers,
        over {seconds} s. Then {CLIENTS} asyncio clients try to start {FACTOR} times that many calls, measured for as
        long after the queues have filled. Batches have 100 keys, and scans 50 rows. Another program scans ten rows from
        all nodes, with a timeout of {LIGHT_TIMEOUT_S} s. The table has all runs."""
    header = ["", "runs", "peak per second", "offered, times the peak", "useful, of the peak"]
    header += ["failures with an unknown outcome", "successful short scans", "flushes"]
    kinds = dict.fromkeys(run.kind for run in runs)
    yield table(header, [row_of([run for run in runs if run.kind == kind]) for kind in kinds])
    later = sum((run.later for run in runs), Counter())
    yield f"""Once the last call of an overload had ended, {later["done"]:,} of {later.total():,} further calls
        succeeded. Replicas that fell out of sync or changed their primary: {changes}."""


def main(kinds):
    runs, changes = measure_kinds(kinds or RUNS, SECONDS)
    blocks = describe(runs, SECONDS, changes)
    print(
        *(block if block.startswith("|") else textwrap.fill(" ".join(block.split()), 120) for block in blocks),
        sep="\n\n",
    )


if __name__ == "__main__":
    main(sys.argv[1:])
