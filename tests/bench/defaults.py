"""Whether disk space and disk writes follow the live data, with nothing scaled down.

    python -m tests.bench.defaults [--minutes 60] [--json]

Four nodes with three replicas and default settings serve the application of defaults_application.py. `backup follow`
runs beside it, and three backups are taken and pruned. The figures are those of the last two thirds of the run. It
needs about a third of a core, and 2 GB of disk for each 20 minutes.
"""

import argparse
import json
import statistics
import subprocess
import time
from contextlib import contextmanager, suppress

import psutil

from tests.bench.defaults_application import Application
from tests.bench.replica_worlds import scratch
from tests.bench.report import LESS, WITHIN, heading, machine, note, row_line
from tests.bench.steady import disk_bytes
from tests.worlds.cluster import cluster_world, shardkv

NODES, REPLICAS = 4, 3
NODE_ALLOWANCE_BYTES = 100e6
"""What a node may use for its logs, whatever its data."""
SAMPLES = 60
BACKUPS_AT = (17, 34, 51)
"""The samples after which a backup is taken."""


@contextmanager
def _following(world, location):
    process = subprocess.Popen(shardkv("backup", "follow", str(location), "--router", world.address, "--quiet"))
    try:
        yield
        assert process.poll() is None, "`backup follow` has exited."
    finally:
        process.terminate()
        process.wait()


def _written_bytes(node):
    """Return what a node and its workers have sent to the disk. Workers that have exited count for their parent."""
    total = 0
    for process in (node, *node.children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            total += process.io_counters().write_bytes
    return total


def _sample(world, application):
    nodes = [psutil.Process(world.pid(f"node-{number}")) for number in range(1, NODES + 1)]
    folders = {"disk": "", "tables": "store/tables", "wal": "store/wal", "replication": "replication"}
    sample = {
        name: sum(disk_bytes(directory / folder) for directory in world.data_dir.glob("node-*"))
        for name, folder in folders.items()
    }
    return sample | {
        "live": REPLICAS * application.live_bytes,
        "changed": REPLICAS * application.changed_bytes,
        "written": sum(map(_written_bytes, nodes)),
        "memory": sum(node.memory_info().rss for node in nodes),
        "writes": application.calls,
        "failures": dict(application.failures),
    }


def run(seconds):
    """Return SAMPLES samples, at equal intervals. Sizes are in bytes, and cover all nodes."""
    samples = []
    with (
        scratch() as directory,
        cluster_world(directory, "--nodes", str(NODES), "--replicas", str(REPLICAS)) as world,
        _following(world, location := directory / "backups"),
        Application(world, ttl_s=seconds / 6) as application,
    ):
        started_at = time.monotonic()
        for number in range(1, SAMPLES + 1):
            time.sleep(max(0, started_at + seconds * number / SAMPLES - time.monotonic()))
            samples.append(_sample(world, application))
            note(f"{number} of {SAMPLES}: {samples[-1]['disk'] / 1e6:,.0f} MB of disk")
            if number in BACKUPS_AT:
                for words in (("create", "--router", world.address), ("prune", "--keep", "2")):
                    subprocess.run(
                        shardkv("backup", *words, "--wait", "5m", str(location)), check=True, stdout=subprocess.DEVNULL
                    )
    note("")
    return samples


def _lines_of(samples):
    second, last = samples[SAMPLES // 3 : 2 * SAMPLES // 3], samples[2 * SAMPLES // 3 :]
    first, final = second[0], last[-1]

    def mean(name, among):
        return statistics.mean(each[name] for each in among)

    disk = max(each["disk"] / (each["live"] + NODES * NODE_ALLOWANCE_BYTES) for each in second + last)
    written = (final["written"] - first["written"]) / (final["changed"] - first["changed"])
    yield heading("less is better", [])
    yield row_line("most disk, against the live copies plus 100 MB a node", WITHIN, 2, [disk], [])
    for name in ("disk", "memory"):
        yield row_line(f"{name}, last third against second", LESS, 1.2, [mean(name, last) / mean(name, second)], [])
    yield row_line("bytes written per byte of changes and copy", WITHIN, 5, [written], [])
    sizes = (f"{name} {mean(name, last) / 1e6:,.0f}" for name in ("live", "disk", "tables", "wal", "replication"))
    yield f"MB in the last third: {', '.join(sizes)}"
    yield f"{final['writes']:,} writes; failed calls: {final['failures'] or 'none'}"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=60, help="the length of the run (default: 60)")
    parser.add_argument("--json", action="store_true", help="also print all samples, as one line of JSON")
    options = parser.parse_args()
    facts, samples = machine(), run(60 * options.minutes)
    print("\n".join(_lines_of(samples)))
    if options.json:
        print(json.dumps({"machine": facts, "samples": samples}))


if __name__ == "__main__":
    main()
