"""The commands for the maximum size of a keyspace. The node's `sizes` package has the rule (Z2).

Invariant: a keyspace evicts only if a command has named eviction or a cache, and none has taken that back since.
"""

from msgspec.structs import replace

from shardkv.control.shards.meta_txn import MetaTxnBuilder
from shardkv.control.state.cluster_state import ClusterState
from shardkv.errors import InvalidArgument, ShardUnavailable
from shardkv.topology.documents import KEYSPACES, SizeLimit, WhenFull
from shardkv.topology.remedies import Step, refusal
from shardkv.topology.view import Topology
from shardkv.wire.messages import MetaTxn

MAX_BYTES_MIN = 10_000
"""A smaller maximum probably lacks its unit, and would evict everything."""
MAX_BYTES_MAX = 1 << 60


def changed_limit(
    limit: SizeLimit | None,
    *,
    max_bytes: int | None,
    when_full: WhenFull | None,
    cache: bool | None,
) -> SizeLimit | None:
    """Return a limit with these changes. None leaves a value as it is, and a maximum of 0 removes the limit."""
    if max_bytes is None:
        max_bytes = 0 if limit is None else limit.max_bytes
    if not max_bytes:
        if when_full is not None or cache:
            what = "A cache" if cache else "What happens when a keyspace is full"
            raise InvalidArgument(f"{what} needs a maximum size.", hint="Pass --max-size, or max_bytes in Python.")
        return None
    if not MAX_BYTES_MIN <= max_bytes <= MAX_BYTES_MAX:
        raise InvalidArgument(
            f"The maximum size must be from {MAX_BYTES_MIN:,} bytes to 2**60, got {max_bytes:,}.",
            hint="On the command line, add a unit, as in 500M.",
        )
    limit = limit or SizeLimit(max_bytes)
    is_cache = limit.is_cache if cache is None else cache
    if is_cache and when_full == "refuse":
        raise InvalidArgument(
            "A cache cannot refuse writes: it always evicts.",
            hint="Leave out --cache." if cache else "Also pass --no-cache, or cache=False in Python.",
        )
    evicts = limit.evicts and not limit.is_cache if when_full is None else when_full == "evict"
    return SizeLimit(max_bytes, evicts=evicts or is_cache, is_cache=is_cache, has_owners=is_cache and limit.has_owners)


def set_size(
    topology: Topology,
    *,
    keyspace: str,
    max_bytes: int | None = None,
    when_full: WhenFull | None = None,
    cache: bool | None = None,
) -> MetaTxn:
    if keyspace in topology.unfinished_keyspaces:
        raise InvalidArgument(f"Keyspace {keyspace!r} is being created, restored or dropped.", hint="Retry after that.")
    document = topology.keyspace_documents[topology.keyspace(keyspace).name]
    limit = changed_limit(document.limit, max_bytes=max_bytes, when_full=when_full, cache=cache)
    return _with_limit(topology, keyspace, limit)


def mark_cache(topology: Topology, *, keyspace: str, has_owners: bool) -> MetaTxn:
    """Record whether backups must have a cache; see shardkv/backup/caches.py. It changes no other keyspace."""
    limit = topology.keyspace_documents[topology.keyspace(keyspace).name].limit
    return _with_limit(topology, keyspace, limit and replace(limit, has_owners=has_owners and limit.is_cache))


def _with_limit(topology: Topology, keyspace: str, limit: SizeLimit | None) -> MetaTxn:
    document = topology.keyspace_documents[keyspace]
    builder = MetaTxnBuilder(topology)
    builder.require_unchanged(f"{KEYSPACES}{keyspace}")
    if limit != document.limit:
        builder.put(f"{KEYSPACES}{keyspace}", replace(document, limit=limit, size_changes=document.size_changes + 1))
    return builder.txn()


def confirm_size(cluster: ClusterState, *, keyspace: str) -> MetaTxn:
    """Raise ShardUnavailable until all primaries of a keyspace have reported that they follow its limit."""
    topology = cluster.topology
    primaries = topology.keyspace(keyspace).nodes
    if behind := sorted(cluster.unreported(topology.revision_of(f"{KEYSPACES}{keyspace}")).intersection(primaries)):
        raise refusal(
            ShardUnavailable,
            f"The size of keyspace {keyspace!r} is stored, but {', '.join(behind)} may still follow the old setting.",
            (Step("start", behind), ", or ", Step("connect", behind), ". Then repeat this command."),
        )
    return MetaTxnBuilder(topology).txn()
