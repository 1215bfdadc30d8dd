"""A state of the cluster. All parts are immutable, so that states can be compared, and calls on them cached."""

from functools import cache
from typing import NamedTuple

from msgspec.structs import replace

from shardkv.control.shards import node_steps, replicas
from shardkv.topology import documents
from shardkv.topology.view import Topology

NONE = frozenset()
NAMES = "ABCDEFG"
_KEYSPACE = "keyspaces/default", documents.encode_document(documents.KeyspaceDocument("default", "hash", replicas=3))


@cache
class Metadata:
    """The contents of the metadata store. Equal contents are one object."""

    def __init__(self, entries):
        self.entries = entries
        self.topology = Topology().with_entries(1, [_KEYSPACE, *entries])
        [self.shard] = self.topology.shards.values()
        self.nodes = dict(self.topology.nodes.items())
        self.isr = frozenset(self.shard.isr)
        self.intact = frozenset(replicas.intact_members(self.shard, self.nodes))
        self.labels = {name: node_steps.label_on(name, self.shard) for name in self.shard.holders}
        by_role = dict.fromkeys([self.shard.node, *self.shard.holders, *sorted(self.nodes)])
        self.canonical_names = dict(zip(by_role, NAMES, strict=False)) | {"": ""}


class Lead(NamedTuple):
    """What a primary knows in its epoch."""

    matched: frozenset = NONE
    """The followers that have synced its log."""
    joining: frozenset = NONE
    is_held: bool = False


class ModelNode(NamedTuple):
    name: str
    tablets: frozenset
    """Pairs of a label, and whether the tablet is *complete*: it has every acknowledged write."""
    is_empty: bool = False
    """Whether it has a new directory that is not registered yet."""
    mode: str = "down"
    """up; lag: its view stands still; cut: it has lost its peers too; down."""
    view: Metadata | None = None
    stale_keys: frozenset = NONE
    """The documents that have changed since its view."""
    is_lost: bool = False
    is_proven: bool = False
    promised: int = 0
    lead: Lead | None = None


class ModelTxn(NamedTuple):
    what: str
    sender: str
    compares: frozenset
    puts: tuple
    intact: frozenset
    """The members that were registered with their disks in the sender's view."""
    proof: frozenset = NONE
    """If a complete primary has sent it: that one, and the followers that had synced its log."""


class ModelState(NamedTuple):
    metadata: Metadata
    nodes: tuple
    faults_left: int
    operations_left: int
    late: frozenset = NONE
    """The transactions in flight."""
    needs_recovery: bool = False
    """Whether the last in-sync copy was destroyed, so that only an operator can get the shard served."""
    witnesses: frozenset = NONE
    """After a rollback: the other complete members of that moment that still have their disks."""


def metadata_of(shard, nodes):
    by_key = {f"shards/{shard.id}": shard} | {f"nodes/{each.name}": each for each in nodes}
    return Metadata(tuple(sorted((key, documents.encode_document(each)) for key, each in by_key.items())))


@cache
def written(metadata, puts):
    """Return the metadata after a transaction. After a split, only the lower half is followed."""
    entries = dict(metadata.entries) | dict(puts)
    found = [documents.decode_document(key, value) for key, value in entries.items() if value]
    shard = next(each for each in found if isinstance(each, documents.ShardDocument) and each.start == 0)
    nodes = [each for each in found if isinstance(each, documents.NodeDocument)]
    return metadata_of(replace(shard, problem="", source=""), nodes)


def with_nodes(state, *changed):
    nodes = [*state.nodes]
    for node in changed:
        nodes[NAMES.index(node.name)] = node
    return ModelState(state.metadata, tuple(nodes), *state[2:])


@cache
def has_all_writes(node, view=None):
    """Return whether the tablet that a view lists is complete. None: the node has no such tablet."""
    return dict(node.tablets).get((view or node.view).labels.get(node.name))


@cache
def is_complete(node, metadata):
    """Like `has_all_writes`, but a staging counts too, since the node adopts it."""
    return bool(has_all_writes(node, metadata)) or any(whole and b"/" in label for label, whole in node.tablets)


def canonical(state):
    """Forget the values of epochs, starts, disks and names, and keep which are equal. That makes the search finite."""
    if state.late or any(node.mode in ("lag", "cut") for node in state.nodes):
        return state  # these still refer to the old values
    metadata = state.metadata
    return state._replace(
        metadata=_canonical_metadata(metadata),
        nodes=tuple(sorted([_canonical_node(node, metadata) for node in state.nodes])),
        witnesses=state.witnesses and frozenset(map(metadata.canonical_names.get, state.witnesses)),
    )


@cache
def _canonical_metadata(metadata):
    shard, nodes, change, names = metadata.shard, metadata.nodes, metadata.shard.change, metadata.canonical_names

    def start(name, incarnation):
        return int(name in nodes and nodes[name].incarnation == incarnation)

    def entry(replica):
        disk = replica.disk and ("disk" if replica.disk == nodes[replica.node].disk else "lost")
        return replace(replica, node=names[replica.node], disk=disk, since=2 + (replica.since != shard.owned_since))

    change = change and replace(
        change,
        source_incarnation=start(shard.node, change.source_incarnation),
        target_incarnation=start(change.target, change.target_incarnation),
        target=names[change.target],
        leaving=names[change.leaving],
    )
    entries = sorted(map(entry, shard.replicas), key=lambda each: each.node)
    shard = replace(shard, epoch=4, owned_since=2, replicas=entries, change=change, successor=names[shard.successor])
    shard = replace(shard, incarnation=start(shard.node, shard.incarnation), node=NAMES[0])
    return metadata_of(shard, [replace(each, store_id="disk", incarnation=1) for each in nodes.values()])


@cache
def _canonical_node(node, metadata):
    view, rename, tablets = _canonical_metadata(metadata), metadata.canonical_names.get, {}
    name, lead = rename(node.name), node.lead
    for label, whole in node.tablets:
        parsed = node_steps.parse_label(label)
        unlisted = label if parsed.is_staging else node_steps.owned_label(parsed.shard, 1)
        new_label = view.labels[name] if label == metadata.labels.get(node.name) else unlisted
        tablets[new_label] = whole or tablets.get(new_label, False)
    lead = lead and Lead(frozenset(map(rename, lead.matched)), frozenset(map(rename, lead.joining)), lead.is_held)
    return node._replace(name=name, tablets=frozenset(tablets.items()), view=node.view and view, promised=0, lead=lead)
