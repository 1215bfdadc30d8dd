"""`cluster recover`: the operator's way out when all in-sync replicas of a shard are lost, or clocks disagree.

Invariant: a shard changes only if the operator named every member of its ISR, and none of them answers with its data.
For a shard in doubt, these are all nodes that may have had its latest writes. survivors.py chooses the copy.
"""

from collections.abc import Collection
from typing import Any, Literal

import msgspec
from msgspec.structs import replace

from shardkv.control.recovery import survivors
from shardkv.control.recovery.in_doubt_shards import survey_of
from shardkv.control.recovery.terms import TERM_MAX, grant_term, granted_term, safe_term
from shardkv.control.shards.meta_txn import MetaTxnBuilder
from shardkv.control.shards.replicas import next_epoch
from shardkv.control.shards.shard_changes import carriers
from shardkv.control.state.cluster_state import ClusterState
from shardkv.errors import InvalidArgument
from shardkv.public import public
from shardkv.topology.documents import CLUSTER_KEY, NODES, SHARDS, WANTED, ShardDocument
from shardkv.topology.remedies import Step, node_addition, refusal
from shardkv.wire.messages import MetaTxn


@public("shardkv.admin")
class Recovered(msgspec.Struct, frozen=True):
    """How a shard continues after all its in-sync replicas were lost."""

    shard: int
    """The id of the shard."""
    keyspace: str
    """The name of its keyspace."""
    node: str
    """The name of its new primary."""
    data: Literal["older", "repaired", "empty"]
    """The data that it continues with. older: a copy that had fallen behind, possibly from before a split or merge.
    repaired: what `store repair` has saved. empty: none."""


def plan_recovery(cluster: ClusterState, lost: Collection[str]) -> list[Recovered]:
    """Return what accepting the loss of these nodes' data would do. Raises InvalidArgument."""
    cluster.require_current()
    topology = cluster.topology
    doubted = topology.shards.in_doubt.values()
    known = {*topology.nodes, *(name for each in doubted if each.doubt for name in (*each.holders, *each.doubt.nodes))}
    for name in lost:
        if name not in known:
            raise InvalidArgument(f"There is no node {name}. Valid: {', '.join(sorted(topology.members))}.")
    return [_described(*each) for each in _continued(cluster, lost_shards(cluster, lost), lost, 0)]


def recover(cluster: ClusterState, *, lost: list[str], term: int = 0) -> tuple[MetaTxn, dict[str, Any]]:
    """Recover as many shards as fit into a transaction. While there are `more`, repeat it with the reply's `term`."""
    if not 0 <= term <= TERM_MAX:
        raise InvalidArgument(f"{term} is not a store term.")
    if not term or term != granted_term(cluster.topology):  # the lost nodes may have used a later grant
        term = safe_term(cluster)
    builder = MetaTxnBuilder(cluster.topology)
    shards = [cluster.topology.shards[each.shard] for each in plan_recovery(cluster, lost)]
    done = add_recoveries(builder, cluster, shards, lost, term)
    return builder.txn(), {"shards": done, "term": term, "more": len(done) < len(shards)}


def lost_shards(cluster: ClusterState, lost: Collection[str]) -> list[ShardDocument]:
    """Return the shards that need the data of these nodes to continue without a loss, and that of no others."""
    survey = survey_of(cluster, for_doubts=True)

    def is_lost(shard: ShardDocument) -> bool:
        if shard.doubt is not None:
            missing = survivors.unheard(shard, survey)
            is_awaited = any(cluster.is_up(name) and name not in survey.disks for name in missing)
            return {*missing} <= {*lost} and not is_awaited and survivors.settled(shard, survey) is None
        return {*shard.isr} <= {*lost} and all(_lacks(cluster, name, shard) for name in cluster.in_sync(shard))

    return [shard for _, shard in sorted(cluster.topology.shards.items()) if not shard.dropped and is_lost(shard)]


def _lacks(cluster: ClusterState, node: str, shard: ShardDocument) -> bool:
    report = cluster.last_reports[node].report
    is_current = report is not None and report.revision >= cluster.topology.revision_of(f"{SHARDS}{shard.id}")
    return report is not None and is_current and shard.id in report.missing


def add_recoveries(
    builder: MetaTxnBuilder, cluster: ClusterState, shards: list[ShardDocument], lost: Collection[str], term: int
) -> list[Recovered]:
    """Continue the first of these shards without the lost nodes, and return them. Raises InvalidArgument."""
    topology, done = builder.topology, dict[int, Recovered]()
    for after, remains in _continued(cluster, shards, lost, term):
        if builder.is_full:
            break
        shard = topology.shards[after.id]
        for carrier in carriers(topology, shard.id, shard.change.id) if shard.change else ():
            if carrier.id not in done:
                builder.put_shard(next_epoch(carrier, survivors.LOSS_ACCEPTED))
        grant_term(builder, term)
        builder.require_unchanged(f"{WANTED}{after.node}", *(f"{NODES}{n}" for n in (after.node, *shard.holders)))
        builder.put_shard(after)
        done[shard.id] = _described(after, remains)
    return [*done.values()]


def _described(after: ShardDocument, remains: survivors.Remains) -> Recovered:
    return Recovered(after.id, after.keyspace, after.node, remains)


def _continued(
    cluster: ClusterState, shards: list[ShardDocument], lost: Collection[str], term: int
) -> list[tuple[ShardDocument, survivors.Remains]]:
    """Raises InvalidArgument if the best remaining copy of a shard is not known, or no node runs."""
    surveys = {each: survey_of(cluster, for_doubts=each) for each in (False, True)}
    found = []
    for shard in shards:
        if shard.doubt is None:
            _check_reported(cluster, shard, lost)
        after = survivors.after_loss(shard, surveys[shard.doubt is not None], term)
        if after is None:
            raise refusal(
                InvalidArgument, f"No running node can take shard {shard.id}.", node_addition(cluster.topology), "."
            )
        found.append(after)
    return found


def _check_reported(cluster: ClusterState, shard: ShardDocument, lost: Collection[str]) -> None:
    """Every other node with a replica must have reported its position, or that it knows the shard and has no copy."""
    revision = cluster.topology.revision_of(f"{SHARDS}{shard.id}")
    others = [each for each in next_epoch(shard, "").holders if each not in lost]
    if not all(map(cluster.is_up, others)):
        silent = _silent_holders(cluster, [shard], {*lost})
        who = f"Node {silent[0]} does" if len(silent) == 1 else f"Nodes {', '.join(silent)} do"
        raise refusal(
            InvalidArgument,
            f"{who} not answer, and may have the newest remaining copy of shard {shard.id} or of another lost one.",
            (Step("start", silent), f". If {'its' if len(silent) == 1 else 'their'} data is lost too, "),
            (Step("recover", sorted([*lost, *silent]), destroys_only_copy=True), "."),
        )
    for name in others:
        report = cluster.last_reports[name].report
        if report is None or (shard.id not in report.replication.positions and report.revision < revision):
            problem = f"Node {name} has not reported its copy of shard {shard.id} yet."
            raise refusal(InvalidArgument, problem, Step("retry"), " in a moment.")


def _silent_holders(cluster: ClusterState, shards: list[ShardDocument], lost: set[str]) -> list[str]:
    """All nodes that must answer or be named too. Each one that is named can make more shards lost."""
    shards = [*shards, *(each for each in lost_shards(cluster, lost) if each.doubt is None)]
    silent = {name for each in shards for name in next_epoch(each, "").holders if not cluster.is_up(name)} - lost
    return sorted([*silent, *_silent_holders(cluster, [], lost | silent)]) if silent else []


def accept_clock(cluster: ClusterState, *, node: str) -> tuple[MetaTxn, dict[str, Any]]:
    """Advance the expiry clocks of all nodes to that of `node`."""
    document = cluster.topology.cluster
    report = cluster.last_reports[node].report if cluster.is_up(node) else None
    if document is None or report is None:
        running = ", ".join(sorted(filter(cluster.is_up, cluster.topology.nodes))) or "none"
        raise InvalidArgument(f"There is no running node {node} to read the clock of. Running: {running}.")
    clock_ms = max(report.replication.clock_ms, document.clock_min_ms)
    builder = MetaTxnBuilder(cluster.topology)
    builder.put(CLUSTER_KEY, replace(document, clock_min_ms=clock_ms))
    return builder.txn(), {"clock_ms": clock_ms}
