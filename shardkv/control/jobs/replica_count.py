"""Changes the number of replicas of a keyspace, a few shards at a time.

Invariant: the job stores no plan. What remains to be done follows from the shards, so splits, moves and failovers can
happen in between.
"""

from collections import Counter

from msgspec.structs import replace

from shardkv.control.planning.layout import Layout
from shardkv.control.planning.placement import check_replicas
from shardkv.control.shards.meta_txn import MetaTxnBuilder
from shardkv.control.shards.replicas import appointed, copies_of, majority, with_learners, without_followers
from shardkv.control.state.job_documents import ACTIVE, new_job
from shardkv.control.state.keyspaces import active_nodes
from shardkv.control.state.replica_status import disk_space_problem, more_nodes, waiting_for
from shardkv.errors import InvalidArgument
from shardkv.topology.documents import KEYSPACES, NODES, SHARDS, WANTED, PlannedMove, ShardDocument
from shardkv.topology.remedies import Advice, Step, advice, node_addition, refusal
from shardkv.topology.view import Topology
from shardkv.wire.messages import MetaTxn
lazy from shardkv.control.state.cluster_state import ClusterState

TTL_CUT_MS_MAX = 1_000
"""The operator must accept a larger difference between the expiry clocks."""


def submit_replicas(
    cluster: ClusterState, now_ms: int, *, keyspace: str, replicas: int, accept_clocks: bool = False
) -> MetaTxn:
    """Set the number of replicas of a keyspace, and create the job that adds or removes copies."""
    topology = cluster.topology
    _check(topology, keyspace, replicas)
    if not accept_clocks and (cut_ms := ttl_cut_ms(cluster, keyspace, replicas)):
        raise refusal(
            InvalidArgument,
            f"The clocks of the nodes differ by {cut_ms / 1000:,.1f} s. Replicas follow the clock that is ahead, so "
            "running TTLs would end up to that much earlier.",
            ("To accept that, ", Step("retry", option="accept_clocks"), "."),
        )
    builder = MetaTxnBuilder(topology)
    builder.put(f"{KEYSPACES}{keyspace}", replace(topology.keyspace_documents[keyspace], replicas=replicas))
    new_job(builder, "rebalance", {"keyspace": keyspace, "replicas": replicas}, now_ms)
    return builder.txn()


def _check(topology: Topology, keyspace: str, replicas: int) -> None:
    topology.keyspace(keyspace)
    check_replicas(topology, replicas, len(active_nodes(topology)))
    for job in topology.jobs.values():
        if job.state in ACTIVE and job.args.get("keyspace") == keyspace:
            finish = Step("resume_job", job=job.id) if job.state == "paused" else Step("wait", job=job.id)
            raise refusal(
                InvalidArgument,
                f"Job {job.id} is already changing the replicas of keyspace {keyspace!r}.",
                (finish, ", or ", Step("cancel_job", job=job.id), "."),
            )


def ttl_cut_ms(cluster: ClusterState, keyspace: str, replicas: int) -> int:
    """Return by how much new replicas can shorten running TTLs; 0 if that is negligible."""
    if all(copies_of(shard) >= replicas for shard in cluster.topology.keyspace(keyspace).shards):
        return 0
    offsets: list[tuple[str, int]] = []
    host_ahead: dict[str, int] = {}
    for name, last in cluster.last_reports.items():
        report = last.report
        if report is not None and report.wall_ms is not None and report.replication.clock_ms:
            host, ahead = cluster.hosts[name], report.wall_ms - last.at_ms
            host_ahead[host] = max(ahead, host_ahead.get(host, ahead))  # a slow report only looks behind
            offsets.append((host, report.replication.clock_ms - report.wall_ms))
    clocks = [host_ahead[host] + offset for host, offset in offsets]
    difference = max(clocks, default=0) - min(clocks, default=0)
    return difference if difference > TTL_CUT_MS_MAX else 0


def plan_replicas(cluster: ClusterState, keyspace: str, replicas: int) -> list[PlannedMove]:
    """Preview the job. A new copy has no source, and a removed one has no target."""
    _check(cluster.topology, keyspace, replicas)
    layout, moves = layout_of(cluster, keyspace, replicas), []
    for shard in cluster.topology.keyspace(keyspace).shards:
        size = cluster.bytes_of(shard.id)
        moves += [PlannedMove(shard.id, "", node, size) for node in _additions(cluster, layout, shard, replicas)]
        moves += [PlannedMove(shard.id, node, "", size) for node in _removals(cluster, layout, shard, replicas)]
    return moves


def is_complete(shard: ShardDocument, replicas: int) -> bool:
    """Whether a shard has this many copies, all in sync."""
    return copies_of(shard) == replicas <= len(shard.isr)


def adjust_replicas(
    cluster: ClusterState,
    builder: MetaTxnBuilder,
    shards: list[ShardDocument],
    replicas: int,
    layout: Layout | None = None,
    since_ms: int = 0,
) -> Advice | None:
    """Add or remove the copies that are due, of these incomplete shards. Return what the job waits for, if anything.

    `since_ms`: remove copies only if those that stay have reported since this time.
    """
    layout, problem, unchecked = layout or layout_of(cluster, shards[0].keyspace, replicas), None, None
    filling = Counter(shard.node for shard in shards if any(map(cluster.is_up, {*shard.holders} - {*shard.isr})))
    for shard in shards:
        if shard.id in cluster.reserved or (shard.successor and len(cluster.in_sync(shard)) >= shard.min_isr):
            continue
        if len(shard.holders) > replicas:
            removed = _removals(cluster, layout, shard, replicas)
            waiting = _shrink(cluster, builder, shard, removed, since_ms)
            unchecked = unchecked or waiting
            if shard.id not in cluster.reserved:  # they stay for now
                layout.change(cluster.load_of(shard))
        elif len(shard.holders) < replicas and filling[shard.node] < cluster.settings.changes_per_node:
            if len({*layout.shares, *shard.holders}) < replicas:
                return advice(f"Waiting for {replicas} nodes that can take shards. ", more_nodes(cluster))
            filling[shard.node] += 1
            if shard.node in cluster.in_sync(shard):
                if added := _additions(cluster, layout, shard, replicas):
                    _grow(cluster, builder, shard, added)
                else:
                    problem = problem or _no_disk_space(cluster, layout, shard)
        if shard.id in cluster.reserved:
            if builder.is_full:
                break
        elif not problem and (absent := next(filter(cluster.is_unreachable, shard.holders), None)):
            problem = waiting_for(absent)
    return problem or unchecked or disk_space_problem(cluster, shards)


def layout_of(cluster: ClusterState, keyspace: str, replicas: int) -> Layout:
    """Return the layout with the shares that the nodes have once a keyspace has these replicas. Reads every shard."""
    layout = Layout(cluster.loads())
    layout.survey(cluster.available_nodes(), cluster.profiles)
    numbers = cluster.topology.shards.by_keyspace.get(keyspace, {})
    layout.expect((layout.shards[number] for number in numbers if number in layout.shards), replicas)
    return layout


def _additions(cluster: ClusterState, layout: Layout, shard: ShardDocument, replicas: int) -> list[str]:
    """The nodes for all copies that a shard lacks; none if too few have room."""
    before = load = cluster.load_of(shard)
    for _ in range(replicas - copies_of(shard)):
        node = layout.best_node(load, beside=load.holders)
        if node is None:
            layout.change(before)
            return []
        load = load.placed([*load.holders, node])
        layout.change(load)
    return [*load.holders[len(before.holders) :]]


def _no_disk_space(cluster: ClusterState, layout: Layout, shard: ShardDocument) -> Advice:
    node = min((name for name in layout.shares if name not in shard.holders), key=lambda n: layout.disks.spare(n, 0))
    problem = f"Node {node} may have no room for its replica of shard {shard.id}. "
    return advice(problem, Step("free_disk", [node]), ", or ", node_addition(cluster.topology), ".")


def _removals(cluster: ClusterState, layout: Layout, shard: ShardDocument, replicas: int) -> list[str]:
    """The followers to remove. Those that stay are in sync, and in different zones and hosts, as far as possible."""
    load = cluster.load_of(shard)
    in_sync = [node for node in cluster.in_sync(shard) if not cluster.is_damaged(shard, node)]
    kept = [load.node]
    while len(kept) < min(replicas, len(load.holders)):
        others = [node for node in load.holders if node not in kept]
        usable = (node for node in others if node in in_sync and node in layout.shares)
        best = min(usable, key=lambda node: (layout.spread.sharing(node, kept), layout.fill(node)), default=None)
        kept.append(best or max(others, key=in_sync.__contains__))
    if len(kept) < len(load.holders):
        layout.change(load.placed(kept))
    return [node for node in load.holders if node not in kept]


def _grow(cluster: ClusterState, builder: MetaTxnBuilder, shard: ShardDocument, added: list[str]) -> None:
    nodes = cluster.topology.nodes
    builder.require_unchanged(*(f"{NODES}{name}" for name in (shard.node, *added)))
    builder.require_unchanged(*(f"{WANTED}{name}" for name in added))
    builder.put_shard(with_learners(shard, nodes[shard.node], [nodes[name] for name in added]))
    cluster.reserve([shard])


def _shrink(
    cluster: ClusterState, builder: MetaTxnBuilder, shard: ShardDocument, removed: list[str], since_ms: int
) -> Advice | None:
    """Remove followers once the copies that stay are checked. Return why that cannot happen, if it cannot."""
    checked = [name for name in cluster.in_sync(shard) if is_checked(cluster, shard, name, since_ms)]
    after = without_followers(shard, removed)
    if checked and (cluster.is_unreachable(shard.node) or cluster.is_damaged(shard, shard.node)):
        # The primary always stays. With too few replicas left, no follower takes over by itself.
        builder.require_unchanged(f"{NODES}{checked[0]}")
        builder.put_shard(appointed(shard, cluster.topology.nodes[checked[0]]))
    elif after is not None and shard.node in checked and len({*checked} - {*removed}) >= majority(len(after.holders)):
        builder.require_unchanged(*(f"{NODES}{name}" for name in checked if name not in removed))
        builder.put_shard(after)
    elif damaged := [name for name in shard.holders if name not in removed and cluster.is_damaged(shard, name)]:
        return advice(f"The copy of shard {shard.id} on node {damaged[0]} is damaged, so the others are kept.")
    else:
        return None
    cluster.reserve([shard])
    return None


def is_checked(cluster: ClusterState, shard: ShardDocument, node: str, since_ms: int) -> bool:
    """Whether a running member of the ISR has reported since this time that it has read its copy, without damage."""
    last = cluster.last_reports[node]
    if last.report is None or last.at_ms < since_ms or shard.id in last.damaged:
        return False
    is_current = node != shard.node or last.report.revision >= cluster.topology.revision_of(f"{SHARDS}{shard.id}")
    return is_current and (last.report.replication.checked or {}).get(shard.id, False)
