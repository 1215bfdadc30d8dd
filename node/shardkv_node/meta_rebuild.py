"""`shardkv meta rebuild`: rebuilds the metadata store of a cluster from the data directories of its nodes.

Shards, keyspaces and jobs come from the newest topology that any node has saved. The labels of the tablets show later
changes of owners. Nodes and routers register again when they start.

Invariants: every shard gets an epoch above all known ones, so requests from before the rebuild are refused. If the data
of a shard's newest owner is missing, the shard stays with that node, unavailable, until its directory is back. It is
replaced by an older copy, or created empty, only if the user accepts the loss of that node by name. The new store is
installed by a single rename, and the old one is kept. In etcd, it is written only where no cluster is, and
becomes usable with its last transaction.
"""

from __future__ import annotations

import asyncio
import os
from collections import defaultdict
from collections.abc import Collection
from contextlib import ExitStack, aclosing
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path

import msgspec

from shardkv.config import MetadataSection
from shardkv.control.node_steps import Fence, Label, parse_label
from shardkv.control.rebuilt_replicas import Survey, rebuilt
from shardkv.control.replicas import copies_of
from shardkv.data_directory import DirectoryLock, make_directory, sync_directory
from shardkv.errors import InvalidArgument, StorageError
from shardkv.metadata.sqlite_store import SqliteStore
from shardkv.metadata.store import EMBEDDED, LOCK_FILE, StoreSpec, parse_store
from shardkv.topology.documents import (
    NODES,
    CounterDocument,
    NodeDocument,
    ShardDocument,
    decode_document,
    encode_document,
)
from shardkv.topology.history import REBUILD_COUNTER, lost_change, rebuilds
from shardkv.wire.messages import MetaPut
from shardkv_node.engine.files.vfs import OsVfs
from shardkv_node.engine.manifest.identity import read_identity
from shardkv_node.engine.manifest.manifest import read_current, read_manifest
from shardkv_node.engine.tools.store_paths import NODE_FILE, NODE_STORE, offline
from shardkv_node.replication.log.records import ORIGIN
from shardkv_node.replication.offline import is_repaired, log_ends
from shardkv_node.state_files import TOPOLOGY_FILE, FenceFile, NodeIdentity, SavedTopology, read_topology

META = "meta"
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
    """By node whose data is missing: its shards, which are unavailable."""
    given: dict[str, list[int]] = field(default_factory=dict)
    """By node whose loss was accepted: its shards, which other nodes own now."""
    kept: str = ""
    """Path of the previous metadata store."""

    def as_json(self) -> str:
        return msgspec.json.encode(self).decode()

    def as_text(self) -> str:
        lines = [
            f"The metadata store of cluster {self.cluster_id} is made again from {', '.join(self.nodes)}: "
            f"{self.shards} shards, as of revision {self.revision}. Keyspaces, jobs and settings of the last second "
            "before may be missing."
        ]
        if self.kept:
            lines.append(f"The one that was there is in {self.kept}.")
        for node, shards in self.missing.items():
            lines.append(
                f"In doubt: node {node} has, or may have, the newest data of {len(shards)} shards, and is not here. "
                "They are not served. Bring its directory back and run this again with the cluster stopped; or, if it "
                f"is lost, with --accept-data-loss {node}."
            )
        for node, shards in self.given.items():
            lines.append(f"{len(shards)} shards of {node} were given to other nodes, as older copies or empty.")
        return "\n".join(lines)


@dataclass(slots=True)
class _Node:
    """The contents of a node's directory."""

    name: str
    cluster_id: str
    saved: SavedTopology | None
    labels: list[Label]
    fences: set[Fence]
    revision: int
    disk: str = ""
    term: int = 0
    ends: dict[int, dict[Label, tuple[int, int]]] = field(default_factory=dict)
    """By shard and tablet: the end of its replication log."""

    def end_of(self, shard: ShardDocument) -> tuple[int, int] | None:
        """Return the last position of the node's replica, also if that is still a staging. None: it has no tablet."""
        entry = shard.replica_on(self.name)
        for label, end in self.ends.get(shard.id, {}).items():
            if entry and (
                label.change == shard.last_change and entry.in_sync if label.change else label.since == entry.since
            ):
                return end
        return None

    def since(self, shard: int) -> int:
        """Return the epoch since which the node owns the shard, according to its tablets; 0: it has none."""
        return max((label.since for label in self.labels if label.shard == shard and not label.is_staging), default=0)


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
        newest = _newest(root, nodes)
        report = Report(newest.cluster_id, [node.name for node in nodes], newest.revision)
        present = {node.name for node in nodes}
        absent_nodes = {key.removeprefix(NODES) for key, _, _ in newest.entries if key.startswith(NODES)} - present
        puts = [MetaPut(REBUILD_COUNTER, encode_document(CounterDocument(rebuilds(newest.view()) + 1)))]
        followers = {name for shard in newest.view().shards.values() if copies_of(shard) > 1 for name in shard.holders}
        replaced = {REBUILD_COUNTER, *(f"{NODES}{name}" for name in present | ({*accepted} - followers))}
        removed = {name for name, wanted in newest.view().wanted.items() if wanted.state == "removed"}
        members = [node for node in nodes if node.name not in removed] or nodes  # a removed node never starts again
        for key, value, _ in newest.entries:
            document = decode_document(key, value)
            if isinstance(document, ShardDocument):
                if document.replicas[0].disk:
                    document = _with_primary(document, members, set(accepted), report)
                else:
                    document = _with_owner(document, members, absent_nodes, set(accepted), report)
                report.shards += 1
                value = encode_document(document)
            # Nodes that are present register again; lost ones are removed, unless they stay listed as learners.
            if key not in replaced:
                puts.append(MetaPut(key, value))
        seen = [newest.revision, *(node.revision for node in nodes)]
        seen += [label.since for node in nodes for label in node.labels if label.is_staging]
        revision = max(seen) + REVISIONS_SKIPPED
        if spec.endpoints:
            asyncio.run(_restore_etcd(spec, revision, puts))
        else:
            report.kept = _install(root, revision, puts)
    return report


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
    node = _Node(known.name, known.cluster_id or "", saved, [], fences.all, fences.revision)
    if store_id is not None:
        state, _ = read_manifest(vfs, store, read_current(vfs, store), store_id)
        node.disk = NodeDocument(
            node.name, store_id.hex(), 0, "", 0, repairs=known.repairs + is_repaired(vfs, store)
        ).disk
        node.term, ends = state.term, log_ends(vfs, store)
        for number, tablet in state.tablets.items():
            if not tablet.records_of and (label := parse_label(tablet.label)) is not None:
                end = ends.get(number, ORIGIN)
                node.labels.append(label)
                node.ends.setdefault(label.shard, {})[label] = end.epoch, end.version
    return node


def _newest(root: Path, nodes: list[_Node]) -> SavedTopology:
    """Return the newest saved topology. Raises InvalidArgument if there is none, or the nodes are of two clusters."""
    clusters = defaultdict(list)
    for node in nodes:
        if node.cluster_id:
            clusters[node.cluster_id].append(node.name)
    if len(clusters) > 1:
        cluster_texts = "; ".join(f"{', '.join(names)} to {cluster}" for cluster, names in clusters.items())
        raise InvalidArgument(
            f"The nodes in {root} belong to different clusters: {cluster_texts}.", hint="Move the others away."
        )
    saved = [node.saved for node in nodes if node.saved is not None and node.saved.cluster_id in clusters]
    if not saved:
        raise InvalidArgument(
            f"No node in {root} has saved a topology ({TOPOLOGY_FILE}).",
            hint="Name the data directory of the cluster. Nodes of versions before this one did not save any.",
        )
    # A node that missed a change may have saved a restored backup that lacks it, at any revision.
    newest, *others = sorted(saved, key=lambda one: one.revision)
    view = newest.view()
    for other in others:
        if other != newest and not lost_change(view, other_view := other.view()):
            newest, view = other, other_view
    return newest


def _with_primary(shard: ShardDocument, nodes: list[_Node], accepted: set[str], report: Report) -> ShardDocument:
    """Return the document of a shard that lists replicas: see `shardkv.control.rebuilt_replicas`."""
    ends = {node.name: end for node in nodes if (end := node.end_of(shard)) is not None}
    survey = Survey({node.name: node.disk for node in nodes}, ends, max(node.term for node in nodes))
    shard, absent = rebuilt(shard, survey, accepted)
    unaccepted = [name for name in absent if name not in accepted]
    for name in unaccepted or absent:
        (report.missing if unaccepted else report.given).setdefault(name, []).append(shard.id)
    return shard


def _with_owner(
    shard: ShardDocument, nodes: list[_Node], absent_nodes: set[str], accepted: set[str], report: Report
) -> ShardDocument:
    """Return the document of a shard with its newest owner, a new epoch, and no change in progress."""
    epochs = [shard.epoch, shard.owned_since]
    epochs += [fence.epoch for node in nodes for fence in node.fences if fence.shard == shard.id]
    epochs += [node.since(shard.id) for node in nodes]
    epoch = max(epochs) + 1
    target = shard.change.target if shard.change is not None else ""
    fenced = any(fence.shard == shard.id and fence.epoch >= shard.epoch for node in nodes for fence in node.fences)
    shard = msgspec.structs.replace(shard, epoch=epoch, change=None, problem="")
    holder = max(nodes, key=lambda node: node.since(shard.id))
    since = holder.since(shard.id)
    if since > shard.owned_since:  # it moved there after the newest topology was saved
        return msgspec.structs.replace(shard, replicas=[], node=holder.name, owned_since=since, last_change="rebuild")
    if shard.dropped:
        return shard
    if since == shard.owned_since and holder.name == shard.node:
        possible_owners = ({target} & absent_nodes if target else absent_nodes) - accepted if fenced else set()
        if not possible_owners:
            return shard
        possible_owner = min(possible_owners)  # the shard may have moved there just before
        report.missing.setdefault(possible_owner, []).append(shard.id)
        return msgspec.structs.replace(
            shard, replicas=[], node=possible_owner, owned_since=epoch, last_change="rebuild"
        )
    if any(_has_complete_staging(node, shard) for node in nodes):
        return shard  # its staging tablet is complete, and becomes the shard at the next start
    lost_node = shard.node
    if lost_node not in accepted:
        report.missing.setdefault(lost_node, []).append(shard.id)
        # With a change recorded, the node does not create the shard empty.
        return msgspec.structs.replace(shard, last_change=shard.last_change or "rebuild")
    report.given.setdefault(lost_node, []).append(shard.id)
    if since:
        return msgspec.structs.replace(shard, replicas=[], node=holder.name, owned_since=since, last_change="rebuild")
    new_owner = nodes[shard.id % len(nodes)].name
    return msgspec.structs.replace(
        shard, replicas=[], node=new_owner, owned_since=epoch, last_change="", source=lost_node
    )


def _has_complete_staging(node: _Node, shard: ShardDocument) -> bool:
    return node.name == shard.node and any(
        label.is_staging and (label.shard, label.change) == (shard.id, shard.last_change) for label in node.labels
    )


async def _restore_etcd(spec: StoreSpec, revision: int, puts: list[MetaPut]) -> None:
    from shardkv.metadata.etcd import EtcdStore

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
