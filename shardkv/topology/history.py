"""Recognizes outdated metadata, such as a restored backup, by what its documents say.

The revision of a store cannot tell. That of etcd goes back in a restore, jumps ahead with `--bump-revision`, and rises
with the writes of other applications. But within one history, shard ids are never reused, a deleted shard never
returns, and an epoch has one owner and never decreases. Only `meta rebuild` starts a new history, and it counts itself.
The news of a node that missed it is counted too, and may replace only shards in doubt.

Jobs, settings and registrations are not compared: no data depends on them. The limits of keyspaces are, since an old
one may evict. So is the role, since an old one may allow writes.
"""

import msgspec

from shardkv.topology.documents import SHARD_ID_COUNTER, SHARDS
from shardkv.topology.id_ranges import contains
from shardkv.topology.remedies import Step, advice
from shardkv.topology.view import Topology

REBUILD_COUNTER = "counters/rebuild"
NEWS_COUNTER = "counters/news"
OUTDATED_HINT = advice("It was probably restored from an old backup. ", Step("rebuild"), ".")


def lost_change(known: Topology, offered: Topology) -> str:
    """Describe a change of shards that `known` has and `offered` lacks. Empty: `offered` can follow `known`."""
    if rebuilds(offered) != rebuilds(known):
        return "It is from before the last rebuild." if rebuilds(offered) < rebuilds(known) else ""
    ids_used = _count(known, SHARD_ID_COUNTER)
    if _count(offered, SHARD_ID_COUNTER) < ids_used:
        return f"It is from before shard {ids_used - 1} was created."
    if history_of(offered) < history_of(known):
        return "It lacks what a node has added since the last rebuild."
    if names := later_limits(known, offered):
        return f"It lacks a change of the maximum size of keyspace {names[0]}."
    if offered.role.changes < known.role.changes:
        return "It lacks a change of who may write to the cluster."
    has_news = history_of(offered) > history_of(known)
    for number in sorted(offered.shards.changed_since(known.shards)):
        if has_news and _may_be_news(known, offered, number):
            continue
        if has_news and number not in offered.shards and not has_ended(offered, number):
            return f"It lacks shard {number}."
        if number not in known.shards:
            if number < ids_used and not _is_planned(known, number):
                return f"It has shard {number}, which was split, merged or dropped."
        elif number in offered.shards and not _shard_follows(known, offered, number):
            was, now = known.shards[number], offered.shards[number]
            return (
                f"It has shard {number} on {now.node} at epoch {now.epoch}, and lacks a change that left it on "
                f"{was.node} at epoch {was.epoch}."
            )
    return ""


def later_limits(known: Topology, offered: Topology) -> list[str]:
    """Return the keyspaces for which `known` has a later limit than `offered`."""
    names = []
    for name in offered.keyspace_documents.changed_since(known.keyspace_documents):
        was, now = known.keyspace_documents.get(name), offered.keyspace_documents.get(name)
        if was is not None and now is not None and was.first_id == now.first_id and was.size_changes > now.size_changes:
            names.append(name)
    return sorted(names)


def ends_eviction(before: Topology, after: Topology) -> bool:
    """Return whether a keyspace that evicts in `before` has another limit in `after`."""
    for name in after.keyspace_documents.changed_since(before.keyspace_documents):
        was, now = before.keyspace_documents.get(name), after.keyspace_documents.get(name)
        if was is not None and now is not None and was.evicts and was.limit != now.limit:
            return True
    return False


def disputed_shards(known: Topology, offered: Topology) -> set[int]:
    """Return the shards whose documents in an outdated view cannot follow those in `known`."""
    return {
        number
        for number in offered.shards.changed_since(known.shards)
        if number not in known.shards or number not in offered.shards or not _shard_follows(known, offered, number)
    }


def stays_outdated(known: Topology, offered: Topology, disputed: set[int]) -> bool:
    """Return whether a store that was outdated still is. New epochs in it would hide the change that it lacks."""
    is_rebuilt = rebuilds(offered) > rebuilds(known)
    return not is_rebuilt and any(offered.shards.get(number) != known.shards.get(number) for number in disputed)


def rebuilds(topology: Topology) -> int:
    """Return a number that rises with each rebuild."""
    return _count(topology, REBUILD_COUNTER)


def history_of(topology: Topology) -> int:
    """Return a number that rises with each rebuild, and when a returning node adds its news."""
    return rebuilds(topology) + _count(topology, NEWS_COUNTER)


def _may_be_news(known: Topology, offered: Topology, number: int) -> bool:
    was = known.shards.get(number)
    if was is None:
        return not contains(known.shard_ids.retired, number)
    return was.doubt is not None or (was.dropped and number not in offered.shards)


def has_ended(topology: Topology, shard: int) -> bool:
    """Return whether a topology knows that a shard was split, merged, dropped or replaced."""
    is_parent = any(shard in each.parents for each in topology.shards.with_parents.values())
    return is_parent or contains(topology.shard_ids.retired, shard)


def _count(topology: Topology, key: str) -> int:
    counter = topology.counters.get(key)
    return counter.next if counter is not None else 0


def _is_planned(topology: Topology, shard: int) -> bool:
    """Whether the id is reserved for a new keyspace, a split or a merge."""
    placements = (each.placing for each in topology.unfinished_keyspaces.values() if each.placing)
    changes = (each.change for each in topology.shards.changing.values() if each.change)
    return any(0 <= shard - each.first_id < each.shards for each in placements) or any(
        shard in change.children for change in changes
    )


def _shard_follows(known: Topology, offered: Topology, number: int) -> bool:
    was, now, key = known.shards[number], offered.shards[number], f"{SHARDS}{number}"
    is_swapped = (was.restoring or now.dropped) and now.epoch > was.epoch  # a restore changes the keyspace
    if (was.start, was.stop) != (now.start, now.stop) or (was.keyspace != now.keyspace and not is_swapped):
        return False
    if now.epoch != was.epoch:  # aborts raise the epochs of a restored backup too, but do not repeat a lost move
        return now.epoch > was.epoch and (now.owned_since >= was.owned_since or now.last_change == was.last_change)
    if offered.revision_of(key) > known.revision_of(key):
        return now.node == was.node
    now = msgspec.structs.replace(
        now,
        parents=was.parents,
        parent_bounds=was.parent_bounds,
        parent_drops=was.parent_drops,
        loss_drops=was.loss_drops,
    )
    # The documents that a node of 0.3.0 has saved lack these fields.
    return msgspec.structs.replace(now, losses=was.losses, pinned_until=was.pinned_until) == was
