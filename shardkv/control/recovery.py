"""`cluster recover`: the operator's way out when all in-sync replicas of a shard are lost, or clocks disagree.

Invariant: a shard changes only if the operator named every member of its ISR, and none of them answers with its data.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, Literal

import msgspec
from msgspec.structs import replace

from shardkv.control.changes import TransactionBuilder, carriers
from shardkv.control.cluster_state import ClusterState
from shardkv.control.replicas import next_epoch
from shardkv.control.terms import TERM_MAX, grant_term, granted_term, safe_term
from shardkv.errors import InvalidArgument
from shardkv.topology.documents import CLUSTER_KEY, NODES, SHARDS, WANTED, Replica, ShardDocument
from shardkv.topology.remedies import Step, refusal
from shardkv.wire.messages import MetaTxn

ABORTED = "A loss of data was accepted during the change."


class Recovered(msgspec.Struct, frozen=True):
    """How a shard continues after all its in-sync replicas were lost."""

    shard: int
    keyspace: str
    node: str
    """The new primary."""
    data: Literal["older", "repaired", "empty"]
    """older: a replica that had fallen behind. repaired: what `store repair` has saved."""


def plan_recovery(cluster: ClusterState, lost: Collection[str]) -> list[Recovered]:
    """Return what accepting the loss of these nodes' data would do. Raises InvalidArgument."""
    for name in lost:
        if name not in cluster.topology.nodes:
            raise InvalidArgument(f"There is no node {name}. Valid: {', '.join(sorted(cluster.topology.members))}.")
    return [
        choose_survivor(cluster, shard, lost)
        for _, shard in sorted(cluster.topology.shards.items())
        if not shard.dropped and {*shard.isr} <= {*lost} and not cluster.in_sync(shard)
    ]


def recover(cluster: ClusterState, *, lost: list[str], term: int = 0) -> tuple[MetaTxn, dict[str, Any]]:
    """Recover as many shards as fit into a transaction. While there are `more`, repeat it with the reply's `term`."""
    if not 0 <= term <= TERM_MAX:
        raise InvalidArgument(f"{term} is not a store term.")
    if not term or term != granted_term(cluster.topology):  # the lost nodes may have used a later grant
        term = safe_term(cluster)
    builder = TransactionBuilder(cluster.topology)
    plan = plan_recovery(cluster, lost)
    done = add_recoveries(builder, plan, term)
    return builder.txn(), {"shards": done, "term": term, "more": len(done) < len(plan)}


def choose_survivor(cluster: ClusterState, shard: ShardDocument, lost: Collection[str]) -> Recovered:
    """Choose the best remaining copy of a shard. Raises InvalidArgument if that is not known, or no node runs."""
    nodes, shard = cluster.topology.nodes, next_epoch(shard, ABORTED)
    for name in shard.holders:
        if name not in lost and not cluster.is_up(name):
            raise refusal(
                InvalidArgument,
                f"Node {name} does not answer, and may have the newest remaining copy of shard {shard.id}.",
                (Step("start", [name]), ". If its data is lost too, "),
                (Step("recover", sorted([*lost, name]), destroys_only_copy=True), "."),
            )
    running = [replica for replica in shard.replicas if cluster.is_up(replica.node)]
    for replica in running:
        if replica.node not in lost and not _has_reported(cluster, shard, replica.node):
            raise refusal(
                InvalidArgument,
                f"Node {replica.node} has not reported its copy of shard {shard.id} yet.",
                Step("retry"),
                " in a moment.",
            )
    positions = [(position, each.node) for each in running if (position := _position(cluster, shard, each))]
    if positions:
        return Recovered(shard.id, shard.keyspace, max(positions)[1], "older")
    for replica in running:
        if replica.in_sync and replica.disk.partition("+")[0] == nodes[replica.node].store_id:
            return Recovered(shard.id, shard.keyspace, replica.node, "repaired")
    candidates = [replica.node for replica in running] or cluster.available_nodes()
    if not candidates:
        raise refusal(InvalidArgument, f"No running node can take shard {shard.id}.", Step("add_node"), ".")
    return Recovered(shard.id, shard.keyspace, candidates[shard.id % len(candidates)], "empty")


def _has_reported(cluster: ClusterState, shard: ShardDocument, node: str) -> bool:
    """Whether a node has reported its position, or knows the shard's document and so has no copy."""
    report, revision = cluster.last_reports[node].report, cluster.topology.revision_of(f"{SHARDS}{shard.id}")
    return report is not None and (shard.id in report.replication.positions or report.revision >= revision)


def _position(cluster: ClusterState, shard: ShardDocument, replica: Replica) -> tuple[int, int] | None:
    report = cluster.last_reports[replica.node].report
    if report is None or not replica.is_on(cluster.topology.nodes[replica.node].disk):
        return None
    since, epoch, version = report.replication.positions.get(shard.id, (0, 0, 0))
    return (epoch, version) if since == replica.since else None


def add_recoveries(builder: TransactionBuilder, plan: list[Recovered], term: int) -> list[Recovered]:
    """Add the first recoveries of a plan to a transaction, and return them."""
    topology = builder.topology
    done: dict[int, Recovered] = {}
    if plan:
        grant_term(builder, term)
    for choice in plan:
        if builder.is_full:
            break
        shard = topology.shards[choice.shard]
        for carrier in carriers(topology, shard.id, shard.change.id) if shard.change else ():
            if carrier.id not in done:
                builder.put_shard(next_epoch(carrier, ABORTED))
        builder.require_unchanged(f"{WANTED}{choice.node}", *(f"{NODES}{n}" for n in (choice.node, *shard.holders)))
        _appoint(builder, replace(next_epoch(shard, ABORTED), term_min=max(term, shard.term_min)), choice)
        done[shard.id] = choice
    return [*done.values()]


def _appoint(builder: TransactionBuilder, shard: ShardDocument, choice: Recovered) -> None:
    """Make the chosen copy the only member of the ISR. The others get new entries, so they discard their data."""
    nodes, epoch = builder.topology.nodes, shard.epoch
    primary, entry = nodes[choice.node], shard.replica_on(choice.node)
    if entry is None or choice.data == "empty":
        shard, since = replace(shard, owned_since=epoch, last_change="", source=shard.node), epoch
    else:
        since = entry.since
    replaced = choice.node if entry is not None else shard.node
    replicas = [
        Replica(primary.name, primary.disk, since, in_sync=True)
        if each.node == replaced
        else Replica(each.node, nodes[each.node].disk if each.node in nodes else each.disk, epoch)
        for each in shard.replicas
    ]
    builder.put_shard(replace(shard, node=primary.name, incarnation=primary.incarnation, replicas=replicas))


def accept_clock(cluster: ClusterState, *, node: str) -> tuple[MetaTxn, dict[str, Any]]:
    """Advance the expiry clocks of all nodes to that of `node`."""
    document = cluster.topology.cluster
    report = cluster.last_reports[node].report if cluster.is_up(node) else None
    if document is None or report is None:
        running = ", ".join(sorted(filter(cluster.is_up, cluster.topology.nodes))) or "none"
        raise InvalidArgument(f"There is no running node {node} to read the clock of. Running: {running}.")
    clock_ms = max(report.replication.clock_ms, document.clock_min_ms)
    builder = TransactionBuilder(cluster.topology)
    builder.put(CLUSTER_KEY, replace(document, clock_min_ms=clock_ms))
    return builder.txn(), {"clock_ms": clock_ms}
