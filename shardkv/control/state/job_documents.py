"""Jobs: the transactions that create, pause, resume and cancel them.

    planned -> running -> done | failed
    planned | running <-> paused
    planned | running | paused -> cancelling -> cancelled

Invariants: a finished job never changes again; it is only deleted at some point. Every change that a job starts
compares the job's document, so a paused or cancelled job cannot start any.
"""

import itertools
import re
from collections.abc import Collection, Iterable, Sequence
from typing import Any, Literal

import msgspec

from shardkv.base.names import check_name
from shardkv.base.units import counted
from shardkv.control.shards.meta_txn import MetaTxnBuilder
from shardkv.control.shards.replicas import copies_of
from shardkv.control.shards.shard_changes import check_neighbors, check_split_at
from shardkv.control.state.balance_holds import next_rebalance, pinned_nodes
from shardkv.control.state.keyspaces import active_nodes, desired_state, starter_of
from shardkv.errors import InvalidArgument
from shardkv.topology.documents import (
    JOB_ID_COUNTER,
    JOBS,
    REBALANCE_COUNTER,
    REPLICA_COUNTS,
    WANTED,
    CounterDocument,
    DesiredNodeDocument,
    JobDocument,
    JobKind,
    JobState,
    PlannedMove,
    ShardDocument,
)
from shardkv.topology.machines import host_in
from shardkv.topology.remedies import Step, node_addition, refusal
from shardkv.topology.view import Topology
from shardkv.wire.messages import MetaTxn

ENDED: frozenset[JobState] = frozenset(("cancelled", "done", "failed"))
ACTIVE: frozenset[JobState] = frozenset(("planned", "running", "paused"))
NODES_AT_ONCE_MAX = 100
_COUNTED_NAME = re.compile(r"node-([0-9]{1,6})")


def next_job_id(topology: Topology) -> int:
    counter = topology.counters.get(JOB_ID_COUNTER)
    return counter.next if counter is not None else max(topology.jobs, default=0) + 1


def new_job(
    builder: MetaTxnBuilder,
    kind: JobKind,
    args: dict[str, Any],
    now_ms: int,
    rate_bytes_s: int = 0,
    moves: Sequence[PlannedMove] = (),
) -> int:
    """Create a job, and return its id. Arguments that are None are omitted."""
    counter = builder.written(JOB_ID_COUNTER)
    number = counter.next if isinstance(counter, CounterDocument) else next_job_id(builder.topology)
    args = {name: value for name, value in args.items() if value is not None}
    job = JobDocument(number, kind, args=args, moves=[*moves], created_ms=now_ms, rate_bytes_s=rate_bytes_s)
    builder.put(JOB_ID_COUNTER, CounterDocument(number + 1))
    builder.put(f"{JOBS}{number}", job)
    return number


def jobs_of(topology: Topology, kind: JobKind, node: str) -> list[JobDocument]:
    """Return the jobs that add or remove a node, oldest first."""
    return [job for _, job in sorted(topology.jobs.items()) if job.kind == kind and job.args.get("node") == node]


def last_job_of(topology: Topology, kind: JobKind, node: str) -> JobDocument | None:
    """Return the newest active job that adds or removes a node, or else the newest finished one."""
    return max(jobs_of(topology, kind, node), key=lambda job: (job.state in ACTIVE, job.id), default=None)


def ensure_job(builder: MetaTxnBuilder, kind: JobKind, node: str, now_ms: int, rate_bytes_s: int, **args: Any) -> int:
    """Return the id of the active job that adds or removes a node. Without one, create it with these further `args`.

    A rate other than 0 also applies to a job that exists. A removal without `resize` takes the job over from a resize,
    so that no later one keeps the node.
    """
    job = last_job_of(builder.topology, kind, node)
    if job is None or job.state not in ACTIVE:
        return new_job(builder, kind, {"node": node, **args}, now_ms, rate_bytes_s)
    is_by_name = kind == "remove" and args.get("resize") is None
    kept = {name: value for name, value in job.args.items() if not (is_by_name and name == "resize")}
    if (changed := msgspec.structs.replace(job, args=kept, rate_bytes_s=rate_bytes_s or job.rate_bytes_s)) != job:
        builder.put(f"{JOBS}{job.id}", changed)
    return job.id


# Creating jobs. These functions raise InvalidArgument if the request makes no sense in the current state.


def next_node_name(topology: Topology, taken: Iterable[str] = ()) -> str:
    """Return `node-<number>`, one above the highest number ever used.

    Numbers of more than 6 digits were chosen by a user and are ignored.
    """
    names = {*topology.nodes, *topology.wanted, *taken}
    numbers = [int(match[1]) for name in names if (match := _COUNTED_NAME.fullmatch(name))]
    first = topology.cluster.nodes_wanted if topology.cluster is not None else 0
    above = itertools.count(max([first, *numbers]) + 1)
    return next(name for number in above if (name := f"node-{number}") not in names)


def submit_add(
    topology: Topology,
    name: str = "",
    now_ms: int = 0,
    *,
    host: str = "",
    started_by: Literal["launcher", "operator"] = "launcher",
    rebalance: bool = True,
    rate_bytes_s: int = 0,
) -> tuple[MetaTxn, dict[str, Any]]:
    """Add a node and, with `rebalance`, move its share of the data to it once it has joined.

    Without `rebalance`, it gets no shards automatically before the next rebalance.
    `name`: by default the next unused node-<number>. If that node exists, only what is left of this is done.
    """
    node = check_name(name or next_node_name(topology), "node")
    if host:
        check_name(host, "host")
    builder = MetaTxnBuilder(topology)
    if node in topology.wanted or node in topology.nodes:
        _check_same_node(topology, node, host, started_by)
        last = last_job_of(topology, "add", node)
        if node in pinned_nodes(topology) and rebalance:
            builder.put(f"{WANTED}{node}", msgspec.structs.replace(topology.wanted[node], pinned_until=0))
        elif last is None or last.state == "done":
            return builder.txn(), {"node": node, "job": last.id if last and rebalance else 0}
    else:
        pinned_until = 0 if rebalance else next_rebalance(topology)
        builder.put(f"{WANTED}{node}", DesiredNodeDocument(node, host, "active", started_by, pinned_until))
    job = ensure_job(builder, "add", node, now_ms, rate_bytes_s) if rebalance else 0
    return builder.txn(), {"node": node, "job": job}


def _check_same_node(topology: Topology, node: str, host: str, started_by: str) -> None:
    """Raise InvalidArgument unless the node of this name is the one that an addition asks for."""
    if (state := desired_state(topology, node)) != "active":
        raise InvalidArgument(f"Node {node} already exists ({state}); node names cannot be reused.")
    wanted, known, starter = topology.wanted.get(node), topology.nodes.get(node), starter_of(topology, node)
    hosts = [wanted.host] if wanted and wanted.host else [known.host, host_in(known.address)] if known else []
    if started_by != starter or host not in ("", *hosts):
        where = f" on {hosts[0]}" if hosts and hosts[0] else ""
        raise InvalidArgument(f"Node {node} already exists{where}, started by the {starter}.", hint="Use another name.")


def submit_remove(
    topology: Topology, node: str, now_ms: int, *, accept_data_loss: str = "", rate_bytes_s: int = 0
) -> tuple[MetaTxn, dict[str, Any]]:
    """Drain a node, then stop it. If that is in progress or done, the reply has that job.

    `accept_data_loss`: the name of the node again, to confirm that its data may be lost if it is unavailable.
    """
    is_left = bool(nodes_left_to_remove(topology, [node]))
    if accept_data_loss not in ("", node):
        raise InvalidArgument(f"accept_data_loss is {accept_data_loss!r}, but the node to remove is {node!r}.")
    builder = MetaTxnBuilder(topology)
    if not is_left and (done := [job for job in jobs_of(topology, "remove", node) if job.state == "done"]):
        return builder.txn(), {"job": done[-1].id}
    mark_draining(builder, node)
    if is_left and accept_data_loss and not any("accept_data_loss" in job.args for job in removals(topology, node)):
        check_removable(topology, node)
        job = new_job(builder, "remove", {"node": node, "accept_data_loss": node}, now_ms, rate_bytes_s)
    else:
        job = ensure_job(builder, "remove", node, now_ms, rate_bytes_s)
    return builder.txn(), {"job": job}


def mark_draining(builder: MetaTxnBuilder, node: str) -> None:
    """Let a node drain, unless it is draining or removed already."""
    topology = builder.topology
    builder.require_unchanged(f"{WANTED}{node}")
    if desired_state(topology, node) == "active":
        wanted = topology.wanted.get(node) or DesiredNodeDocument(node, started_by=starter_of(topology, node))
        builder.put(f"{WANTED}{node}", msgspec.structs.replace(wanted, state="draining"))


def nodes_left_to_remove(topology: Topology, nodes: Iterable[str]) -> list[str]:
    """Return those that are not removed yet. Raises InvalidArgument if one is unknown, or too few others remain."""
    left = [node for node in dict.fromkeys(nodes) if desired_state(topology, node) != "removed"]
    for node in left:
        if not removals(topology, node):
            check_removable(topology, node, removed=[each for each in left if each != node])
    return left


def check_removable(topology: Topology, node: str, *, added: int = 0, removed: Sequence[str] = ()) -> None:
    """Raise InvalidArgument if a node cannot be removed, even if its data may be lost.

    `added` and `removed`: the nodes that a preview has added and removed before this one.
    """
    if node not in topology.nodes and node not in topology.wanted:
        names = sorted(
            name for name in {*topology.nodes, *topology.wanted} if desired_state(topology, name) != "removed"
        )
        raise InvalidArgument(f"There is no node {node}. Valid: {', '.join(names)}.")
    if desired_state(topology, node) == "removed":
        raise InvalidArgument(f"Node {node} has already been removed.")
    remaining = len({*active_nodes(topology)} - {node, *removed}) + added
    if not remaining:
        raise refusal(
            InvalidArgument,
            f"Node {node} is the last one; no other node could take its shards.",
            node_addition(topology),
            " first.",
        )
    for name, keyspace in sorted(topology.keyspace_documents.items()):
        copies = max([keyspace.replicas, *map(copies_of, topology.shards.by_keyspace.get(name, {}).values())])
        is_copy = keyspace.restoring is not None and keyspace.restoring.job and keyspace.restoring.target != name
        if remaining < copies and not keyspace.dropped and not is_copy:  # its original has as many replicas
            fewer = max(count for count in REPLICA_COUNTS if count <= remaining)
            lower = Step("set_replicas", keyspace=name, replicas=fewer)
            if keyspace.restoring is not None:
                lower = Step("drop_keyspace", keyspace=name) if keyspace.restoring.phase == "loading" else Step("wait")
            raise refusal(
                InvalidArgument,
                f"Keyspace {name!r} has {copies} replicas, but only {counted(remaining, 'node')} would remain.",
                ("First ", node_addition(topology), ", or ", lower, "."),
            )


def removals(topology: Topology, node: str) -> list[JobDocument]:
    """The active jobs that remove a node. There can be two: the second one accepts the loss of its data."""
    return [job for job in jobs_of(topology, "remove", node) if job.state in ACTIVE]


def submit_rebalance(
    topology: Topology,
    now_ms: int,
    *,
    moves_max: int | None = None,
    rate_bytes_s: int = 0,
    moves: Sequence[PlannedMove] = (),
) -> MetaTxn:
    """Move shards until the nodes are balanced, and release what is pinned.

    `moves`: the plan; by default the job plans when it starts.
    """
    if moves_max is not None and moves_max < 1:
        raise InvalidArgument(f"moves_max must be at least 1, got {moves_max}.")
    if len({(move.shard, move.source, move.target) for move in moves}) < len(moves):
        raise InvalidArgument("The plan moves a shard twice between the same nodes.")
    builder = MetaTxnBuilder(topology)
    builder.put(REBALANCE_COUNTER, CounterDocument(next_rebalance(topology) + 1))
    new_job(builder, "rebalance", {"moves_max": moves_max}, now_ms, rate_bytes_s, moves)
    return builder.txn()


def submit_move(
    topology: Topology, shard: int, node: str, now_ms: int, *, source: str | None = None, rate_bytes_s: int = 0
) -> MetaTxn:
    """Move the copy on `source` to `node`. Without `source`, make `node` the primary: by a handover if it follows.

    The shard is pinned until the next rebalance.
    """
    document = _usable_shard(topology, shard)
    if source is not None and source not in document.holders:
        raise InvalidArgument(f"Shard {shard} is not on node {source}, but on {', '.join(document.holders)}.")
    if node not in topology.nodes or desired_state(topology, node) != "active":
        state = desired_state(topology, node) if node in topology.nodes else "not registered"
        raise InvalidArgument(f"Node {node} takes no shards: it is {state}.")
    if node == document.node or (source is not None and node in document.holders):
        raise InvalidArgument(f"Shard {shard} is already on node {node}.")
    builder = MetaTxnBuilder(topology)
    builder.put_shard(msgspec.structs.replace(document, pinned_until=next_rebalance(topology)))
    new_job(builder, "move", {"shard": shard, "node": node, "source": source}, now_ms, rate_bytes_s)
    return builder.txn()


def submit_split(
    topology: Topology, shard: int, now_ms: int, *, at: int | bytes | None = None, rate_bytes_s: int = 0
) -> MetaTxn:
    """Split a shard. `at`: the first token of the upper half; by default the middle by size."""
    document = _usable_shard(topology, shard)
    if at is not None:
        check_split_at(document, at)
    return submit_job(topology, "split", {"shard": shard, "at": at}, now_ms, rate_bytes_s)


def submit_merge(topology: Topology, left: int, right: int, now_ms: int, *, rate_bytes_s: int = 0) -> MetaTxn:
    """Merge two adjacent shards, in any order."""
    left, right = in_token_order(topology, left, right)
    check_neighbors(_usable_shard(topology, left), _usable_shard(topology, right))
    return submit_job(topology, "merge", {"left": left, "right": right}, now_ms, rate_bytes_s)


def in_token_order(topology: Topology, one: int, other: int) -> tuple[int, int]:
    """Return both shards in token order, if they are adjacent."""
    shards = topology.shards
    reversed_order = one in shards and other in shards and shards[other].stop == shards[one].start
    return (other, one) if reversed_order else (one, other)


def submit_job(
    topology: Topology,
    kind: JobKind,
    args: dict[str, Any],
    now_ms: int,
    rate_bytes_s: int = 0,
    moves: Sequence[PlannedMove] = (),
) -> MetaTxn:
    """Return the transaction that creates a job; see `new_job`."""
    builder = MetaTxnBuilder(topology)
    new_job(builder, kind, args, now_ms, rate_bytes_s, moves)
    return builder.txn()


def _usable_shard(topology: Topology, shard_id: int) -> ShardDocument:
    shard: ShardDocument | None = topology.shards.get(shard_id)
    if shard is None or shard.dropped or shard.keyspace not in topology.keyspaces:
        raise InvalidArgument(f"There is no shard {shard_id}.")
    return shard


# Controlling jobs


def pause(topology: Topology, job: int) -> MetaTxn:
    """Start no more changes, and suspend the transfers of those in progress."""
    return _change_job(topology, job, ("planned", "running"), state="paused")


def resume(topology: Topology, job: int) -> MetaTxn:
    document = topology.jobs.get(job)
    state = "running" if document is not None and document.started_ms else "planned"
    return _change_job(topology, job, {"paused"}, state=state)


def cancel(topology: Topology, job: int) -> MetaTxn:
    """Start no more changes, and abort those in progress. Finished moves are not undone."""
    return _change_job(topology, job, ACTIVE, state="cancelling")


def set_rate(topology: Topology, job: int, rate_bytes_s: int) -> MetaTxn:
    """Set the rate of a job, including its changes in progress."""
    return _change_job(topology, job, ACTIVE, rate_bytes_s=rate_bytes_s)


def _change_job(topology: Topology, job_id: int, states: Collection[JobState], **fields: Any) -> MetaTxn:
    """Set fields of a job. Raises InvalidArgument if it does not exist, or is in none of these states."""
    job = topology.jobs.get(job_id)
    if job is None:
        raise InvalidArgument(f"There is no job {job_id}.")
    if job.state not in states:
        raise InvalidArgument(f"Job {job_id} is {job.state}.")
    builder = MetaTxnBuilder(topology)
    builder.put(f"{JOBS}{job_id}", msgspec.structs.replace(job, **fields))
    if fields.get("state") == "cancelling" and job.kind == "remove":
        _reactivate(builder, job)
    return builder.txn()


def _reactivate(builder: MetaTxnBuilder, job: JobDocument) -> None:
    """Make the node of a cancelled removal active again."""
    wanted = builder.topology.wanted.get(job.args["node"])
    others = [each for each in removals(builder.topology, job.args["node"]) if each.id != job.id]
    if wanted is not None and wanted.state == "draining" and not others:
        builder.put(f"{WANTED}{wanted.name}", msgspec.structs.replace(wanted, state="active"))
