"""Which machine each process runs on, and where the names of machines contradict the addresses of their nodes. Pure.

A node is on the machine that its `--host` names, since placement goes by that. Addresses only raise doubts: a machine
can have several, and several machines can be behind one.
"""

import shlex
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

from shardkv.control.status.zone_status import shown_names
from shardkv.topology.machines import host_in
from shardkv.topology.remedies import Advice
lazy from shardkv.control.status.status import Node, Process


def nodes_by_machine(nodes: Iterable[Node]) -> dict[str, list[Node]]:
    """Group the nodes that have joined and are not removed. Empty if they are all on one machine."""
    joined = [node for node in nodes if node.address and node.host and node.wish != "removed"]
    machines = defaultdict(list)
    for node in joined:
        machines[node.host].append(node)
    # A node of `cluster up` keeps an outdated host name until it restarts.
    is_local = all(node.address.startswith("unix:") for node in joined)
    return {} if is_local or len(machines) < 2 else dict(machines)


def processes_by_machine(nodes: Sequence[Node], processes: Sequence[Process]) -> dict[str, list[Process]]:
    """Group the other processes. Each is with the nodes at its address, or else on a machine named by that address."""
    at_address = {host_in(node.address): node.host for node in reversed(nodes) if node.wish != "removed"}
    metas = {each.name: each for each in processes if each.role == "meta"}
    machines = defaultdict(list)
    for process in processes:
        # In Kubernetes, a member of etcd advertises the name of the pod that it shares with a metadata process.
        is_in_pod = process.name == process.host.partition(".")[0]
        located = metas.get(process.name, process) if is_in_pod else process
        address = located.host or host_in(located.address)
        machines[located.machine or at_address.get(address) or address].append(process)
    return dict(machines)


def names_at_one_address(nodes: Iterable[Node]) -> dict[str, list[str]]:
    """Return the names of the machines at each address that has several."""
    return _ambiguous(_addresses_and_names(nodes))


def shared_address_advice(address: str, names: list[str]) -> Advice:
    name = address if address in names else names[0]
    return Advice(
        f"The nodes at {address} name different machines ({shown_names(names)}), so copies of a shard can end up "
        f"together there. If that is one machine, restart its nodes with `--host {shlex.quote(name)}`, one at a time."
    )


def name_advice(nodes: Sequence[Node]) -> list[Advice]:
    """Name the addresses that count as several machines."""
    if _has_one_address(nodes):
        return []
    return [shared_address_advice(*each) for each in names_at_one_address(nodes).items()]


def name_notes(nodes: Sequence[Node]) -> Iterator[str]:
    """Name the contradictions that can be meant: a trial on one machine, and containers with their own addresses."""
    if _has_one_address(nodes):
        yield from (shared_address_advice(*each).text for each in names_at_one_address(nodes).items())
    for name, addresses in _ambiguous((name, address) for address, name in _addresses_and_names(nodes)).items():
        yield (
            f"The nodes at {shown_names(addresses)} count as one machine, {name}. If these are different machines, "
            "restart their nodes with a different `--host` for each, so that the copies of a shard are kept apart."
        )


def _has_one_address(nodes: Iterable[Node]) -> bool:
    return len({address for address, _ in _addresses_and_names(nodes)}) == 1


def _addresses_and_names(nodes: Iterable[Node]) -> Iterator[tuple[str, str]]:
    """Leave out stopped nodes, whose address another machine may have by now."""
    for node in nodes:
        if node.state == "serving" and node.wish != "removed" and node.host and not node.address.startswith("unix:"):
            yield host_in(node.address), node.host


def _ambiguous(pairs: Iterable[tuple[str, str]]) -> dict[str, list[str]]:
    values = defaultdict(list)
    for key, value in sorted({*pairs}):
        values[key].append(value)
    return {key: found for key, found in values.items() if len(found) > 1}
