"""The time from a fault until every shard has acknowledged a write, with three replicas on three hosts.

    kill, stop    SIGKILL or SIGSTOP of the node with the most primaries
    partition     its whole host is cut off, with a router, a metadata process and a member of etcd that does not lead
    leader        the same, but that member leads etcd

The network namespaces need root. A blocking and an asyncio client with default options both write to all shards, and
the slower one counts. Any error ends the benchmark.
"""

import asyncio
import json
import random
import signal
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from shardkv import AsyncClient
from tests.bench.figures import Effort, spread, table
from tests.worlds.hosts import ETCD_PORT
from tests.worlds.replicated_hosts import READY_TIMEOUT_S, busiest_node, replicated_hosts

FAULTS = {
    "kill": "a node is killed",
    "stop": "a node is frozen",
    "partition": "a host is cut off",
    "leader": "the host with etcd's leader is cut off",
}
RUNS = 5
ROWS = {b"%d" % number: b"value" for number in range(400)}
"""Some in each of the 32 shards."""
CALM_S = (2.0, 3.0)
"""Time between two runs. It varies, so that faults hit all timers at any point."""


def make_etcd_leader(world, member):
    def post(name, call, body):
        url = f"http://{world.address(name)}:{ETCD_PORT}/v3/maintenance/{call}"
        with urllib.request.urlopen(url, json.dumps(body).encode(), timeout=10) as answer:
            return json.load(answer)

    if (leader := world.etcd_leader()) != member:
        post(leader, "transfer-leadership", {"targetID": post(member, "status", {})["header"]["member_id"]})


def prepare(world, admin, kind):
    """Wait until the cluster is whole, and return the node that fails next."""
    admin.wait_ready(timeout=READY_TIMEOUT_S)
    node = busiest_node(admin)
    members = [each for each in world.etcds if (world.host_of(each) == world.host_of(node)) == (kind == "leader")]
    if world.etcd_leader() not in members:
        make_etcd_leader(world, members[0])
    time.sleep(random.uniform(*CALM_S))
    return node


@contextmanager
def fault(world, kind, node):
    if kind == "kill":
        world.kill(node)
        yield
        world.restart(node)
    elif kind == "stop":
        world.signal(node, signal.SIGSTOP)
        yield
        world.signal(node, signal.SIGCONT)
    else:
        world.net.cut(world.host_of(node))
        yield
        world.net.mend(world.host_of(node))


async def pauses_s(world, kind, node):
    """Return the pause of each client."""

    async def end_of(call):
        await call
        return time.monotonic()

    def write():
        return asyncio.gather(end_of(asyncio.to_thread(blocking.put_many, ROWS)), end_of(db.put_many(ROWS)))

    async with AsyncClient(world.addresses, timeout=30) as db:
        with world.client(timeout=30) as blocking:
            for _ in range(5):
                await write()
            started = time.monotonic()
            with fault(world, kind, node):
                return [end - started for end in await write()]


def pauses(effort: Effort) -> Iterator[str]:
    runs, rows = effort.scaled(RUNS), []
    with tempfile.TemporaryDirectory() as directory, replicated_hosts(Path(directory)) as (world, admin):
        for kind, title in FAULTS.items():
            seconds = [max(asyncio.run(pauses_s(world, kind, prepare(world, admin, kind)))) for _ in range(runs)]
            rows.append([title, spread(seconds)])
    yield f"""The time from a fault until all 32 shards have acknowledged a write, in {runs} runs. No call failed. The
        three hosts are network namespaces on one machine."""
    yield table(["fault", "seconds"], rows)
