"""The jobs that the Helm chart runs before and after an upgrade, which may change the number of pods.

python -m shardkv.host.helm_hooks check|finish RELEASE FIRST_NODE NODES ROUTERS
"""

from __future__ import annotations

import sys
import time

from shardkv.admin import Admin
from shardkv.errors import DeadlineExceeded, InvalidArgument, UnavailableError
from shardkv.server.startup import EXIT_OK, guarded

TIMEOUT_S = 1800.0
POLL_INTERVAL_S = 1.0


def check(admin: Admin, nodes: set[str]) -> None:
    """Raise InvalidArgument if the cluster still needs a node that is not among `nodes`."""
    for node in admin.nodes():
        if node.name not in nodes and node.wish != "removed":
            raise InvalidArgument(
                f"This would stop {node.name}, which is still part of the cluster.",
                hint=f"First run `shardkv cluster remove-node {node.name}`.",
            )


def finish(admin: Admin, nodes: set[str], routers: set[str]) -> None:
    """Wait for pods to start and stop, forget the stopped routers, and start moving shards to empty nodes."""
    end = time.monotonic() + TIMEOUT_S
    while True:
        try:
            status = admin.status()
        except (UnavailableError, DeadlineExceeded):  # the upgrade may be restarting the routers or the metadata
            if time.monotonic() > end:
                raise
            time.sleep(POLL_INTERVAL_S)
            continue
        surplus = [each for each in status.processes if each.role == "router" and each.name not in routers]
        awaited = nodes - {node.name for node in status.nodes if node.state in ("serving", "removed")}
        awaited |= {router.name for router in surplus if router.state == "serving"}
        if not awaited:
            break
        if time.monotonic() > end:
            raise DeadlineExceeded(f"These pods have not started or stopped: {', '.join(sorted(awaited))}.")
        time.sleep(POLL_INTERVAL_S)
    for router in surplus:
        admin.forget(router.name)
    for name in sorted(nodes & {node.name for node in status.nodes if node.wish == "removed"}):
        print(f"{name} was removed from the cluster, so its pod stays idle.")
    if any(node.wish == "active" and not node.replicas for node in status.nodes):
        print(f"Job {admin.rebalance().id} moves shards to the new nodes.")


def main(step: str, release: str, *numbers: str) -> int:
    first, count, routers = map(int, numbers)
    nodes = {f"{release}-node-{number}" for number in range(first, first + count)}
    with Admin() as admin:
        if step == "check":
            check(admin, nodes)
        else:
            finish(admin, nodes, {f"{release}-router-{number}" for number in range(routers)})
    return EXIT_OK


if __name__ == "__main__":
    sys.exit(guarded(lambda: main(*sys.argv[1:])))
