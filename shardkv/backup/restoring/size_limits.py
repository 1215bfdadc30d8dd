"""Warns of a restore that takes a keyspace above its maximum size, which it keeps (Z4), or that sets none."""

from collections.abc import Iterable, Iterator
from contextlib import suppress

import zstandard

from shardkv.backup.cluster import Cluster
from shardkv.backup.location.format import Manifest, SavedKeyspace
from shardkv.backup.location.repository import Repository
from shardkv.backup.restoring import swap_checks
from shardkv.backup.restoring.targets import RestoreTarget
from shardkv.backup.restoring.upload import dump_of, frames_of
from shardkv.backup.results import Progress
from shardkv.base.units import size_text
from shardkv.control.commands.restore import shards_of
from shardkv.topology.documents import SizeLimit
from shardkv.topology.remedies import Advice
from shardkv.topology.view import Topology
from shardkv.wire.messages import ReportRequest


class SizeWarnings:
    def __init__(self, cluster: Cluster, repository: Repository) -> None:
        self._cluster, self._repository = cluster, repository
        self.warnings: dict[str, Advice] = {}
        """By keyspace: that the restore takes it above its maximum size."""

    def check_saved(self, topology: Topology, targets: list[RestoreTarget]) -> None:
        for target in targets:
            if (limit := limit_of(topology, target.name)) and target.name not in self.warnings:
                self._warn(target, above_limit(target.name, limit, saved_size(self._repository, target.saved)))

    def check_growth(self, topology: Topology, target: RestoreTarget, growth: int) -> None:
        if growth > 0 and (limit := limit_of(topology, target.name)):
            size = live_size(self._cluster, topology, target.name) + growth
            self._warn(target, above_limit(target.name, limit, size))

    def _warn(self, target: RestoreTarget, warning: str) -> None:
        if warning:
            self.warnings[target.name] = Advice(warning)
            self._cluster.on_progress(Progress("preparing", warning=warning))


def unset_limits(topology: Topology, targets: list[RestoreTarget]) -> Iterator[Advice]:
    """Name the limits that the backup has, and the restored keyspaces lack. `topology`: from before the restore."""
    for target in targets:
        limit, replaced = target.saved.limit, topology.keyspace_documents.get(target.name)
        if limit is not None and (replaced is None or replaced.dropped or replaced.limit is None):
            kind = "--cache" if limit.is_cache else f"--when-full {'evict' if limit.evicts else 'refuse'}"
            options = f"--max-size {limit.max_bytes} {kind}"
            yield Advice(
                f"Keyspace {target.name} has no maximum size. For the one that it had in the backup, run "
                f"`shardkv keyspace set {target.name} {options}`."
            )


def missing_caches(topology: Topology, manifest: Manifest) -> Iterator[Advice]:
    """A Redis client would otherwise create such a keyspace again, without a limit."""
    for name in manifest.caches:
        if name not in topology.keyspaces:
            yield Advice(
                f"The backup has left out the cache {name}. Before its programs start, run "
                f"`shardkv keyspace create {name} --cache --max-size SIZE`."
            )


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
    for node in sorted(swap_checks.owners_of(topology, [keyspace])):
        request = ReportRequest(shards=[shard.id for shard in shards if shard.node == node])
        if report := swap_checks.report_of(cluster, topology, node, request):
            size += sum(each.bytes if each.live_bytes is None else each.live_bytes for each in report.shards)
    return size
