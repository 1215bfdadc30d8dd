"""What each accelerator gains: the CPU time of all processes without it, divided by that with it.

    python -m tests.bench.accelerators [--rounds 5] [--seconds 0.2] [NAME ...]

The names are those of ACCELERATORS in tests/worlds/metered_server.py, which has the results, and "embedded put". Each
is measured with the call that needs it most. Its two sides take turns.
"""

import argparse
import resource
import subprocess
import time
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

from shardkv_node.engine import Engine
from shardkv_node.engine.embedded.group_commit import GroupCommit
from tests.bench.figures import Effort, ratio, repeat
from tests.cluster.costs.meter import CONFIG, DISK, FULL_CACHE, MEMTABLE, Setup, Site
from tests.cluster.costs.table import CALLS, NOTICED_BY, NOTICED_IN
from tests.worlds.wired_cluster import WiredCluster

EMBEDDED, PIPELINES = "embedded put", "combined pipelines"


class DirectCluster(WiredCluster):
    """Three metered nodes and a router, whose proxies carry only the first connection of a client."""

    def __init__(self, directory):
        super().__init__(directory, partition="hash", nodes=3, routers=1, config=CONFIG)
        for program in "shardkv_node", "shardkv_router":
            self.run_instead(program, "tests.worlds.metered_server", str(directory), program)

    def _command(self, program, name, ports, more):
        return [
            program,
            "run",
            "--name",
            name,
            "--meta",
            f"127.0.0.1:{ports['meta']}",
            "--port",
            str(ports[name]),
            *more,
        ]

    def start(self):
        for name in self._commands:
            self.restart(name)
        self.wait_serving()

    def cpu_s(self):
        """Return the CPU time of the servers, the calling thread, and the commands that it has run."""
        commands = resource.getrusage(resource.RUSAGE_CHILDREN)
        servers_s = sum(time.clock_gettime(~self.pid(name) << 3 | 2) for name in (*self.nodes, *self.routers))
        return servers_s + time.thread_time() + commands.ru_utime + commands.ru_stime


def turn(site, call, place, seconds, without):
    """Return the CPU time of one call."""
    used_s = []

    def timed():
        if place in (DISK, FULL_CACHE):
            site.cost(lambda _: None)  # empties the caches
        before_s = site.world.cpu_s()
        call(site)
        used_s.append(site.world.cpu_s() - before_s)

    with site.rows_in(place, without):
        if place != MEMTABLE:
            call(site)  # fills the caches
        repeat(timed, seconds)
    return sum(used_s) / len(used_s)


def pipelines(command, depth, site):
    port = site.world.proxies["router-1"].target[1]
    options = ["-p", port, "--dbnum", site.keyspace, "-t", command, "-P", depth, "-n", 1500 * (depth + 4), "-r", 20_000]
    subprocess.run(["redis-benchmark", *map(str, options), "-q"], check=True, capture_output=True)


def cases(name):
    """Yield the title, the setup, the call, and the place of its rows."""
    if name != PIPELINES:
        title, place, _ = NOTICED_BY[name]
        yield title, NOTICED_IN.get(name, Setup()), CALLS[title][0], place
        return
    for replicas in 3, 1:
        for command in "set", "get":
            for depth in 4, 16:
                title = f"50 connections, {depth} {command.upper()}s at a time, replicas={replicas}"
                yield title, Setup(replicas=replicas), partial(pipelines, command, depth), MEMTABLE


def embedded_turn(directory, seconds, without):
    with ExitStack() as stack:
        if without:
            stack.enter_context(patch.object(GroupCommit, "put", lambda *_: 0))
        engine = stack.enter_context(
            Engine.open(stack.enter_context(TemporaryDirectory(dir=directory)), durability="os")
        )
        keys, value, before_s = [b"key-%d" % number for number in range(1000)], bytes(100), time.process_time()
        calls, _ = repeat(lambda: [engine.put(key, value) for key in keys], seconds)
        return (time.process_time() - before_s) / calls


def main(arguments=None):
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", choices=[*NOTICED_BY, EMBEDDED], metavar="NAME", help="default: all")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=0.2, help="of a turn")
    options = parser.parse_args(arguments)
    names, effort = options.names or [*NOTICED_BY, EMBEDDED], Effort(rounds=options.rounds)

    def compare(name, title, side):
        print(f"{name}: {ratio(*effort.turns(side, [name, None]))}; {title}", flush=True)

    names = sorted(names, key=lambda name: name != PIPELINES)  # its rows cannot return to the memtable
    chosen = [(name, *case) for name in names if name != EMBEDDED for case in cases(name)]
    with TemporaryDirectory() as directory, closing(DirectCluster(Path(directory))) as world:
        if EMBEDDED in names:
            compare(EMBEDDED, "100 bytes, without a sync", partial(embedded_turn, directory, options.seconds))
        if chosen:
            world.start()
        for setup in dict.fromkeys(case[2] for case in chosen):
            with Site(world, setup) as site:
                site.load()
                for name, title, _, call, place in (case for case in chosen if case[2] == setup):
                    compare(name, f"{title}, from the {place}", partial(turn, site, call, place, options.seconds))


if __name__ == "__main__":
    main()
