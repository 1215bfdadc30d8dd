"""One advice for a machine whose nodes have all stopped answering, in place of one for each of its processes. Pure."""

from collections.abc import Sequence
from typing import NamedTuple

from shardkv.control.state.cluster_state import ClusterState
from shardkv.control.state.job_documents import check_removable
from shardkv.control.state.links import witnesses
from shardkv.control.state.replica_status import has_user_data, listed, only_copies
from shardkv.control.status.machine_advice import peer_replacement, replacement
from shardkv.control.status.machine_names import nodes_by_machine, processes_by_machine
from shardkv.errors import InvalidArgument
from shardkv.topology.remedies import Advice, Part, Step, advice, node_addition
lazy from shardkv.control.status.status import Node, Process


class AbsentMachine(NamedTuple):
    name: str
    nodes: "list[Node]"  # noqa: UP037
    processes: "list[Process]"  # noqa: UP037
    """The machine's other processes that do not answer either."""


def absent_machines(cluster: ClusterState, nodes: Sequence[Node], processes: Sequence[Process]) -> list[AbsentMachine]:
    """Leave out those whose nodes need advice of their own: their peers reach them, or their shards are in doubt."""
    special = {*witnesses(cluster)}
    special.update(name for shard in cluster.topology.shards.in_doubt.values() for name in shard.holders)
    special.update(name for name, last in cluster.last_reports.items() if last.waits_for_clock)
    silent = processes_by_machine(nodes, [each for each in processes if each.state == "not answering"])
    return [
        AbsentMachine(name, found, silent.get(name, []))
        for name, found in nodes_by_machine(nodes).items()
        if len(found) > 1 and all(node.state == "not answering" and node.name not in special for node in found)
    ]


def absent_machine_advice(cluster: ClusterState, machine: AbsentMachine) -> Advice:
    names = [node.name for node in machine.nodes] + [each.name for each in machine.processes]
    return advice(
        f"No node of machine {machine.name} answers. ",
        (Step("start", [*dict.fromkeys(names)]), ", with their original data directories. "),
        "If they run, check the network to the machine. ",
        _if_lost(cluster, machine),
    )


def _if_lost(cluster: ClusterState, machine: AbsentMachine) -> Part:
    topology = cluster.topology
    names, address = [node.name for node in machine.nodes], machine.nodes[0].address
    replace = replacement(topology, address)
    held = (shard for name in names for shard in topology.shards.held_by(name) if has_user_data(shard))
    if sole := {shard.id: shard.isr for shard in held if {*shard.isr} <= {*names}}:
        owners = sorted({name for isr in sole.values() for name in isr})
        return (
            f"It has the only copy of {listed(sorted(sole))}. If its data is lost, ",
            Step("recover", owners, destroys_only_copy=True, then=replace),
            (", and ", Step("restore_lost"), " if you have a backup."),
        )
    # Its copies may be the last ones if other machines are absent too.
    wipe = Step("wipe_directory", names, destroys_only_copy=any(only_copies(cluster, name) for name in names))
    refill = wipe if replace is None or wipe.destroys_only_copy else replace
    removal = peer_replacement(topology, address) or _removal(cluster, machine.name, names)
    return "If its data is lost, ", refill, () if removal == refill else (", or ", removal), "."


def _removal(cluster: ClusterState, machine: str, nodes: list[str]) -> Step:
    remove = Step("remove_host", [machine])
    try:
        check_removable(cluster.topology, nodes[-1], removed=nodes[:-1])
    except InvalidArgument:
        return node_addition(cluster.topology, then=remove)
    return remove
