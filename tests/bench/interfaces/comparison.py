"""Takes turns between shardkv, perhaps another installation of it, and a peer, and makes one table of them."""

import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from tests.bench.figures import Effort, ratio, rounded, table
from tests.bench.interfaces.calls import BLOB_BYTES_PER_ORDER
from tests.bench.interfaces.rows import ROWS
from tests.bench.interfaces.side import Side, SideFailed
from tests.bench.interfaces.stores import BenchCluster

ORDERS = 100_000


class Comparison(ExitStack):
    """The sides of a run. A peer starts with its first row. `beside` is the virtual environment of another shardkv."""

    def __init__(self, orders: int, turns: int, beside: Path | None = None) -> None:
        super().__init__()
        self._orders, self._effort, self._peers = orders, Effort(rounds=turns), {}
        pythons = [sys.executable, *([beside.absolute() / "bin/python"] if beside else [])]
        self._ours = [self.enter_context(Side(BenchCluster.name, orders, python)) for python in pythons]
        self.failed: list[str] = []

    def method(self) -> Iterator[str]:
        blobs_mb = self._orders * BLOB_BYTES_PER_ORDER / 1e6
        yield f"""One caller uses {self._orders:,} orders, which have nine fields and about 230 bytes as JSON. A row
            that names no number uses them all, or {blobs_mb:g} MB of large, random values. The peer's call follows a
            semicolon. shardkv has the defaults of `cluster up`: three nodes, one copy and hash keyspaces. PostgreSQL
            and Redis use TCP, with psycopg and redis-py with `hiredis`."""
        yield """A figure is the CPU time of the caller, its commands and all servers, less what idle servers use. A
            turn that writes much lasts until the servers are idle. Rows that are still in a memtable by then are
            flushed later, which is not counted."""

    def lines(self, names: Iterable[str]) -> Iterator[str]:
        """Yield the head of the table, and each row as soon as it is measured."""
        columns = ["CPU time, ms", "peer", "its time", "shardkv", "ratio to the peer"]
        for other in self._ours[1:]:
            columns += [other.version, f"ratio of {other.version}"]
        yield table(columns, [])
        for name in names:
            try:
                cells = self._cells(name)
            except SideFailed:  # it has printed why
                self.failed.append(name)
                cells = ["failed"] * (len(columns) - 2)
            yield f"| {' | '.join([ROWS[name].title, ROWS[name].peer.name, *cells])} |"

    def _cells(self, name: str) -> list[str]:
        peer = ROWS[name].peer.name
        if peer not in self._peers:
            self._peers[peer] = self.enter_context(Side(peer, self._orders))
        sides = [self._peers[peer], *self._ours]
        Side.prepare(sides, name)
        theirs, *ours = self._effort.turns(lambda side: 1000 * side.turn(), sides)
        cells = [rounded(median(theirs))]
        for times in ours:
            cells += [rounded(median(times)), ratio(theirs, times)]
        return cells


def cpu_time(effort: Effort) -> Iterator[str]:
    with Comparison(effort.scaled(ORDERS), effort.rounds) as comparison:
        yield from comparison.method()
        yield "\n".join(comparison.lines(ROWS))
    assert not comparison.failed, f"These rows failed: {comparison.failed}"
