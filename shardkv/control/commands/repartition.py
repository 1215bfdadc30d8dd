"""The change of a keyspace's kind: its command, and the transactions of the node that leads an attempt.

    stage    creates the keyspace that the nodes fill
    seal     stops and resumes all requests for the old shards
    commit   starts the swap of a restore (restore.py)
    give_up  ends the attempt, and says why

Invariant: each of them compares the keyspace's document, and returns None if the attempt is over in this view. So a
commit excludes the end of its seal, whichever process sends that.
"""

from collections.abc import Iterable
from itertools import pairwise

from msgspec.structs import replace

from shardkv.base.sizing import FIRST_SHARDS
from shardkv.control.commands.restore import swap_some
from shardkv.control.recovery.terms import TERM_GAP_MIN, grant_term, highest_term
from shardkv.control.shards.meta_txn import MetaTxnBuilder
from shardkv.control.shards.shard_changes import next_shard_id
from shardkv.control.state.job_documents import ENDED, submit_job
from shardkv.control.state.repartitions import lack_of_disk_space, obstacle, shards_in, source_of
from shardkv.errors import InvalidArgument
from shardkv.topology.documents import (
    JOBS,
    KEYSPACES,
    ROLE_KEY,
    SHARD_ID_COUNTER,
    CounterDocument,
    KeyspaceDocument,
    Partition,
    PendingPlacement,
    Repartition,
    Restoring,
)
from shardkv.topology.remedies import Step, refusal
from shardkv.topology.tokens import tag_range
from shardkv.topology.view import Topology
from shardkv.wire.messages import MetaTxn
from shardkv.wire.spans import separator
lazy from shardkv.control.state.cluster_state import ClusterState

ASSUMED_BYTES_S = 20_000_000
"""The speed of the copy for an estimate, if no rate is set."""

Point = tuple[bytes, int]
"""A key, and the bytes of the rows between the previous point and it."""
Owners = dict[int, tuple[int, str, int]]
"""By shard: its epoch, its primary, and the incarnation of that."""


# The command


def submit(
    cluster: ClusterState, now_ms: int, *, keyspace: str, partition: Partition, rate_bytes_s: int = 0
) -> MetaTxn:
    """Create the job that changes the kind of a keyspace."""
    _check(cluster, keyspace, partition)
    args = {"repartition": keyspace, "partition": partition, "first_id": cluster.topology.keyspace(keyspace).first_id}
    return submit_job(cluster.topology, "split", args, now_ms, rate_bytes_s)


def estimate(cluster: ClusterState, keyspace: str, partition: Partition, rate_bytes_s: int) -> tuple[int, float]:
    """Return the bytes that the job would copy, and its time in seconds."""
    _check(cluster, keyspace, partition)
    size = sum(cluster.measurement_of(shard).bytes for shard in shards_in(cluster.topology, keyspace))
    rate = min(rate_bytes_s or cluster.settings.rate_bytes_s or ASSUMED_BYTES_S, ASSUMED_BYTES_S)
    return size, size / rate


def _check(cluster: ClusterState, keyspace: str, partition: Partition) -> None:
    cluster.require_current()
    topology = cluster.topology
    view = topology.keyspace(keyspace)
    for job in topology.jobs.values():
        if job.state not in ENDED and job.args.get("repartition") == keyspace:
            finish = Step("resume_job", job=job.id) if job.state == "paused" else Step("wait", job=job.id)
            problem = f"Job {job.id} is already changing the kind of keyspace {keyspace!r}."
            raise refusal(InvalidArgument, problem, finish, ", or ", Step("cancel_job", job=job.id), ".")
    if view.partition == partition:
        raise InvalidArgument(f"Keyspace {keyspace!r} is already a {partition} keyspace.")
    if found := obstacle(topology, keyspace) or lack_of_disk_space(cluster, keyspace):
        raise refusal(InvalidArgument, f"The kind of keyspace {keyspace!r} cannot be changed now.", found)


# The bounds of range shards


def thinned(points: Iterable[Point], count: int) -> list[Point]:
    """Return at most `count` of the points, in key order, with about the same bytes before each."""
    ordered = sorted(points)
    total, taken, before, found = sum(size for _, size in ordered), 0, 0, list[Point]()
    for key, size in ordered:
        taken += size
        if taken > before and taken * count >= total * (before * count // total + 1):
            found.append((key, taken - before))
            before = taken
    return found


def range_bounds(points: Iterable[Point], count: int) -> list[bytes]:
    """Return the bounds of at most `count` shards of similar size.

    Each is the start of a key that exists, so none lies in the end of a log. None cuts a tag, and so a queue.
    """
    ordered = sorted(points)
    previous = {key: lower for (lower, _), (key, _) in pairwise(ordered) if lower < key}
    bounds = set[bytes]()
    for key, _ in thinned(ordered, count)[:-1]:
        if key in previous:
            tag = tag_range(key)
            bounds.add(separator(previous[key], key)[: len(key if tag is None else tag[0])])
    return sorted(bounds)


# An attempt


def running(topology: Topology, keyspace: str, attempt_id: str) -> Repartition | None:
    """Return an attempt, unless it has failed or was committed."""
    attempt = topology.repartitions.get(keyspace)
    if attempt is None or attempt.id != attempt_id or attempt.problem or keyspace not in topology.keyspaces:
        return None
    return attempt


def owners_of(topology: Topology, *keyspaces: str) -> Owners:
    """Return what must stay as it is during an attempt (K3). A shard that is about to change has none."""
    shards = (shard for name in keyspaces for shard in shards_in(topology, name))
    return {
        shard.id: (shard.epoch, shard.node, topology.nodes[shard.node].incarnation)
        for shard in shards
        if not (shard.change or shard.doubt)
    }


def stage(topology: Topology, keyspace: str, attempt_id: str, split_at: list[bytes]) -> MetaTxn | None:
    """Create the staging. The controller places its shards."""
    attempt = running(topology, keyspace, attempt_id)
    if attempt is None or attempt.staging in topology.keyspace_documents:
        return None
    is_hash, first_id = attempt.partition == "hash", next_shard_id(topology)
    count = attempt.shards if is_hash else len(split_at) + 1
    staging = KeyspaceDocument(
        attempt.staging,
        attempt.partition,
        shards=FIRST_SHARDS[attempt.partition],
        placing=PendingPlacement(count, split_at, first_id, attempt.nodes),
        replicas=topology.keyspace_documents[keyspace].replicas,
        restoring=Restoring(keyspace, source_of(attempt.job), "loading", job=attempt.job),
        first_id=first_id,
    )
    builder = MetaTxnBuilder(topology)
    builder.require_unchanged(f"{KEYSPACES}{keyspace}")
    builder.put(SHARD_ID_COUNTER, CounterDocument(first_id + count))
    builder.put(f"{KEYSPACES}{staging.name}", staging)
    return builder.txn()


def seal(topology: Topology, keyspace: str, attempt_id: str, *, before: int, after: int) -> MetaTxn | None:
    """Replace the seal `before`. 0 stands for none."""
    attempt = running(topology, keyspace, attempt_id)
    if attempt is None or attempt.seal != before:
        return None
    return _with_attempt(topology, keyspace, replace(attempt, seal=after))


def give_up(topology: Topology, keyspace: str, attempt_id: str, problem: str, *, is_final: bool) -> MetaTxn | None:
    """End an attempt, and its seal."""
    attempt = running(topology, keyspace, attempt_id)
    if attempt is None:
        return None
    return _with_attempt(topology, keyspace, replace(attempt, seal=0, problem=problem, is_final=is_final))


def _with_attempt(topology: Topology, keyspace: str, attempt: Repartition) -> MetaTxn:
    builder = MetaTxnBuilder(topology)
    builder.put(f"{KEYSPACES}{keyspace}", replace(topology.keyspace_documents[keyspace], repartition=attempt))
    return builder.txn()


def commit(
    topology: Topology, keyspace: str, attempt_id: str, *, seal_number: int, owners: Owners, terms: Iterable[int]
) -> MetaTxn | None:
    """Start the swap. None: the seal has ended, or the copy can no longer be trusted.

    Requires: all nodes have finished under this seal, and `topology` is at least as new as their views.
    `owners`: as at the start of the copy. `terms`: those of the nodes' stores.
    """
    attempt = running(topology, keyspace, attempt_id)
    if attempt is None or attempt.seal != seal_number or owners_of(topology, keyspace, attempt.staging) != owners:
        return None
    staging, job = topology.keyspace_documents[attempt.staging], topology.jobs.get(attempt.job)
    if staging.restoring is None or job is None or job.state != "running" or obstacle(topology, keyspace):
        return None
    if staging.dropped or staging.replicas != topology.keyspace_documents[keyspace].replicas:
        return None
    builder, term = MetaTxnBuilder(topology), highest_term(topology, terms) + TERM_GAP_MIN
    # A drop of a range takes a shard id, and an accepted loss a term. So no compare is needed for each shard.
    builder.require_unchanged(SHARD_ID_COUNTER, ROLE_KEY, f"{JOBS}{job.id}")
    grant_term(builder, term)
    swap_some(builder, staging, replace(staging.restoring, phase="clearing", term=term))
    return builder.txn()
