"""`shardkv bench`: runs a workload with asyncio clients, and reports throughput and latency.

Invariant: every operation is timed from the call until its result, and failed operations are counted separately.
"""

import asyncio
import itertools
import math
import random
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Literal

import click
lazy from rich.console import Console
lazy from rich.live import Live

from shardkv.base.units import counted
from shardkv.cli.loadgen.workloads import INSERT, MODIFY, READ, SCAN, WORKLOADS, Chooser, key_of
from shardkv.cli.main import UNAVAILABLE
from shardkv.cli.options import ClientOptions, SecondsType, json_option, show, size, with_target
from shardkv.cli.progress import cancel_slow_message
from shardkv.errors import ShardKVError
lazy from shardkv.cli.data import bench_peer
lazy from shardkv.client.aio.client import AsyncClient
lazy from shardkv.transport.loop import run_program

DEFAULT_SECONDS = 10.0
LOAD_BATCH = 4_000
PEER_SECONDS = 3.0
PEER_OPERATIONS: dict[str, Literal["set", "get"]] = {"fill": "set", "read": "get"}


@click.command()
@click.option(
    "--workload",
    type=click.Choice([*WORKLOADS]),
    default="mixed",
    metavar="NAME",
    help="fill, read, mixed, scan, or ycsb-a to ycsb-f.",
)
@click.option("--clients", type=click.IntRange(min=1), default=8, help="Number of connections.")
@click.option("--pipeline", type=click.IntRange(min=1), default=8, help="Requests in flight per connection.")
@click.option("--value-bytes", type=size, default=100, help="Value size, such as 4K (50% compressible).")
@click.option("--keys", type=click.IntRange(min=1), default=100_000, help="Number of records.")
@click.option(
    "--operations", type=click.IntRange(min=1), help="Stop after this many operations.  [default for fill: one per key]"
)
@click.option(
    "--seconds",
    type=SecondsType(click.FloatRange(min=0, min_open=True)),
    help="Stop after this many seconds.  [default: 10]",
)
@click.option("--seed", type=int, help="Request the same keys in each run.  [default: random]")
@click.option("--peer", metavar="URL", help="Compare fill and read with this server: redis://HOST:PORT.")
@click.option(
    "--rounds", type=click.IntRange(min=1), default=3, help="With --peer: runs per server, of 3 s by default."
)
@json_option()
@with_target
def bench(target: ClientOptions, /, peer: str | None, rounds: int, **options: Any) -> int:
    """Measure the throughput and latency of a workload. It reads and writes keys that begin with "bench:".

    Except for `fill`, workloads need --keys records; missing ones are written first. Delete them afterwards with
    `shardkv delete-range --prefix bench:`. --peer overwrites these keys on the other server too.

    \b
    Example:
      shardkv bench --workload fill --keys 100000
      shardkv bench --workload read --clients 16 --pipeline 32 --seconds 5 --json
    """
    cancel_slow_message()
    return _measure(target, **options) if peer is None else _compare(target, peer, rounds, **options)


def _compare(
    target: ClientOptions, peer: str, rounds: int, *, workload: str, clients: int, pipeline: int, **options: Any
) -> int:
    chosen = click.get_current_context().get_parameter_source("workload") is not click.core.ParameterSource.DEFAULT
    if options.pop("operations") is not None or (chosen and workload not in PEER_OPERATIONS):
        raise click.UsageError("--peer compares the workloads fill and read, for --seconds.")
    operations = [PEER_OPERATIONS[workload]] if chosen else [*PEER_OPERATIONS.values()]
    options = {"seconds": PEER_SECONDS, "seed": 1} | {name: each for name, each in options.items() if each is not None}
    wanted = bench_peer.PeerComparison(
        operations=operations, connections=clients, depth=pipeline, rounds=rounds, **options
    )
    with Console(stderr=True).status("", refresh_per_second=2) as status:
        results = bench_peer.compare(target, peer, wanted, status.update)
    show(results, bench_peer.as_text(results))
    return UNAVAILABLE if any(result["ratio"] is None for result in results) else 0


def _measure(
    target: ClientOptions,
    *,
    workload: str,
    clients: int,
    pipeline: int,
    value_bytes: int,
    keys: int,
    operations: int | None,
    seconds: float | None,
    seed: int | None,
) -> int:
    if operations is None and seconds is None:
        operations, seconds = (keys, None) if workload == "fill" else (None, DEFAULT_SECONDS)
    chance = random.Random(seed)
    value = chance.randbytes(value_bytes // 2).ljust(value_bytes, b"x")

    async def main(stop: asyncio.Event) -> int:
        run = BenchRun(workload, keys, value, Chooser(WORKLOADS[workload], 0 if workload == "fill" else keys, chance))
        connections = [
            AsyncClient(target.router, keyspace=target.keyspace, timeout=target.timeout_s) for _ in range(clients)
        ]
        console = Console(stderr=True, markup=False, highlight=False)
        try:
            with Live(console=console, get_renderable=run.status_line, refresh_per_second=2, transient=True) as live:
                live.refresh()
                if workload != "fill":
                    await run.load(connections[0])
                await asyncio.gather(*(db.ping() for db in connections))
                run.started_at = time.perf_counter()
                numbers = _numbers(operations, run.started_at + (seconds or math.inf), stop)
                await asyncio.gather(*(run.send_requests(db, numbers) for db in connections for _ in range(pipeline)))
                elapsed_s = time.perf_counter() - run.started_at
        finally:
            for db in connections:
                await db.close()
        options = {"clients": clients, "pipeline": pipeline, "value_bytes": value_bytes, "keys": keys}
        result = {"workload": workload, **options, **run.result(elapsed_s)}
        show(result, as_text(result))
        return 0 if result["operations"] else UNAVAILABLE

    return run_program(main)


def _numbers(operations: int | None, ends_at: float, stop: asyncio.Event) -> Iterator[int]:
    """Number the operations until `operations` have started, the time is `ends_at`, or `stop` is set."""
    for number in itertools.count() if operations is None else range(operations):
        if stop.is_set() or time.perf_counter() >= ends_at:
            return
        yield number


@dataclass(slots=True)
class BenchRun:
    """A running benchmark, and its measurements."""

    workload: str
    keys: int
    value: bytes
    chooser: Chooser
    load_s: float = 0.0
    started_at: float | None = None
    latencies_s: defaultdict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    """By operation, the latencies of those that succeeded."""
    rows: int = 0
    errors: Counter[str] = field(default_factory=Counter)

    def status_line(self) -> str:
        """Describe the progress on one line, for the terminal."""
        if self.started_at is None:
            return f"{self.workload}: loading {counted(self.keys, 'record')}"
        elapsed_s = time.perf_counter() - self.started_at
        done = sum(map(len, self.latencies_s.values()))
        rate = done / max(elapsed_s, 1e-3)
        return f"{self.workload}: {elapsed_s:.0f} s, {counted(done, 'operation')}, {rate:,.0f} per second"

    async def load(self, db: AsyncClient[bytes]) -> None:
        """Write the records unless they exist."""
        if await db.get(key_of(self.keys - 1)) is not None:
            return
        started = time.perf_counter()
        for start in range(0, self.keys, LOAD_BATCH):
            numbers = range(start, min(start + LOAD_BATCH, self.keys))
            await db.put_many({key_of(number): self.value for number in numbers}, timeout=60)
        self.load_s = time.perf_counter() - started

    async def send_requests(self, db: AsyncClient[bytes], numbers: Iterator[int]) -> None:
        """Send one request after the other, one for each of the numbers that all connections share."""
        for _ in numbers:
            operation = self.chooser.operation()
            key = key_of(self.chooser.fresh() if operation == INSERT else self.chooser.existing())
            started = time.perf_counter()
            try:
                if operation == READ:
                    await db.get(key)
                elif operation == SCAN:
                    async for _row in db.scan(key, limit=self.chooser.scan_rows()):
                        self.rows += 1
                else:
                    if operation == MODIFY:
                        await db.get(key)
                    await db.put(key, self.value)
            except ShardKVError as error:
                self.errors[error.code] += 1
            else:
                self.latencies_s[operation].append(time.perf_counter() - started)

    def result(self, elapsed_s: float) -> dict[str, Any]:
        """Summarize the measurements."""
        latencies_s = sorted(itertools.chain(*self.latencies_s.values()))
        return {
            "load_seconds": round(self.load_s, 3),
            "seconds": round(elapsed_s, 3),
            "operations": len(latencies_s),
            "operations_per_second": round(len(latencies_s) / elapsed_s, 1),
            "rows_scanned": self.rows,
            "errors": dict(self.errors),
            "latency_ms": percentiles_ms(latencies_s),
            "by_operation": {
                name: {"operations": len(column), "latency_ms": percentiles_ms(sorted(column))}
                for name, column in sorted(self.latencies_s.items())
            },
        }


def percentiles_ms(sorted_s: list[float]) -> dict[str, float]:
    """Return p50, p99, p99.9 and the maximum in milliseconds (nearest rank), from seconds in ascending order."""
    if not sorted_s:
        return {}
    ranks = {"p50": 0.5, "p99": 0.99, "p99.9": 0.999, "max": 1.0}
    last = len(sorted_s) - 1
    return {name: round(sorted_s[min(last, int(rank * len(sorted_s)))] * 1000, 3) for name, rank in ranks.items()}


def as_text(result: dict[str, Any]) -> str:
    """Format the result for the terminal."""
    lines = [
        f"{result['workload']}: {result['operations']:,} operations in {result['seconds']:.2f} s, "
        f"{result['operations_per_second']:,.0f} per second, {result['clients']} clients x {result['pipeline']}"
    ]
    for name, figures in result["by_operation"].items():
        latency = ", ".join(f"{rank} {value:.2f} ms" for rank, value in figures["latency_ms"].items())
        lines.append(f"  {name:9}  {figures['operations']:,}: {latency}")
    if result["rows_scanned"]:
        lines.append(f"  rows       {result['rows_scanned']:,} ({result['rows_scanned'] / result['seconds']:,.0f}/s)")
    if result["errors"]:
        lines.append("  errors     " + ", ".join(f"{code} {count}" for code, count in result["errors"].items()))
    return "\n".join(lines)
