"""The zones in the status of a cluster, and whether it survives the loss of any one of them. Pure.

A loss is survived if every shard keeps enough in-sync copies to be served, and a router, a metadata process and a
majority of etcd are left. A failover needs the last two.

Invariant: "survived" rests only on copies and processes that work now, and whose zone is known.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Literal

import msgspec

from shardkv.control.planning.spread import Spread
from shardkv.control.shards.replicas import copies_of
from shardkv.control.state.cluster_state import ClusterState
from shardkv.control.state.replica_status import can_be_spread, has_user_data, listed
from shardkv.control.state.spread_advice import how_to_separate
from shardkv.public import public
from shardkv.topology.documents import ShardDocument
from shardkv.topology.remedies import Advice, Step, advice, node_addition
from shardkv.topology.view import Topology
lazy from shardkv.control.status.status import Process

ZoneOutlook = Literal["survived", "unknown", "not survived"]
_BEST_FIRST: list[ZoneOutlook] = ["survived", "unknown", "not survived"]
NAMES_SHOWN_MAX = 10


@public("shardkv.admin")
class Zone(msgspec.Struct, frozen=True):
    """A group of machines that can fail together."""

    name: str
    """The zone's name, as passed to `--zone`."""
    nodes: list[str]
    """The names of its nodes."""
    processes: list[str]
    """The names of its metadata processes, routers and members of etcd."""
    loss: ZoneOutlook
    """Whether all shards would still be served, after a failover, if it were lost now."""


@public("shardkv.admin")
class ZoneSurvival(msgspec.Struct, frozen=True):
    """Whether the cluster would survive the loss of any one zone now."""

    loss: ZoneOutlook
    """survived: the cluster would keep serving, whichever zone is lost. not survived: the loss of some zone would cause
    an outage. unknown: that depends on a process whose zone is not known, or the metadata store cannot be reached."""
    zones: list[Zone]
    """Each zone, with the effect of its loss."""
    reasons: list[Advice]
    """Why the loss is not known to be survived, each with what to do."""


@dataclass(frozen=True, slots=True)
class _Quorum:
    """Copies or processes, of which `needed` must be left."""

    zones: tuple[str, ...]
    """The zone of each; empty if it is unknown."""
    needed: int

    def without(self, zone: str) -> ZoneOutlook:
        """`zone`: if empty, one that has no name yet, with any of those whose zone is unknown."""
        if sum(each not in (zone, "") for each in self.zones) >= self.needed:
            return "survived"
        return "unknown" if not zone or sum(each != zone for each in self.zones) >= self.needed else "not survived"

    def without_any(self) -> ZoneOutlook:
        if len(self.zones) <= self.needed:  # whichever zones they are in, none can be spared
            return "not survived"
        return worst_outlook(self.without(zone) for zone in self.zones)


def worst_outlook(outlooks: Iterable[ZoneOutlook]) -> ZoneOutlook:
    return max(outlooks, key=_BEST_FIRST.index)


def with_zones(topology: Topology, processes: Sequence[Process]) -> list[Process]:
    """Add the zone to each process, and the machine if it has registered one."""
    zones = {("meta", name): meta.zone for name, meta in topology.metas.items()}
    zones |= {("router", name): router.zone for name, router in topology.routers.items()}
    zones |= {("etcd", each.name): _zone_of_member(topology, each) for each in processes if each.role == "etcd"}
    machines = {("meta", name): meta.machine for name, meta in topology.metas.items()}
    machines |= {("router", name): router.machine for name, router in topology.routers.items()}
    return [
        msgspec.structs.replace(
            each, zone=zones.get((each.role, each.name), ""), machine=machines.get((each.role, each.name), "")
        )
        for each in processes
    ]


def _zone_of_member(topology: Topology, member: Process) -> str:
    """etcd knows no zones. Take the first source that names any; if it names several, the zone is unknown."""
    metas = topology.metas
    addresses = [
        *((meta.address, meta.zone) for meta in metas.values()),
        *((node.address, node.zone) for node in topology.members.values()),
    ]
    sources = [
        {meta.etcd_zones.get(member.name, "") for meta in metas.values()},
        {zone for address, zone in addresses if address.rpartition(":")[0].strip("[]") == member.host},
        # In Kubernetes, the two share a pod, but only the member advertises the pod's name.
        {meta.zone for name, meta in metas.items() if name == member.name == member.host.partition(".")[0]},
    ]
    for source in sources:
        if named := source - {""}:
            return named.pop() if len(named) == 1 else ""
    return ""


def describe_zones(cluster: ClusterState, processes: Sequence[Process], store_problem: str) -> ZoneSurvival | None:
    """Judge the loss of each zone; None if no process has one. `processes`: from `with_zones`."""
    nodes = cluster.topology.members
    names = sorted({*(node.zone for node in nodes.values()), *(each.zone for each in processes)} - {""})
    if not names:
        return None
    shards = _shards_by_quorum(cluster)
    quorums = [*shards]
    at_risk = [shard for quorum, found in shards.items() if quorum.without_any() != "survived" for shard in found]
    reasons = [*_shard_reasons(cluster, sorted(at_risk, key=lambda shard: shard.id))]
    for role in ("etcd", "meta", "router"):
        group = [each for each in processes if each.role == role and not each.is_learner]
        if group or role != "etcd":  # the embedded store is a part of its metadata process
            quorums.append(_quorum_of(role, group, filter(works, group)))
            if quorums[-1].without_any() != "survived":
                reasons.append(_process_reason(role, group))
    doubts: list[ZoneOutlook] = []
    if store_problem:
        doubts.append("unknown")
        reasons.append(advice("The metadata store cannot be reached, so the in-sync copies are not known."))
    elif not shards:
        doubts.append("unknown")
        reasons.append(advice("No shard has been placed yet."))
    zones = [
        Zone(
            name=name,
            nodes=sorted((node.name for node in nodes.values() if node.zone == name), key=lambda n: (len(n), n)),
            processes=[each.name for each in processes if each.zone == name],
            loss=worst_outlook([*doubts, *(quorum.without(name) for quorum in quorums)]),
        )
        for name in names
    ]
    return ZoneSurvival(worst_outlook([*doubts, *(quorum.without_any() for quorum in quorums)]), zones, reasons)


# Shards


def _shards_by_quorum(cluster: ClusterState) -> dict[_Quorum, list[ShardDocument]]:
    found = defaultdict(list)
    for shard in filter(has_user_data, cluster.topology.shards.values()):
        zones = sorted(_zone_of(cluster, node) for node in working_copies(cluster, shard))
        found[_Quorum(tuple(zones), shard.min_isr)].append(shard)
    return found


def working_copies(cluster: ClusterState, shard: ShardDocument) -> list[str]:
    reports = {node: cluster.last_reports[node].report for node in cluster.in_sync(shard)}
    return [node for node, report in reports.items() if report is not None and shard.id not in report.missing]


def _zone_of(cluster: ClusterState, node: str) -> str:
    document = cluster.topology.nodes.get(node)
    return document.zone if document is not None else ""


def _shard_reasons(cluster: ClusterState, at_risk: list[ShardDocument]) -> Iterator[Advice]:
    """Give the first cause for each shard, in the order in which the operator can remove them."""
    single: set[str] = set()
    unzoned: set[str] = set()
    missing: set[str] = set()
    lacking: list[int] = []
    changing: list[int] = []
    crowded: list[int] = []
    confined: list[int] = []
    spread = Spread(cluster.profiles, cluster.available_nodes())
    has_three_zones = len({spread.zone[name] for name in spread.nodes}) >= 3
    for shard in at_risk:
        if copies_of(shard) < 3:
            single.add(shard.keyspace)
        elif absent := {*shard.holders} - {*working_copies(cluster, shard)}:
            missing |= absent
            lacking.append(shard.id)
        elif nodes := {node for node in shard.holders if not _zone_of(cluster, node)}:
            unzoned |= nodes
        elif has_three_zones and shard.change is not None:
            changing.append(shard.id)
        elif has_three_zones and can_be_spread(spread, shard):
            crowded.append(shard.id)
        else:
            confined.append(shard.id)
    for name in sorted(single)[:NAMES_SHOWN_MAX]:
        step = Step("set_replicas", keyspace=name, replicas=3)
        step = step if len(spread.nodes) >= 3 else node_addition(cluster.topology, then=step)
        yield advice(f"Keyspace {name} has no spare copy. ", step, ".")
    if len(single) > NAMES_SHOWN_MAX:
        yield advice(f"{len(single) - NAMES_SHOWN_MAX:,} more keyspaces have no spare copy.")
    if lacking:
        stopped = sorted(node for node in missing if not cluster.is_up(node))
        step = Step("start", stopped) if stopped else Step("wait", sorted(missing))
        yield advice(f"Copies of {listed(lacking)} are not in sync on {shown_names(missing)}. ", step, ".")
    if unzoned:
        yield _zone_unknown(sorted(unzoned))
    if changing:
        yield advice(
            f"One zone has too many copies of {listed(changing)}, which a job is changing. ", Step("wait"), "."
        )
    if crowded:
        remedy = how_to_separate(cluster, [cluster.topology.shards[number] for number in crowded])
        yield advice(f"One zone has too many copies of {listed(crowded)}. ", remedy)
    if confined:
        yield advice(
            f"One zone has too many copies of {listed(confined)}, and the other zones have too few nodes. ",
            "Three zones are needed, and none may have more than half of a shard's copies. ",
            (node_addition(cluster.topology), ", start the node in another zone, and ", Step("rebalance"), "."),
        )


# Other processes

PROCESS_TITLES = {"etcd": "a majority of etcd", "meta": "a metadata process", "router": "a router"}
_SPREAD = {
    "etcd": "Run the members of etcd in three zones, with fewer than half of them in each.",
    "meta": "Run metadata processes in at least two zones, with etcd as their store.",
    "router": "Run routers in at least two zones, and give clients all their addresses.",
}


def works(process: Process) -> bool:
    return process.state == "serving" and not process.alarm


def _quorum_of(role: str, group: list[Process], working: Iterable[Process]) -> _Quorum:
    return _Quorum(tuple(each.zone for each in working), needed=len(group) // 2 + 1 if role == "etcd" else 1)


def _process_reason(role: str, group: list[Process]) -> Advice:
    problem = f"The loss of a zone could leave the cluster without {PROCESS_TITLES[role]}. "
    if_all_worked = _quorum_of(role, group, group).without_any()
    if if_all_worked == "not survived":
        return advice(problem, _SPREAD[role])
    if if_all_worked == "survived":
        stopped = [each.name for each in group if each.state == "not answering"]
        alarms = sorted({each.alarm for each in group if each.alarm})
        return advice(problem, (Step("start", stopped), ".") if stopped else " ".join(alarms) or (Step("wait"), "."))
    unzoned = [each.name for each in group if not each.zone]
    if role != "etcd":
        return _zone_unknown(unzoned)
    return advice(
        f"The zone of {shown_names(unzoned)} is not known. ",
        "A member of etcd gets that of the processes at its address. ",
        "If there are none, name it in `etcd_zones` of [metadata], and restart the metadata processes.",
    )


def _zone_unknown(names: list[str]) -> Advice:
    return advice(
        f"The zone of {shown_names(names)} is not known. ",
        (Step("restart", names), " with `--zone`, one at a time; `shardkv host up ADDRESS --zone NAME` does that."),
    )


def shown_names(names: Iterable[str]) -> str:
    ordered = sorted(names)
    more = f" and {len(ordered) - NAMES_SHOWN_MAX:,} more" if len(ordered) > NAMES_SHOWN_MAX else ""
    return ", ".join(ordered[:NAMES_SHOWN_MAX]) + more
