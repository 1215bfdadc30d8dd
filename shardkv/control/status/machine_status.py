"""The machines in the status of a cluster, and whether it survives the loss of any one of them. Pure.

A loss is survived under the same conditions as that of a zone; see zone_status.py.

Invariants: "survived" rests only on copies and processes that work now. On a cluster that is ready, an advice starts
with the step `wait` only if the cluster will remove its cause without an operator.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

import msgspec

from shardkv.control.planning.node_profiles import NodeProfile
from shardkv.control.planning.spread import Spread
from shardkv.control.state.cluster_state import ClusterState
from shardkv.control.state.replica_status import has_user_data, listed
from shardkv.control.status.machine_names import (
    names_at_one_address,
    nodes_by_machine,
    processes_by_machine,
    shared_address_advice,
)
from shardkv.control.status.zone_status import (
    PROCESS_TITLES,
    ZoneOutlook,
    shown_names,
    working_copies,
    works,
    worst_outlook,
)
from shardkv.public import public
from shardkv.topology.remedies import Advice, Part, Step, advice
lazy from shardkv.control.status.status import Node, Status

_HOW_TO_SPREAD = {
    "etcd": "Run the members of etcd on three machines, with fewer than half of them on each.",
    "meta": "Run metadata processes on at least two machines, with etcd as their store.",
    "router": "Run routers on at least two machines, and give clients all their addresses.",
}


@public("shardkv.admin")
class MachineStatus(msgspec.Struct, frozen=True):
    """A machine of the cluster, and the effect of its loss."""

    name: str
    """The `--host` of its nodes. A machine without nodes is named by its address."""
    nodes: list[str]
    """The names of its nodes."""
    processes: list[str]
    """The names of its metadata processes, routers and members of etcd."""
    loss: ZoneOutlook
    """Whether all shards would still be served, after a failover, if it were lost now."""
    advice: Advice | None = None
    """The first reason why it is not safe to lose, with what to do. Keyspaces with one copy do not count."""


@public("shardkv.admin")
class MachineSurvival(msgspec.Struct, frozen=True):
    """Whether the cluster would survive the loss of any one machine now."""

    loss: ZoneOutlook
    """survived: the cluster would keep serving, whichever machine is lost. not survived: the loss of some machine would
    cause an outage. unknown: the names of machines contradict their addresses, or the in-sync copies are not known."""
    safe: bool
    """Whether the loss is survived, apart from the keyspaces in `one_copy`. `Admin.wait_safe` waits for this."""
    one_copy: list[str]
    """The keyspaces with one copy. Each of their shards is unavailable while its machine is."""
    machines: list[MachineStatus]
    """Each machine, with the effect of its loss."""


class ShardCopies(NamedTuple):
    """What the verdict needs to know of a shard."""

    id: int
    keyspace: str
    holders: list[str]
    working: list[str]
    """The nodes whose copy is in sync, and that answer."""
    needed: int
    is_changing: bool


def copies_in_state(cluster: ClusterState) -> Iterator[ShardCopies]:
    for shard in filter(has_user_data, cluster.topology.shards.values()):
        working = working_copies(cluster, shard)
        yield ShardCopies(shard.id, shard.keyspace, shard.holders, working, shard.min_isr, shard.change is not None)


def with_machines(status: Status, shards: Iterable[ShardCopies], *, auto_balance: bool | None) -> Status:
    """Add the verdict to a status that has its advice. A cluster on one machine gets none."""
    nodes = nodes_by_machine(status.nodes)
    if not nodes:
        return status
    survival = _MachineJudge(status, nodes, shards, auto_balance=bool(auto_balance)).verdict()
    return msgspec.structs.replace(status, machine_survival=survival)


def one_copy_text(keyspaces: list[str]) -> str:
    """Name the keyspaces that the verdict `safe` leaves out; empty if there are none."""
    if not keyspaces:
        return ""
    subject = f"Keyspace {keyspaces[0]} has" if len(keyspaces) == 1 else f"Keyspaces {shown_names(keyspaces)} have"
    return f"{subject} one copy, whose shards are unavailable while their machine is down."


class _MachineJudge:
    def __init__(
        self, status: Status, nodes: dict[str, list[Node]], shards: Iterable[ShardCopies], *, auto_balance: bool
    ) -> None:
        self._status = status
        self._auto_balance = auto_balance
        self._nodes = nodes
        self._processes = processes_by_machine(status.nodes, status.processes)
        self._shared_addresses = names_at_one_address(status.nodes)
        self._replicas = {each.name: each.replicas for each in status.keyspaces}
        self._host = {node.name: node.host for node in status.nodes}
        self._one_copy: defaultdict[str, set[str]] = defaultdict(set)
        """By machine: the keyspaces with one copy that need it."""
        self._shards: defaultdict[tuple[tuple[str, ...], int], list[ShardCopies]] = defaultdict(list)
        """The other shards, by the machines of their working copies and the number needed. Few of these differ."""
        for shard in shards:
            if self._replicas.get(shard.keyspace) == 1:
                for node in shard.holders:
                    self._one_copy[self._host.get(node, "")].add(shard.keyspace)
            else:
                hosts = sorted(self._host[node] for node in shard.working if node in self._host)
                self._shards[tuple(hosts), shard.needed].append(shard)

    def verdict(self) -> MachineSurvival:
        machines = [self._describe(name) for name in sorted({*self._nodes, *self._processes})]
        return MachineSurvival(
            loss=worst_outlook(each.loss for each in machines),
            safe=all(each.advice is None for each in machines),
            one_copy=sorted({name for names in self._one_copy.values() for name in names}),
            machines=machines,
        )

    def _describe(self, name: str) -> MachineStatus:
        loss, reason = self._outlook(name)
        return MachineStatus(
            name=name,
            nodes=[node.name for node in self._nodes.get(name, ())],
            processes=[each.name for each in self._processes.get(name, ())],
            loss="not survived" if name in self._one_copy else loss,
            advice=reason,
        )

    def _outlook(self, name: str) -> tuple[ZoneOutlook, Advice | None]:
        if self._status.store_problem:
            return "unknown", Advice("The metadata store cannot be reached, so the in-sync copies are not known.")
        if self._status.placing:
            return "unknown", Advice("No shard has been placed yet.")
        if shards := self._unserved_without([name]):
            problem = f"Without machine {name}, {listed(sorted(shard.id for shard in shards))} would be unavailable"
            return "not survived", advice(problem, self._shard_remedy(shards))
        if reason := self._process_reason(name):
            return "not survived", reason
        for address, names in self._shared_addresses.items():
            if name in names and self._unserved_without(names):
                return "unknown", shared_address_advice(address, names)
        return "survived", None

    # Shards

    def _unserved_without(self, machines: Collection[str]) -> list[ShardCopies]:
        return [
            shard
            for (hosts, needed), shards in self._shards.items()
            if sum(host not in machines for host in hosts) < needed
            for shard in shards
        ]

    def _shard_remedy(self, shards: list[ShardCopies]) -> Part:
        """Give the first cause, in the order in which the operator can remove them."""
        status = self._status
        settled = [shard for shard in shards if not shard.is_changing]
        stopped = {node.name for node in status.nodes if node.state == "not answering"}
        if absent := sorted(stopped.intersection(node for shard in shards for node in shard.holders)):
            return ": other copies are on nodes that do not answer. ", Step("start", absent), "."
        if behind := sorted({node for shard in settled for node in shard.holders if node not in shard.working}):
            return f": the copies on {shown_names(behind)} are not in sync. ", Step("wait", behind), "."
        if paused := [job.id for job in status.jobs if job.state == "paused"]:  # it also holds up automatic moves
            return f", and job {paused[0]} is paused. ", Step("resume_job", job=paused[0]), "."
        resized = {job.asked.get("keyspace") for job in status.jobs}
        settled = [shard for shard in settled if shard.keyspace not in resized]
        if not settled:
            return " until a job has finished. ", Step("wait"), "."
        for shard in settled:
            if len(shard.holders) < (replicas := self._replicas.get(shard.keyspace, 0)):
                return ": copies are missing. ", Step("set_replicas", keyspace=shard.keyspace, replicas=replicas), "."
        return ": it has too many of the copies. ", self._how_to_separate(settled, sorted(stopped))

    def _how_to_separate(self, shards: list[ShardCopies], stopped: list[str]) -> Part:
        status = self._status
        rebalance = Step("rebalance")
        available = [node for node in status.nodes if node.state == "serving" and node.wish == "active"]
        if not self._can_separate(shards, available):
            if stopped:
                return Step("start", stopped), "."
            addition = Step("add_node", by_host_up=status.by_host_up)
            how = "." if status.by_host_up else " with `--host` for another one."
            return "Three machines with enough nodes are needed. ", addition, how
        # Only the metadata process knows the room on the disks, and has said so in its advice.
        steps = (step for remedy in status.remedies for step in remedy.steps)
        if free_disk := next((step for step in steps if step.action == "free_disk" and step.then == rebalance), None):
            return "The other machines have too little room. ", free_disk, "."
        if obstacle := self._balance_obstacle(shards, available):
            return f"Automatic balance {obstacle}. ", rebalance, "."
        return Step("wait"), " for automatic balance to separate them, or ", rebalance, "."

    def _can_separate(self, shards: list[ShardCopies], nodes: list[Node]) -> bool:
        """Whether the planner would spread all these shards far enough over `nodes`."""
        profiles = {node.name: NodeProfile(zone=node.zone, host=node.host) for node in self._status.nodes}
        spread = Spread(profiles, [node.name for node in nodes])
        nodes_per_machine = Counter(node.host for node in nodes).values()
        for holders, needed in {(frozenset(shard.holders), shard.needed) for shard in shards}:
            spare = len(holders) - needed
            if sum(min(count, spare) for count in nodes_per_machine) < len(holders) or not spread.is_crowded(holders):
                return False
        return True

    def _balance_obstacle(self, shards: list[ShardCopies], available: list[Node]) -> str:
        """Return why automatic balance will not separate these shards, even once the cluster is healthy."""
        status = self._status
        if not self._auto_balance:
            return "is off"
        versions = {node.version for node in status.nodes}
        versions |= {each.version for each in status.processes if each.role != "etcd"}
        if len(versions - {""}) > 1:
            return "rests during an upgrade"
        if {*status.pinned_shards}.intersection(shard.id for shard in shards):
            return "leaves alone shards that were moved by hand"
        free = [node for node in available if node.name not in status.pinned_nodes]
        holders = {node for shard in shards for node in shard.holders}
        if not holders <= {node.name for node in free} or not self._can_separate(shards, free):
            return "leaves alone nodes that are being removed, or were added without a rebalance"
        return ""

    # Other processes

    def _process_reason(self, name: str) -> Advice | None:
        here = {(each.role, each.name) for each in self._processes.get(name, ())}
        for role, title in PROCESS_TITLES.items():
            group = [each for each in self._status.processes if each.role == role and not each.is_learner]
            if role == "etcd" and not group:  # the embedded store is a part of its metadata process
                continue
            needed = len(group) // 2 + 1 if role == "etcd" else 1
            others = [each for each in group if (role, each.name) not in here]
            if sum(map(works, others)) >= needed:
                continue
            problem = f"The loss of machine {name} would leave the cluster without {title}. "
            if len(others) < needed:
                return advice(problem, _HOW_TO_SPREAD[role])
            if stopped := [each.name for each in others if each.state == "not answering"]:
                return advice(problem, Step("start", stopped), ".")
            return advice(problem, max(each.alarm for each in others) or (Step("wait"), "."))
        return None
