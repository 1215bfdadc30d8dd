"""Frees what a `follow` that has ended leaves in the cluster: the history of its watches, and its last report."""

from __future__ import annotations

from contextlib import ExitStack

from shardkv.backup.cluster import UPGRADE_HINT, Cluster
from shardkv.backup.cut import connect, saved_keyspaces
from shardkv.errors import UnknownOperation
from shardkv.wire.backup import EndHistory
from shardkv.wire.frames import route_of
from shardkv.wire.messages import Op


def unfollow(cluster: Cluster, keep_ms: int) -> None:
    """`keep_ms`: that of its watches. The report goes last, so that a second run still finds it."""

    def end_histories() -> None:
        with ExitStack() as stack:
            topology = cluster.topology()
            for link, shards in connect(cluster, topology, saved_keyspaces(topology), stack).items():
                routes = [route_of(shard.id, shard.epoch) for shard in shards]
                try:
                    link.call(Op.END_HISTORY, EndHistory(routes, keep_ms))
                except UnknownOperation:
                    problem = f"Node {link.name} runs a version that cannot end a history early."
                    raise UnknownOperation(problem, hint=UPGRADE_HINT) from None

    cluster.retrying(end_histories, lambda error: None)
    cluster.change("follow_ended")
