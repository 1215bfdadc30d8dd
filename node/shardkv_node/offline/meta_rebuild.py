"""`shardkv meta rebuild`: rebuilds the metadata store of a cluster from the data directories of its nodes.

It merges the topologies that the nodes have saved (`shardkv.control.recovery.rebuilding`), which puts every shard in
doubt. Then it ends the doubts that the directories here resolve, as the controller would (`survivors` beside it). The
others stay until the missing nodes start, or their loss is accepted.

Invariant: the new store is installed by a single rename, and the old one is kept. In etcd, it is written only where no
cluster is, and becomes usable with its last transaction.
"""

import asyncio
import os
import time
from collections import defaultdict
from collections.abc import Collection
from contextlib import ExitStack, aclosing, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from shardkv.base.data_directory import DirectoryLock, make_directory, sync_directory
from shardkv.base.units import counted
from shardkv.control.recovery import rebuilding, survivors
from shardkv.control.recovery.rebuilding import Documents
from shardkv.control.recovery.survivors import Survey
from shardkv.control.recovery.terms import TERM_GAP, granted_term, skip_terms
from shardkv.control.shards.node_report import TabletReport
from shardkv.control.shards.node_steps import Fence, parse_label
from shardkv.control.state.keyspaces import desired_state
from shardkv.control.state.repartitions import held_in_doubt
from shardkv.errors import Corruption, InvalidArgument, MetadataUnavailable, StorageError
from shardkv.servers.config import MetadataSection
from shardkv.servers.metadata.sqlite_store import SqliteStore, read_closed
from shardkv.servers.metadata.store import EMBEDDED, LOCK_FILE, StoreSpec, parse_store, wall_ms
from shardkv.topology.documents import (
    NODES,
    SHARDS,
    TERM_COUNTER,
    CounterDocument,
    NodeDocument,
    ShardDocument,
    encode_document,
)
from shardkv.topology.history import REBUILD_COUNTER, history_of, lost_change, rebuilds
from shardkv.topology.machines import host_in
from shardkv.topology.view import Topology
from shardkv.wire.messages import INGEST_BEHIND, MetaPut
from shardkv_node.engine.files.vfs import OsVfs
from shardkv_node.engine.manifest.identity import read_identity
from shardkv_node.engine.manifest.manifest import read_current, read_manifest
from shardkv_node.engine.tools.store_paths import NODE_FILE, NODE_STORE, offline
from shardkv_node.replication.offline import is_repaired, read_chains
from shardkv_node.shard_changes.tablet_index import tablet_report
from shardkv_node.state_files import (
    TOPOLOGY_FILE,
    FenceFile,
    NodeFile,
    NodeIdentity,
    decode_topology,
    encode_topology,
    read_topology,
)
lazy from shardkv.servers.metadata.etcd import EtcdStore

META = "meta"
ELECTION_TIMEOUT_S = 120.0
REVISIONS_SKIPPED = 1_000
"""Gap between the newest known revision and the first of the new store: there may have been revisions unknown here."""


@dataclass(slots=True)
class Report:
    """The result of a rebuild, with the shards that need attention."""

    cluster_id: str
    nodes: list[str]
    revision: int
    """Revision of the newest saved topology."""
    shards: int = 0
    missing: dict[str, list[int]] = field(default_factory=dict)
    """By node whose data is missing: the shards in doubt, which are unavailable."""
    given: dict[str, list[int]] = field(default_factory=dict)
    """By node whose loss was accepted: its shards, which other nodes own now."""
    kept: str = ""
    """Path of the previous metadata store."""
    damaged: dict[str, str] = field(default_factory=dict)
    """By node whose data counts as missing: the damage to its log, or the shard id that was used twice."""
    old_copies: list[str] = field(default_factory=list)
    """Nodes that cannot start, because they have run on a later state of their directory."""
    kept_is_unreadable: bool = False

    def as_text(self) -> str:
        lines = [
            f"The metadata store of cluster {self.cluster_id} is made again from {', '.join(self.nodes)}: "
            f"{counted(self.shards, 'shard')}, as of revision {self.revision}. Keyspaces, jobs and settings of the "
            "last second before may be missing."
        ]
        if self.kept:
            lines.append(f"The one that was there is in {self.kept}.")
        if self.kept_is_unreadable:
            lines.append(
                "Not checked: whether the directory of a node is an old copy. The previous store would show that. It "
                "cannot be read. If each directory is the one that its node last used, start the cluster. Otherwise "
                "put that one back and repeat this command, or the writes since the copy are lost."
            )
        for node, damage in self.damaged.items():
            lines.append(f"The data of node {node} counts as missing. {damage} Its start names the remedy.")
        if self.old_copies and self.missing:
            flags = " ".join(f"--accept-data-loss {node}" for node in sorted({*self.old_copies, *self.missing}))
            lines.append(
                f"In doubt: {', '.join(self.old_copies)} cannot start on an old copy of the data directory. Put back "
                f"the one last used, and start the cluster. If that is lost, repeat this command with `{flags}`."
            )
        for node, shards in self.missing.items():
            if node in self.old_copies:
                continue
            lines.append(
                f"In doubt: node {node} may have had the newest data of {counted(len(shards), 'shard')}, which is not "
                "here. Start the cluster: that data is served once the node runs on its original directory. If that is "
                f"lost, run `shardkv cluster recover --accept-data-loss {node}`."
            )
        for node, shards in self.given.items():
            lines.append(f"The loss of {node} is accepted for {counted(len(shards), 'shard')}: now older, or empty.")
        if self.given:
            lines.append("If you have a backup, start the cluster and run `shardkv backup restore LOCATION --lost`.")
        return "\n".join(lines)


@dataclass(slots=True)
class _Node:
    """The contents of a node's directory."""

    file: NodeFile
    saved: Topology | None
    fences: set[Fence]
    revision: int
    store: NodeDocument | None = None
    """What the node would register about its store; None: it has none, or a log is damaged."""
    damage: str = ""
    tablets: list[TabletReport] = field(default_factory=list)

    @property
    def name(self) -> str:
        return self.file.name


_ExportedNode = tuple[NodeFile, bytes | None, set[Fence], int, NodeDocument | None, str, list[TabletReport]]
"""The fields of a `_Node`, with its topology encoded."""


def rebuild(
    directory: str, accepted: Collection[str] = (), *, store: str = EMBEDDED, metadata: MetadataSection | None = None
) -> Report:
    """Create the store in `directory`/meta, or in etcd. `accepted`: nodes whose loss is accepted.

    Raises InvalidArgument, StorageError, StoreLocked if the cluster is running, and the errors of `EtcdStore.restore`.
    """
    root, spec = Path(directory), parse_store(store, metadata)
    with ExitStack() as locks:
        if (root / META).exists():
            locks.callback(DirectoryLock(root / META / LOCK_FILE).release)
        nodes = [_read_node(path.parent, locks) for path in sorted(root.glob(f"*/{NODE_FILE}"))]
        report, revision, puts = _new_metadata(nodes, root, accepted)
        if spec.endpoints:
            asyncio.run(_restore_etcd(spec, revision, puts))
        else:
            report.kept = _install(root, revision, puts)
    return report


class NewMetadata(NamedTuple):
    report: Report
    revision: int
    puts: list[MetaPut]


def _new_metadata(nodes: list[_Node], root: Path | None, accepted: Collection[str] = ()) -> NewMetadata:
    """`root`: the directory with the nodes and the previous store, if they are on this machine."""
    newest = _newest(root or "the cluster", nodes)
    assert newest.cluster is not None
    report = Report(newest.cluster.cluster_id, [node.name for node in nodes], newest.revision)
    replaced = _replaced_store(root, newest, report) if root else Topology()
    topology = _rebuilt(newest, nodes, replaced, {*accepted}, report)
    report.damaged = {node.name: node.damage for node in nodes if node.damage}
    puts = [MetaPut(key, encode_document(each)) for key, each in topology.changed_since(Topology()).items() if each]
    seen = [newest.revision, *(node.revision for node in nodes)]
    seen += [tablet.since for node in nodes for tablet in node.tablets if tablet.change]
    return NewMetadata(report, max(seen) + REVISIONS_SKIPPED, puts)


# The same in parts, for `host rebuild-metadata`: each machine reads its own directories, and one merges them


def machines_known_to(directories: Collection[str]) -> list[str]:
    """Return the addresses of the machines in the topologies that these nodes have saved. The nodes may run."""
    machines: set[str] = set()
    for directory in directories:
        with suppress(msgspec.MsgspecError):  # `export_nodes` reports that
            if saved := read_topology(Path(directory)):
                machines.update(host_in(node.address) for node in saved.view().members.values() if node.address)
    return sorted(machines)


def export_nodes(directories: Collection[str]) -> bytes:
    """Return what a rebuild needs of these stopped nodes. Raises StorageError."""
    with ExitStack() as locks:
        nodes = [_read_node(Path(each), locks) for each in directories if Path(each, NODE_FILE).exists()]
    return msgspec.msgpack.encode(
        [
            (
                node.file,
                node.saved and encode_topology(node.saved),
                node.fences,
                node.revision,
                node.store,
                node.damage,
                node.tablets,
            )
            for node in nodes
        ]
    )


def rebuild_from(exports: Collection[bytes]) -> NewMetadata:
    """Merge the results of `export_nodes`. Raises InvalidArgument."""
    nodes = []
    for export in exports:
        for file, saved, *rest in msgspec.msgpack.decode(export, type=list[_ExportedNode]):
            nodes.append(_Node(file, decode_topology(saved).view() if saved else None, *rest))  # type: ignore[arg-type]
    return _new_metadata(sorted(nodes, key=lambda node: node.name), None)


def fill_new_etcd(new: NewMetadata, store: str, metadata: MetadataSection) -> None:
    """Write to an etcd that may still be electing its first leader. Raises the errors of `EtcdStore.restore`."""
    end = time.monotonic() + ELECTION_TIMEOUT_S
    while True:
        try:
            return asyncio.run(_restore_etcd(parse_store(store, metadata), new.revision, new.puts))
        except MetadataUnavailable:
            if time.monotonic() > end:
                raise
            time.sleep(1)


# Reading and merging


def _read_node(directory: Path, locks: ExitStack) -> _Node:
    vfs, store = OsVfs(), str(directory / NODE_STORE)
    known = NodeIdentity(str(directory), directory.name).file
    locks.enter_context(offline(vfs, store))
    store_id = read_identity(vfs, store)
    try:
        saved = read_topology(directory)
    except msgspec.MsgspecError as error:
        raise StorageError(f"{directory / TOPOLOGY_FILE} cannot be read: {error}.") from error
    fences = FenceFile(str(directory))
    is_ours = saved is not None and saved.cluster_id == known.cluster_id
    node = _Node(known, saved.view() if saved and is_ours else None, fences.all, fences.revision)
    if store_id is not None:
        state, _ = read_manifest(vfs, store, read_current(vfs, store), store_id)
        try:
            chains = read_chains(vfs, store, state)
        except Corruption as error:  # the node cannot start, so it counts as absent
            node.damage = error.message
            return node
        repairs = known.repairs + (chains is None or is_repaired(vfs, store))  # as the node will at its start
        node.store = NodeDocument(node.name, store_id.hex(), known.incarnation, "", 0, repairs=repairs, term=state.term)
        for number, tablet in state.tablets.items():
            if not tablet.records_of and (label := parse_label(tablet.label)) is not None:
                node.tablets.append(tablet_report(label, (chains or {}).get(number)))
    return node


def _replaced_store(root: Path, newest: Topology, report: Report) -> Topology:
    """Return what the existing store has. Empty if it cannot be read, or an earlier rebuild has superseded it."""
    try:
        entries = read_closed(root / META) if (root / META).exists() else []
        replaced = Topology().with_entries(1, [(each.key, each.value) for each in entries])
    except Exception:  # noqa: BLE001  (no kind of damage may prevent its replacement)
        report.kept_is_unreadable = True
        return Topology()
    return replaced if rebuilds(replaced) >= rebuilds(newest) else Topology()


def _newest(root: Path | str, nodes: list[_Node]) -> Topology:
    """Return the newest saved topology. Raises InvalidArgument if there is none, or the nodes are of two clusters."""
    clusters = defaultdict(list)
    for node in nodes:
        if node.file.cluster_id:
            clusters[node.file.cluster_id].append(node.name)
    if len(clusters) > 1:
        cluster_texts = "; ".join(f"{', '.join(names)} to {cluster}" for cluster, names in clusters.items())
        raise InvalidArgument(
            f"The nodes in {root} belong to different clusters: {cluster_texts}.", hint="Move the others away."
        )
    saved = [node.saved for node in nodes if node.saved is not None]
    if not saved:
        raise InvalidArgument(
            f"No node in {root} has saved a topology ({TOPOLOGY_FILE}).",
            hint="Name the data directory of the cluster. Nodes of versions before this one did not save any.",
        )
    # A node that missed a change may have saved a restored backup that lacks it, at any revision.
    refuted = _refuted(nodes)
    saved = [each for each in saved if refuted.isdisjoint(each.shards)] or saved
    newest, *others = sorted(saved, key=lambda one: one.revision)
    for other in others:
        if not lost_change(newest, other):
            newest = other
    return newest


def _refuted(nodes: list[_Node]) -> set[int]:
    return rebuilding.refuted_shards({node.name: node.saved for node in nodes if node.saved is not None})


def _rebuilt(newest: Topology, nodes: list[_Node], replaced: Topology, accepted: set[str], report: Report) -> Topology:
    """Return the new metadata, and add the shards that need attention to the report."""
    topology = _merged(newest, nodes)
    for node in nodes:
        if node.saved is not None and (problem := rebuilding.reused_id(topology, node.saved, node.name)):
            node.store, node.damage = None, problem  # it cannot start, so it counts as absent
    topology = _with(topology, _later_registrations(topology, replaced, nodes))
    nodes = [node for node in nodes if desired_state(topology, node.name) != "removed"] or nodes
    usable = [node for node in nodes if _is_usable(node, topology)]
    trusted = [node for node in usable if not _is_old_copy(node, topology)]
    usable = [node for node in usable if node in trusted or node.name in accepted]
    proof, remains = _survey(trusted), _survey(usable)
    term = skip_terms(granted_term(topology), TERM_GAP)
    after_loss = partial(survivors.after_loss, keeps_deletes=not topology.lacking(INGEST_BEHIND))
    documents: Documents = {}
    held = held_in_doubt(topology, lambda each: bool(survivors.settled(_with_evidence(each, topology, usable), proof)))
    for number, saved in sorted(topology.shards.in_doubt.items()):
        shard = _with_evidence(saved, topology, usable)
        after, missing = survivors.settled(shard, proof), survivors.unheard(shard, proof)
        if after is None and accepted.issuperset(missing) and (found := after_loss(shard, remains, term)):
            after, documents[TERM_COUNTER] = found[0], CounterDocument(term + 1)
            _note(report.given, missing, number)
        elif after is None:
            _note(report.missing, [name for name in missing if name not in accepted] or missing, number)
        elif number in held:
            after = None
        documents[f"{SHARDS}{number}"] = after or shard
    topology = _with(topology, documents)
    report.shards = len(topology.shards)
    doubted = {name for shard in topology.shards.in_doubt.values() for name in shard.holders}
    refused = [node for node in usable if node not in trusted and node.name in doubted]  # it would count as proof
    usable = [node for node in usable if node not in refused]
    report.old_copies = [node.name for node in nodes if node not in usable and _is_old_copy(node, topology)]
    return _with(topology, _registrations(topology, usable, accepted))


def _later_registrations(topology: Topology, replaced: Topology, nodes: list[_Node]) -> Documents:
    """Return the starts that only the replaced store knows, also of absent nodes: their old copies must not start."""
    exposed = {node.name for node in nodes if _is_old_copy(node, replaced) and not _is_old_copy(node, topology)}
    return {
        f"{NODES}{name}": theirs
        for name, ours in topology.nodes.items()
        if (theirs := replaced.nodes.get(name)) is not None
        and (name in exposed or (theirs.store_id == ours.store_id and theirs.incarnation > ours.incarnation))
    }


def _merged(newest: Topology, nodes: list[_Node]) -> Topology:
    """Return all that the nodes have saved, in a new history and with new ids.

    Two rebuilds from different directories know nothing of each other. The clock orders their histories, and each skips
    another number of ids, according to its first node.
    """
    shards: Documents = {f"{SHARDS}{each.id}": rebuilding.in_doubt(each, newest) for each in newest.shards.values()}
    topology, refuted = _with(newest, shards), _refuted(nodes)
    for saved in (node.saved for node in nodes if node.saved is not None and node.saved is not newest):
        parts = rebuilding.news(topology, saved, refuted)
        topology = _with(topology, {key: document for part in parts for key, document in part.items()})
    topology = _with(topology, rebuilding.ended_drops(topology, wall_ms()))
    gaps = 1 + sum(name < min(node.name for node in nodes) for name in topology.nodes)
    counters = rebuilding.skipped_ids(topology, gaps, [node.store.term for node in nodes if node.store is not None])
    return _with(topology, counters | {REBUILD_COUNTER: CounterDocument(max(history_of(newest) + 1, wall_ms()))})


def _with(topology: Topology, documents: Documents) -> Topology:
    entries = [(key, None if each is None else encode_document(each)) for key, each in documents.items()]
    return topology.with_entries(topology.revision, entries)


def _note(shards: dict[str, list[int]], nodes: list[str], shard: int) -> None:
    for node in nodes:
        shards.setdefault(node, []).append(shard)


def _is_usable(node: _Node, topology: Topology) -> bool:
    """An empty directory that the cluster has never accepted stands for nothing."""
    if node.store is None:
        return False
    registered = topology.nodes.get(node.name, node.store)
    return registered.store_id == node.store.store_id or bool(node.saved or node.tablets)


def _is_old_copy(node: _Node, topology: Topology) -> bool:
    """Whether a topology has a later start of this directory. Refused starts raise its incarnation too."""
    registered = topology.nodes.get(node.name)
    if registered is None or node.store is None:
        return False
    ids, incarnation = node.file.start_ids, node.file.incarnation
    is_foreign = registered.incarnation > incarnation - len(ids) and registered.start_id not in ("", *ids)
    return registered.store_id == node.store.store_id and (registered.incarnation > incarnation or is_foreign)


def _survey(nodes: list[_Node]) -> Survey:
    tablets = defaultdict(list)
    for node in nodes:
        for tablet in node.tablets:
            tablets[tablet.shard].append((node.name, tablet))
    return Survey({node.name: node.store.disk for node in nodes if node.store}, tablets, [node.name for node in nodes])


def _with_evidence(shard: ShardDocument, topology: Topology, nodes: list[_Node]) -> ShardDocument:
    """Add what only the directories show about an only copy: that its node has another store now, or that version 0.1.0
    was about to commit a move."""
    owner = next((node for node in nodes if node.name == shard.node), None)
    registered = topology.nodes.get(shard.node)
    if shard.replicas[0].disk or shard.doubt is None or owner is None or owner.store is None or registered is None:
        return shard
    if registered.store_id != owner.store.store_id:
        return replace(shard, replicas=[replace(shard.replicas[0], disk=registered.disk)])
    if registered.features or not any(fence.shard == shard.id and fence.epoch >= shard.epoch for fence in owner.fences):
        return shard
    saved = owner.saved.shards.get(shard.id) if owner.saved is not None else None
    targets = {saved.change.target} if saved is not None and saved.change is not None else {*topology.members}
    return replace(shard, doubt=replace(shard.doubt, nodes=sorted(targets - {"", *(node.name for node in nodes)})))


def _registrations(topology: Topology, nodes: list[_Node], accepted: set[str]) -> Documents:
    """Register the directories that are here. Lost nodes are forgotten, unless they stay listed as learners."""
    lost = (name for name in accepted if all(shard.dropped for shard in topology.shards.held_by(name)))
    documents: Documents = {f"{NODES}{name}": None for name in lost}
    for node in nodes:
        if node.store is not None and (saved := topology.nodes.get(node.name)) is not None:
            start_id = node.file.start_ids[-1] if node.file.start_ids else ""
            process = {name: getattr(saved, name) for name in ("address", "pid", "host", "features")}
            documents[f"{NODES}{node.name}"] = replace(node.store, start_id=start_id, **process)
    return documents


async def _restore_etcd(spec: StoreSpec, revision: int, puts: list[MetaPut]) -> None:
    async with aclosing(EtcdStore(spec.endpoints, spec.name, spec.tls_files)) as etcd:
        await etcd.restore(revision, puts)


def _install(root: Path, revision: int, puts: list[MetaPut]) -> str:
    """Write the new store and install it. Returns the path of the previous one, or an empty string."""
    new_directory, place = root / f"{META}.new", root / META
    try:
        make_directory(new_directory)
        for name in os.listdir(new_directory):
            os.unlink(new_directory / name)
        store = SqliteStore(new_directory)
        store.restore(revision, puts)
        asyncio.run(store.aclose())
        kept = ""
        if place.exists():
            paths = (root / f"{META}.before-{number}" for number in count(1))
            kept = str(next(path for path in paths if not path.exists()))
            os.rename(place, kept)
        os.rename(new_directory, place)
        sync_directory(root)
    except OSError as error:
        raise StorageError(f"{place} cannot be written: {error.strerror}.") from error
    return kept
