"""Checks the free space on each disk, before a restore uploads anything.

Invariant: it refuses only what cannot fit even at best: with the shards compacted at once, with the logs of the nodes
deleted, and with the followers placed wherever there is space. If it may fit only that way, it warns.
One assumption remains, which minimum_size.py names. So the refusal says how to try anyway.
"""

import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache
from math import inf

from shardkv.backup.cluster import Cluster
from shardkv.backup.location.format import SavedShard
from shardkv.backup.location.repository import Repository
from shardkv.backup.restoring import swap_checks
from shardkv.backup.restoring.minimum_size import minimum_size
from shardkv.backup.restoring.upload import dump_of
from shardkv.backup.results import Progress
from shardkv.base.units import size_text
from shardkv.control.state.keyspaces import active_nodes
from shardkv.errors import DiskFull
from shardkv.topology.documents import ShardDocument
from shardkv.topology.remedies import Step, node_addition, refusal
from shardkv.topology.view import Topology
from shardkv.wire.messages import ReportRequest

RECHECK_S = 1.0
"""Before a refusal, it checks again for as long as the space grows: the files of a dropped keyspace go one by one."""


@dataclass(frozen=True)
class StagedShard:
    document: ShardDocument
    saved: SavedShard
    replicas: int
    needs_upload: bool
    """False: an interrupted restore has installed it, so it has already taken its space."""


@dataclass
class _Disk:
    nodes: list[str]
    available: float
    """Free bytes above the reserve; infinite if that is not known."""
    log_bytes: int
    """What its nodes may free by deleting their logs."""


@dataclass(frozen=True)
class _Shortage:
    nodes: list[str]
    needed: int
    available: float

    def describe(self, verb: str) -> str:
        where = f"the disk{'s' * (len(self.nodes) > 1)} of {', '.join(self.nodes)}"
        return f"{verb} {size_text(self.needed)} on {where}, with {size_text(self.available)} free above the reserve."


def check_disk_space(
    cluster: Cluster, repository: Repository, topology: Topology, shards: Sequence[StagedShard], *, only_warns: bool
) -> None:
    """Raises DiskFull."""
    if not any(each.saved.size for each in shards):
        return
    now_ms, end = time.time_ns() // 1_000_000, time.monotonic() + cluster.timeout_s
    saved = {each.document.id: each.saved for each in shards}

    @cache  # it reads the dump, so only when the space is short
    def lasting(shard: int) -> int:
        return minimum_size(saved[shard], dump_of(repository, saved[shard]), now_ms)

    available_before = -inf
    while True:
        disks = _disks(cluster, topology)
        likely = _shortage(topology, disks, shards, lambda each: each.saved.size, frees_logs=False)
        if likely is None:
            return
        certain = None
        if not only_warns:
            certain = _shortage(topology, disks, shards, lambda each: lasting(each.document.id), frees_logs=True)
        if certain is None:
            warning = likely.describe("This restore may not fit, and writes would then fail. It needs up to")
            cluster.on_progress(Progress("preparing", warning=warning))
            return
        is_dropping = any(each.dropped for each in cluster.topology().keyspace_documents.values())
        if time.monotonic() > end or not (is_dropping or certain.available > available_before):
            raise refusal(
                DiskFull,
                certain.describe("This restore cannot fit. It needs at least"),
                (Step("free_disk", certain.nodes), ", or ", node_addition(cluster.topology()), ". "),
                "Or restore less, with --keyspace, --prefix or --replicas. If you deleted mainly large values just "
                "before the backup, it may need less room: pass --try-anyway.",
                detail={"needed_bytes": certain.needed, "room_bytes": int(certain.available)},
            )
        available_before = certain.available
        cluster.on_progress(Progress("preparing"))
        time.sleep(RECHECK_S)


def _disks(cluster: Cluster, topology: Topology) -> list[_Disk]:
    disks: dict[tuple[str, str], _Disk] = {}
    for name in sorted(topology.members):
        report = swap_checks.report_of(cluster, topology, name, ReportRequest(shards=[]))
        if report is None or report.free_bytes is None:
            disks[name, ""] = _Disk([name], inf, 0)
            continue
        identity = (topology.nodes[name].host, report.file_system) if report.file_system else (name, "")
        disk = disks.setdefault(identity, _Disk([], 0, 0))
        disk.nodes.append(name)
        disk.available = max(disk.available, report.free_bytes - report.reserve_bytes)
        disk.log_bytes += report.disk_log_bytes or 0
    return [*disks.values()]


def _shortage(
    topology: Topology,
    disks: list[_Disk],
    shards: Sequence[StagedShard],
    size_of: Callable[[StagedShard], int],
    *,
    frees_logs: bool,
) -> _Shortage | None:
    """Return a disk that is too small for what must go there, or all disks if they are too small together."""
    active, total = {*active_nodes(topology)}, 0
    least, most, largest_upload = Counter[int](), Counter[int](), Counter[int]()
    for shard in shards:
        size, document = size_of(shard), shard.document
        unplaced = max(0, shard.replicas - len(document.replicas))
        eligible = active - {*document.holders}
        total += size * (shard.needs_upload + unplaced)
        for number, disk in enumerate(disks):
            is_uploaded_here = shard.needs_upload and document.node in disk.nodes
            here = len(eligible.intersection(disk.nodes))
            least[number] += size * (is_uploaded_here + min(here, max(0, unplaced - (len(eligible) - here))))
            most[number] += size * (is_uploaded_here + min(here, unplaced))
            if is_uploaded_here:  # it is compacted only once it is complete
                largest_upload[number] = max(largest_upload[number], shard.saved.size)

    by_disk = [disk.available + disk.log_bytes * frees_logs for disk in disks]
    for number, disk in enumerate(disks):
        if (needed := max(least[number], largest_upload[number])) > by_disk[number]:
            return _Shortage(disk.nodes, needed, disk.available)
    full = [number for number, available in enumerate(by_disk) if available < most[number]]
    needed = total - sum(most[number] for number in most if number not in full)
    if not full or needed <= sum(by_disk[number] for number in full):
        return None
    nodes = sorted(name for number in full for name in disks[number].nodes)
    return _Shortage(nodes, needed, sum(disks[number].available for number in full))
