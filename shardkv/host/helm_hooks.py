"""The jobs that the Helm chart runs before and after an upgrade, which may change the number of pods and nodes.

shardkv helm-hook STEP RELEASE FIRST_POD PODS ROUTERS NODES_PER_POD

The steps `check` and `finish` run before and after it. `leases-on` or `leases-off` applies the value `readLeases`,
and `gather-on` or `gather-off` the value `gatherPrimaries`.
`install` runs after an installation with several nodes in a pod. `widen` takes the place of `finish` if an upgrade
raises their number. `config` checks the configuration in CONFIG_VARIABLE, and needs no cluster.
"""

import os
import secrets
import sys
import time

from shardkv.admin import Admin, Status
from shardkv.admin.switches import set_switch
from shardkv.errors import DeadlineExceeded, InvalidArgument, OutcomeUnknown, UnavailableError
from shardkv.servers.config import load_config
from shardkv.servers.startup import EXIT_OK, guarded

TIMEOUT_S = 1800.0
POLL_INTERVAL_S = 1.0
CONFIG_VARIABLE = "SHARDKV_NEW_CONFIG"
SWITCHES = {"leases": "read_leases", "gather": "gather_primaries"}
"""The settings, by the first word of their steps."""


def check(admin: Admin, nodes: set[str]) -> None:
    """Raise InvalidArgument if the cluster still needs a node that is not among `nodes`."""
    members = [node for node in admin.nodes() if node.wish != "removed"]
    for node in members:
        if node.name not in nodes:
            # Removed one by one, the nodes of a pod would pass their copies on to each other.
            neighbors = {each.name for each in members if each.host == node.host}
            command = f"`shardkv cluster remove-node {node.name}`"
            if len(neighbors) > 1 and not neighbors & nodes:
                command = f"`shardkv cluster remove-node --host {node.host}`"
            raise InvalidArgument(
                f"This would stop {node.name}, which is still part of the cluster.",
                hint=f"First run {command}.",
            )


def finish(admin: Admin, nodes: set[str], routers: set[str], *, per_pod: int = 1, step: str = "finish") -> None:
    """Wait for pods to start and stop, forget the stopped routers, and start moving shards to empty nodes."""
    end = time.monotonic() + TIMEOUT_S
    token = secrets.token_hex(16)  # a lost reply must not lead to a second rebalance
    while True:
        try:
            status = admin.status()
            awaited = _awaited(status, nodes, routers)
            has_empty_nodes = any(node.wish == "active" and not node.replicas for node in status.nodes)
            # An upgrade that adds no nodes keeps what the operator has set.
            separates = per_pod > 1 and (step != "finish" or has_empty_nodes)
            if not awaited:
                _forget_other_routers(admin, status, routers)
                if separates:
                    admin.change_settings(replace_on_same_host=False)
                if has_empty_nodes and step != "install":
                    print(f"Job {admin.rebalance(token=token).id} moves shards to the new nodes.")
                break
        except UnavailableError, DeadlineExceeded, OutcomeUnknown:  # the routers or the metadata may be restarting
            if time.monotonic() > end:
                raise
        else:
            if time.monotonic() > end:
                raise DeadlineExceeded(f"These have not started or stopped: {', '.join(sorted(awaited))}.")
        time.sleep(POLL_INTERVAL_S)
    for name in sorted(nodes & {node.name for node in status.nodes if node.wish == "removed"}):
        print(f"{name} was removed from the cluster, so it stays idle.")


def apply_switch(admin: Admin, name: str, *, is_on: bool) -> None:
    """Change a setting, as soon as the cluster runs and its pods know it."""
    end = time.monotonic() + TIMEOUT_S
    while True:
        try:
            set_switch(admin, name, print, is_on=is_on)
            return
        except (UnavailableError, DeadlineExceeded, OutcomeUnknown, InvalidArgument) as error:
            if time.monotonic() > end:
                raise
            print(f"Waiting: {error.message}", flush=True)
        time.sleep(POLL_INTERVAL_S)


def _awaited(status: Status, nodes: set[str], routers: set[str]) -> set[str]:
    started = {node.name for node in status.nodes if node.state in ("serving", "removed")}
    serving_routers = {each.name for each in status.processes if each.role == "router" and each.state == "serving"}
    return (nodes - started) | (serving_routers - routers)


def _forget_other_routers(admin: Admin, status: Status, routers: set[str]) -> None:
    for each in status.processes:
        if each.role == "router" and each.name not in routers:
            admin.forget(each.name)


def main(step: str, release: str, first: int, pods: int, routers: int, per_pod: int = 1) -> int:
    if step == "config":
        load_config("the chart's value `config`", text=os.environb[CONFIG_VARIABLE.encode()])
        return EXIT_OK
    suffixes = ["", *(f"-{number}" for number in range(2, per_pod + 1))]
    nodes = {f"{release}-node-{pod}{suffix}" for pod in range(first, first + pods) for suffix in suffixes}
    router_names = {f"{release}-router-{number}" for number in range(routers)}
    with Admin() as admin:
        if step == "check":
            check(admin, nodes)
        elif name := SWITCHES.get(step.partition("-")[0]):
            apply_switch(admin, name, is_on=step.endswith("-on"))
        else:
            finish(admin, nodes, router_names, per_pod=per_pod, step=step)
    return EXIT_OK


if __name__ == "__main__":  # the chart of 0.11.0 starts this module by name
    sys.exit(guarded(lambda: main(sys.argv[1], sys.argv[2], *map(int, sys.argv[3:]))))
