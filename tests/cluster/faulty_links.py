"""What the tests of faulty links share: short timeouts, and a way back to health."""

import signal

from shardkv.limits import Limits
from tests.worlds.wired_cluster import WiredCluster

CONFIG = """
[engine]
durability = "os"
memtable_bytes_max = 2097152
block_cache_bytes = 1048576
[limits]
silence_timeout_ms = 1000
"""
IMPATIENT = Limits(silence_timeout_ms=1000)


def restore(world: WiredCluster) -> None:
    """No faults, every process running, every shard served."""
    world.heal()
    for name in [*world.nodes, *world.routers]:
        world.signal(name, signal.SIGCONT)
        if not world.runs(name):
            world.restart(name)
    world.wait_serving()
