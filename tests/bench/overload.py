"""Useful calls against offered ones. Needs root: the nodes get a CPU quota, so that one program can overload them.

`python -m tests.bench.overload KIND...` tries some kinds, and only prints their figures.
"""

import asyncio
import logging
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import AsyncExitStack, ExitStack
from urllib.parse import quote

import uvloop

from shardkv import AsyncClient, Client
from shardkv.units import DEFAULT_TIMEOUT_S
from tests.bench.figures import Effort, rounded, table
from tests.bench.stores import networked
from tests.worlds import flood
from tests.worlds.control_groups import ControlGroup

CORES = 0.1
CLIENTS = 8
CALLERS = 32
FACTORS = (1, 2, 5)
SECONDS = 10
KINDS = {**flood.KINDS, "mix": flood.mix}
WRITES = ("put", "put_many", "transaction")
COLORS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#888888", "#000000")
WIDTH, HEIGHT, MARGIN = 420, 260, 45


async def measure(address, call, seconds):
    """Return the peak, the useful share of it at each factor, all outcomes, and those after the overload."""
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(AsyncClient(address)) for _ in range(CLIENTS)]
        await flood.connect_to_nodes(clients)
        callers = flood.Flood(clients, call)
        peak = await callers.peak(CALLERS, seconds / 2)
        shares = []
        for factor in FACTORS:
            measured_s = seconds if factor > 1 else seconds / 4
            await callers.offer(factor * peak, measured_s / 2)  # the queues fill
            outcomes = await callers.offer(factor * peak, measured_s)
            shares.append(outcomes["done"] / measured_s / peak)
        await callers.offer(peak / 3, DEFAULT_TIMEOUT_S)
        later = flood.Flood(clients, call)
        await later.offer(peak / 3, 1)
        await asyncio.gather(callers.finish(), later.finish())
    return peak, shares, callers.outcomes, later.outcomes


def measure_kinds(kinds, seconds):
    """Return the results by kind, and how often replicas have changed their roles."""
    results = {}
    logging.getLogger("shardkv").setLevel(logging.ERROR)
    with ExitStack() as stack, networked() as store, Client(store.address, timeout=60) as db:
        db.put_many({b"user:%06d" % number: flood.VALUE for number in range(flood.ROWS)})
        changes_before = role_changes(db)
        groups = [stack.enter_context(ControlGroup(cores=1)) for _ in store.pids[1:-1]]
        for group, pid in zip(groups, store.pids[1:-1], strict=True):
            group.add(pid)
        for kind in kinds:
            store.admin.compact()  # or one kind would pay for the writes of the last
            for group in groups:
                group.limit_cpu(CORES)
            results[kind] = uvloop.run(measure(store.address, KINDS[kind], seconds))
            print(kind, *results[kind], flush=True)
            for group in groups:
                group.limit_cpu(0)
        return results, role_changes(db) - changes_before


def role_changes(db):
    nodes = db.status()["nodes"].values()
    return sum(node["replication"][name] for node in nodes for name in ("takeovers", "handovers", "isr_shrinks"))


def chart(shares_by_kind):
    """Return an SVG document with a line for each kind."""
    top = int(max(map(max, shares_by_kind.values()))) + 1

    def place(factor, share):
        return round(MARGIN + WIDTH * factor / FACTORS[-1]), round(MARGIN + HEIGHT * (1 - share / top))

    size = f'width="{WIDTH + 4 * MARGIN}" height="{HEIGHT + 2 * MARGIN}"'
    bottom = MARGIN + HEIGHT
    elements = [
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="12">',
        '<rect width="100%" height="100%" fill="white"/>',
        f'<text x="{MARGIN}" y="{MARGIN - 16}">useful calls, as a multiple of the peak</text>',
        f'<text x="{MARGIN}" y="{bottom + 36}">offered calls, as a multiple of the peak</text>',
    ]
    for share in range(top + 1):
        x, y = place(0, share)
        elements.append(f'<path d="M{x} {y}h{WIDTH}" stroke="#ddd"/><text x="{x - 16}" y="{y + 4}">{share}</text>')
    for factor in FACTORS:
        elements.append(f'<text x="{place(factor, 0)[0] - 3}" y="{bottom + 16}">{factor}</text>')
    for number, (kind, shares) in enumerate(shares_by_kind.items()):
        points = " ".join(f"{x},{y}" for x, y in map(place, (0, *FACTORS), (0, *shares)))
        color = COLORS[number]
        elements.append(f'<polyline points="{points}" fill="none" stroke="{color}" stroke-width="2"/>')
        elements.append(f'<text x="{WIDTH + MARGIN + 20}" y="{MARGIN + 20 * number}" fill="{color}">{kind}</text>')
    return "\n".join([*elements, "</svg>\n"])


def useful_calls(effort: Effort) -> Iterator[str]:
    seconds = effort.scaled(SECONDS)
    results, changes = measure_kinds(KINDS, seconds)
    chart_path = effort.chart_path("overload.svg")
    chart_path.write_text(chart({kind: result[1] for kind, result in results.items()}))
    writes = sum((results[kind][2] for kind in WRITES), Counter())
    later = sum((result[3] for result in results.values()), Counter())
    yield f"""Four nodes with {CORES:.0%} of a core each, three replicas, TLS and a login. The peak is the rate of
        {CALLERS} callers that wait for their answers. Then {CLIENTS} asyncio clients start calls at a multiple of that
        rate, measured for {seconds} s after the queues have filled. Batches have 100 keys, and scans 50 rows. More
        load also means larger groups, so some kinds exceed their peak."""
    yield f"![Useful calls against offered ones]({quote(chart_path.name)})"
    rows = [[kind, rounded(peak), *(f"{each:.0%}" for each in shares)] for kind, (peak, shares, *_) in results.items()]
    yield table(["useful calls, against the peak", "peak per second", *(f"offered {n}x" for n in FACTORS)], rows)
    yield f"""Of {writes.total() - writes["done"]:,} failed writes outside the mix, {writes["OutcomeUnknown"]:,} ended
        in `OutcomeUnknown`. One timeout after the overloads, {later["done"]:,} of {later.total():,} calls succeeded.
        Replicas that fell out of sync or changed their primary: {changes}."""


if __name__ == "__main__":
    print("changes of roles:", measure_kinds(sys.argv[1:] or KINDS, SECONDS)[1])
