"""Three hosts in network namespaces, each with a member of etcd, a metadata process, a router and a node."""

from collections import Counter
from contextlib import contextmanager

from tests.worlds.hosts import MORE_CONFIG, hosts_world

READY_TIMEOUT_S = 120


@contextmanager
def replicated_hosts(directory, routers=(1, 2, 3)):
    """Yield the world and an `Admin`. The configuration is that of the guide, with three replicas."""
    with hosts_world(directory, hosts=max(routers), etcds=3, metas=3, routers=routers) as world:
        for config in directory.glob("*/etc/shardkv/shardkv.toml"):
            text = config.read_text().replace(MORE_CONFIG, "").replace("lease_ms = 2_000", "lease_ms = 5_000")
            lines = [line for line in text.splitlines(keepends=True) if not line.startswith("replicas =")]
            config.write_text("".join(lines).replace("[cluster]\n", "[cluster]\nreplicas = 3\n"))
        world.start()
        with world.admin(timeout=30) as admin:
            admin.wait_ready(timeout=READY_TIMEOUT_S)
            yield world, admin


def primaries(admin):
    """Return how many shards each node leads."""
    return Counter(shard.node for shard in admin.shards())


def busiest_node(admin):
    return primaries(admin).most_common(1)[0][0]


def is_out_of_sync(admin, node):
    """Return whether all shards go on without this node."""
    return not any(each.in_sync and each.node == node for shard in admin.shards() for each in shard.replicas)
