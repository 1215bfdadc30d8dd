"""The resize of a cluster of `cluster up`: which nodes join, stay and leave, and the transaction that stores this.

The requested size is not stored: it is the number of nodes whose desired state is active. So a resize that is repeated
finds its nodes chosen, and only replaces the jobs that have failed.

Invariants: one transaction stores all desired states and jobs. It compares the counter of jobs, so of two resizes that
start from the same view, one decides again on the result of the other. No job of a resize accepts a loss of data.
"""

from typing import Any, NamedTuple

from msgspec.structs import replace

from shardkv.base.units import counted
from shardkv.control.shards.meta_txn import MetaTxnBuilder
from shardkv.control.state.cluster_state import ClusterState
from shardkv.control.state.job_documents import (
    ACTIVE,
    NODES_AT_ONCE_MAX,
    check_removable,
    ensure_job,
    last_job_of,
    mark_draining,
    next_node_name,
    removals,
)
from shardkv.control.state.keyspaces import desired_state, starter_of
from shardkv.control.state.replica_status import listed, only_copies, unknown_shards
from shardkv.errors import ConditionFailed, InvalidArgument, UnavailableError
from shardkv.topology.documents import JOB_ID_COUNTER, JOBS, SHARD_ID_COUNTER, WANTED, DesiredNodeDocument, JobDocument
from shardkv.topology.remedies import Step, node_addition, refusal
from shardkv.topology.view import Topology
from shardkv.wire.messages import MetaTxn


class NodeChoice(NamedTuple):
    """The nodes of a resize, each list in the order of their numbers."""

    nodes: list[str]
    """The nodes that the cluster has afterward."""
    filling: list[str]
    """The members of `nodes` that have yet to get their share of the data."""
    leaving: list[str]
    """The nodes that are drained, including those that are draining already."""


def resize(
    cluster: ClusterState, now_ms: int, *, size: int, may_remove: list[str] | None = None, rate_bytes_s: int = 0
) -> tuple[MetaTxn, dict[str, Any]]:
    """Make `size` nodes active, and drain all others. The reply has these nodes, and the jobs to follow.

    `may_remove`: the only nodes that may start to drain; the caller has confirmed their removal.
    """
    topology, choice = cluster.topology, choose_nodes(cluster, size, may_remove)
    builder = MetaTxnBuilder(topology)
    builder.require_unchanged(JOB_ID_COUNTER)
    jobs = []
    for name in choice.filling:
        if name not in topology.wanted:
            builder.put(f"{WANTED}{name}", DesiredNodeDocument(name))
        elif desired_state(topology, name) == "draining":
            builder.put(f"{WANTED}{name}", replace(topology.wanted[name], state="active", pinned_until=0))
            for job in removals(topology, name):
                _supersede(builder, job, size)
        jobs.append(ensure_job(builder, "add", name, now_ms, rate_bytes_s, resize=size))
    for name in choice.leaving:
        mark_draining(builder, name)
        if (addition := last_job_of(topology, "add", name)) is not None and addition.state in ACTIVE:
            _supersede(builder, addition, size)
        is_own = desired_state(topology, name) == "active" or _is_drained_by_resize(topology, name)
        jobs.append(ensure_job(builder, "remove", name, now_ms, rate_bytes_s, resize=size if is_own else None))
    return builder.txn(), {"nodes": choice.nodes, "added": choice.filling, "removed": choice.leaving, "jobs": jobs}


def choose_nodes(cluster: ClusterState, size: int, may_remove: list[str] | None = None) -> NodeChoice:
    """Raises InvalidArgument, and UnavailableError if a node that has to stay does not answer."""
    topology = cluster.topology
    cluster.require_current()
    names = _in_order([name for name in {*topology.nodes, *topology.wanted} if not _is(topology, name, "removed")])
    check_launched(topology, names)
    if not topology.shards and SHARD_ID_COUNTER not in topology.counters:
        raise UnavailableError("The cluster is still waiting for its first nodes.", hint="Run `shardkv cluster wait`.")
    if not 1 <= size <= len(names) + NODES_AT_ONCE_MAX:
        raise InvalidArgument(f"The number of nodes must be from 1 to {len(names) + NODES_AT_ONCE_MAX}, got {size}.")

    active = [name for name in names if _is(topology, name, "active")]
    nodes = sorted(active, key=lambda name: _removal_rank(cluster, name, may_remove or []))[:size]
    nodes += [name for name in names if _is_drained_by_resize(topology, name) and cluster.is_up(name)]
    del nodes[size:]
    while len(nodes) < size:
        nodes.append(next_node_name(topology, nodes))
    nodes, leaving = _in_order(nodes), [name for name in names if name not in nodes]

    if leaving:
        joining = sum(name not in topology.nodes or name not in active for name in nodes)
        check_removable(topology, leaving[-1], added=joining, removed=leaving[:-1])
    _check_serving(cluster, [name for name in nodes if name in topology.nodes])
    for name in leaving:
        if name in active and (unknown := unknown_shards(cluster, name)):
            problem = f"Node {name} may have the only copy of {listed(unknown)}, which the metadata does not know."
            how = "To remove it and leave that data in its directory, "
            raise refusal(InvalidArgument, problem, how, Step("remove_node", [name]), ".")
    if may_remove is not None and (unconfirmed := [name for name in leaving if name in {*active} - {*may_remove}]):
        raise ConditionFailed(
            f"Another command has changed the nodes: {counted(size, 'node')} would now mean removing "
            f"{', '.join(unconfirmed)}. Nothing was changed.",
            hint="Resize again if you still want that size.",
            detail={"size": size, "found": len(active)},
        )
    return NodeChoice(nodes, [name for name in nodes if name not in active or _lacks_share(topology, name)], leaving)


def check_launched(topology: Topology, names: list[str]) -> None:
    """Raise InvalidArgument unless the launcher starts and stops all of these nodes."""
    removal = "To shrink it, run `shardkv cluster remove-node NAME` with the names of all nodes that should leave."
    if topology.by_host_up:
        problem = "This cluster belongs to `host up`, so a resize cannot start or stop its nodes."
        raise refusal(InvalidArgument, problem, "To grow it, ", node_addition(topology), f". {removal}")
    if others := [name for name in names if starter_of(topology, name) != "launcher"]:
        raise InvalidArgument(
            f"A resize needs a cluster of `cluster up`, but no launcher starts and stops {', '.join(others)}.",
            hint="To grow the cluster, run `shardkv cluster add-node --host HOST` and start the node's unit, or with "
            f"Helm, raise nodes.count in a `helm upgrade`. {removal}",
            detail={"nodes": others},
        )


def _removal_rank(cluster: ClusterState, name: str, confirmed: list[str]) -> int:
    """Return how suitable a node is for removal; the highest leaves first."""
    is_up = cluster.is_up(name)
    if unknown_shards(cluster, name) or (not is_up and only_copies(cluster, name)):
        return 0
    return 3 if name in confirmed else 1 if is_up else 2


def _check_serving(cluster: ClusterState, names: list[str]) -> None:
    for name in names:
        if not cluster.is_up(name):
            sole = only_copies(cluster, name)
            copies = f", and has the only copy of {counted(len(sole), 'shard')}" if sole else ""
            raise refusal(
                UnavailableError,
                f"Node {name} does not answer{copies}. Nothing was changed.",
                (Step("restart", [name]), ". If it is lost, "),
                (Step("remove_node", [name], destroys_only_copy=bool(sole)), ". Then resize again."),
                detail={"node": name, "shards": [shard.id for shard in sole[:1000]]},
            )


def _lacks_share(topology: Topology, name: str) -> bool:
    job = last_job_of(topology, "add", name)
    return job is not None and job.state != "done"


def _is_drained_by_resize(topology: Topology, name: str) -> bool:
    """Whether a later resize may keep this node after all. One that the operator has removed by name always leaves."""
    job = last_job_of(topology, "remove", name)
    return _is(topology, name, "draining") and job is not None and "resize" in job.args


def _supersede(builder: MetaTxnBuilder, job: JobDocument, size: int) -> None:
    problem = f"A resize to {counted(size, 'node')} has replaced it."
    cancelling = replace(job, state="cancelling", args=job.args | {"gave_way": True}, problem=problem, steps=[])
    builder.put(f"{JOBS}{job.id}", cancelling)


def _is(topology: Topology, name: str, state: str) -> bool:
    return desired_state(topology, name) == state


def _in_order(names: list[str]) -> list[str]:
    return sorted(names, key=lambda name: (len(name), name))
