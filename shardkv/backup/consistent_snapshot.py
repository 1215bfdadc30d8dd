"""Pins all shards at one moment. node/shardkv_node/snapshots/write_barrier.py has the other side, and the reasoning."""

import time
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from functools import cached_property
from math import inf
from typing import Any

import msgspec

from shardkv.backup.cluster import PAUSE_MAX_S, STEP_TIMEOUT_S, Cluster, NodeLink, outage_policy
from shardkv.backup.followers import Followers
from shardkv.backup.location.changes_format import Versions
from shardkv.backup.results import Progress
from shardkv.base.retrying import next_pause_s
from shardkv.control.commands.restore import is_scratch
from shardkv.control.state.standby import MOMENT_POLL_S, between_moments, is_settled
from shardkv.errors import InvalidArgument, ShardKVError, ShardUnavailable
from shardkv.topology.documents import KEYSPACES, ShardDocument, encode_document
from shardkv.topology.role import StandbySummary
from shardkv.topology.view import Topology
from shardkv.wire.backup import BackupPin, BackupPinned, FollowerPin
from shardkv.wire.barrier_timeouts import HOLD_S, HOLD_SHARE, BarrierTimeout
from shardkv.wire.frames import route_of
from shardkv.wire.messages import Op, decode_any

SAVED_S = 6.0
"""The time of which a budget can be saved up: enough for another attempt right after one that has timed out."""
WAIT_MAX_S = 30.0


class BarrierBudget:
    """Limits the share of the time for which barriers hold writes.

    It halves while one barrier after another times out, once their hold has stopped growing.
    """

    def __init__(self) -> None:
        self.hold = BarrierTimeout()
        self._paid_at = -inf
        self._share = HOLD_SHARE
        self._failed_hold_s = 0.0
        """The hold of the last barrier, if that held writes in vain."""

    def spend(self, hold_s: float, taken_s: float, *, is_pinned: bool) -> None:
        """Pay for an attempt. `is_pinned`: whether all nodes have pinned, even if too late."""
        now = time.monotonic()
        cost_s = min(taken_s, hold_s) / self._share
        wait_max_s = max(WAIT_MAX_S, hold_s / HOLD_SHARE)
        self._paid_at = min(max(self._paid_at, now - SAVED_S) + cost_s, now + wait_max_s)
        has_failed = taken_s >= (hold_s if is_pinned else HOLD_S)
        is_repeated = has_failed and hold_s <= self._failed_hold_s
        self._share = max(self._share / 2, HOLD_S / WAIT_MAX_S) if is_repeated else HOLD_SHARE
        self._failed_hold_s = hold_s if has_failed else 0.0
        self.hold.note(hold_s, taken_s)

    @property
    def has_timed_out(self) -> bool:
        """Whether the last barrier held writes in vain."""
        return self._failed_hold_s > 0

    def wait_s(self) -> float:
        """Return how long the next barrier has to wait."""
        return max(0.0, self._paid_at - time.monotonic())


@dataclass(frozen=True)
class PinnedNode:
    link: NodeLink
    shards: list[ShardDocument]
    """The shards that are read through this link. In a restore point: all that the node is the primary of."""
    pinned: BackupPinned


@dataclass(frozen=True)
class ConsistentSnapshot:
    """The result of a write barrier: the pins and versions of all shards at one moment."""

    topology: Topology
    keyspaces: list[str]
    documents: dict[str, bytes]
    nodes: list[PinnedNode]
    taken_ms: int
    pause_ms: float
    started: float = 0.0
    """On the monotonic clock."""
    summary: StandbySummary | None = None
    """In a standby: the summary of the moment that the snapshot shows."""

    @property
    def term(self) -> int:
        """The highest store term of the nodes."""
        return max((node.pinned.term for node in self.nodes), default=0)

    @property
    def data_at(self) -> float | None:
        """A time at which its data was still current, on the monotonic clock. None: unknown."""
        if self.summary is None:
            return self.started
        return None if self.summary.age_ms is None else self.started - self.summary.age_ms / 1000

    def versions(self, keyspace: str) -> Versions:
        """Requires: it is a restore point."""
        view = self.topology.keyspaces[keyspace]
        ids = [shard.id for shard in view.shards]
        return Versions(view.partition, [shard.start for shard in view.shards], [self._last[id] for id in ids], ids)

    # The restore points of all keyspaces need these, so they are computed once (F16).

    @cached_property
    def _last(self) -> dict[int, int]:
        return {
            shard.id: version
            for node in self.nodes
            for shard, version in zip(node.shards, node.pinned.versions, strict=True)
        }

    @cached_property
    def existing(self) -> list[str]:
        return existing_keyspaces(self.topology)

    @cached_property
    def documents_with_caches(self) -> dict[str, bytes]:
        caches = map(self.topology.keyspace_documents.__getitem__, caches_of(self.topology))
        return self.documents | {f"{KEYSPACES}{cache.name}": encode_document(cache) for cache in caches}

    def close(self) -> None:
        for node in self.nodes:
            node.link.close()


def saved_keyspaces(topology: Topology) -> list[str]:
    """Return the keyspaces that a backup has."""
    documents = map(topology.keyspace_documents.__getitem__, topology.keyspaces)
    return sorted(each.name for each in documents if not (is_scratch(each.restored_from) or each.is_left_out))


def caches_of(topology: Topology) -> list[str]:
    """Return the keyspaces that backups leave out."""
    return sorted(name for name in topology.keyspaces if topology.keyspace_documents[name].is_left_out)


def check_chosen(topology: Topology, keyspaces: Collection[str] | None) -> None:
    """Raise UnknownKeyspace or InvalidArgument unless a backup can have all of these keyspaces."""
    for name in sorted(keyspaces or ()):
        if topology.keyspace_documents[topology.keyspace(name).name].is_left_out:
            raise InvalidArgument(
                f"Keyspace {name!r} is a cache without tables, queues and logs, which backups leave out.",
                hint=f"To back it up, run `shardkv keyspace set {name} --no-cache --when-full evict`.",
            )


def existing_keyspaces(topology: Topology) -> list[str]:
    """Return the saved keyspaces, and those that a restore is replacing just now."""
    return sorted({*saved_keyspaces(topology), *_being_replaced(topology)})


def _being_replaced(topology: Topology) -> list[str]:
    return [
        name
        for name, keyspace in topology.unfinished_keyspaces.items()
        if (restoring := keyspace.restoring) and restoring.phase == "waiting" and not is_scratch(restoring.source)
        if not keyspace.is_left_out
    ]


def prepare(cluster: Cluster, keyspaces: Collection[str] | None, followers: Followers) -> None:
    """Wait, for at most the timeout, until the nodes have written the files that they are about to write."""
    end = time.monotonic() + cluster.timeout_s
    with ExitStack() as stack:
        topology = cluster.topology()
        names = [*_keyspace_revisions(topology, keyspaces)]
        links = [*connect(cluster, topology, names, stack), *followers.connect(topology, names, stack)]
        busy = [*{link.name: link for link in links}.values()]
        while busy and time.monotonic() < end:
            cluster.on_progress(Progress("preparing"))
            answers = _call_all(Op.BACKUP_PREPARE, dict.fromkeys(busy), cluster.scaled(STEP_TIMEOUT_S))
            busy = [link for link in busy if decode_any(answers[link])]


def take_snapshot_patiently(
    cluster: Cluster,
    keyspaces: Collection[str] | None,
    budget: BarrierBudget,
    patience_s: float,
    *,
    is_restore_point: bool = False,
    followers: Followers | None = None,
    on_failure: Callable[[ShardKVError], object] = lambda error: None,
) -> ConsistentSnapshot:
    """Repeat `take_snapshot` as the budget allows, for up to `patience_s` after the first failure.

    A backup outlasts any overload. A restore point does not: `backup follow` reports that, and tries again.
    """
    policy = outage_policy(patience_s, outlasts_overload=not is_restore_point)
    time.sleep(min(budget.wait_s(), cluster.limit.left_s()))
    while True:
        try:
            return take_snapshot(cluster, keyspaces, [budget], is_restore_point=is_restore_point, followers=followers)
        except ShardKVError as error:
            if not policy.waits_for(error):
                raise
            wait_s = budget.wait_s()
            if wait_s > PAUSE_MAX_S:
                error.message += f" Each attempt holds writes, so the next one waits {wait_s:.0f} s."
            try:
                wait_s = next_pause_s(policy, error, least_s=wait_s)
            except ShardKVError:
                if budget.has_timed_out:
                    error.hint = (
                        "On slow machines, add `?timeout=120` to the URL: a write barrier may take a tenth of it."
                    )
                raise
            on_failure(error)
        time.sleep(min(wait_s, cluster.limit.left_s()))


def take_snapshot(
    cluster: Cluster,
    keyspaces: Collection[str] | None,
    budgets: Sequence[BarrierBudget] = (),
    *,
    is_restore_point: bool = False,
    followers: Followers | None = None,
) -> ConsistentSnapshot:
    """Make one attempt. A node that does not answer fails it while connecting, before any write is held.

    `keyspaces`: None for all. Each of the `budgets` pays for it. `is_restore_point`: pin nothing. `followers`: chooses
    the shards that are not pinned on their primaries.
    """
    with ExitStack() as stack:
        topology, documents = cluster.view()
        revisions = _keyspace_revisions(topology, keyspaces)
        for name in keyspaces or ():
            topology.keyspace(name)
            if name not in revisions and topology.keyspace_documents[name].is_left_out:
                raise ShardUnavailable(f"Keyspace {name!r} has become a cache.")
        links = connect(cluster, topology, [*revisions], stack)
        copies = {} if followers is None else followers.connect(topology, revisions, stack)
        on_followers = {shard.id for shards in copies.values() for shard in shards}
        hold_s = max((budget.hold.next_s(cluster.timeout_s) for budget in budgets), default=HOLD_S)
        pins = {
            link: BackupPin(
                [route_of(each.id, each.epoch) for each in shards],
                is_restore_point,
                int(1000 * hold_s),
                [each.id for each in shards if each.id in on_followers],
                checks_moment=topology.role.is_standby,
            )
            for link, shards in links.items()
        }
        first_asked = time.monotonic()
        moment = _whole_moment(cluster, revisions) if topology.role.is_standby else None
        started = time.monotonic()
        step_s = cluster.scaled(STEP_TIMEOUT_S)
        answers: dict[NodeLink, msgspec.Raw] = {}
        nodes: list[PinnedNode] = []
        try:
            answers = _call_all(Op.BACKUP_PIN, pins, step_s)
            for link, shards in links.items():
                own = [shard for shard in shards if shard.id not in on_followers]
                nodes.append(PinnedNode(link, own, BackupPinned.decode(answers[link])))
            if followers is not None:
                nodes += _pin_followers(followers, copies, nodes, hold_s)
        finally:
            for budget in budgets:
                budget.spend(hold_s, time.monotonic() - started, is_pinned=bool(answers))
        taken_ms = time.time_ns() // 1_000_000
        _call_all(Op.BACKUP_RESUME, dict.fromkeys(links), step_s)
        pause_ms = round(1000 * (time.monotonic() - started), 1)
        if moment is not None and _summary(cluster).steps != moment.steps:  # Y4
            raise between_moments()
        if _keyspace_revisions(cluster.topology(), keyspaces) != revisions:
            raise ShardUnavailable("A keyspace was created, dropped or replaced during the write barrier.")
        stack.pop_all()
    return ConsistentSnapshot(topology, [*revisions], documents, nodes, taken_ms, pause_ms, first_asked, moment)


def _whole_moment(cluster: Cluster, keyspaces: Collection[str]) -> StandbySummary:
    """Wait for a pause of the applier of a standby."""
    end = time.monotonic() + cluster.scaled(STEP_TIMEOUT_S)
    while not is_settled(summary := _summary(cluster), keyspaces):
        if time.monotonic() > end:
            raise between_moments()
        time.sleep(MOMENT_POLL_S)
    if summary.steps < 0:  # it has just been promoted, so the caller's topology is outdated
        raise between_moments()
    return summary


def _summary(cluster: Cluster) -> StandbySummary:
    return cluster.connection.query("standby_summary", StandbySummary)


def _pin_followers(
    followers: Followers, copies: dict[NodeLink, list[ShardDocument]], primaries: list[PinnedNode], hold_s: float
) -> list[PinnedNode]:
    """Requires: the primaries hold their writes. An answer that takes longer than their hold would be useless."""
    positions = {shard: position for node in primaries for shard, position in node.pinned.positions.items()}
    if any(shard.id not in positions for shards in copies.values() for shard in shards):
        raise ShardUnavailable("A primary has not reported the position of its shard in the barrier.")
    for link, shards in copies.items():
        request = FollowerPin([(shard.id, *positions[shard.id]) for shard in shards])
        link.send(Op.BACKUP_PIN_FOLLOWER, request, timeout_s=hold_s)
    pinned = []
    for link, shards in copies.items():
        try:
            pinned.append(PinnedNode(link, shards, BackupPinned.decode(link.receive())))
        except ShardKVError as error:
            followers.failures[link.name] += 1
            raise ShardUnavailable(f"Node {link.name} has not pinned its replicas. {error.message}") from error
    return pinned


def _keyspace_revisions(topology: Topology, keyspaces: Collection[str] | None) -> dict[str, int]:
    for name in _being_replaced(topology):
        if keyspaces is None or name in keyspaces:
            raise ShardUnavailable(f"A restore is replacing keyspace {name!r}.")
    names = [name for name in saved_keyspaces(topology) if keyspaces is None or name in keyspaces]
    return {name: topology.revision_of(f"{KEYSPACES}{name}") for name in names}


def connect(
    cluster: Cluster, topology: Topology, keyspaces: list[str], stack: ExitStack
) -> dict[NodeLink, list[ShardDocument]]:
    """Connect to the primaries of these keyspaces, and return the shards of each."""
    by_node: dict[str, list[ShardDocument]] = defaultdict(list)
    for view in map(topology.keyspace, keyspaces):
        view.check()
        for shard in view.shards:
            by_node[shard.node].append(shard)
    return {stack.enter_context(closing(cluster.link(topology, name))): shards for name, shards in by_node.items()}


def _call_all(op: Op, messages: dict[NodeLink, Any], timeout_s: float) -> dict[NodeLink, msgspec.Raw]:
    for link, message in messages.items():
        link.send(op, message, timeout_s=timeout_s)
    return {link: link.receive() for link in messages}
