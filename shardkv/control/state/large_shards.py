"""Which shards are due to be split for their size, and where. `shard_sizes` has the limits.

Invariant: below the size at which any shard is split, no split for size divides the keys of a `{tag}`. So splitting
range shards early cuts no queue or log.
"""

from collections.abc import Iterator, Sequence
from itertools import chain
from operator import attrgetter
from typing import Any

from shardkv.base.units import size_text
from shardkv.control.planning.layout import Layout
from shardkv.control.shards.node_report import ShardReport
from shardkv.control.state.balance_holds import is_automatic, is_balancing, is_pinned, shards_of, size_splits
from shardkv.control.state.cluster_state import ClusterState
from shardkv.control.state.first_splits import first_splits
from shardkv.control.state.job_documents import ENDED
from shardkv.control.state.shard_sizes import SizeLimits, are_sizes_awaited
from shardkv.topology.documents import HASH_TOKENS, JobDocument, ShardDocument, TopologyBound
from shardkv.topology.tokens import tag_range

JOBS_MAX = 2
"""Automatic splits and merges at the same time."""
DENSITY_MAX = 20
"""A shard is not split in the middle if it has more than this many times the average bytes, or load, per token."""
RETRY_MS = 600_000
"""Pause after a failed split or merge of a shard."""


def due_splits(
    cluster: ClusterState, limits: SizeLimits, wall_ms: int, sharing: Sequence[str] = ()
) -> Iterator[dict[str, Any]]:
    """Yield the arguments of a job for each shard that is too large, the largest first.

    `sharing`: the nodes that an operator wants to even out. Smaller shards are split for that.
    """
    if not cluster.settings.auto_split or are_sizes_awaited(cluster):
        return
    shards, general = cluster.topology.shards, limits.general.split_bytes
    reports = [
        report
        for name, last in cluster.last_reports.items()
        for report in last.shards.values()
        if report.bytes >= (general if report.middle is None else limits.least_bytes)
        and report.shard in shards
        and shards[report.shard].node == name
    ]
    if not reports:
        return
    reserved, moving = reserved_shards(cluster, wall_ms), {move.shard for move in cluster.pending_moves()}
    overfull = _overfull_nodes(cluster, sharing) if sharing else set()
    for report in sorted(reports, key=lambda each: (-each.bytes, each.shard)):
        shard = shards[report.shard]
        if shard.id in moving:  # the move would be skipped after a split
            limit = general
        elif overfull.isdisjoint(shard.holders):
            limit = limits.of(shard.keyspace).split_bytes
        else:
            limit = limits.shared_bytes(shard.keyspace)
        if report.bytes < limit or shard.id in reserved or _awaits_replica(cluster, shard, general):
            continue
        if (not limits.has_grown or has_disk_space(cluster, [shard.id])) and (
            place := split_place(cluster, shard, general)
        ):
            yield {"shard": shard.id, "reason": f"Shard {shard.id} has grown to {size_text(report.bytes)}."} | place


def due_first_splits(
    cluster: ClusterState, limits: SizeLimits, wall_ms: int, nodes: Sequence[str], *, is_command: bool
) -> Iterator[dict[str, Any]]:
    """Yield those of `first_splits` for these nodes that can start. `is_command`: an operator wants them even."""
    reports = (report for last in cluster.last_reports.values() for report in last.shards.values())
    if not cluster.settings.auto_split or not any(report.part_bounds for report in reports):
        return
    topology, busy = cluster.topology, None
    is_shared = is_command and bool(_overfull_nodes(cluster, nodes))
    for args in first_splits(cluster, limits, len(nodes), is_shared=is_shared):
        if busy is None:
            busy = reserved_shards(cluster, wall_ms) | {move.shard for move in cluster.pending_moves()}
        shard = topology.shards[args["shard"]]
        is_free = shard.id not in busy and not has_catch_up(cluster, shard) and not is_pinned(topology, shard)
        if is_free and is_inside(shard, args["at"]):
            yield args


def split_place(cluster: ClusterState, shard: ShardDocument, general_bytes: int) -> dict[str, Any] | None:
    """Return the arguments that say where to split a large shard; None if one token or tag has most of it.

    A shard of ascending keys is split before its last key, and one of descending keys after its first. One half, the
    *tail*, then gets all further keys, and can move to another node while it is nearly empty.
    """
    report = cluster.report_of(shard)
    if report is None or shard.dropped or not middle_helps(cluster, shard, report, "size"):
        return None
    if not isinstance(report.middle, bytes):
        return {"by": "size"}
    # The other half of such a split is still too large, whatever is written to it.
    tail_splits = (job for job in size_splits(cluster.topology) if "tail" in job.args)
    is_other_half = any(shard.id in job.done and shard.id != tail_half(job) for job in tail_splits)
    if not is_other_half and (at := tail_of(shard, report)):
        descends = at < report.middle
        return {"by": "size", "at": at, "tail": shard.keyspace, "expires": report.expires, "descends": descends}
    if report.bytes < general_bytes and (tag := tag_range(report.middle)):
        return next(({"by": "size", "at": bound} for bound in tag if is_inside(shard, bound)), None)
    return {"by": "size", "at": report.middle if report.bytes < general_bytes else None}


def tail_of(shard: ShardDocument, report: ShardReport) -> bytes | None:
    """Return the key at which to split off the end where a shard grows. Its newest tag goes with that end."""
    if not isinstance(report.tail, bytes) or not isinstance(report.middle, bytes):
        return None
    low, high = tag_range(report.tail) or (report.tail, report.tail)
    at = low if low > report.middle else high if high < report.middle else None
    return at if at is not None and is_inside(shard, at) else None


def tail_half(job: JobDocument) -> int:
    """Return the shard that a finished split has cut off as the tail."""
    return min(job.done) if job.args.get("descends") else max(job.done)


def awaits_plan(job: JobDocument) -> bool:
    """Whether a job of an operator is about to plan moves that even out the nodes."""
    is_sharing = job.kind == "add" or (job.kind == "rebalance" and job.args.keys().isdisjoint(("replicas", "repair")))
    return is_sharing and job.state == "planned" and not job.moves and not is_automatic(job)


def splits_before_moves(cluster: ClusterState, nodes: Sequence[str], wall_ms: int) -> list[int]:
    """Return the range shards whose split a plan for these nodes should await, and the halves without a report."""
    topology, limits = cluster.topology, SizeLimits(cluster, len(nodes))
    first = due_first_splits(cluster, limits, wall_ms, nodes, is_command=True)
    numbers = [args["shard"] for args in chain(due_splits(cluster, limits, wall_ms, nodes), first)]
    for job in size_splits(topology):
        if job.state in ("planned", "running"):
            # The job ends a moment after its halves have replaced the shard.
            parts = [each.id for each in topology.shards.with_parents.values() if job.args["shard"] in each.parents[:1]]
            numbers += [] if job.problem else [job.args["shard"], *parts]
        elif abs(wall_ms - job.ended_ms) < cluster.settings.away_ms:
            halves = filter(None, map(topology.shards.get, job.done))
            numbers += [half.id for half in halves if not _is_measured(cluster, half)]
    shards = filter(None, map(topology.shards.get, {*numbers}))
    ranges = (shard for shard in shards if isinstance(shard.start, bytes) and cluster.is_up(shard.node))
    return sorted(shard.id for shard in ranges if len(cluster.in_sync(shard)) >= shard.min_isr)


def _is_measured(cluster: ClusterState, shard: ShardDocument) -> bool:
    return shard.id in cluster.last_measured or cluster.report_of(shard) is not None


def _overfull_nodes(cluster: ClusterState, nodes: Sequence[str]) -> set[str]:
    """The nodes above their share; none if all are within the slack."""
    layout = Layout(cluster.loads(planned=True))
    layout.survey(nodes, cluster.profiles)
    is_even = all(abs(layout.fill(name) - 1) <= cluster.settings.balance_slack for name in nodes)
    return set() if is_even else {name for name in nodes if layout.fill(name) > 1}


def reserved_shards(cluster: ClusterState, wall_ms: int) -> set[int]:
    """Shards that are in a change, in an active job, or in a job that failed recently."""
    reserved = set(cluster.reserved)
    for job in cluster.topology.jobs.values():
        recent = job.state == "failed" and 0 <= wall_ms - job.ended_ms < RETRY_MS
        if job.state not in ENDED or recent:
            reserved.update(shards_of(job))
        if job.state not in ENDED and is_balancing(job):
            reserved.update(move.shard for move in job.moves if move.shard not in job.done)
    return reserved


def has_disk_space(cluster: ClusterState, numbers: list[int]) -> bool:
    """Whether these shards can be rewritten without filling a disk. Grown shards are far larger than its reserve."""
    shards = [cluster.topology.shards[number] for number in numbers if number in cluster.topology.shards]
    # Each job holds a second copy of its shards, and compactions continue beside them.
    needed_bytes = (JOBS_MAX + 1) * sum(map(cluster.disk_bytes_of, shards))
    available = (
        cluster.profiles[name].available_bytes for shard in shards for name in shard.holders if name in cluster.profiles
    )
    return all(available_bytes is None or available_bytes >= needed_bytes for available_bytes in available)


def _awaits_replica(cluster: ClusterState, shard: ShardDocument, split_bytes: int) -> bool:
    """Whether the split of a large shard can wait for a replica, which would have to copy both halves from scratch."""
    is_absent = any(not each.in_sync and not cluster.is_up(each.node) for each in shard.replicas)
    return (is_absent or has_catch_up(cluster, shard)) and cluster.bytes_of(shard.id) < 2 * split_bytes


def has_catch_up(cluster: ClusterState, shard: ShardDocument) -> bool:
    """Whether a node is fetching the shard or its recent writes. One that awaits its turn has nothing to lose."""
    learners = [each.node for each in shard.replicas if not each.in_sync and cluster.is_up(each.node)]
    if not learners:
        return False
    copying = cluster.replication_of(shard.node).copying
    if copying is None or shard.id in copying:
        return True
    return any(shard.id in cluster.replication_of(node).positions for node in learners)


def is_inside(shard: ShardDocument, token: TopologyBound) -> bool:
    return shard.start < token and (shard.stop is None or token < shard.stop)  # type: ignore[operator]


def middle_helps(cluster: ClusterState, shard: ShardDocument, report: ShardReport, by: str) -> bool:
    """Return whether a split of the shard in its middle is likely to help.

    The hashes of a keyspace are evenly distributed. So a shard with many times the average bytes, or load, per token
    has most of it under one token.
    """
    start, stop = shard.start, shard.stop
    if report.middle is not None:
        return is_inside(shard, report.middle)
    view = cluster.topology.keyspaces.get(shard.keyspace)
    if view is None or not isinstance(start, int):
        return False
    width = (stop if isinstance(stop, int) else HASH_TOKENS) - start
    amount_of = attrgetter("bytes" if by == "size" else "ops_s")
    total = sum(amount_of(other) for each in view.shards if (other := cluster.report_of(each)))
    return width > 1 and bool(amount_of(report) * HASH_TOKENS <= DENSITY_MAX * total * width)
