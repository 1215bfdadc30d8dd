"""What a cluster of `cluster up` takes while it has no callers."""

from collections.abc import Iterator

import psutil

from tests.bench.figures import Effort, spread, table
from tests.bench.footprint import pss_bytes
from tests.bench.stores import launched

TURN_S = 2


def costs(effort: Effort) -> Iterator[str]:
    rows = []
    for title, replicas in (("one copy", 1), ("three replicas", 3)):
        with launched(f"--replicas={replicas}") as cluster:
            cluster.settle()
            megabytes, percents = [], []
            for _ in range(effort.rounds):
                percents.append(100 * cluster.core_share(TURN_S * effort.scale))
                megabytes.append(pss_bytes(psutil.Process(cluster.pids[0])) / 1e6)
        rows.append([title, spread(megabytes), spread(percents)])
    yield table(["all processes of `cluster up`, without data", "memory (PSS), MB", "% of a core"], rows)
