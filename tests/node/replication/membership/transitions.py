"""What can happen next. Faults and operations are limited; starts, aborts, writes and decisions are free.

Faults: stop; wipe; rollback; late (a transaction is applied at any later time); cut (a node loses its peers and the
metadata, and gets them back in that order).
"""

from functools import cache
from typing import NamedTuple

from shardkv.control.shards import node_steps, replicas
from shardkv.topology.documents import FEATURES, NodeDocument, ShardDocument
from tests.node.replication.membership import accepted, decisions
from tests.node.replication.membership.decisions import follow, steps_of
from tests.node.replication.membership.state import (
    NAMES,
    NONE,
    ModelNode,
    ModelState,
    ModelTxn,
    has_all_writes,
    is_complete,
    metadata_of,
    with_nodes,
    written,
)

SERVES, SERVES_OLD_DATA = "serves", "serves old data"


class Transition(NamedTuple):
    who: str
    what: str
    after: ModelState
    txn: ModelTxn | None = None


def first_state(scope):
    documents = [NodeDocument(name, "disk", 1, "", 0, features=FEATURES) for name in NAMES[: scope.nodes]]
    shard = replicas.placed(ShardDocument(1, "default", 0, None, 1, ""), documents[: scope.replicas])
    metadata = metadata_of(replicas.with_isr(shard, shard.holders[: scope.replicas - scope.behind]), documents)
    nodes = []
    for name in NAMES[: scope.nodes]:
        tablets = frozenset([(metadata.labels[name], name in metadata.isr)] if name in metadata.labels else [])
        nodes.append(follow(ModelNode(name, tablets, mode="up", view=metadata, is_proven=True), metadata))
    return ModelState(metadata, tuple(nodes), scope.faults, scope.operations)


def _answering(state):
    return frozenset(node.name for node in state.nodes if node.mode in ("up", "lag"))


def transitions(scope, state):
    metadata, answering = state.metadata, _answering(state)
    for node in state.nodes:
        if state.faults_left:
            yield from _faults(scope, state._replace(faults_left=state.faults_left - 1), node)
        if node.view:
            yield from _running_node(scope, state, node, answering)
        else:
            yield from _send(scope, state, decisions.register(metadata, node.name, node.is_empty, answering))
    for txn in sorted(state.late, key=lambda each: (each.what, each.sender)):
        yield Transition(txn.sender, f"{txn.what} (late)", _apply(state, txn), txn)
    if metadata.shard.change:
        yield from _send(scope, state, decisions.abort(metadata))
    elif left := state.operations_left:
        current = (node for node in state.nodes if f"shards/{metadata.shard.id}" not in node.stale_keys)
        reports = tuple(decisions.report(node) for node in current if node.name in answering)
        txns = decisions.operations(metadata, reports, scope.operation_kinds, left)
        yield from _send(scope, state._replace(operations_left=left - 1), txns)


def _faults(scope, state, node):
    """The guarantees promise nothing for a rollback without a witness, so that is left out."""
    name, metadata, shard, kinds = node.name, state.metadata, state.metadata.shard, scope.fault_kinds
    down = ModelNode(name, node.tablets, node.is_empty)
    others = metadata.isr.intersection(each.name for each in state.nodes if is_complete(each, metadata)) - {name}
    if "stop" in kinds and node.view:
        yield Transition(name, "stops", with_nodes(state, down))
    if "cut" in kinds and node.mode == "up":
        yield Transition(name, "is cut off", with_nodes(state, node._replace(mode="cut")))
    if "wipe" in kinds and not node.is_empty and state.witnesses != {name}:
        is_last = not others or (shard.min_isr == 1 and name == shard.node)
        after = state._replace(needs_recovery=state.needs_recovery or is_last, witnesses=state.witnesses - {name})
        yield Transition(name, "loses its disk", with_nodes(after, ModelNode(name, NONE, is_empty=True)))
    if "rollback" in kinds and has_all_writes(node, metadata) and others and shard.min_isr > 1 and not state.witnesses:
        yield Transition(name, "is rolled back", with_nodes(state._replace(witnesses=others), _missing_a_write(down)))


def _running_node(scope, state, node, answering):
    name, view = node.name, node.view
    if node.mode == "cut":
        yield Transition(name, "reaches its peers", with_nodes(state, node._replace(mode="lag")))
    elif node.mode == "lag":
        current = follow(node._replace(mode="up", stale_keys=NONE), state.metadata)
        yield Transition(name, "gets the view", with_nodes(state, current))
    primary, following = state.nodes[NAMES.index(view.shard.node)], {}
    if primary is node:
        following = {each.name: each for each in state.nodes if name in answering and _accepts(each, view)}
        yield from _primary(scope, state, node, following)
    if name not in answering:
        return
    if name in view.labels and view.shard.replicated:
        hears_primary = primary.name in answering and bool(primary.lead)
        for overdue in dict.fromkeys([NONE, answering.difference(following) if node.lead else NONE]):
            for txn, after in decisions.decide(node, answering, overdue, hears_primary):
                yield from _send(scope, with_nodes(state, after), [txn], node.stale_keys)
    for step in steps_of(name, view, node.tablets):  # as the Sweeper does
        is_asked = isinstance(step, node_steps.Drop) and primary.name in answering
        if is_asked and _required(primary) is not None and primary.view.shard == view.shard:
            kept = frozenset(each for each in node.tablets if each[0] != step.label)
            yield Transition(name, "deletes its old tablet", with_nodes(state, node._replace(tablets=kept)))


def _primary(scope, state, node, following):
    name, view, required, whole = node.name, node.view, _required(node), has_all_writes(node)
    equal = {each.name for each in following.values() if has_all_writes(each) == whole}
    if required is not None and required <= equal:
        writers = required | {name}
        nodes = tuple(_missing_a_write(each, each.name in writers and view.labels[each.name]) for each in state.nodes)
        writer = nodes[NAMES.index(name)]._replace(lead=node.lead and node.lead._replace(matched=required))
        yield Transition(name, SERVES if whole else SERVES_OLD_DATA, with_nodes(state._replace(nodes=nodes), writer))
    if not node.lead:
        return
    members = [each for each in following.values() if each.name in view.isr]
    yield Transition(name, "reaches its members", _replicate(state, node, members))
    for each in following.values():
        if each.name not in view.isr:
            yield Transition(name, f"fills {each.name}", _replicate(state, node, [each]))
    if (change := view.shard.change) and node.mode != "cut" and _joins_change(node):
        holds = change.leaving in ("", name)
        ready = [each for each in members if _joins_change(each) and (each.name in equal or not holds)]
        if required is not None or not holds:
            yield from _commit(scope, state, node, ready)


def _commit(scope, state, node, ready):
    view, change, names = node.view, node.view.shard.change, frozenset(each.name for each in ready)
    stays_held = bool(change.children) or replicas.copies_of(view.shard) == 1  # other holds time out
    state = with_nodes(state, node := node._replace(lead=node.lead._replace(is_held=stays_held)))
    if change.children:
        label = node_steps.staging_label(change.children[0], change.id, 1)
        staged = [_with_tablet(each, label, has_all_writes(each)) for each in (node, *ready)]
        yield from _send(scope, with_nodes(state, *staged), decisions.commit(node, names), node.stale_keys)
    elif change.target in names:
        synced = decisions.synced_members(node, _answering(state))
        yield from _send(scope, state, decisions.commit(node, synced), node.stale_keys)


def _joins_change(node):
    return any(isinstance(step, node_steps.JoinChange) for step in steps_of(node.name, node.view, node.tablets))


# Transactions


def _send(scope, state, txns, stale_keys=NONE):
    for txn in txns:
        if txn.compares.isdisjoint(stale_keys) and txn not in state.late:
            yield Transition(txn.sender, txn.what, _apply(state, txn), txn)
            if state.faults_left and "late" in scope.fault_kinds and txn.what != "starts":
                after = state._replace(late=state.late | {txn}, faults_left=state.faults_left - 1)
                yield Transition(txn.sender, f"{txn.what} (sent)", after)


def _apply(state, txn):
    metadata, keys = written(state.metadata, txn.puts), {key for key, _ in txn.puts}

    def updated(node):
        if f"nodes/{node.name}" in keys:
            return follow(node._replace(mode="up", is_empty=False), metadata)
        if node.mode == "up":
            return follow(node, metadata)
        if node.mode == "lag" and node.name == txn.sender:  # a predicted view
            return follow(node, written(node.view, txn.puts))
        return node._replace(stale_keys=node.stale_keys | keys) if node.view else node

    return state._replace(
        metadata=metadata,
        nodes=tuple(map(updated, state.nodes)),
        late=frozenset(each for each in state.late if each.compares.isdisjoint(keys)) or NONE,
        needs_recovery=state.needs_recovery or accepted.gives_only_copy_to_dead_disk(state, txn, metadata),
        witnesses=state.witnesses and accepted.remaining_witnesses(state, txn, metadata),
    )


# The model of the log


@cache
def _with_tablet(node, label, whole):
    return node._replace(tablets=frozenset((dict(node.tablets) | {label: whole}).items()))


@cache
def _missing_a_write(node, except_label=None):
    return node._replace(tablets=frozenset((label, whole and label == except_label) for label, whole in node.tablets))


@cache
def _accepts(node, view):
    """Whether a node follows the primary that has this view (P4)."""
    is_listed = node.mode in ("up", "lag") and node.view.labels.get(node.name, 0) == view.labels.get(node.name)
    is_follower = is_listed and node.view.shard.replicated and not node.is_lost and node.name != view.shard.node
    return is_follower and max(node.promised, node.view.shard.epoch) <= view.shard.epoch


@cache
def _required(node):
    """The nodes that must confirm a call (P1, P7, P9). None: the node does not serve."""
    if not node.lead:
        steps = steps_of(node.name, node.view, node.tablets)
        return NONE if any(isinstance(step, node_steps.Serve) for step in steps) else None
    names = (node.view.isr | node.lead.joining) - {node.name}
    is_quorate = len(node.view.isr) >= node.view.shard.min_isr
    return names if is_quorate and names <= node.lead.matched and not node.lead.is_held else None


def _replicate(state, primary, followers):
    """Members match the first batch, learners catch up, and a copy that has forgotten is found out (P15 to P17)."""
    view, matched, whole = primary.view, primary.lead.matched, has_all_writes(primary)
    for each in followers:
        if has_all_writes(each) and not whole:
            return with_nodes(state, primary._replace(is_lost=True, lead=None))
        if each.name in view.isr | matched and whole and not has_all_writes(each):
            state = with_nodes(state, each._replace(is_lost=True))
        else:
            promised = view.shard.epoch if view.shard.epoch > each.view.shard.epoch else 0
            filled = _with_tablet(each, view.labels[each.name], whole)._replace(promised=promised, lead=None)
            state = with_nodes(state, filled._replace(is_proven=each.is_proven or primary.is_proven))
            matched |= {each.name}
    primary = primary._replace(lead=primary.lead._replace(matched=matched))
    return with_nodes(state, primary._replace(is_proven=primary.is_proven or _required(primary) is not None))
