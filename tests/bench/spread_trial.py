"""The trial of the benchmark `spread`: a range keyspace with three replicas, through a load and two new nodes.

It loads four nodes as fast as they allow, overwrites every second row, and grows the cluster to six nodes. All the
while, a caller checks the results of its range queries. Each step reports the slowest call, the failed ones, the peak
memory of all servers (PSS), and the fullest and emptiest node over the mean. It exits with 1 if a call has failed.
"""

import random
import time
from collections.abc import Callable
from pathlib import Path

import psutil

from shardkv import Admin, Client
from tests.bench.gigabytes_callers import FORK, TIMEOUT_S, BenchCaller
from tests.bench.gigabytes_meter import GB, Figures, StepMeter, print_heading, require_space
from tests.bench.gigabytes_rows import WrongAnswer
from tests.worlds.cluster import cluster_world

ROW_BYTES = 1000
DEVICES, EVENTS_PER_BATCH = 200, 10
"""A batch has this many events of each device."""
QUERY_EVENTS = 50
FIRST_NODES, FINAL_NODES = 4, 6
DISK_PER_BYTE = 3
"""Three copies that compress to a half, with room for overwritten rows, logs and moves."""


def key_of(device: int, event: int) -> bytes:
    return b"event:%03d:%09d" % (device, event)


def fills(admin: Admin) -> dict[str, float]:
    """Return the bytes of each node over the mean."""
    sizes = {node.name: node.bytes or 0 for node in admin.nodes()}
    return {name: size * len(sizes) / (sum(sizes.values()) or 1) for name, size in sizes.items()}


def add_nodes(admin: Admin, total: int, tick: Callable[[], None] = lambda: None) -> list[str]:
    """Add nodes until there are `total`, wait for their jobs, and return their names."""
    added = [admin.add_node() for _ in range(total - len(admin.nodes()))]
    for each in added:
        while not (job := admin.job(each.job)).ended:
            tick()
            time.sleep(0.5)
        if job.state != "done":
            raise SystemExit(f"Job {job.id} is {job.state}. {job.problem}")
    return [each.node for each in added]


class RangeReader(BenchCaller):
    """Scans and counts events of one device. A value starts with its key, and with how often it was overwritten."""

    def __init__(self, address: str) -> None:
        super().__init__(address, lambda: 0)
        self.written = FORK.Array("q", 2)
        """The events of each device that are loaded, and those that the overwrite has passed."""

    def act(self, db: Client) -> None:
        loaded, overwritten = self.written[:]
        if not loaded:
            return
        device, first, reverse = random.randrange(DEVICES), random.randrange(loaded), random.random() < 0.5
        events = range(first, min(loaded, first + QUERY_EVENTS))
        bounds = key_of(device, events.start), key_of(device, events.stop)
        rows = self.calls.timed(lambda: [*db.scan(*bounds, reverse=reverse)])[:: -1 if reverse else 1]
        if [key for key, _ in rows] != [key_of(device, event) for event in events]:
            raise WrongAnswer(f"The scan of {bounds} has wrong keys.")
        for event, (key, value) in zip(events, rows, strict=True):
            rounds = [b"0"] if event % 2 else [b"1"] if event < overwritten else [b"0", b"1"]
            if len(value) != ROW_BYTES or not value.startswith(tuple(key + each for each in rounds)):
                raise WrongAnswer(f"The key {key!r} has a wrong or old value.")
        if self.calls.timed(db.count, *bounds) != len(events):
            raise WrongAnswer(f"The count of {bounds} is wrong.")


def write(db: Client, meter: StepMeter, reader: RangeReader, events: int, round_: int) -> float:
    """Write all events in round 0, and the even ones in round 1. Return the GB written."""
    step = 1 + round_
    for first in range(0, events, EVENTS_PER_BATCH * step):
        batch = range(first, min(events, first + EVENTS_PER_BATCH * step), step)
        keys = [key_of(device, event) for event in batch for device in range(DEVICES)]
        rows = {key: (b"%s%d%s" % (key, round_, random.randbytes(ROW_BYTES // 2) * 2))[:ROW_BYTES] for key in keys}
        meter.calls.timed(db.put_many, rows)
        reader.written[round_] = batch.stop
        meter.tick(f"{batch.stop / events:.0%}")
    return events * DEVICES * ROW_BYTES / step / GB


def run_trial(directory: Path, megabytes: int, wait_s: float) -> int:
    require_space(directory, DISK_PER_BYTE * megabytes * 1e6)
    events = megabytes * 1_000_000 // ROW_BYTES // DEVICES
    with (
        cluster_world(directory, "--nodes", str(FIRST_NODES), "--replicas", "3", "--partition", "range") as world,
        Admin(world.address, timeout=TIMEOUT_S) as admin,
        world.client(timeout=TIMEOUT_S) as db,
    ):

        def describe() -> Figures:
            shares = fills(admin).values()
            return {"fullest": max(shares), "emptiest": min(shares), "shards": len(admin.shards())}

        def settle(name: str) -> None:
            with meter.step(name):
                end = time.monotonic() + wait_s
                while time.monotonic() < end:
                    meter.tick()
                    time.sleep(0.5)

        meter = StepMeter("shardkv", psutil.Process(world.pid("node-1")).ppid(), world.data_dir, as_json=False)
        reader = RangeReader(world.address)
        meter.describe, meter.callers = describe, [reader]
        print_heading()
        with reader.running():
            for round_, name in enumerate(("load", "overwrite half")):
                with meter.step(name) as figures:
                    figures["gb"] = write(db, meter, reader, events, round_)
                settle(f"after the {name.split()[0]}")
            with meter.step(f"grow to {FINAL_NODES} nodes"):
                add_nodes(admin, FINAL_NODES, meter.tick)
            settle("after growing")
        for device in range(DEVICES):
            if (found := db.count(key_of(device, 0), key_of(device + 1, 0))) != events:
                raise WrongAnswer(f"Device {device} has {found} of {events} events.")
    failed = sum(step["failed_calls"] for step in meter.steps.values())
    print(f"{reader.rounds:,} range queries and the number of rows were right. {failed} calls failed.")
    return int(failed > 0)
