"""The number of replicas of a cluster as a whole: that of new keyspaces, and what is left at one copy.

Invariant: once the number is set, each keyspace is either named in the reply, has that number, or is created with it.
"""

from typing import Any

from msgspec.structs import replace

from shardkv.control.jobs.replica_count import submit_replicas
from shardkv.control.planning.placement import check_replicas
from shardkv.control.shards.meta_txn import MetaTxnBuilder
from shardkv.control.shards.replicas import copies_of
from shardkv.control.state.cluster_state import ClusterState
from shardkv.control.state.job_documents import ACTIVE
from shardkv.control.state.keyspaces import active_nodes
from shardkv.errors import InvalidArgument
from shardkv.topology.documents import CLUSTER_KEY, SHARD_ID_COUNTER
from shardkv.topology.remedies import Step, refusal
from shardkv.topology.view import Topology
from shardkv.wire.messages import MetaTxn

KEYSPACES_NAMED_MAX = 10


def set_default_replicas(
    cluster: ClusterState, now_ms: int, *, replicas: int, accept_clocks: bool = False, keep_higher: bool = False
) -> tuple[MetaTxn, dict[str, Any]]:
    """Set the number for new keyspaces, if the existing ones can get it too.

    The reply has the `keyspaces` that need a job for that, and the `jobs` that are already at work.
    """
    topology = cluster.topology
    document = topology.cluster
    assert document is not None  # a metadata process creates it before it serves
    check_replicas(topology, replicas, len(active_nodes(topology)))
    for name, keyspace in topology.unfinished_keyspaces.items():
        if not keyspace.dropped and keyspace.restoring is not None and (job := keyspace.restoring.job):
            problem = f"Job {job} is changing the kind of keyspace {keyspace.restoring.target!r}."
            raise refusal(InvalidArgument, problem, Step("wait", job=job), ", or ", Step("cancel_job", job=job), ".")
        if not keyspace.dropped:
            discard = (", or ", Step("drop_keyspace", keyspace=name)) if keyspace.restoring else ()
            problem = f"Keyspace {name!r} is still being {'restored' if keyspace.restoring else 'created'}."
            raise refusal(InvalidArgument, problem, Step("wait"), discard, ".")
    jobs = {
        job.args["keyspace"]: job.id
        for job in topology.jobs.values()
        if job.state in ACTIVE and job.state != "paused" and job.args.get("replicas") == replicas
    }
    names = [name for name in sorted(topology.keyspaces) if name not in jobs and not _has(topology, name, replicas)]
    if keep_higher:
        names = [name for name in names if topology.keyspace_documents[name].replicas <= replicas]
    default = max(replicas, document.replicas) if keep_higher else replicas
    for name in names:  # only for its refusals
        submit_replicas(cluster, now_ms, keyspace=name, replicas=replicas, accept_clocks=accept_clocks)
    builder = MetaTxnBuilder(topology)
    builder.require_unchanged(SHARD_ID_COUNTER)  # a new keyspace changes it
    builder.put(
        CLUSTER_KEY, replace(document, replicas=default, first_replicas=document.first_replicas or document.replicas)
    )
    return builder.txn(), {"keyspaces": names, "jobs": sorted(jobs.values())}


def _has(topology: Topology, name: str, replicas: int) -> bool:
    counts = {topology.keyspace_documents[name].replicas, *map(copies_of, topology.keyspaces[name].shards)}
    return counts == {replicas}


def one_copy_notes(topology: Topology) -> list[str]:
    """Name what has one copy in a cluster that has replicas elsewhere. That is no problem: it may be meant."""
    counts = {name: topology.keyspace_documents[name].replicas for name in sorted(topology.keyspaces)}
    default = topology.cluster.replicas if topology.cluster is not None else 1
    most = max([default, *counts.values()])
    single = [name for name, count in counts.items() if count == 1]
    facts = []
    if single:
        more = f" and {len(single) - KEYSPACES_NAMED_MAX:,} more" if len(single) > KEYSPACES_NAMED_MAX else ""
        names = ", ".join(single[:KEYSPACES_NAMED_MAX]) + more
        facts.append(f"Keyspace {names} has one copy." if len(single) == 1 else f"Keyspaces {names} have one copy.")
    if default == 1:
        facts.append("New keyspaces and Redis databases get one copy.")
    if most == 1 or not facts:
        return []
    return [f"{' '.join(facts)} To replicate everything, run `shardkv cluster set-replicas {most}`."]
