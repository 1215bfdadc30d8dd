"""The home's side of appends: checks the end of a log, and replaces the stand-ins when their commit is sequenced.

Invariant: the versions of a shard only rise, and its groups are applied in their order. So while the end of a log is
empty and in one shard, every entry sorts after all that a reader can have seen.
"""

from collections.abc import Set

from shardkv.errors import InvalidArgument, ShardKVError
from shardkv.topology.tokens import tag_range
from shardkv.topology.view import KeyspaceView
from shardkv.wire.appends import stamped, start_of_version
from shardkv.wire.spans import next_prefix
from shardkv.wire.transactions import Range
from shardkv_node.engine.store import Store
from shardkv_node.writes.claims.queue import Claim, Purpose
from shardkv_node.writes.claims.table import ClaimTable, conflict_of


def end_of_log(store: Store, prefix: bytes) -> Range:
    """Return the range in which all further entries will be."""
    return start_of_version(prefix, store.groups.last_version + 1), next_prefix(prefix)


def require_one_shard(view: KeyspaceView, prefix: bytes, end: Range) -> None:
    """Raise InvalidArgument unless the end of a log is in one shard, which is then that of its stand-ins (T52)."""
    if view.partition == "hash" and tag_range(prefix) is None:
        raise InvalidArgument(
            f"The log {prefix[:40]!r} is in a hash keyspace, so its prefix needs a {{tag}}. Nothing was written.",
            hint='Use a prefix such as "log:{orders}:", which keeps its entries in one shard.',
        )
    if len(shards := view.shards_in(*end)) > 1:
        raise InvalidArgument(
            f"The log {prefix[:40]!r} is split after its last entry, at {shards[1].start!r:.80}. Nothing was written.",
            hint=f"Run `shardkv shard merge {shards[0].id} {shards[1].id}`, or give the log another prefix.",
        )


def stamp(
    claims: ClaimTable, lock: Claim, stand_ins: Set[bytes], keys: list[bytes], version: int
) -> list[bytes] | ShardKVError:
    """Return `keys` with the stand-ins replaced, or a conflict if another claim covers a new key (T50).

    A claim that waits counts too, since it may be granted during this group. One that waits for `lock` cannot be.
    """
    new_keys = {stamped(key, version) for key in stand_ins}
    entries = Claim(Purpose.LOCK, lock.tablet, exclusive=new_keys)
    queue = claims.queues.get(lock.tablet)
    for other in queue.against(entries) if queue else ():
        if other is not lock and (key := entries.clash(other)) and not lock.clash(other):
            entries.obstacle, entries.is_in_doubt = key, other.is_in_doubt
            return conflict_of(entries)
    return [stamped(key, version) if key in stand_ins else key for key in keys]
