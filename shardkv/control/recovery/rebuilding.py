"""Merges the topologies that nodes have saved into rebuilt metadata.

`meta rebuild` starts from the newest one, with every shard in doubt. Each other node then adds its *news*: the splits,
moves, keyspaces and restores that it knows, and the metadata lacks. A node that was absent does the same when it
starts, before it acts on the metadata.

Invariants: a document in doubt is what some node has saved. News replaces only shards that are in doubt, and were not
served since that node's history. Shards that belong together are replaced together, so a keyspace stays covered
exactly once.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping

import msgspec
from msgspec.structs import replace

from shardkv.control.recovery.terms import TERM_GAP, granted_term, highest_term, skip_terms
from shardkv.control.shards.deletion import is_retired
from shardkv.control.shards.meta_txn import FULL_COMPARES, MetaTxnBuilder
from shardkv.control.shards.shard_changes import next_shard_id
from shardkv.control.state.drops import unfinished_drops
from shardkv.errors import StoreMismatch
from shardkv.topology.documents import (
    JOB_ID_COUNTER,
    JOBS,
    KEYSPACES,
    ROLE_KEY,
    SHARD_ID_COUNTER,
    SHARD_IDS_KEY,
    SHARDS,
    TERM_COUNTER,
    CounterDocument,
    Doubt,
    KeyspaceDocument,
    ShardDocument,
    ShardIdsDocument,
)
from shardkv.topology.history import NEWS_COUNTER, REBUILD_COUNTER, has_ended, history_of, later_limits, rebuilds
from shardkv.topology.id_ranges import contains, united
from shardkv.topology.remedies import Step, refusal
from shardkv.topology.view import Topology
from shardkv.wire.messages import MetaTxn

SHARD_ID_GAP = 100_000
JOB_ID_GAP = 1_000
"""Ids to skip, since the lost metadata may have given out some that no node here has saved."""
_PHASES = ("loading", "clearing", "waiting", "renaming", "")

Documents = dict[str, msgspec.Struct | None]
"""By store key. None: deleted."""


def in_doubt(shard: ShardDocument, saved: Topology) -> ShardDocument:
    """Return a shard of a saved topology as the rebuilt metadata has it.

    A move stays, since it explains the extra replica. No other change can be committed any more.
    """
    if shard.dropped or shard.doubt is not None:
        return shard
    change = shard.change if shard.change is not None and shard.change.leaving else None
    replicas = [replace(each, disk=each.disk.removesuffix("+?")) for each in shard.replicas]  # the doubt of 0.2.0
    return replace(shard, doubt=Doubt(rebuilds(saved)), change=change, successor="", replicas=replicas)


def ended_drops(topology: Topology, now_ms: int) -> Documents:
    """D12: end the saved drops. One may have finished or been cancelled since, and its range may have new keys."""
    problem = "The metadata was rebuilt, so the range may be only partly dropped. Check it, and drop it again."
    return {
        f"{JOBS}{job.id}": replace(job, state="failed", problem=problem, steps=[], ended_ms=now_ms)
        for job in unfinished_drops(topology)
    }


def skipped_ids(topology: Topology, gaps: int, terms: Iterable[int]) -> Documents:
    """Return counters that lie `gaps` gaps above those of a merged topology. `terms`: those of the nodes' stores."""
    first, ids = next_shard_id(topology), topology.shard_ids
    last_job = topology.counters.get(JOB_ID_COUNTER, CounterDocument(1)).next
    documents: Documents = {
        JOB_ID_COUNTER: CounterDocument(last_job + gaps * JOB_ID_GAP),
        TERM_COUNTER: CounterDocument(skip_terms(highest_term(topology, terms), TERM_GAP) + 1),
    }
    if SHARD_ID_COUNTER in topology.counters or topology.shards:  # otherwise the first keyspace is still to be placed
        documents[SHARD_ID_COUNTER] = CounterDocument(first + gaps * SHARD_ID_GAP)
        documents[SHARD_IDS_KEY] = replace(ids, skipped=united(ids.skipped, [(first, first + gaps * SHARD_ID_GAP)]))
    return documents


def refuted_shards(saved: Mapping[str, Topology]) -> set[int]:
    """Return the children of splits and merges that were never served. `saved`: by node.

    Outdated metadata has taken their commit back, and so many of their nodes have gone on with a parent that fewer than
    `min_isr` remain.
    """

    def has_gone_on(node: str, child: ShardDocument) -> bool:
        older = (parent for parent in child.parents if parent < child.id)  # late news adds others
        parents = map(saved[node].shards.get, older) if node in saved else ()
        return any(parent is not None and parent.epoch >= child.owned_since for parent in parents)

    children = (shard for topology in saved.values() for shard in topology.shards.with_parents.values())
    return {each.id for each in children if sum(not has_gone_on(node, each) for node in each.holders) < each.min_isr}


def reused_id(current: Topology, saved: Topology, node: str) -> str:
    """Describe a shard of a node whose id means other keys in the rebuilt metadata. Empty: it has none.

    Outdated metadata gives ids out again while all nodes that know better are down. The node would take its tablet for
    an old copy of the other shard.
    """
    bounds = {number: each for shard in current.shards.values() for number, each in shard.parent_bounds.items()}
    bounds |= {number: (shard.start, shard.stop) for number, shard in current.shards.items()}
    for shard in (each for each in saved.shards.held_by(node) if each.id in bounds and not each.dropped):
        other = current.shards.get(shard.id, shard)
        may_be_renamed = shard.restoring or other.restoring or other.dropped
        if bounds[shard.id] != (shard.start, shard.stop) or (other.keyspace != shard.keyspace and not may_be_renamed):
            return f"Outdated metadata has given the id of its shard {shard.id} to two different shards."
    return ""


def news(current: Topology, saved: Topology, refuted: Collection[int] = ()) -> Iterator[Documents]:
    """Yield what a saved topology adds to rebuilt metadata, in parts that must each be applied as a whole.

    The first part has the counters, which must not be applied after the others.
    """
    parts, obsolete = list[Documents](), list[int]()
    for group in _groups(current, saved):
        is_newer = _is_newer(group, current, saved)
        if is_newer and may_replace(group, saved) and not any(shard.id in refuted for shard in group.theirs):
            parts.append(_replaced(group, current, saved))
            continue
        unknown = [each for each in group.theirs if each.id not in current.shards and not has_ended(current, each.id)]
        obsolete += [shard.id for shard in unknown if shard.dropped or _has_ended(shard.keyspace, current, saved)]
        parts.append(_passed_over(group, unknown, current, saved) if is_newer or unknown else {})
    role: Documents = {ROLE_KEY: saved.role} if saved.role.changes > current.role.changes else {}
    return filter(None, [_counters(current, saved, obsolete), role, *_limits(current, saved), *parts])


def _limits(current: Topology, saved: Topology) -> Iterator[Documents]:
    """Yield the limits that were set after those in the metadata. The earlier ones may evict."""
    for name in later_limits(saved, current):
        ours, theirs = current.keyspace_documents[name], saved.keyspace_documents[name]
        yield {f"{KEYSPACES}{name}": replace(ours, limit=theirs.limit, size_changes=theirs.size_changes)}


def news_txn(current: Topology, saved: Topology, node: str) -> MetaTxn | None:
    """Return the transaction with the next news of a node that has missed a rebuild. None: it has no more.

    It is counted, since other nodes would take its shards for outdated ones. Raises StoreMismatch if a part does not
    fit into a transaction, or the node has a `reused_id`.
    """
    if saved.cluster is None or rebuilds(current) <= rebuilds(saved):
        return None
    if problem := reused_id(current, saved, node):
        raise refusal(
            StoreMismatch,
            f"The directory of {node} does not fit the rebuilt metadata. {problem}",
            "Move the directory away, and ",
            (Step("wipe_directory", [node], destroys_only_copy=True), "."),
        )
    builder = MetaTxnBuilder(current)
    for part in news(current, saved):
        if builder.is_full or len(builder) + len(part) > FULL_COMPARES:
            if builder:
                break
            problem = "This node knows a large keyspace that the rebuilt metadata lacks."
            raise refusal(StoreMismatch, problem, Step("rebuild"), ", with the directory of this node.")
        for key, document in part.items():
            builder.delete(key) if document is None else builder.put(key, document)
    if not builder:
        return None
    builder.require_unchanged(REBUILD_COUNTER)
    builder.put(NEWS_COUNTER, CounterDocument(history_of(current) - rebuilds(current) + 1))
    return builder.txn()


class _Group(msgspec.Struct):
    """Shards that differ between two topologies and depend on each other: by id, by range, or by their keyspace."""

    ours: list[ShardDocument] = []
    theirs: list[ShardDocument] = []
    keyspaces: list[str] = []
    """The keyspaces that were created, restored or dropped in one of the two topologies."""


def _groups(current: Topology, saved: Topology) -> list[_Group]:
    names = {*current.keyspace_documents, *saved.keyspace_documents}
    turned = {
        name
        for name in names
        if _stage(current.keyspace_documents.get(name)) != _stage(saved.keyspace_documents.get(name))
    }
    ours, theirs = _differing(current, saved, turned), _differing(saved, current, turned)
    leaders: dict[int | str, int | str] = {}

    def leader(member: int | str) -> int | str:
        while leaders.setdefault(member, member) != member:
            leaders[member] = member = leaders[leaders[member]]
        return member

    furthest: dict[str, ShardDocument] = {}
    for shard in sorted([*ours, *theirs], key=lambda each: (each.keyspace, isinstance(each.start, int), each.start)):
        if shard.keyspace in turned:
            leaders[leader(shard.id)] = leader(shard.keyspace)
        elif not shard.dropped:
            before = furthest.get(shard.keyspace)
            if before is not None and _overlap(before, shard):
                leaders[leader(shard.id)] = leader(before.id)
            if before is None or (before.stop is not None and (shard.stop is None or before.stop < shard.stop)):  # type: ignore[operator]
                furthest[shard.keyspace] = shard
    groups = defaultdict[int | str, _Group](_Group)
    for name in sorted(turned):
        groups[leader(name)].keyspaces.append(name)
    for shard in ours:
        groups[leader(shard.id)].ours.append(shard)
    for shard in theirs:
        groups[leader(shard.id)].theirs.append(shard)
    return [*groups.values()]


def _differing(topology: Topology, other: Topology, turned: set[str]) -> list[ShardDocument]:
    return [
        shard
        for number, shard in sorted(topology.shards.items())
        if shard.keyspace in turned or number not in other.shards or other.shards[number].epoch != shard.epoch
    ]


def _overlap(one: ShardDocument, other: ShardDocument) -> bool:
    return all(a.stop is None or b.start < a.stop for a, b in ((one, other), (other, one)))  # type: ignore[operator]


def _stage(keyspace: KeyspaceDocument | None) -> tuple[int, ...]:
    """Orders the documents that one name has had."""
    if keyspace is None:
        return ()
    phase = _PHASES.index(keyspace.restoring.phase if keyspace.restoring is not None else "")
    return keyspace.first_id, keyspace.dropped, keyspace.placing is None, phase


def _is_unknown(topology: Topology, shard: int) -> bool:
    """Whether an id was given out in a history that a topology lacks."""
    is_skipped = shard >= next_shard_id(topology) or contains(topology.shard_ids.skipped, shard)
    return shard not in topology.shards and is_skipped and not is_retired(topology, shard)


def _is_newer(group: _Group, current: Topology, saved: Topology) -> bool:
    """Revisions cannot tell: a restore of the store sets them back, and a predicted view lacks earlier ones."""
    if group.keyspaces:
        return any(_is_newer_keyspace(name, current, saved) for name in group.keyspaces)
    if not group.ours or not group.theirs:
        return False
    ours, theirs = (max(shards, key=lambda each: each.id) for shards in (group.ours, group.theirs))
    if ours.id != theirs.id:
        return theirs.id > ours.id
    return theirs.epoch > ours.epoch and (
        theirs.owned_since >= ours.owned_since
        or theirs.last_change == ours.last_change
        or theirs.term_min > ours.term_min
    )


def _is_newer_keyspace(name: str, current: Topology, saved: Topology) -> bool:
    ours, theirs = current.keyspace_documents.get(name), saved.keyspace_documents.get(name)
    if theirs is None:
        shards = current.shards.by_keyspace.get(name, {})
        return bool(shards) and all(is_retired(saved, shard) for shard in shards)
    if ours is None:
        shards = saved.shards.by_keyspace.get(name, {})
        ids = filter(None, [*shards, theirs.first_id])
        return not theirs.dropped and bool(shards) and all(_is_unknown(current, number) for number in ids)
    return _stage(theirs) > _stage(ours)


def may_replace(group: _Group, saved: Topology) -> bool:
    """Return whether the shards of a group have had no writes in a later history than the saved one."""
    theirs = {shard.id for shard in group.theirs if not shard.dropped}
    live = [shard for shard in group.ours if not shard.dropped or shard.id in theirs]
    is_open = all(shard.doubt is not None and shard.doubt.history <= rebuilds(saved) for shard in live)
    return is_open and (bool(live) or not group.ours)


def _replaced(group: _Group, current: Topology, saved: Topology) -> Documents:
    documents: Documents = {f"{SHARDS}{shard.id}": None for shard in group.ours}
    documents |= {f"{SHARDS}{shard.id}": in_doubt(shard, saved) for shard in group.theirs}
    for name in group.keyspaces:
        documents[f"{KEYSPACES}{name}"] = saved.keyspace_documents.get(name)
    return documents


def _has_ended(name: str, current: Topology, saved: Topology) -> bool:
    """Whether the metadata knew a keyspace of the saved topology, and has dropped or replaced it since."""
    ours, theirs = current.keyspace_documents.get(name), saved.keyspace_documents.get(name)
    if theirs is None or (theirs.first_id and _is_unknown(current, theirs.first_id)):
        return False
    return ours is None or ours.dropped or ours.first_id > theirs.first_id


def _passed_over(group: _Group, unknown: list[ShardDocument], current: Topology, saved: Topology) -> Documents:
    """What must be recorded about news that comes too late.

    Its shards become parents of ours if they cannot have writes that count, so that their tablets are deleted. All
    others stay on their nodes. A shard in doubt that it has replaced was written to, so it must not start empty.
    """
    documents: Documents = {}
    for shard in (each for each in group.ours if not each.dropped):
        same = [each for each in unknown if each.keyspace == shard.keyspace and not group.keyspaces]
        parents = [each for each in same if _overlap(each, shard) and is_superseded(each, shard)]
        after = replace(
            shard,
            parents=[*dict.fromkeys([*shard.parents, *(each.id for each in parents)])],
            parent_bounds=shard.parent_bounds | {each.id: (each.start, each.stop) for each in parents},
        )
        if shard.doubt is not None and not shard.restoring and _is_newer(group, current, saved):
            after = replace(after, last_change=shard.last_change or "rebuild")
        if after != shard:
            documents[f"{SHARDS}{shard.id}"] = after
    return documents


def is_superseded(theirs: ShardDocument, ours: ShardDocument) -> bool:
    """Return whether the loss of a shard was accepted, or it could not commit without the nodes that continued ours."""
    return ours.term_min > theirs.term_min or (theirs.min_isr > 1 and {*theirs.holders} <= {*ours.holders})


def _counters(current: Topology, saved: Topology, obsolete: list[int]) -> Documents:
    documents: Documents = {}
    ours, theirs = current.shard_ids, saved.shard_ids
    first, last = next_shard_id(current), next_shard_id(saved)
    retired = united(ours.retired, [*theirs.retired, *((number, number + 1) for number in obsolete)])
    ids = ShardIdsDocument(retired, united(ours.skipped, [(first, last)]))
    if ids != ours:
        documents[SHARD_IDS_KEY] = ids
    if last > first:
        documents[SHARD_ID_COUNTER] = CounterDocument(last)
    if granted_term(saved) > granted_term(current):
        documents[TERM_COUNTER] = saved.counters[TERM_COUNTER]
    return documents
