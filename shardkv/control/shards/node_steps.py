"""The steps of a node: which tablets to create, adopt, drop or keep, which shards to serve, which changes to join.

Invariants: only the owner serves a shard, from the tablet of its current ownership, unfenced, and never while the shard
is in a change that started before the node's last restart. A tablet is dropped only by the rule of deletion.py;
otherwise it is kept and reported. Steps are ordered: a tablet is adopted before its parents are dropped.

The node carries out the steps, each durably before the next, and computes them again for every newer view. It is safe
to repeat a step, or to crash in the middle of one: the next steps continue from the current state.

The label of a tablet says which shard it belongs to, and since when or for which change. One manifest edit writes a
label, either with a new tablet or in place of a staging's label.

    b"7"               shard 7, owned since the first epoch (placed here, empty)
    b"7@4"             shard 7, owned since epoch 4
    b"7/c0ffee@812"    a staging: shard 7 for change c0ffee, created at topology revision 812
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence

import msgspec

from shardkv.control.shards import deletion
from shardkv.control.shards.replicas import intact_members
from shardkv.control.shards.shard_changes import carriers
from shardkv.topology.documents import (
    FIRST_EPOCH,
    SALVAGED,
    Change,
    KeyRange,
    NodeDocument,
    ShardDocument,
    TopologyBound,
)
from shardkv.topology.view import Topology


class Label(msgspec.Struct, frozen=True, order=True):
    """A parsed label. `since`: the epoch when the ownership started; for a staging, the store revision at its start."""

    shard: int
    change: str
    since: int

    @property
    def is_staging(self) -> bool:
        return bool(self.change)

    def encode(self) -> bytes:
        name = f"{self.shard}/{self.change}" if self.change else str(self.shard)
        plain = self.since == (0 if self.change else FIRST_EPOCH)
        return (name if plain else f"{name}@{self.since}").encode()


def owned_label(shard: int, since: int) -> bytes:
    """Return the label for a shard that the node has owned since epoch `since`."""
    return Label(shard, "", since).encode()


def label_on(node: str, shard: ShardDocument) -> bytes:
    """Return the label of the shard's tablet on a node that has a copy."""
    replica = shard.replica_on(node)
    return owned_label(shard.id, shard.owned_since if replica is None else replica.since)


def staging_label(shard: int, change: str, revision: int) -> bytes:
    """Return the label for a tablet that a change fills. `revision`: of the topology when it is created."""
    return Label(shard, change, revision).encode()


def parse_label(label: bytes) -> Label | None:
    """Parse a label; return None if it has an unknown format. Such a tablet is never touched."""
    name, _, since = label.partition(b"@")
    shard, slash, change = name.partition(b"/")
    if not shard.isdigit() or (b"@" in label and not since.isdigit()) or (slash and not change.isalnum()):
        return None
    default = 0 if change else FIRST_EPOCH
    return Label(int(shard), change.decode(), int(since) if since else default)


class Fence(msgspec.Struct, frozen=True, order=True):
    """A node's durable promise, made for a change, not to serve a shard while its epoch is `epoch`."""

    shard: int
    epoch: int
    change: str


# Steps


class Create(msgspec.Struct, frozen=True):
    """Create an empty tablet for a shard that was placed here and never written to."""

    label: bytes


class Adopt(msgspec.Struct, frozen=True):
    """Relabel the staging of a committed change as the shard's tablet."""

    staging: bytes
    label: bytes


class Drop(msgspec.Struct, frozen=True):
    """Drop an obsolete tablet. `why`: for the log."""

    label: bytes
    why: str
    awaits: tuple[int, ...] = ()
    """Shards whose primaries must first confirm that they serve them. Other steps do not wait for that."""


class ParentPiece(msgspec.Struct, frozen=True):
    """A range of the tablet with the label `parent`."""

    parent: bytes
    start: TopologyBound
    stop: TopologyBound | None
    dropped: tuple[KeyRange, ...] = ()
    """The keys that were dropped since."""


class Salvage(msgspec.Struct, frozen=True):
    """Join these pieces, which are in token order, to a staging. Tablets on the way there get the label `scrap`."""

    shard: int
    pieces: tuple[ParentPiece, ...]
    staging: bytes
    scrap: bytes


class Unfence(msgspec.Struct, frozen=True):
    """Remove a fence: the epoch of the shard has risen, or the shard is no longer here."""

    fence: Fence


class AbortChange(msgspec.Struct, frozen=True):
    """Send `changes.abort` until the change is over. Do not serve the shard before that."""

    shard: int
    change: str
    problem: str


class Serve(msgspec.Struct, frozen=True):
    """Serve a shard, at exactly this epoch, from the tablet with this label."""

    shard: int
    epoch: int
    label: bytes


class KeepReplica(msgspec.Struct, frozen=True):
    """Keep this tablet equal to the shard's other replicas. The replication protocol decides when it is served."""

    shard: int
    label: bytes


class JoinChange(msgspec.Struct, frozen=True):
    """Take part in a change. The node rejects messages of the change that do not match this step.

    `role`: "source" sends the shard and commits, "target" fetches it, "owner" splits or merges and commits,
    "member" splits or merges another replica.
    `stagings`: labels of the tablets to fill, in the order of the change's children; missing tablets are created.
    """

    role: str
    change: Change
    shards: tuple[int, ...]
    epochs: tuple[int, ...]
    source: str
    """The node that owns the shards."""
    stagings: tuple[bytes, ...] = ()


class ReportOrphan(msgspec.Struct, frozen=True):
    """Report an orphaned tablet: it is not served, and nothing proves that it is obsolete."""

    label: bytes
    why: str


class ReportMissing(msgspec.Struct, frozen=True):
    """Report a shard that this node owns but has no data for. It is not served."""

    shard: int
    why: str


Step = (
    Create
    | Adopt
    | Salvage
    | Drop
    | Unfence
    | AbortChange
    | Serve
    | KeepReplica
    | JoinChange
    | ReportOrphan
    | ReportMissing
)


def required_steps(
    node: str,
    incarnation: int,
    topology: Topology,
    labels: Iterable[bytes],
    fences: Iterable[Fence],
    *,
    revision_seen: int = 0,
) -> list[Step] | None:
    """Return the steps of `node` at `incarnation`, with the labels of its tablets and its fences.

    `revision_seen`: the highest store revision that the node has acted on. Returns None if the topology is older: the
    store was then restored from an old backup, and the node continues as before.
    """
    if topology.revision < revision_seen:
        return None
    return _StepBuilder(node, incarnation, topology, labels, fences).steps()


class _StepBuilder:
    def __init__(
        self, node: str, incarnation: int, topology: Topology, labels: Iterable[bytes], fences: Iterable[Fence]
    ) -> None:
        self._node = node
        self._incarnation = incarnation
        self._topology = topology
        held = [shard for shard in topology.shards.values() if node in shard.holders]
        self._owned = [shard for shard in held if not shard.awaits_upload and not is_frozen(shard)]
        self._has_doubts = any(map(is_frozen, held))
        self._changing = [shard for shard in topology.shards.changing.values() if takes_part(shard, node)]
        parsed = {name: parse_label(name) for name in labels}
        self._tablets = {name: label for name, label in parsed.items() if label is not None and not label.is_staging}
        self._stagings = {name: label for name, label in parsed.items() if label is not None and label.is_staging}
        self._unknown_labels = [name for name, label in parsed.items() if label is None]
        self._fences: dict[int, list[Fence]] = defaultdict(list)
        for fence in fences:
            self._fences[fence.shard].append(fence)

    def steps(self) -> list[Step]:
        created = self._creates_and_adopts()
        have = {*self._tablets, *(step.label for step in created if isinstance(step, Create | Adopt))}
        aborts = self._aborts()
        return [
            *created,
            *self._drops(created, have),
            *(Unfence(fence) for fences in self._fences.values() for fence in fences if self._is_over(fence)),
            *aborts,
            *self._serves(have, {step.change for step in aborts}),
            *self._changes_to_join(),
        ]

    # Tablets to create or adopt

    def _creates_and_adopts(self) -> list[Step]:
        """Steps for owned shards without a tablet."""
        steps: list[Step] = []
        for shard in self._owned:
            label = label_on(self._node, shard)
            if label in self._tablets or shard.dropped or self._node not in shard.isr:  # a learner gets a snapshot
                continue
            staging = self._staging_for(shard.id, shard.last_change)  # filled by the change that made us the owner
            if staging is not None:
                steps.append(Adopt(staging, label))
            elif shard.last_change == SALVAGED and shard.isr == [self._node] and (pieces := self._pieces_of(shard)):
                steps.append(
                    Salvage(shard.id, pieces, *(staging_label(shard.id, each, 0) for each in (SALVAGED, "scrap")))
                )
            elif not self._is_initial_replica(shard):
                steps.append(ReportMissing(shard.id, f"Node {self._node} has lost its replica of shard {shard.id}."))
            elif not shard.last_change:  # no change ever moved data to it
                steps.append(Create(label))
            else:
                steps.append(
                    ReportMissing(
                        shard.id, f"The tablet of shard {shard.id}, which change {shard.last_change} brought, is lost."
                    )
                )
        return steps

    def _pieces_of(self, shard: ShardDocument) -> tuple[ParentPiece, ...]:
        """As much of a shard's range as the tablets of its parents have, each part from the newest one."""
        labels = {tablet.shard: label for label, tablet in sorted(self._tablets.items(), key=lambda item: item[1])}
        parents = sorted((parent for parent in shard.parents if parent in labels), reverse=True)
        bounds = {parent: shard.parent_bounds.get(parent, (shard.start, shard.stop)) for parent in parents}
        pairs = [*bounds.values(), *((drop.start, drop.stop) for drop in shard.parent_drops)]
        inner = (at for pair in pairs for at in pair if at is not None and _is_in(at, shard.start, shard.stop))
        starts = sorted({shard.start, *inner})
        pieces = []
        for start, stop in zip(starts, [*starts[1:], shard.stop], strict=True):
            if (parent := next((each for each in parents if _is_in(start, *bounds[each])), None)) is not None:
                missed = (drop for drop in shard.parent_drops if parent in drop.parents)
                dropped = tuple(drop.keys for drop in missed if _is_in(start, drop.start, drop.stop))
                pieces.append(ParentPiece(labels[parent], start, stop, dropped))
        return tuple(pieces)

    def _is_initial_replica(self, shard: ShardDocument) -> bool:
        """Whether the shard was placed on this disk while it was empty."""
        is_initial = label_on(self._node, shard) == owned_label(shard.id, shard.owned_since)
        return is_initial and self._is_member(shard)

    # Tablets to drop or keep

    def _drops(self, created: list[Step], have: set[bytes]) -> list[Step]:
        adopted = {step.staging for step in created if isinstance(step, Adopt)}
        salvaged = {step.shard for step in created if isinstance(step, Salvage)}
        successors = self._successors()
        steps: list[Step] = []
        lacks_data = any(isinstance(step, ReportMissing) for step in created)
        for label, tablet in self._tablets.items():
            if lacks_data and deletion.is_retired(self._topology, tablet.shard):  # its directory may have gone back
                steps.append(ReportOrphan(label, "It may be the last copy of a shard that this node lacks."))
            else:
                steps += self._check_tablet(label, tablet, successors.get(tablet.shard, ()), have)
        in_progress = {shard.change.id for shard in self._changing if shard.change}
        for label, staging in self._stagings.items():
            is_needed = label in adopted or staging.change in in_progress or staging.shard in salvaged
            if not is_needed and not self._has_doubts:  # the news of another node may show that it was committed
                steps.append(self._check_staging(label, staging))
        return [*steps, *(ReportOrphan(label, "Its label has an unknown format.") for label in self._unknown_labels)]

    def _successors(self) -> dict[int, list[ShardDocument]]:
        """The successors of shards that were split or merged, by parent."""
        unknown = {tablet.shard for tablet in self._tablets.values()} - self._topology.shards.keys()
        successors: dict[int, list[ShardDocument]] = defaultdict(list)
        if unknown:
            for _, shard in sorted(self._topology.shards.with_parents.items()):
                for parent in shard.parents:
                    successors[parent].append(shard)
        return successors

    def _check_tablet(
        self, label: bytes, tablet: Label, successors: Sequence[ShardDocument], have: set[bytes]
    ) -> list[Step]:
        shard = self._topology.shards.get(tablet.shard)
        if shard is not None and not shard.dropped:
            if self._node in shard.holders and label == label_on(self._node, shard):
                return []
            if tablet.since > shard.epoch:
                return [ReportOrphan(label, f"It is newer than the topology, which is at epoch {shard.epoch}.")]
        heirs = successors if shard is None else [shard]
        if not heirs and not deletion.is_retired(self._topology, tablet.shard):
            return [ReportOrphan(label, f"Shard {tablet.shard} is not in the topology.")]
        if any(map(is_frozen, heirs)):
            return [ReportOrphan(label, "A shard in its range is in doubt.")]
        here = (heir.id for heir in heirs if self._is_member(heir) and label_on(self._node, heir) in have)
        copies = ", ".join(f"shard {heir.id} at epoch {heir.epoch}" for heir in heirs if not heir.dropped)
        why = f"Its range is in {copies}." if copies else f"Shard {tablet.shard} was dropped or replaced."
        return [Drop(label, why, deletion.unconfirmed_heirs(heirs, here))]

    def _is_member(self, shard: ShardDocument) -> bool:
        return self._node in intact_members(shard, self._topology.nodes)

    def _check_staging(self, label: bytes, staging: Label) -> Step:
        """For a staging that is not adopted and whose change is not in progress."""
        if staging.since > self._topology.revision:
            return ReportOrphan(
                label, f"It was created at revision {staging.since}, which the topology has not reached."
            )
        return Drop(label, f"Change {staging.change} is over.")

    def _is_over(self, fence: Fence) -> bool:
        shard = self._topology.shards.get(fence.shard)
        if shard is not None:
            return ends_fence(fence, shard)
        is_replaced = fence.shard in self._successors() or deletion.is_retired(self._topology, fence.shard)
        return is_replaced or not any(tablet.shard == fence.shard for tablet in self._tablets.values())

    # Serving

    def _aborts(self) -> list[AbortChange]:
        return [
            AbortChange(shard.id, shard.change.id, problem)
            for shard in self._changing
            if shard.change and (problem := self._why_not_join(shard, shard.change))
        ]

    def _why_not_join(self, shard: ShardDocument, change: Change) -> str:
        if began_before_restart(shard, self._node, self._incarnation):
            return f"Node {self._node} restarted during the change."
        if change.kind == "move" and not change.leaving:
            return "An earlier version of shardkv started the move."
        return ""

    def _serves(self, have: set[bytes], aborted: set[str]) -> list[Step]:
        steps: list[Step] = []
        for shard in self._owned:
            label = label_on(self._node, shard)
            if shard.replicated:
                steps += [KeepReplica(shard.id, label)] if label in have and not shard.dropped else []
                continue
            fenced = any(not ends_fence(fence, shard) for fence in self._fences.get(shard.id, ()))
            aborting = shard.change is not None and shard.change.id in aborted
            if self._topology.is_sealed(shard.keyspace):
                continue
            if label in have and not fenced and not aborting and not shard.dropped:
                steps.append(Serve(shard.id, shard.epoch, label))
        return steps

    # Working

    def _changes_to_join(self) -> list[Step]:
        """One step per change, even if two of its shards are here."""
        steps: dict[str, JoinChange] = {}
        for shard in self._changing:
            change = shard.change
            assert change is not None
            if change.id not in steps and not self._why_not_join(shard, change):
                steps[change.id] = self._join_change(shard, change)
        return list(steps.values())

    def _join_change(self, shard: ShardDocument, change: Change) -> JoinChange:
        carrier_shards = carriers(self._topology, shard.id, change.id)
        leader, other = ("source", "target") if change.kind == "move" else ("owner", "member")
        return JoinChange(
            role=leader if shard.node == self._node else other,
            change=change,
            shards=tuple(each.id for each in carrier_shards),
            epochs=tuple(each.epoch for each in carrier_shards),
            source=shard.node,
            stagings=tuple(
                self._staging_for(child, change.id) or staging_label(child, change.id, self._topology.revision)
                for child in change.children
            ),
        )

    def _staging_for(self, shard: int, change: str) -> bytes | None:
        """The label of the tablet that a change fills, or has filled, for a shard."""
        found = (
            label for label, staging in self._stagings.items() if (staging.shard, staging.change) == (shard, change)
        )
        return next(found, None)


def _is_in(at: TopologyBound, start: TopologyBound, stop: TopologyBound | None) -> bool:
    return start <= at and (stop is None or at < stop)  # type: ignore[operator]


# Rules of SHARD_CHANGES.md that the steps depend on. The simulation removes them one by one.


def is_frozen(shard: ShardDocument) -> bool:
    """Return whether a shard is in doubt, so that no tablet in its range is served, created or dropped."""
    return shard.doubt is not None and not shard.dropped


def takes_part(shard: ShardDocument, node: str) -> bool:
    """Return whether `node` takes part in the change of a shard."""
    change = shard.change
    return change is not None and node in ((shard.node, change.target) if change.kind == "move" else shard.holders)


def began_before_restart(shard: ShardDocument, node: str, incarnation: int) -> bool:
    """Return whether the change of a shard started before the last restart of `node`, which takes part in it."""
    change = shard.change
    assert change is not None
    if shard.node == node:
        return change.source_incarnation != incarnation
    return node == change.target and change.target_incarnation != incarnation


def is_newest_directory(known: NodeDocument | None, store_id: str, start_ids: Collection[str]) -> bool:
    """Return whether a directory with this store and these start ids may replace the registered start `known`.

    A start counter alone cannot tell: an old copy of the directory that is restarted often enough would count past the
    original. So each start also draws a random id. The node adds it to a list in its directory, durably, before it
    registers, and removes the older ids once it is registered. A copy from before the last registered start cannot
    contain the id of that start, however often it is started.

    Documents of early versions have no start id; they are only checked for the store.
    """
    if known is None:
        return True
    return known.store_id == store_id and (not known.start_id or known.start_id in start_ids)


def ends_fence(fence: Fence, shard: ShardDocument) -> bool:
    """Return whether the change of a fence is over: the epoch of the shard has risen."""
    return shard.epoch > fence.epoch
