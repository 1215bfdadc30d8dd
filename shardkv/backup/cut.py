"""Pins all shards at one moment. node/shardkv_node/snapshots/cuts.py has the other side, and the reasoning."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Collection
from contextlib import ExitStack, closing
from dataclasses import dataclass
from typing import Any

import msgspec

from shardkv.backup.cluster import Cluster, NodeLink
from shardkv.backup.results import Progress
from shardkv.control.restore import is_scratch
from shardkv.errors import ShardUnavailable
from shardkv.topology.documents import KEYSPACES, ShardDocument
from shardkv.topology.view import Topology
from shardkv.wire.backup import BackupPin, BackupPinned
from shardkv.wire.frames import route_of
from shardkv.wire.messages import Op, decode_any

STEP_TIMEOUT_S = 5.0
"""A node that is silent for this long has probably lost its shards to others."""


@dataclass(frozen=True)
class PinnedNode:
    link: NodeLink
    shards: list[ShardDocument]
    pinned: BackupPinned


@dataclass(frozen=True)
class Cut:
    topology: Topology
    documents: dict[str, bytes]
    nodes: list[PinnedNode]
    taken_ms: int
    pause_ms: float

    @property
    def term(self) -> int:
        """The highest store term of the nodes."""
        return max((node.pinned.term for node in self.nodes), default=0)

    def close(self) -> None:
        for node in self.nodes:
            node.link.close()


def saved_keyspaces(topology: Topology) -> list[str]:
    """Return the keyspaces that a backup has."""
    return sorted(
        name for name in topology.keyspaces if not is_scratch(topology.keyspace_documents[name].restored_from)
    )


def prepare(cluster: Cluster) -> None:
    """Wait, for at most the timeout, until the nodes have written the files that they are about to write."""
    end = time.monotonic() + cluster.timeout_s
    with ExitStack() as stack:
        busy = [*_connect(cluster, topology := cluster.topology(), saved_keyspaces(topology), stack)]
        while busy and time.monotonic() < end:
            cluster.on_progress(Progress("preparing"))
            answers = _call_all(Op.BACKUP_PREPARE, dict.fromkeys(busy))
            busy = [link for link in busy if decode_any(answers[link])]


def take_cut(cluster: Cluster, *, marks_of: Collection[str] | None = None) -> Cut:
    """Make one attempt. A node that does not answer fails it while connecting, before any write is held.

    `marks_of`: cut only these keyspaces, and pin nothing.
    """
    with ExitStack() as stack:
        topology, documents = cluster.view()
        keyspaces = _keyspace_revisions(topology)
        names = [name for name in keyspaces if marks_of is None or name in marks_of]
        links = _connect(cluster, topology, names, stack)
        pins = {
            link: BackupPin([route_of(each.id, each.epoch) for each in shards], is_mark=marks_of is not None)
            for link, shards in links.items()
        }
        started = time.monotonic()
        answers = _call_all(Op.BACKUP_PIN, pins)
        taken_ms = time.time_ns() // 1_000_000
        _call_all(Op.BACKUP_RESUME, dict.fromkeys(links))
        pause_ms = round(1000 * (time.monotonic() - started), 1)
        if _keyspace_revisions(cluster.topology()) != keyspaces:
            raise ShardUnavailable("A keyspace was created, dropped or replaced during the cut.")
        nodes = [PinnedNode(link, shards, BackupPinned.decode(answers[link])) for link, shards in links.items()]
        stack.pop_all()
    return Cut(topology, documents, nodes, taken_ms, pause_ms)


def _keyspace_revisions(topology: Topology) -> dict[str, int]:
    for name, keyspace in topology.unfinished_keyspaces.items():
        restoring = keyspace.restoring
        if restoring is not None and restoring.phase == "waiting" and not is_scratch(restoring.source):
            raise ShardUnavailable(f"A restore is replacing keyspace {name!r}.")
    return {name: topology.revision_of(f"{KEYSPACES}{name}") for name in saved_keyspaces(topology)}


def _connect(
    cluster: Cluster, topology: Topology, keyspaces: list[str], stack: ExitStack
) -> dict[NodeLink, list[ShardDocument]]:
    by_node: dict[str, list[ShardDocument]] = defaultdict(list)
    for view in map(topology.keyspace, keyspaces):
        view.check()
        for shard in view.shards:
            by_node[shard.node].append(shard)
    return {stack.enter_context(closing(cluster.link(topology, name))): shards for name, shards in by_node.items()}


def _call_all(op: Op, messages: dict[NodeLink, Any]) -> dict[NodeLink, msgspec.Raw]:
    for link, message in messages.items():
        link.send(op, message, timeout_s=STEP_TIMEOUT_S)
    return {link: link.receive() for link in messages}
