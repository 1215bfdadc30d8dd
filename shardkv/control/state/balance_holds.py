"""What automatic balance leaves alone: what an operator has placed, and what has just moved.

A shard that was moved by hand and a node that was added without its share are *pinned*. Their documents record the
number of the next `rebalance`, so a rebalance releases all of them by raising one counter.
Invariant: all of this is derived from the store, so it outlasts a change of the controller.
"""

from collections.abc import Iterator

from shardkv.topology.documents import REBALANCE_COUNTER, JobDocument, PlannedMove, ShardDocument
from shardkv.topology.view import Topology


def is_automatic(job: JobDocument) -> bool:
    """Whether a job is one of the splits, merges and moves that keep a healthy cluster in shape."""
    return "by" in job.args


def is_balancing(job: JobDocument) -> bool:
    """Whether a job consists of automatic moves."""
    return job.kind == "rebalance" and is_automatic(job)


def shards_of(job: JobDocument) -> list[int]:
    """The shards that the arguments of a job name."""
    return [job.args[name] for name in ("shard", "left", "right") if name in job.args]


# Pins


def next_rebalance(topology: Topology) -> int:
    """Return the number of the next rebalance by an operator."""
    counter = topology.counters.get(REBALANCE_COUNTER)
    return 1 if counter is None else counter.next


def is_pinned(topology: Topology, shard: ShardDocument) -> bool:
    return shard.pinned_until >= next_rebalance(topology)


def pinned_shards(topology: Topology) -> set[int]:
    number = next_rebalance(topology)
    shards = topology.shards.pinned.values()
    return {shard.id for shard in shards if shard.pinned_until >= number and not shard.dropped}


def pinned_nodes(topology: Topology) -> set[str]:
    number = next_rebalance(topology)
    return {name for name, node in topology.wanted.items() if node.pinned_until >= number and node.state == "active"}


# Recent moves


def is_recent(topology: Topology, job: JobDocument, wall_ms: int) -> bool:
    """Whether a job has not ended, or did so within `balance_hold_ms`. The clock may have been set back since."""
    return not job.ended_ms or abs(wall_ms - job.ended_ms) < topology.settings.balance_hold_ms


def size_splits(topology: Topology) -> Iterator[JobDocument]:
    """Yield the jobs that split a shard for its size, including finished ones."""
    return (job for job in topology.jobs.values() if job.kind == "split" and job.args.get("by") == "size")


def fresh_splits(topology: Topology, wall_ms: int) -> list[JobDocument]:
    """Return the automatic splits within the last `balance_after_ms`. Their halves may have to move, or split again."""
    splits = (
        job for job in topology.jobs.values() if job.kind == "split" and is_automatic(job) and job.state == "done"
    )
    return [job for job in splits if abs(wall_ms - job.ended_ms) < topology.settings.balance_after_ms]


def recent_moves(topology: Topology, wall_ms: int) -> Iterator[PlannedMove]:
    """Yield the moves that recent jobs have made, or have failed to make."""
    for job in topology.jobs.values():
        if job.moves and is_recent(topology, job, wall_ms):
            shards = topology.shards
            # A move can commit while its job is being cancelled, which then does not list it as done.
            yield from (
                move
                for move in job.moves
                if move.shard in shards and (job.state == "failed" or move.target in shards[move.shard].holders)
            )


def kept_primaries(topology: Topology, wall_ms: int) -> set[int]:
    """Return the shards whose primary must not change just to even out the number of primaries."""
    if not topology.settings.auto_balance:
        return set()
    jobs = [job for job in topology.jobs.values() if is_balancing(job) and is_recent(topology, job, wall_ms)]
    shards = topology.shards
    led = {
        move.shard
        for job in jobs
        for move in job.moves
        if move.shard in shards and shards[move.shard].node == move.target
    }
    return led | pinned_shards(topology)
