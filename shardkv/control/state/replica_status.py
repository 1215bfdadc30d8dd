"""The replicas in the status of a cluster: which are in sync, who is behind, and what the operator can do."""

from collections.abc import Iterable, Iterator
from functools import partial

import msgspec

from shardkv.base.units import counted
from shardkv.control.planning.spread import Spread
from shardkv.control.shards.replicas import copies_of
from shardkv.control.state.job_documents import ACTIVE
from shardkv.control.state.keyspaces import active_nodes
from shardkv.control.state.links import witnesses
from shardkv.control.state.spread_advice import how_to_separate
from shardkv.public import public
from shardkv.topology.documents import ShardDocument
from shardkv.topology.history import has_ended
from shardkv.topology.remedies import Advice, Part, Step, advice, node_addition
lazy from shardkv.control.state.cluster_state import ClusterState


@public("shardkv.admin")
class ReplicaStatus(msgspec.Struct, frozen=True, omit_defaults=True):
    """One copy of a shard."""

    node: str
    """The name of the node that stores it."""
    in_sync: bool
    """Whether it has every acknowledged write."""
    batches: int | None = None
    """Batches of writes that it lacks; None if its primary reports no lag."""
    seconds: float | None = None
    """How far it is behind, in seconds; None if that is not reported."""


@public("shardkv.admin")
class Behind(msgspec.Struct, frozen=True, omit_defaults=True):
    """A node whose replicas in a keyspace are not in sync, or that does not answer."""

    node: str
    """The name of the node."""
    shards: int
    """Number of shards whose replica on this node is affected."""
    batches: int | None = None
    """Batches of writes that these shards lack in total; None: unknown."""
    seconds: float | None = None
    """The largest lag of these shards, in seconds; None: unknown."""


def describe_replicas(cluster: ClusterState, shard: ShardDocument) -> list[ReplicaStatus]:
    """Return all copies of a shard, the primary first."""
    last, isr = cluster.last_reports.get(shard.node), shard.isr
    lags = last.lags if last is not None else {}
    return [
        ReplicaStatus(node, node in isr, *lags.get((shard.id, node), (None, None)))
        for node in sorted(shard.holders, key=shard.node.__ne__)
    ]


def is_fully_replicated(cluster: ClusterState, shard: ShardDocument, replicas: int) -> bool:
    """Whether a shard is served, and has all its copies in sync on nodes that answer."""
    return len(cluster.in_sync(shard)) >= max(replicas, copies_of(shard)) and cluster.report_of(shard) is not None


def is_available(cluster: ClusterState, shard: ShardDocument) -> bool:
    """Whether the primary of a shard answers and has its data, and enough copies are in sync."""
    in_sync = cluster.in_sync(shard)
    if shard.node not in in_sync or len(in_sync) < shard.min_isr:
        return False
    report = cluster.last_reports[shard.node].report
    return report is not None and shard.id not in report.missing


def describe_behind(cluster: ClusterState, shards: list[ShardDocument]) -> list[Behind]:
    """Return the nodes that are behind with these shards. The target of a move does not count."""
    by_node: dict[str, list[ReplicaStatus]] = {}
    for shard in shards:
        fine = {*cluster.in_sync(shard), shard.change.target if shard.change else ""}
        for replica in describe_replicas(cluster, shard) if copies_of(shard) > 1 else ():
            if replica.node not in fine:
                by_node.setdefault(replica.node, []).append(replica)
    behind = []
    for node, replicas in sorted(by_node.items()):
        batches = [each.batches for each in replicas if each.batches is not None]
        seconds = max((each.seconds for each in replicas if each.seconds is not None), default=None)
        behind.append(Behind(node, len(replicas), sum(batches) if batches else None, seconds))
    return behind


def hosts_of(cluster: ClusterState, shard: ShardDocument) -> int:
    """Return the number of hosts with a copy of a shard."""
    return len({cluster.hosts.get(node) for node in shard.holders})


def can_be_spread(spread: Spread, shard: ShardDocument) -> bool:
    """Whether a rebalance would put the copies of a shard into more zones, or on more hosts."""
    return shard.change is None and len(shard.holders) <= len(spread.nodes) and spread.is_crowded(shard.holders)


def has_user_data(shard: ShardDocument) -> bool:
    """Whether the loss of a shard loses data: it is neither dropped, nor being filled from a backup."""
    return not shard.dropped and not shard.restoring


def only_copies(cluster: ClusterState, node: str) -> list[ShardDocument]:
    """Return the shards whose data is lost with the directory of a node, as far as the running nodes can tell."""
    held = (shard for shard in cluster.topology.shards.held_by(node) if has_user_data(shard) and node in shard.isr)
    return sorted((shard for shard in held if {*cluster.in_sync(shard)} <= {node}), key=lambda shard: shard.id)


def unknown_shards(cluster: ClusterState, node: str) -> list[int]:
    """Return the shards that a node keeps although the metadata has never had them, as after a rebuild."""
    topology, last = cluster.topology, cluster.last_reports.get(node)
    kept = last.report.kept if last is not None and last.report is not None else []
    return [each for each in kept if each not in topology.shards and not has_ended(topology, each)]


def waiting_for(node: str) -> Advice:
    """Return the problem of a job that needs an unreachable node."""
    return advice(f"Waiting for node {node}, which is not running. ", Step("start", [node]), ".")


def more_nodes(cluster: ClusterState) -> Advice:
    """Return how to get another node that can take shards."""
    stopped = sorted(name for name in active_nodes(cluster.topology) if not cluster.is_up(name))
    if awaited := [name for name in stopped if not cluster.is_unreachable(name)]:  # a new controller has no reports
        return advice(f"Waiting for reports from {', '.join(awaited)}.")
    return advice(*((Step("start", stopped), ", or ") if stopped else ()), node_addition(cluster.topology), ".")


def disk_space_problem(cluster: ClusterState, shards: Iterable[ShardDocument]) -> Advice | None:
    """Name a node that may have no room for a replica that it must fetch, if there is one."""
    for shard in shards:
        for node in (each.node for each in shard.replicas if not each.in_sync and cluster.is_up(each.node)):
            report = cluster.last_reports[node].report
            if report is None or report.free_bytes is None:
                continue
            if report.free_bytes < cluster.disk_bytes_of(shard) + report.reserve_bytes:
                problem = f"Node {node} may have no room for its replica of shard {shard.id}. "
                return advice(problem, Step("free_disk", [node]), ", or replace the node.")
    return None


def outage_advice(cluster: ClusterState) -> Iterator[Advice]:
    """Advice about shards with too few replicas to be served, grouped by the nodes that they miss."""
    outages: dict[tuple[bool, tuple[str, ...]], list[int]] = {}
    unheard = witnesses(cluster).keys()
    for number, shard in sorted(cluster.topology.shards.items()):
        is_replicated = copies_of(shard) > 1 and has_user_data(shard) and shard.doubt is None
        if is_replicated and len(in_sync := {*cluster.in_sync(shard), *(unheard & shard.isr)}) < shard.min_isr:
            missing = {*shard.holders} - in_sync if in_sync else {*shard.isr}
            outages.setdefault((bool(in_sync), tuple(sorted(missing))), []).append(number)
    for (survives, nodes), shards in sorted(outages.items()):
        names = ", ".join(nodes)
        if not survives:
            yield advice(
                f"All in-sync replicas of {listed(shards)} are missing: {names}. ",
                (Step("start", [*nodes]), "; one with its data directory is enough. If they all lost it, "),
                (Step("recover", [*nodes], destroys_only_copy=True), "."),
            )
        elif any(cluster.is_up(name) or name in unheard for name in nodes):
            problem = f"Too few replicas of {listed(shards)} are in sync to serve. "
            yield advice(problem, Step("wait", [*nodes]), f" for {names} to catch up.")
        else:
            yield advice(
                f"Too few replicas of {listed(shards)} are left to serve; missing: {names}. ",
                (Step("start", [*nodes]), ". If their data is lost, ", Step("wipe_directory", [*nodes])),
                ". The remaining replica has all the data.",
            )


def drift_advice(cluster: ClusterState) -> Iterator[Advice]:
    reports = [last.report for last in cluster.last_reports.values() if last.report is not None]
    ahead = {peer: ms for report in reports for peer, ms in report.replication.clocks.items() if ms > 0}
    for peer, ms in sorted(ahead.items()):
        yield advice(
            f"The clock of node {peer} is {ms / 1000:,.0f} s ahead, so other replicas ignore it. If it is wrong, ",
            _clock_remedy(cluster, peer),
            (". If it is right, ", Step("accept_clock", [peer]), "."),
        )


def _clock_remedy(cluster: ClusterState, node: str) -> Part:
    """Only an empty directory sets the expiry clock of a node back, so its data must be safe elsewhere first."""
    correct, needed = partial(Step, "correct_clock", [node]), only_copies(cluster, node)
    if not needed:
        return correct(then=Step("wipe_directory", [node]))
    first, others = needed[0], [name for name in cluster.available_nodes() if name != node]
    if stopped := [name for name in first.holders if not cluster.is_up(name)]:
        step = Step("start", stopped)
    elif first.replicated:
        step = Step("wait")
    else:
        step = (
            Step("move_shard", [others[first.id % len(others)]], shard=first.id)
            if others
            else node_addition(cluster.topology)
        )
    return (
        correct(then=step),
        f". It has the only copy of {listed([shard.id for shard in needed])}: move these away or let their replicas "
        "catch up before you start it on an empty data directory",
    )


def keyspace_advice(cluster: ClusterState) -> Iterator[Advice]:
    topology = cluster.topology
    changing = {job.args.get("keyspace") for job in topology.jobs.values() if job.state in ACTIVE}
    spread = Spread(cluster.profiles, cluster.available_nodes())
    for name, view in sorted(topology.keyspaces.items()):
        replicas = topology.keyspace_documents[name].replicas
        if name not in changing and (wrong := [each.id for each in view.shards if copies_of(each) != replicas]):
            yield advice(
                f"Keyspace {name} should have {counted(replicas, 'replica')}, but has another number of ",
                (f"{listed(wrong)}. ", Step("set_replicas", keyspace=name, replicas=replicas), "."),
            )
        if crowded := [each for each in view.shards if can_be_spread(spread, each)]:
            shared = "host" if all(hosts_of(cluster, each) < copies_of(each) for each in crowded) else "zone"
            problem = f"Replicas of {listed([each.id for each in crowded])} share a {shared}. "
            yield advice(problem, how_to_separate(cluster, crowded))


def listed(shards: list[int]) -> str:
    shown = ", ".join(map(str, shards[:5]))
    more = f" and {len(shards) - 5} more" if len(shards) > 5 else ""
    return f"{'shard' if len(shards) == 1 else 'shards'} {shown}{more}"
