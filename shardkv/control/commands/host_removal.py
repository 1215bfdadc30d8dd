"""The removal of all nodes of a machine.

Invariant: no job is created before all of these nodes are draining. So no copy moves to a node that leaves next.
"""

from typing import Any

from shardkv.control.planning.planner import after_moves, plan_drain
from shardkv.control.shards.meta_txn import MetaTxnBuilder
from shardkv.control.state.cluster_state import ClusterState
from shardkv.control.state.job_documents import check_removable, mark_draining, new_job, next_job_id, removals
from shardkv.control.state.keyspaces import desired_state
from shardkv.errors import InvalidArgument
from shardkv.topology.documents import WANTED, PlannedMove
from shardkv.topology.view import Topology
from shardkv.wire.messages import MetaTxn


def removable_nodes(topology: Topology, host: str, only: list[str] | None = None) -> list[str]:
    """Return the nodes of a machine. Raises InvalidArgument if it has none, or too few others would remain."""
    hosts = {name: node.host for name, node in topology.wanted.items()}  # also those that have not joined
    hosts |= {name: node.host for name, node in topology.nodes.items()}
    hosts = {name: each for name, each in hosts.items() if each and desired_state(topology, name) != "removed"}
    nodes = sorted(name for name in hosts if hosts[name] == host)
    if not nodes:
        raise InvalidArgument(f"There is no node on host {host!r}. Valid: {', '.join(sorted({*hosts.values()}))}.")
    if only is not None:
        if not only or not {*only} <= {*nodes}:
            raise InvalidArgument(f"`only` must name some of the nodes on host {host!r}: {', '.join(nodes)}.")
        nodes = sorted({*only})
    check_removable(topology, nodes[-1], removed=nodes[:-1])
    return nodes


def remove_host(
    cluster: ClusterState, now_ms: int, *, host: str, only: list[str] | None = None, rate_bytes_s: int = 0
) -> tuple[MetaTxn, dict[str, Any]]:
    """Create a job for each node that has none. The reply has all their `jobs`; with `more`, call this again."""
    cluster.require_current()
    topology = cluster.topology
    nodes = removable_nodes(topology, host, only)
    builder = MetaTxnBuilder(topology)
    for node in nodes:
        if desired_state(topology, node) == "active" and not builder.is_full:
            mark_draining(builder, node)
    jobs = [job.id for node in nodes for job in removals(topology, node)]
    without_job = [node for node in nodes if not removals(topology, node)]
    for number, node in enumerate(without_job, next_job_id(topology)):
        if builder.is_full:
            return builder.txn(), {"jobs": jobs, "more": True}
        builder.require_unchanged(f"{WANTED}{node}")
        new_job(builder, "remove", {"node": node}, now_ms, rate_bytes_s, number=number)
        jobs.append(number)
    return builder.txn(), {"jobs": jobs, "more": False}


def plan_removal(cluster: ClusterState, nodes: list[str]) -> list[PlannedMove]:
    """Plan the moves off these nodes, each on the result of those before it, as their jobs do."""
    available = [name for name in cluster.available_nodes() if name not in nodes]
    loads = cluster.loads()
    moves: list[PlannedMove] = []
    for node in nodes:
        planned = after_moves(loads, moves)
        moves += plan_drain(planned, node, available, leave_out=cluster.reserved, sites=cluster.sites, pending=moves)
    return moves
