"""The calls of the real code: what nodes and the controller decide in a state of the model."""

import asyncio
from functools import cache
from types import SimpleNamespace
from unittest.mock import patch

from msgspec.structs import replace

from shardkv.control.jobs.job_txn import JobTxn
from shardkv.control.jobs.replica_count import adjust_replicas
from shardkv.control.shards import node_steps, shard_changes
from shardkv.control.shards.meta_txn import MetaTxnBuilder
from shardkv.control.shards.node_report import NodeReport, ReplicationReport
from shardkv.control.state.cluster_state import ClusterState, LastReport
from shardkv.errors import ShardKVError
from shardkv.servers.metadata import replacement
from shardkv.topology.documents import REPLICA_COUNTS, JobDocument
from shardkv_node.replication.core import rollback_detection
from shardkv_node.replication.core.membership import Membership
from shardkv_node.replication.core.state import Leader, LocalReplica, NodeState, Peer, ReplicaProgress
from shardkv_node.replication.log.records import Position
from tests.node.replication.membership.state import NONE, Lead, ModelTxn, has_all_writes

NOW = 100.0
"""What was last heard at 0 has exceeded every timeout, except `replace_after_ms`."""


def _as_model(what, sender, view, txn):
    if txn is None or not txn.puts:
        return []
    compares, puts = frozenset(each.key for each in txn.compares), tuple((put.key, put.value) for put in txn.puts)
    return [ModelTxn(what, sender, compares, puts, view.intact)]


def _with_proof(txns, primary):
    synced = primary.lead.matched | {primary.name} if has_all_writes(primary) else NONE
    return [each._replace(proof=synced) for each in txns]


@cache
def steps_of(name, view, tablets):
    return node_steps.required_steps(name, view.nodes[name].incarnation, view.topology, sorted(dict(tablets)), [])


@cache
def follow(node, view):
    """Return the node after it has acted on a view, as `Reconciler` and `Replicator.update` do."""
    name, shard, before, tablets = node.name, view.shard, node.view, dict(node.tablets)
    is_lost, is_proven, lead = node.is_lost, node.is_proven, None
    if not (before and before.shard.replicated and before.labels.get(name) == view.labels.get(name)):
        is_lost, is_proven = False, before is not None
    for step in steps_of(name, view, node.tablets):
        match step:
            case node_steps.Create():
                tablets[step.label] = False
            case node_steps.Adopt():
                tablets[step.label] = tablets.pop(step.staging)
            case node_steps.Drop(awaits=()):
                del tablets[step.label]
            case node_steps.ReportMissing():
                is_lost = True
    if name not in view.labels or not shard.replicated:
        is_lost, is_proven = False, True
    else:
        is_lost |= shard.replica_on(name).disk != view.nodes[name].disk
        is_named = (shard.node, shard.incarnation) == (name, view.nodes[name].incarnation)
        if is_named and not is_lost and view.labels[name] in tablets and node.promised <= shard.epoch:
            lead = node.lead if node.lead and before.shard.epoch == shard.epoch else Lead()
            lead = lead if before and before.shard == shard else lead._replace(joining=NONE)
    return node._replace(tablets=frozenset(tablets.items()), view=view, is_lost=is_lost, is_proven=is_proven, lead=lead)


def _as_real(node, answering=NONE, overdue=NONE, primary_heard=NOW):
    """Return the real state of a node, and its replica. `host.sent` collects its transactions."""
    view, end, sent = node.view, Position(node.view.shard.epoch, 1), []
    host = SimpleNamespace(refuses=lambda name: False, transact=lambda txn, done: sent.append(txn), sent=sent)
    real = NodeState(node.name, host, SimpleNamespace(is_durable=lambda *_: True), view.topology, now=NOW)
    real.peers = {name: Peer(name, 0, NOW if name in answering else 0) for name in view.labels}
    replica = LocalReplica(view.shard, 1, 0, primary_heard, lost=node.is_lost, proven=node.is_proven)
    if has_all_writes(node) is not None:
        replica.chain = SimpleNamespace(shard=view.shard.id, end=end, applied=end, commit=1, pending=[])
    if node.lead:
        replica.leader = Leader(replica, replica.chain, view.shard.epoch, 1, NOW, 0)
        for name in sorted(view.labels.keys() - {node.name}):
            progress = ReplicaProgress(replica.leader, real.peers[name], 0, end, end, 0 if name in overdue else NOW)
            progress.match, progress.in_sync = 1 if name in node.lead.matched else -1, name in view.isr
            progress.joining = 1 if name in node.lead.joining else None
            replica.leader.followers.append(progress)
    return real, replica


@cache
def decide(node, answering, overdue, hears_primary):
    """Return the transactions of `Membership`, each with the node after it has sent that."""
    real, replica = _as_real(node, answering, overdue, NOW if hears_primary else 0)
    membership = Membership(real, SimpleNamespace(hold=lambda *_, **__: None, update_required=lambda leader: None))
    counter, _ = membership._decision(replica) or ("", None)
    membership.decide([replica])
    what = counter or ("disowns" if node.is_lost else "appoints")
    txns = [each for txn in real.host.sent for each in _as_model(what, node.name, node.view, txn)]
    if node.lead:
        joining = frozenset(each.peer.name for each in replica.leader.followers if each.joining)
        node = node._replace(lead=node.lead._replace(joining=joining))
        if what == "isr_shrinks":
            txns = _with_proof(txns, node)
    return [(each, node) for each in txns]


@cache
def register(metadata, name, is_empty, answering):
    """Return the registration of a node's start, unless it is refused."""
    known, builder = metadata.nodes[name], MetaTxnBuilder(metadata.topology)

    async def serves(node, *_):
        return node.name in answering

    if is_empty:
        try:
            with patch.object(replacement, "_serves", serves):
                compares = asyncio.run(replacement.check_replacement(metadata.topology, name, None))
        except ShardKVError:
            return []
        builder.require_unchanged(*(each.key for each in compares))
        known = replace(known, store_id=f"new {known.store_id}")
    builder.put(f"nodes/{name}", replace(known, incarnation=known.incarnation + 1))
    return _as_model("starts empty" if is_empty else "starts", name, metadata, builder.txn())


@cache
def report(node):
    """Return the name of a node, whether its replica is lost, and whether `CopyCheck` reports it as intact."""
    is_checked = has_all_writes(node) is not None and not node.is_lost
    if is_checked and node.view.shard.node == node.name:
        real, replica = _as_real(node)
        is_checked = bool(node.lead) and not rollback_detection.awaited_witnesses(real, replica.leader)
    return node.name, node.is_lost, is_checked


@cache
def operations(metadata, reports, kinds, number):
    """Return what the controller may start. A drain, a repair and a rebalance are moves; gathering is a handover."""
    shard, nodes, found = metadata.shard, metadata.nodes, []
    last = {name: LastReport(None, -(10**6)) for name in nodes}
    for name, is_lost, is_checked in reports:
        part = ReplicationReport(lost=[shard.id] * is_lost, checked={shard.id: True} if is_checked else {})
        last[name] = LastReport(NodeReport(name, nodes[name].incarnation, 1, replication=part), 0)

    def start(kind, step, *arguments):
        if kind in kinds:
            cluster = ClusterState(metadata.topology, last, 0)
            job = JobTxn(cluster, JobDocument(1, "move", "running"), 0, lambda: f"m{number}")
            step(job, shard, *arguments)
            found.extend(_as_model(" ".join(map(str, [kind, *arguments])), "controller", metadata, job._builder.txn()))

    def set_replicas(job, shard, count):
        adjust_replicas(job._cluster, job._builder, [shard], count)

    def split(job, shard):
        if shard.replicated and job._may_rewrite(shard):
            shard_changes.begin_split(job._builder, shard, (shard.stop or 64) // 2, change=f"s{number}", job=1)

    for source in shard.holders:
        for target in sorted(nodes.keys() - shard.holders):
            start("move", JobTxn._start_move, source, target)
        if source != shard.node:
            start("handover", JobTxn._hand_over, source)
    for count in REPLICA_COUNTS:
        if count <= len(nodes):
            start("replicas", set_replicas, count)
    start("split", split)
    return found


@cache
def abort(view):
    txn = shard_changes.abort(view.topology, view.shard.id, view.shard.change.id, "")
    return _as_model("aborts", "controller", view, txn)


@cache
def synced_members(node, answering):
    real, replica = _as_real(node, answering)
    return frozenset(Membership(real, SimpleNamespace()).synced_members(replica.leader))


@cache
def commit(node, ready):
    view = node.view
    txn = shard_changes.commit(view.topology, view.shard.id, view.shard.change.id, ready)
    return _with_proof(_as_model("commits", node.name, view, txn), node)
