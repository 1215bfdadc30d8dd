"""Accepted losses of data. A shard records them until `backup restore --lost` has put back what a backup has.

Invariant: every version from before a loss is in a term below the loss's, and every later one is not. So terms tell
which backups, moments and keys are from before it, whatever the clocks say.
"""

from typing import Any

from msgspec.structs import replace

from shardkv.control.commands.restore import is_scratch, shards_of
from shardkv.control.shards.meta_txn import MetaTxnBuilder
from shardkv.control.state.replica_status import has_user_data
from shardkv.topology.documents import Loss
from shardkv.topology.remedies import Advice, Step, advice
from shardkv.topology.view import Topology
from shardkv.wire.messages import MetaTxn


def losses_of(topology: Topology, keyspace: str) -> list[Loss]:
    """Return the losses of a keyspace, the latest first."""
    found = {loss for shard in shards_of(topology, keyspace) if has_user_data(shard) for loss in shard.losses}
    return sorted(found, key=lambda loss: (-loss.term, loss.start))


def all_losses(topology: Topology) -> dict[str, list[Loss]]:
    """Return the losses of each keyspace that has any, except for caches, which no backup has."""
    names = sorted({shard.keyspace for shard in topology.shards.values() if shard.losses} & topology.keyspaces.keys())
    return {
        name: losses_of(topology, name)
        for name in names
        if not (
            is_scratch(topology.keyspace_documents[name].restored_from) or topology.keyspace_documents[name].is_cache
        )
    }


def forget_loss(
    topology: Topology, *, keyspace: str, losses: list[Loss] | None = None
) -> tuple[MetaTxn, dict[str, Any]]:
    """Remove these losses from the shards, by default all. Repeat it while there are `more`."""
    topology.keyspace(keyspace)
    builder = MetaTxnBuilder(topology)
    for shard in shards_of(topology, keyspace):
        remaining = [] if losses is None else [loss for loss in shard.losses if loss not in losses]
        if remaining != shard.losses:
            if builder.is_full:
                return builder.txn(), {"more": True}
            builder.put_shard(replace(shard, losses=remaining))
    return builder.txn(), {"more": False}


def loss_advice(topology: Topology) -> list[Advice]:
    """Return the advice for a cluster that has backups."""
    return [
        advice(
            f"Keyspace {name} has lost data. To put back its lost keys as of the last backup or moment before that, ",
            (Step("restore_lost", keyspace=name), ". To continue without them, "),
            (Step("forget_loss", keyspace=name), "."),
        )
        for name in all_losses(topology)
    ]
