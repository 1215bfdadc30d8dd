"""The problems that only a metadata process can find, each with what to do about it, in the order to try them."""

from collections import defaultdict
from collections.abc import Iterator, Sequence

from shardkv.base.sizing import SPLIT_NODE_PARTS
from shardkv.base.units import counted, size_text
from shardkv.control.commands.restore import stagings
from shardkv.control.recovery.in_doubt_shards import doubt_advice
from shardkv.control.shards.node_report import NodeReport
from shardkv.control.state.cluster_state import ClusterState
from shardkv.control.state.job_documents import check_removable, removals
from shardkv.control.state.keyspaces import may_be_launched
from shardkv.control.state.links import witnesses
from shardkv.control.state.replica_status import (
    disk_space_problem,
    drift_advice,
    has_user_data,
    keyspace_advice,
    listed,
    only_copies,
    outage_advice,
    unknown_shards,
)
from shardkv.control.state.shard_sizes import grown_split_bytes
from shardkv.control.status.absent_machines import absent_machine_advice, absent_machines
from shardkv.control.status.balance_advice import balance_advice
from shardkv.control.status.copy_advice import copy_findings
from shardkv.control.status.damage_advice import damage_findings
from shardkv.control.status.diagnosis import WITHOUT_METADATA, job_paused, removal_failed
from shardkv.control.status.findings import Finding, coded, finding
from shardkv.control.status.keyspace_sizes import size_findings
from shardkv.control.status.launcher_status import LauncherReport, launcher_findings
from shardkv.control.status.link_advice import link_advice, unheard_advice
from shardkv.control.status.machine_advice import peer_replacement, replacement, upgrade_advice
from shardkv.control.status.machine_names import name_advice
from shardkv.control.status.repair_advice import repair_advice
from shardkv.errors import InvalidArgument
from shardkv.topology.history import OUTDATED_HINT
from shardkv.topology.remedies import Advice, Step, advice, advice_of, node_addition
lazy from shardkv.control.status.status import Job, Node, Process, Status

FREE_SHARE_MIN = 0.1
"""The share of a disk that should be free, above its reserve."""
PLENTY_BYTES = 10**10
"""This much room is enough for nodes that use less, also on a large disk that others have filled."""
HISTORY_SHARE_MIN = 0.1
"""The history's share of the space that the nodes use, from which on it is worth freeing."""


def advise(cluster: ClusterState, status: Status, launcher: LauncherReport | None) -> list[Finding]:
    nodes, processes, store_problem = status.nodes, status.processes, status.store_problem
    machines = absent_machines(cluster, nodes, processes)
    covered = [each for machine in machines for each in (*machine.nodes, *machine.processes)]
    members = [process for process in processes if process.role == "etcd"]
    if cluster.topology.by_host_up and store_problem and all(member.state != "serving" for member in members):
        covered += members  # none can be replaced without a majority
    held_back = sorted(name for name, last in cluster.last_reports.items() if last.waits_for_clock)
    covered += [node for node in nodes if node.name in held_back]
    starting = [node for node in nodes if launcher is not None and launcher.starts(node)]
    covered += starting
    launched = [*launcher_findings(launcher)] if launcher is not None else []
    crashing = {each.subject for each in launched if each.code == "crash_loop"}  # one more restart would not help
    covered += [each for each in processes if each.name in crashing] + [each for each in nodes if each.name in crashing]
    no_room = disk_space_problem(cluster, (shard for shard in cluster.topology.shards.values() if not shard.dropped))
    return [
        *(finding("store_unreachable", "", each) for each in _store_advice(cluster, store_problem, processes)),
        *coded("store_alarm", sorted({process.alarm for process in processes if process.alarm})),
        *(finding("store_outdated", "", each) for each in _outdated_advice(nodes)),
        *launched,
        *coded(
            "process_down",
            (_process_advice(cluster, each) for each in processes if each.problem and each not in covered),
        ),
        *coded("too_few_nodes", _placement_advice(cluster)),
        *coded("start_held_back", _held_back_advice(held_back)),
        *coded("clocks_differ", _clock_advice(cluster)),
        *damage_findings(cluster),
        *copy_findings(cluster),
        *coded("link_broken", link_advice(cluster)),
        *coded("shards_in_doubt", doubt_advice(cluster)),
        *coded("too_few_replicas", outage_advice(cluster)),
        *coded("no_room", filter(None, [no_room])),
        *coded("clocks_differ", drift_advice(cluster)),
        *coded("replicas_misplaced", keyspace_advice(cluster)),
        *coded("machine_names", name_advice(nodes)),
        *coded("restore_unfinished", _restore_advice(cluster)),
        *(finding("machine_down", machine.name, absent_machine_advice(cluster, machine)) for machine in machines),
        *(each for node in nodes if node not in covered for each in _node_findings(cluster, node)),
        *(finding("node_starting", node.name, f"Node {node.name} is starting.") for node in starting),
        *coded("repair_blocked", repair_advice(cluster)),
        *_job_findings(status.jobs),
        *coded("disk_nearly_full", disk_advice(cluster)),
        *size_findings(status.keyspaces, is_writable=cluster.topology.role.is_writable),
        *coded("upgrade_unfinished", upgrade_advice(nodes, processes)),
        *coded("balance", [*balance_advice(cluster), *growth_advice(cluster)]),
    ]


def _restore_advice(cluster: ClusterState) -> list[Advice]:
    """A restore that is in doubt may have finished, so it must not be discarded."""
    doubted = {shard.keyspace for shard in cluster.topology.shards.in_doubt.values()}
    return [
        advice(
            f"Keyspace {restoring.target} is being restored. If that was interrupted, ",
            (Step("restore", keyspace=restoring.target), " again. To discard it, "),
            (Step("drop_keyspace", keyspace=staging.name), "."),
        )
        for staging, restoring in stagings(cluster.topology)
        if restoring.phase == "loading" and staging.name not in doubted  # the controller finishes the later phases
        if not restoring.job
    ]


def _outdated_advice(nodes: list[Node]) -> list[Advice]:
    return [
        advice(
            f"The metadata store is outdated, says {node.name}, so no shard can move. {node.outdated} ", OUTDATED_HINT
        )
        for node in nodes
        if node.outdated
    ][:1]


def _store_advice(cluster: ClusterState, problem: str, processes: Sequence[Process]) -> list[Advice]:
    if not problem:
        return []
    members = [process for process in processes if process.role == "etcd"]
    if any(member.state == "serving" for member in members):
        return [advice(f"{problem} {WITHOUT_METADATA}")]
    stopped = [member.name for member in members if member.state == "not answering"]
    return [
        advice(
            f"The metadata store cannot be reached: {problem} {WITHOUT_METADATA} ",
            Step("start", stopped) if stopped else "Start etcd",
            ": more than half of the members of etcd must run.",
            (" If too many have lost their data, ", Step("rebuild_hosts"), ".") if cluster.topology.by_host_up else (),
        )
    ]


def _process_advice(cluster: ClusterState, process: Process) -> Advice:
    names, silent = [process.name], f"does not answer at {process.address}: "
    start = Step("start", names)
    replace = peer_replacement(cluster.topology, process.address)
    if process.role == "etcd":
        lost = (". If its machine is lost, ", replace) if replace else ()
        return advice(f"Member {process.name} of etcd {silent}", start, lost, f". {process.problem}")
    return advice(
        f"{'Router' if process.role == 'router' else 'Metadata process'} {process.name} {silent}",
        start,
        (". If it hangs, ", Step("restart", names), ". If it is gone permanently, ", replace or Step("forget", names)),
        f". {process.problem}",
    )


def _placement_advice(cluster: ClusterState) -> list[Advice]:
    """What a new cluster is waiting for."""
    document, joined = cluster.topology.cluster, len(cluster.topology.members)
    if document is None or cluster.topology.keyspace_documents:
        return []
    if joined < document.nodes_wanted:
        problem = f"Shards are placed once {document.nodes_wanted} nodes have joined; {joined} have so far. "
        return [advice(problem, Step("start"), " the others.")]
    return []


CLOCK_DIFFERENCE_MAX_MS = 1000
"""Warn about larger clock differences. With NTP they are smaller."""


def _clock_advice(cluster: ClusterState) -> list[Advice]:
    """Advice if the clocks of two machines differ."""
    ahead_ms = {
        name: last.report.wall_ms - last.at_ms  # relative to the clock of this process
        for name, last in cluster.last_reports.items()
        if last.report is not None and last.report.wall_ms is not None and name in cluster.topology.nodes
    }
    if not ahead_ms:
        return []
    ahead, behind = max(ahead_ms, key=ahead_ms.__getitem__), min(ahead_ms, key=ahead_ms.__getitem__)
    difference_ms = ahead_ms[ahead] - ahead_ms[behind]
    hosts = {cluster.topology.nodes[name].host for name in (ahead, behind)}
    if difference_ms < CLOCK_DIFFERENCE_MAX_MS or len(hosts) == 1:  # on one machine, only the reports were slow
        return []
    problem = f"The clock of node {ahead} is {difference_ms / 1000:,.1f} s ahead of that of node {behind}. "
    return [advice(problem, Step("correct_clock", [ahead, behind]), " with NTP.")]


def _held_back_advice(names: list[str]) -> Iterator[Advice]:
    if names:
        yield advice(
            f"The start of {', '.join(names)} waits, because the clock there is over a minute ahead of the others. ",
            Step("correct_clock", names),
            ", or that of the others if they are behind. The start then continues, with all data.",
        )


def _node_findings(cluster: ClusterState, node: Node) -> Iterator[Finding]:
    names = [node.name]
    if node.state == "not joined":
        where = f" on host {node.host}" if node.host else ""
        problem = f"Node {node.name} has not joined yet: "
        yield finding(
            "node_not_joined",
            node.name,
            problem,
            Step("start", names),
            f"{where}, or ",
            _removal(cluster, node.name),
            ".",
        )
    elif node.state == "not answering":
        reached_by = witnesses(cluster).get(node.name)
        absence = unheard_advice(node.name, reached_by) if reached_by else _absent_advice(cluster, node)
        yield finding("node_down", node.name, absence)
    if node.wish == "draining" and not removals(cluster.topology, node.name):
        yield removal_failed(node.name, _removal(cluster, node.name))
    if node.missing:
        yield finding(
            "data_missing",
            node.name,
            f"Node {node.name} has no data for {listed(node.missing)}, which it owns. ",
            (Step("restart", names), " with its original data directory. If that is lost, "),
            (Step("recover", names, destroys_only_copy=True), "."),
        )
    if node.kept and node.state == "serving":
        yield from _kept_findings(cluster, node)


def _kept_findings(cluster: ClusterState, node: Node) -> Iterator[Finding]:
    unknown, problem = unknown_shards(cluster, node.name), f"Node {node.name} keeps data of "
    if known := [each for each in node.kept if each not in unknown]:
        yield finding(
            "data_leaving",
            node.name,
            f"{problem}{listed(known)}, which it does not own. It is deleted automatically once the shards in its "
            "range are served.",
        )
    if unknown:
        yield finding(
            "data_kept",
            node.name,
            f"{problem}{listed(unknown)}, which the metadata does not know since it was rebuilt or restored. That may "
            "be the only copy, so it stays. To take it out of the cluster, ",
            (_removal(cluster, node.name), ". The data is then left in the node's directory."),
        )


def _absent_advice(cluster: ClusterState, node: Node) -> Advice:
    names, held = [node.name], [*filter(has_user_data, cluster.topology.shards.held_by(node.name))]
    if any(shard.doubt is not None for shard in held):
        return _doubted_advice(node)
    replace = replacement(cluster.topology, node.address)
    removal = peer_replacement(cluster.topology, node.address) or _removal(cluster, node.name)
    if sole := sum(shard.isr == names for shard in held):
        has = f", and has the only copy of {counted(sole, 'shard')}"
        recover = Step("recover", names, destroys_only_copy=True, then=replace)
        restore = (", and ", Step("restore_lost"), " if you have a backup.")
        lost = advice(_old_copy_hint(node), "If its data is lost, ", recover, restore)
    elif held:
        has = f", and has a replica of {counted(len(held), 'shard')}"
        wipe = Step("wipe_directory", names, destroys_only_copy=bool(only_copies(cluster, node.name)))
        old_copy = _old_copy_hint(node) if wipe.destroys_only_copy else ""
        lost = advice(old_copy, "If its data is lost, ", wipe, ", or ", removal, ".")
        if replace and not wipe.destroys_only_copy:  # an empty directory alone would not start etcd again
            lost = advice("If its data is lost, ", replace, () if removal == replace else (", or ", removal), ".")
    else:
        has, lost = "", advice("If it is gone permanently, ", removal, ".")
    found = advice(f"Node {node.name} does not answer{has}. ", _restart_hint(node), lost)
    return Advice(found.text.rstrip(), found.steps)


def _old_copy_hint(node: Node) -> Advice:
    """`cluster recover` sees only the copies of running nodes, and a node does not start on an old copy."""
    rebuild = Step("rebuild", [node.name], destroys_only_copy=True)
    return advice("If only an older copy of its directory is left, put that in place, ", rebuild, ". ")


def _doubted_advice(node: Node) -> Advice:
    """The launcher gives an absent node an empty directory, on which no restart helps."""
    problem = f"Node {node.name} does not answer, and may have the latest copy of shards in doubt. "
    if not _has_launcher(node):
        found = advice(problem, _restart_hint(node))
        return Advice(found.text.rstrip(), found.steps)
    return advice(
        (problem, Step("start", [node.name]), " on its original data directory: run `shardkv cluster down`, put that "),
        "directory in the place of the new one, and start the cluster again. If it is there already, ",
        f"`shardkv cluster logs {node.name}` shows the cause.",
    )


def _removal(cluster: ClusterState, node: str) -> Step:
    """The removal of a node, after the addition of another one if too few would remain."""
    remove = Step("remove_node", [node])
    try:
        check_removable(cluster.topology, node)
    except InvalidArgument as error:
        if node_addition(cluster.topology) in advice_of(error).steps:
            return node_addition(cluster.topology, then=remove)
    return remove


def _has_launcher(node: Node) -> bool:
    """Whether `cluster restart` and `cluster logs` know the node.

    The operator may have started a node that was added for a launcher. After `meta rebuild`, its address is unknown.
    """
    return node.started_by == "launcher" and (not node.address or may_be_launched(node.address))


def _restart_hint(node: Node) -> Advice:
    names = [node.name]
    if _has_launcher(node):
        return advice(
            Step("restart", names),
            f" with `shardkv cluster restart {node.name}`; `shardkv cluster logs {node.name}` shows the cause. If "
            "`cluster up` did not start it, use its supervisor instead. ",
        )
    return advice(
        (Step("start", names), f" on {node.host or node.address}, with its original data directory. "),
        ("If it runs, ", Step("connect", names), ", or ", Step("restart", names), ". "),
    )


def _job_findings(jobs: list[Job]) -> Iterator[Finding]:
    for job in jobs:
        if job.state == "paused":
            yield job_paused(job)
        elif job.problem and job.steps:  # other waits end by themselves, or have the finding of their cause
            waiting = f"Job {job.id} ({job.title}) is waiting: "
            yield finding("job_waiting", str(job.id), waiting, Advice(job.problem, job.steps))


def disk_advice(cluster: ClusterState) -> list[Advice]:
    """Return one warning for each file system that is nearly full."""
    by_disk: dict[tuple[str, str], list[NodeReport]] = defaultdict(list)
    for name, node in sorted(cluster.topology.members.items()):
        report = cluster.last_reports[name].report if cluster.is_up(name) else None
        if report is not None and not report.disk_full:
            by_disk[node.host, report.file_system].append(report)
    return [warning for reports in by_disk.values() if (warning := _warning(cluster, reports))]


def _warning(cluster: ClusterState, reports: list[NodeReport]) -> Advice | None:
    """`reports`: of the nodes that share a file system."""
    size, free = reports[0].disk_bytes, reports[0].free_bytes
    if size is None or free is None:
        return None
    reserve = max(report.reserve_bytes for report in reports)
    used = sum(_used_bytes(report) for report in reports)
    if free - reserve >= min(FREE_SHARE_MIN * size, max(PLENTY_BYTES, used)):
        return None
    names = [report.name for report in reports]
    history = sum(report.history_bytes for report in reports)
    where = " on another disk." if cluster.topology.by_host_up else " for a node on another disk."
    return advice(
        f"The disk of {', '.join(names)} is nearly full: {size_text(free)} of {size_text(size)} are free, and writes "
        f"fail below {size_text(reserve)}. shardkv uses {size_text(used)} of it. ",
        "Delete keys, " if cluster.topology.role.is_writable else "",
        (Step("free_disk", names), ", or ", node_addition(cluster.topology), where),
        f" `shardkv cluster history` shows who keeps {size_text(history)} of changes."
        if history > HISTORY_SHARE_MIN * used
        else "",
    )


def _used_bytes(report: NodeReport) -> int:
    parts = report.disk_data_bytes, report.disk_log_bytes, report.disk_history_bytes, report.disk_snapshot_bytes
    return sum(filter(None, parts)) or report.stored_bytes or 0


def growth_advice(cluster: ClusterState) -> Iterator[Advice]:
    """Advise growing shards to a cluster that is older than them, once it is large enough to gain."""
    settings = cluster.settings
    if settings.split_node_parts is not None or not settings.auto_split:
        return
    if grown_split_bytes(cluster, SPLIT_NODE_PARTS) > settings.split_bytes:
        yield advice(
            f"Shards are split at {size_text(settings.split_bytes)} however large their node is, since this cluster is "
            "older than the setting split_node_parts. Many shards make writes slower. To let them grow, ",
            (Step("grow_shards"), ". With split_node_parts=0, their size stays fixed."),
        )
