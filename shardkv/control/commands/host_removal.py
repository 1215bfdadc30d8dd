"""The removal of several nodes together, such as all of a machine.

Invariant: no job is created before all of these nodes are draining. So no copy moves to a node that leaves next.
"""

from typing import Any

from shardkv.control.planning.planner import after_moves, plan_drain
from shardkv.control.shards.meta_txn import MetaTxnBuilder
from shardkv.control.state.cluster_state import ClusterState
from shardkv.control.state.job_documents import ensure_job, mark_draining, nodes_left_to_remove, removals
from shardkv.control.state.keyspaces import desired_state
from shardkv.errors import InvalidArgument
from shardkv.topology.documents import PlannedMove
from shardkv.topology.view import Topology
from shardkv.wire.messages import MetaTxn


def nodes_of_host(topology: Topology, host: str, only: list[str] | None = None) -> list[str]:
    """Return the nodes of a machine, including removed ones. Raises InvalidArgument if it has never had any."""
    hosts = {name: node.host for name, node in topology.wanted.items()}  # also those that have not joined
    hosts |= {name: node.host for name, node in topology.nodes.items()}
    nodes = sorted(name for name, each in hosts.items() if each and each == host)
    if not nodes:
        valid = {each for name, each in hosts.items() if each and desired_state(topology, name) != "removed"}
        raise InvalidArgument(f"There is no node on host {host!r}. Valid: {', '.join(sorted(valid))}.")
    if only is None:
        return nodes
    if not only or not {*only} <= {*nodes}:
        raise InvalidArgument(f"`only` must name some of the nodes on host {host!r}: {', '.join(nodes)}.")
    return sorted({*only})


def remove_host(
    cluster: ClusterState, now_ms: int, *, host: str, only: list[str] | None = None, rate_bytes_s: int = 0
) -> tuple[MetaTxn, dict[str, Any]]:
    return remove_nodes(cluster, now_ms, names=nodes_of_host(cluster.topology, host, only), rate_bytes_s=rate_bytes_s)


def remove_nodes(
    cluster: ClusterState, now_ms: int, *, names: list[str], rate_bytes_s: int = 0
) -> tuple[MetaTxn, dict[str, Any]]:
    """Create a job for each node that needs one. The reply has all their `jobs`; with `more`, call this again."""
    cluster.require_current()
    topology = cluster.topology
    if not names:
        raise InvalidArgument("Name at least one node to remove.")
    nodes = nodes_left_to_remove(topology, names)
    builder = MetaTxnBuilder(topology)
    for node in nodes:
        if desired_state(topology, node) == "active" and not builder.is_full:
            mark_draining(builder, node)
    jobs: list[int] = []
    for node in nodes:
        if builder.is_full:
            return builder.txn(), {"jobs": jobs, "more": True}
        if not removals(topology, node):
            mark_draining(builder, node)
        jobs.append(ensure_job(builder, "remove", node, now_ms, rate_bytes_s))
    return builder.txn(), {"jobs": jobs, "more": False}


def plan_removal(cluster: ClusterState, nodes: list[str]) -> list[PlannedMove]:
    """Plan the moves off these nodes, each on the result of those before it, as their jobs do."""
    available = [name for name in cluster.available_nodes() if name not in nodes]
    loads = cluster.loads()
    moves: list[PlannedMove] = []
    for node in nodes:
        planned, busy = after_moves(loads, moves), cluster.unplannable(node)
        moves += plan_drain(planned, node, available, leave_out=busy, profiles=cluster.profiles, pending=moves)
    return moves
