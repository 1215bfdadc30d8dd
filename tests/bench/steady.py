"""Whether a node stays the same under load that goes on, and whether one caller or link slows the others.

    python -m tests.bench.steady [PART...] [--seconds 180] [--compare-seconds 3] [--svg FILE] [--json]

The workloads `sessions`, `events`, `queues`, `ledger` and `loader` each run on a new node, and replace its data 24
times: see steady_workloads.py. The first and the last tenth of each run are reported. The comparisons `idle`, `head`,
`bulk`, `link` and `release` are short: see steady_comparisons.py.
"""

import argparse
import json
import os
import statistics
import time
from contextlib import suppress
from pathlib import Path

import psutil

from shardkv import Admin
from tests.bench import steady_chart
from tests.bench.replica_worlds import TIMEOUT_S, scratch
from tests.bench.report import LESS, WITHIN, heading, machine, met, note, row_line, short
from tests.bench.steady_comparisons import COMPARISONS, Figure
from tests.bench.steady_workloads import CONFIG, LIVE_BYTES, STEPS_PER_TURNOVER, TURNOVERS, WORKLOADS
from tests.worlds.cluster import cluster_world

SAMPLES = 100
TURNOVERS_MIN = 20


def disk_bytes(directory):
    total = 0
    for folder, _, files in os.walk(directory):
        for name in files:
            with suppress(FileNotFoundError):
                total += os.stat(os.path.join(folder, name)).st_blocks * 512
    return total


def _cpu_and_memory(node):
    """Return the seconds of CPU and the resident bytes of a node with its workers."""
    cpu_s = memory = 0
    for process in (node, *node.children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            cpu_s += sum(process.cpu_times()[:4])
            memory += process.memory_info().rss
    return cpu_s, memory


def run(name, seconds):
    """Run a workload. Returns SAMPLES samples, each of an equal part of its steps."""
    steps, samples = TURNOVERS * STEPS_PER_TURNOVER, []
    with (
        scratch() as directory,
        cluster_world(directory, "--nodes", "1", "--shards", "4", config=CONFIG) as world,
        world.client(timeout=TIMEOUT_S) as db,
        Admin(world.address, timeout=TIMEOUT_S) as admin,
    ):
        workload, node = WORKLOADS[name](world, db, seconds / TURNOVERS), psutil.Process(world.pid("node-1"))
        with workload.beside():
            started_at, (cpu_before_s, _) = time.monotonic(), _cpu_and_memory(node)
            for number in range(steps):
                workload.step(number)
                time.sleep(max(0, started_at + seconds * (number + 1) / steps - time.monotonic()))
                if (number + 1) % (steps // SAMPLES):
                    continue
                cpu_s, memory = _cpu_and_memory(node)
                history = sum(each.history_bytes for each in admin.nodes())
                sample = {
                    "at_s": time.monotonic() - started_at,
                    "turnovers": workload.written_bytes / LIVE_BYTES,
                    "calls": workload.calls,
                    "disk_per_live": disk_bytes(world.data_dir / "node-1") / (LIVE_BYTES + history),
                    "history_mb": history / 1e6,
                    "memory_mb": memory / 1e6,
                    "cpu_ms_per_call": 1000 * (cpu_s - cpu_before_s) / workload.calls,
                    "latency_ms": 1000 * statistics.median(workload.latencies_s),
                }
                samples.append(sample)
                cpu_before_s, workload.calls, workload.latencies_s = cpu_s, 0, []
                note(f"{name}: {len(samples)} of {SAMPLES}")
    note("")
    return samples


def tenth(samples, number):
    """Return the means of a tenth of a run, counted from 1."""
    own = samples[(number - 1) * SAMPLES // 10 : number * SAMPLES // 10]
    means = {curve: statistics.mean(each[curve] for each in own) for curve in [*steady_chart.CURVES, "history_mb"]}
    calls = [each["calls"] for each in own]
    return means | {"cpu_ms_per_call": statistics.fmean([each["cpu_ms_per_call"] for each in own], calls)}


def figures_of(name, samples):
    second, last = tenth(samples, 2), tenth(samples, 10)
    yield Figure(f"{name}: disk against live data, last tenth", WITHIN, 3, last["disk_per_live"])
    for curve, target in (("disk_per_live", None), ("memory_mb", 1.2), ("cpu_ms_per_call", 1.2)):
        title = f"{name}: {steady_chart.CURVES[curve]}, last and second tenth"
        yield Figure(title, LESS, target, last[curve], second[curve])


def _lines_of(name, samples, seconds):
    turnovers, took_s = samples[-1]["turnovers"], samples[-1]["at_s"]
    yield f"{name}: {turnovers:.0f} turnovers in {took_s:.0f} s"
    if turnovers < TURNOVERS_MIN or took_s > 1.1 * seconds:
        yield "  It did not keep its pace, so the figures are off. Use more --seconds."
    for title, means in (("first", tenth(samples, 1)), ("last", tenth(samples, 10))):
        curves = steady_chart.CURVES | {"history_mb": "history, MB"}
        yield f"  {title:>5} tenth: " + "; ".join(f"{text} {short(means[curve])}" for curve, text in curves.items())


def _arguments():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", help="workloads and comparisons to run. Default: all")
    parser.add_argument("--seconds", type=float, default=180, help="duration of each workload. Default: 180")
    parser.add_argument("--compare-seconds", type=float, default=3, help="for each side of a comparison. Default: 3")
    parser.add_argument("--svg", type=Path, metavar="FILE", help="draw the workloads over time")
    parser.add_argument("--json", action="store_true", help="print one JSON object, with all samples")
    arguments = parser.parse_args()
    known = [*WORKLOADS, *COMPARISONS]
    if unknown := {*arguments.parts} - {*known}:
        parser.error(f"There is no part {min(unknown)!r}. Choose from {', '.join(known)}.")
    if min(arguments.seconds, arguments.compare_seconds) <= 0:
        parser.error("Durations must be above 0 seconds.")
    arguments.parts = arguments.parts or known
    return arguments


def main():
    arguments, runs, figures, facts = _arguments(), {}, [], machine()
    show = (lambda line: None) if arguments.json else lambda line: print(line, flush=True)
    show(heading("", ["value", "against"]))
    for name in arguments.parts:
        if name in WORKLOADS:
            runs[name] = run(name, arguments.seconds)
            show("\n".join(_lines_of(name, runs[name], arguments.seconds)))
            found = figures_of(name, runs[name])
            if arguments.svg:
                arguments.svg.write_text(steady_chart.draw(runs))
        else:
            found = COMPARISONS[name](arguments.compare_seconds)
        for figure in found:
            cells = [[figure.value], [] if figure.against is None else [figure.against]]
            show(row_line(figure.title, figure.kind, figure.target, [figure.ratio], cells))
            is_met = met(figure.kind, figure.target, figure.ratio)
            figures.append({"part": name, **figure._asdict(), "ratio": figure.ratio, "met": is_met})
    if arguments.json:
        workloads = {
            name: {"first": tenth(each, 1), "second": tenth(each, 2), "last": tenth(each, 10), "samples": each}
            for name, each in runs.items()
        }
        print(json.dumps({"machine": facts, "figures": figures, "workloads": workloads}))


if __name__ == "__main__":
    main()
