"""How far a job is: its bytes, its rate and the time left. Pure.

A job counts keys and values before compression, as its plan does. Nodes report the bytes that they transfer, which are
compressed. So a shard counts by the share of its transfer that is done, and the time left allows for that ratio.

Invariant: in the answers of one metadata process, neither the total of a job nor its finished share ever falls.
"""

from typing import NamedTuple

from shardkv.control.shards.node_report import ChangeReport
from shardkv.control.state.cluster_state import ClusterState
from shardkv.control.state.job_documents import ENDED
from shardkv.control.status.repairs import fetch_rate, fetched_copies
from shardkv.topology.documents import JobDocument, ShardDocument


class JobFigures(NamedTuple):
    """The fields of `Job` with the same names."""

    bytes_done: int
    bytes_total: int
    bytes_s: float
    eta_s: float | None


def advanced(before: tuple[int, int], done: int, total: int) -> tuple[int, int]:
    """Return bytes done and in total, raised so that neither the total nor the finished share is below `before`.

    A move that is tried again starts from nothing, and a plan can change. The progress then stands still for a while.
    """
    done_before, total_before = before
    is_complete, total = done == total > 0, max(total, total_before)
    return total if is_complete else max(done, -(-done_before * total // (total_before or 1))), total


def resized_shards(cluster: ClusterState, job: JobDocument) -> list[ShardDocument]:
    """Return the shards whose number of replicas a job sets."""
    view = cluster.topology.keyspaces.get(job.args.get("keyspace", ""))
    return view.shards if view is not None and job.state not in ENDED else []


def job_progress(cluster: ClusterState, job: JobDocument, changes: list[ChangeReport]) -> JobFigures:
    """Return the progress of a whole job. `changes`: the reports of its changes in progress."""
    transfers, bytes_s = _transfers(cluster, job, changes)
    finished = {*job.done, *job.skipped}
    done, sizes = _planned(cluster, job)
    total = done + job.args.get("bytes_left", 0)
    has_planned_bytes = bool(done) or any(map(any, sizes.values()))  # a plan may predate the first report of a load
    moving_bytes = moving_compressed_bytes = 0
    for number in sizes.keys() | transfers.keys():
        size, *later = sizes.get(number, [0])
        if number in finished:
            done += size
        elif number in transfers:
            sent, to_send = transfers[number]
            # The planned size stays. The files to send can be much larger: after a split, they have both halves.
            if not has_planned_bytes:
                size = to_send or cluster.bytes_of(number)
            done += min(size, size * sent // to_send if to_send else sent)
            if to_send:
                moving_bytes += size
                moving_compressed_bytes += to_send
        total += size + sum(later)

    if job.state in ENDED:
        eta_s = 0.0
    elif job.state != "running" or done == total or not bytes_s:
        eta_s = None
    else:
        eta_s = (total - done) * (moving_compressed_bytes / moving_bytes if moving_bytes else 1) / bytes_s
    key = job.id, job.created_ms
    done, total = cluster.job_marks[key] = advanced(cluster.job_marks.get(key, (0, 0)), done, total)
    return JobFigures(total if job.state == "done" else done, total, bytes_s, eta_s)


def _planned(cluster: ClusterState, job: JobDocument) -> tuple[int, dict[int, list[int]]]:
    """Return the bytes of the finished moves, and by shard, the sizes of the copies that are to come, in order."""
    finished = {*job.done, *job.skipped}
    sizes: dict[int, list[int]] = {}
    done: int = job.args.get("bytes_before", 0)
    for move in job.moves:
        shard = cluster.topology.shards.get(move.shard)
        if move.shard in finished or (shard and move.target in shard.isr and move.source not in shard.holders):
            done += move.bytes
        else:
            sizes.setdefault(move.shard, []).append(move.bytes)
    if job.kind == "remove" and job.state not in ENDED:  # it plans only some of its moves at a time
        for shard in cluster.topology.shards.held_by(job.args["node"]):
            if not shard.dropped:
                sizes[shard.id] = sizes.get(shard.id, [cluster.measurement_of(shard).bytes])[-1:]
    return done, sizes | {shard.id: [cluster.bytes_of(shard.id)] for shard in resized_shards(cluster, job)}


def _transfers(
    cluster: ClusterState, job: JobDocument, changes: list[ChangeReport]
) -> tuple[dict[int, tuple[int, int]], float]:
    """Return the bytes sent and to send of each shard in progress, and the rate of them all."""
    transfers = {change.shard: (change.bytes_done, change.bytes_total) for change in changes}
    resized = {shard.id for shard in resized_shards(cluster, job)}
    fetching = set()
    for copy in fetched_copies(cluster) if resized else ():  # new replicas come without a change
        if copy.shard in resized:
            sent, to_send = transfers.get(copy.shard, (0, 0))
            transfers[copy.shard] = sent + copy.bytes_done, to_send + copy.bytes_total
            fetching.add(copy.node)
    rates = [*(change.bytes_s for change in changes), *(fetch_rate(cluster, node) for node in sorted(fetching))]
    return transfers, sum(rates)
