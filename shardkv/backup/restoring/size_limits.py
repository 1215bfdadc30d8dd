"""Warns of a restore that takes a keyspace above its maximum size. The keyspace keeps that limit (Z4)."""

from collections.abc import Iterable
from contextlib import suppress

import zstandard

from shardkv.backup.cluster import Cluster
from shardkv.backup.location.format import SavedKeyspace
from shardkv.backup.location.repository import Repository
from shardkv.backup.restoring import switch
from shardkv.backup.restoring.upload import dump_of, frames_of
from shardkv.base.units import size_text
from shardkv.control.commands.restore import shards_of
from shardkv.topology.documents import SizeLimit
from shardkv.topology.view import Topology
from shardkv.wire.messages import ReportRequest


def limit_of(topology: Topology, keyspace: str) -> SizeLimit | None:
    document = topology.keyspace_documents.get(keyspace)
    return None if document is None or document.dropped else document.limit


def above_limit(keyspace: str, limit: SizeLimit, size: int) -> str:
    """Return the warning for a keyspace that gets this size. Empty: it fits."""
    if size <= limit.max_bytes:
        return ""
    effect = "evict keys, restored ones too" if limit.evicts else "refuse writes that add data"
    return (
        f"Keyspace {keyspace} has a maximum size of {size_text(limit.max_bytes)}, but the restore takes it to about "
        f"{size_text(size)}. It will then {effect}. To prevent that, run "
        f"`shardkv keyspace set {keyspace} --max-size SIZE` before the restore."
    )


def saved_size(repository: Repository, saved: SavedKeyspace) -> int:
    """Estimate the size of the keys and values. It includes those that were overwritten since the last compaction."""
    tables = {
        (table.file_name, table.crc32c): table.raw_bytes for shard in saved.shards for _, table in shard.layout_tables()
    }  # after a split, two shards share their files
    return sum(tables.values()) + sum(_unpacked_size(dump_of(repository, shard)) for shard in saved.shards)


def _unpacked_size(dump: Iterable[bytes]) -> int:
    size = 0
    for frame in frames_of(dump):
        with suppress(zstandard.ZstdError):  # the node will refuse it
            size += max(0, zstandard.frame_content_size(frame))
    return size


def live_size(cluster: Cluster, topology: Topology, keyspace: str) -> int:
    """Return the size of a keyspace with a limit, as far as its primaries answer."""
    shards, size = shards_of(topology, keyspace), 0
    for node in sorted(switch.owners_of(topology, [keyspace])):
        request = ReportRequest(shards=[shard.id for shard in shards if shard.node == node])
        if report := switch.report_of(cluster, topology, node, request):
            size += sum(each.bytes if each.live_bytes is None else each.live_bytes for each in report.shards)
    return size
