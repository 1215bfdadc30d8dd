"""A side of the comparison: a process that starts one store, and runs its turns on request.

The process may belong to another installation. It then runs these modules on that installation's shardkv, and borrows
the libraries that it lacks. Requests and replies are lines of JSON. The end of the requests stops the store.
"""

import gc
import json
import subprocess
import sys
import sysconfig
import traceback
from collections.abc import Sequence
from contextlib import chdir, suppress
from pathlib import Path
from typing import Any

from shardkv import __version__
from tests.bench.interfaces.orders import Orders
from tests.bench.interfaces.rows import ROWS
from tests.bench.interfaces.stores import STORES, BenchCluster
from tests.bench.replica_worlds import scratch

ROOT = Path(__file__).resolve().parents[3]
PROGRAM = f"""
import sys, shardkv  # before the checkout can hide it
sys.path = [{str(ROOT)!r}, *sys.path, {sysconfig.get_path("purelib")!r}]
from tests.bench.interfaces.side import serve
serve(sys.argv[1], int(sys.argv[2]))
"""


class SideFailed(Exception):
    """A row has failed in a side, which has printed the traceback."""


class Side:
    """The handle of that process."""

    def __init__(self, store: str, orders: int, python: str | Path = sys.executable) -> None:
        command = [python, "-P", "-c", PROGRAM, store, str(orders)]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        # In a separate session, it survives Ctrl-C, and stops its servers in order.
        self._process = subprocess.Popen(command, **pipes, text=True, bufsize=1, start_new_session=True)
        self.version: str = self._reply()

    def __enter__(self) -> Side:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.communicate()

    @staticmethod
    def prepare(sides: Sequence[Side], row: str) -> None:
        """Load the data of a row, in all sides at once."""
        for side in sides:
            print(json.dumps(row), file=side._process.stdin)
        if None in [side._reply() for side in sides]:
            raise SideFailed

    def turn(self) -> float:
        """Return the CPU seconds of a turn of the prepared row."""
        print(json.dumps(None), file=self._process.stdin)
        if (seconds := self._reply()) is None:
            raise SideFailed
        return seconds

    def _reply(self) -> Any:
        if not (line := self._process.stdout.readline()):
            raise RuntimeError(f"The process of {self._process.args[-2]} has exited with {self._process.wait()}.")
        return json.loads(line)


def serve(name: str, orders: int) -> None:
    with scratch() as directory, chdir(directory), STORES[name](Orders(orders)) as store, suppress(BrokenPipeError):
        print(json.dumps(__version__), flush=True)
        for row in map(json.loads, sys.stdin):
            try:
                if row:
                    turn = (ROWS[row].ours if name == BenchCluster.name else ROWS[row].theirs)(store)
                    gc.collect()
                    gc.freeze()  # or the caller would pay for collections over the benchmark's data
                    reply = idle_share = store.idle_share()
                else:
                    reply = turn.cpu_s(store, idle_share)
            except Exception:  # noqa: BLE001 - the other rows are still worth their time
                traceback.print_exc()
                reply = None
            print(json.dumps(reply), flush=True)
