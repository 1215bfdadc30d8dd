"""Decides whether the data of a machine may be deleted.

Invariant: a copy counts only if the cluster reports it in sync, and its node accepts a connection now.
"""

from collections.abc import Collection
from pathlib import Path

import msgspec

from shardkv.admin import Shard, Status
from shardkv.base.units import counted
from shardkv.control.commands.losses import all_losses
from shardkv.errors import ShardKVError
from shardkv.host.checks import listens
from shardkv.host.disks import is_mounted
from shardkv.host.layout import META_PORT, HostRecord
from shardkv.host.maintenance import admin_of
from shardkv.host.roles import nodes_at
from shardkv.transport.address import parse_address


def clusters_of_nodes(host: HostRecord) -> dict[str, str]:
    """Return the cluster of each node that may have data; "" if it is unknown. One that never joined has none."""
    clusters = {}
    for place in host.places:
        try:
            cluster_id = msgspec.json.decode(Path(place.directory, "node.json").read_bytes())["cluster_id"]
        except OSError, ValueError, KeyError, TypeError:
            has_files = any(Path(place.directory, name).exists() for name in ("store", "replication"))
            cluster_id = "" if has_files or (place.disk and not is_mounted(host, place.disk)) else None
        if cluster_id is not None:
            clusters[place.name] = cluster_id
    return clusters


def why_needed(host: HostRecord) -> str:
    """Return why this machine may have the last copy of something; empty if it is proven not to."""
    clusters = clusters_of_nodes(host)
    if not clusters and not (host.member and _has_metadata(host)):
        return ""
    try:
        with admin_of(host) as admin:
            status, shards = admin.status(), admin.shards()
            losses = all_losses(admin._for_backup(0, None).topology())
    except ShardKVError as error:
        names = ", ".join(clusters) or host.member
        return f"The cluster cannot confirm that other machines have the data of {names}. {error.message}"
    if foreign := [name for name, cluster_id in clusters.items() if cluster_id not in ("", status.cluster_id)]:
        return f"The data of {', '.join(foreign)} belongs to another cluster than the one that runs."
    if clusters and losses:  # those shards have copies elsewhere, but older or empty ones
        return (
            f"Keyspace {min(losses)} has lost data, which may still be here. "
            f"If you no longer need it, run `shardkv cluster forget-loss {min(losses)}`."
        )
    # The status may not have noticed yet that the same command has just stopped another machine.
    serving = [node for node in status.nodes if node.state == "serving"]
    return verdict(host, status, shards, {node.name for node in serving if listens(*parse_address(node.address))})


def _has_metadata(host: HostRecord) -> bool:
    """Return whether etcd is known to have a cluster. No metadata process listens before that."""
    return any(listens(address, META_PORT) for address in host.founders)


def verdict(host: HostRecord, status: Status, shards: list[Shard], answering: Collection[str]) -> str:
    """The decision of `why_needed`. `answering`: the nodes that run."""
    if status.store_problem:
        return f"The status of the cluster may be outdated. {status.store_problem}"
    here = nodes_at(status.nodes, host.address)
    others = {node.name: node for node in status.nodes if node.name in answering and node not in here}
    behind = {(keyspace.name, each.node) for keyspace in status.keyspaces for each in keyspace.behind}
    names = {place.name for place in host.places}  # a replacement has the same, but perhaps not their data

    def has_other_copy(shard: Shard) -> bool:
        holders = [others[each.node] for each in shard.replicas if each.in_sync and each.node in others]
        current = [node for node in holders if (shard.keyspace, node.name) not in behind]
        return any(shard.id not in (*node.missing, *node.damaged) for node in current)

    held = [shard for shard in shards if any(each.node in names for each in shard.replicas)]
    if sole := [shard.keyspace for shard in held if not has_other_copy(shard)]:
        return f"No other running machine has {counted(len(sole), 'shard')} of {', '.join(sorted({*sole}))}."
    if unknown := {shard for node in here for shard in node.kept} - {shard.id for shard in shards}:
        return f"It has {counted(len(unknown), 'shard')} that the metadata does not know."
    members = [each for each in status.processes if each.role == "etcd"]
    remaining = [each for each in members if each.state == "serving" and each.host != host.address]
    if host.member and shards and 2 * len(remaining) <= len(members):
        return "Without its member, etcd would lose its majority, and with it the metadata."
    return ""
