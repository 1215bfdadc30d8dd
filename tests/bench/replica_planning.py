"""The controller's CPU time with 200 nodes on 50 hosts and three replicas, as the number of shards grows.

    python -m tests.bench.replica_planning [SHARDS ...]

Nodes are simulated, and their time does not count. Every transaction is checked against etcd's default limits.
"""

import gc
import sys
from time import process_time

from shardkv.control.commands.commands import plan
from shardkv.control.state.keyspaces import place_piece
from shardkv.units import table
from tests.shardkv.control.replica_world import ReplicaWorld

HOSTS = [f"host-{number % 50}" for number in range(200)]
KEYSPACE_SHARDS = 500


def planning_s(world, **arguments):
    cluster, seconds = world.state(), []
    for _ in range(3):
        started = process_time()
        assert plan(cluster, arguments).moves
        seconds.append(process_time() - started)
    return min(seconds)


def jobs_s(shards):
    world, seconds = ReplicaWorld(HOSTS, shards=shards, replicas=1), {}
    for title, verb, arguments in (
        ("1 to 3 replicas", "set_replicas", {"keyspace": "default", "replicas": 3}),
        ("remove a node", "remove_node", {"name": "n1"}),
    ):
        world.controller_s = 0.0
        world.ask(verb, **arguments)
        world.finish(ticks_max=shards)
        seconds[title] = world.controller_s
    return seconds


def measure(shards):
    world = ReplicaWorld(HOSTS, shards=KEYSPACE_SHARDS)
    while len(world.shards) < shards:
        world.ask("create_keyspace", name=f"k{len(world.shards)}", shards=KEYSPACE_SHARDS, replicas=3)
        while txn := place_piece(world.book.topology):
            assert world.apply(txn)
    world.tick(5)
    gc.freeze()
    seconds = {"plan add": planning_s(world, kind="add"), "plan remove": planning_s(world, kind="remove", node="n1")}
    world.fail("n1")
    world.controller_s = 0.0
    world.tick(step_ms=600_000)
    world.finish()
    assert "n1" not in world.held()
    seconds["repair a node"] = world.controller_s
    for number in range(20):
        world.book.join(f"new-{number}", f"new-host-{number}")
    seconds["plan rebalance to 20 new nodes"] = planning_s(world, kind="rebalance")
    world.ask("rebalance")
    world.tick(2)
    seconds |= jobs_s(shards)
    cells = {name: f"{each * 1e3:,.0f} ms, {each * 1e6 / shards:.0f} us/shard" for name, each in seconds.items()}
    return cells | {"largest transaction": f"{world.compares_max} compares, {world.bytes_max // 1000} kB"}


if __name__ == "__main__":
    sizes = [*map(int, sys.argv[1:])] or [2_500, 5_000, 10_000]
    results = [measure(size) for size in sizes]
    print(table(["shards", *map(str, sizes)], [[name, *(each[name] for each in results)] for name in results[0]]))
