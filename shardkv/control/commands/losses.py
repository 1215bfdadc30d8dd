"""Accepted losses of data. A shard records them until `backup restore --lost` has put back what a backup has.

Invariant: every version from before a loss is in a term below the loss's, and every later one is not. So terms tell
which backups, moments and keys are from before it, whatever the clocks say.
"""

from typing import Any

from msgspec.structs import replace

from shardkv.control.commands.restore import is_scratch, shards_of
from shardkv.control.recovery.terms import grant_term
from shardkv.control.shards.meta_txn import MetaTxnBuilder
from shardkv.control.shards.shard_changes import begin_ingest_behind
from shardkv.control.state.cluster_state import ClusterState
from shardkv.control.state.replica_status import has_user_data
from shardkv.errors import InvalidArgument
from shardkv.topology.documents import Loss, Underlay
from shardkv.topology.remedies import Advice, Step, advice
from shardkv.topology.view import Topology
from shardkv.wire.messages import MetaTxn
from shardkv.wire.spans import overlap


def losses_of(topology: Topology, keyspace: str) -> list[Loss]:
    """Return the losses of a keyspace, the latest first.

    A loss counts only inside the shards that still have it: after a split, one half may have its keys back.
    """
    found = {
        loss.within(tokens)
        for shard in filter(has_user_data, shards_of(topology, keyspace))
        for loss in shard.losses
        if (tokens := overlap(loss.tokens, (shard.start, shard.stop)))
    }
    return sorted(found, key=lambda loss: (-loss.term, loss.start))


def all_losses(topology: Topology) -> dict[str, list[Loss]]:
    """Return the losses of each keyspace that has any, except for the caches that no backup has."""
    names = sorted({shard.keyspace for shard in topology.shards.values() if shard.losses} & topology.keyspaces.keys())
    return {
        name: losses_of(topology, name)
        for name in names
        if not (
            is_scratch(topology.keyspace_documents[name].restored_from) or topology.keyspace_documents[name].is_left_out
        )
    }


def forget_loss(
    topology: Topology, *, keyspace: str, losses: list[Loss] | None = None
) -> tuple[MetaTxn, dict[str, Any]]:
    """Remove these losses from the shards, by default all. Repeat it while there are `more`."""
    topology.keyspace(keyspace)
    builder = MetaTxnBuilder(topology)
    named = {(loss.tokens, loss.term) for loss in losses or ()}
    for shard in shards_of(topology, keyspace):
        remaining = [] if losses is None else [loss for loss in shard.losses if (loss.tokens, loss.term) not in named]
        if remaining != shard.losses:
            if builder.is_full:
                return builder.txn(), {"more": True}
            builder.put_shard(replace(shard, losses=remaining, loss_drops=shard.loss_drops if remaining else []))
    return builder.txn(), {"more": False}


def ingest_behind(
    cluster: ClusterState, *, shard: int, change: str, underlay: Underlay
) -> tuple[MetaTxn, dict[str, Any]]:
    """Start to put saved rows under a shard. The reply has the id of its `child`; 0: the shard is not ready for it."""
    cluster.require_current()
    topology = cluster.topology
    builder, found = MetaTxnBuilder(topology), topology.shards.get(shard)
    if not (change.isascii() and change.isalnum() and underlay.terms and underlay.versions):
        raise InvalidArgument("An ingest-behind needs an id of letters and digits, terms and versions.")
    if found is None or found.dropped or found.successor or found.change is not None:
        is_repeat = found is not None and found.change is not None and found.change.id == change
        return builder.txn(), {"child": found.change.children[0] if found and found.change and is_repeat else 0}
    bounds = [*underlay.tokens, *(start for start, _ in underlay.versions)]
    bounds += [at for loss in underlay.earlier for at in loss.tokens]
    if not all(at is None or isinstance(at, type(found.start)) for at in bounds):
        raise InvalidArgument(f"These are not the tokens of shard {shard}.")
    in_sync = cluster.in_sync(found)
    is_ready = found.node in in_sync and len(in_sync) >= found.min_isr and underlay.sources.keys() >= {*found.isr}
    if not is_ready or not found.awaits_keys(underlay.tokens, min(underlay.terms)):
        return builder.txn(), {"child": 0}
    if underlay.term_min > found.term_min:
        grant_term(builder, underlay.term_min)
    child = begin_ingest_behind(builder, found, underlay, change=change)
    return builder.txn(), {"child": child}


def loss_advice(topology: Topology) -> list[Advice]:
    """Return the advice that ends each loss. Until then, its shards free no space of deleted keys."""
    return [
        advice(
            f"Keyspace {name} has lost data, and keeps a record of each delete until you decide. "
            "To put back its lost keys as of the last backup or moment before that, ",
            (Step("restore_lost", keyspace=name), ". To continue without them, "),
            (Step("forget_loss", keyspace=name), "."),
        )
        for name in all_losses(topology)
    ]
