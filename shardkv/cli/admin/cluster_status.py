"""The output of `shardkv cluster status`: the processes from their launcher, and the cluster from its metadata."""

import os
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from shardkv.base.this_machine import for_sudo, is_host
from shardkv.base.units import counted, table
from shardkv.cli.admin.backup_status import backup_lines
from shardkv.cli.admin.keyspace_sizes import size_tables
from shardkv.cli.admin_options import plain, size_text, time_text
from shardkv.cli.screen import fitted, rows_on
from shardkv.errors import DeadlineExceeded, OutcomeUnknown, RouterUnavailable, ShardKVError, UnavailableError
from shardkv.metrics import duration_text
lazy from shardkv import Client
lazy from shardkv.admin import Admin, Finding, Node, Status, Step
lazy from shardkv.cli.options import with_secret
lazy from shardkv.control.status.diagnosis import diagnosed, metadata_down
lazy from shardkv.control.status.findings import WORST_FIRST, finding
lazy from shardkv.control.status.launcher_status import LaunchedProcess, LauncherReport, launcher_findings
lazy from shardkv.control.status.machine_status import one_copy_text
lazy from shardkv.control.status.verdict import verdict_of

SERVING = "serving"
TIMEOUT_S = 6.0
ROUTER_TIMEOUT_S = 5.0
LISTED_NODES_MAX = 10
"""A cluster with up to this many nodes is always shown in full, even if that scrolls."""
LEASES = {
    True: "Read leases are on, so the freshness of reads depends on clocks.",
    False: "Read leases are off, so the freshness of reads depends on no clock.",
    None: "It is not known whether the nodes use read leases.",
}
GATHERING = {
    True: "\nThe primaries are gathered on few nodes, until one is busy.",
    False: "\nThe primaries are spread, until all nodes are calm.",
    None: "",
}
FAILURES = {"outage": "has an outage", "refusing writes": "refuses writes"}
VERDICTS = {
    "survived": "The cluster survives the loss of any one {}.",
    "unknown": "It is not known whether the cluster survives the loss of any one {}:",
    "not survived": "The loss of one {} can cause an outage:",
}


def with_diagnosis(status: dict[str, Any]) -> dict[str, Any]:
    """Add `cluster` to the status of a launcher's processes. If no metadata process answers, add `findings` too."""
    if status["state"] == "stopped":
        return status | {"cluster": None}
    observed = [*_launcher_findings(status)]
    try:
        with Admin(status["meta_address"], timeout=TIMEOUT_S) as admin:
            cluster = judged(admin.status(), observed)
    except ShardKVError:
        return status | {"state": "degraded", "cluster": None, "findings": plain([*observed, metadata_down()])}
    state = status["state"] if cluster["verdict"]["state"] == SERVING else "degraded"
    return status | {"state": state, "cluster": cluster}


def judged(status: Status, observed: Sequence[Finding] = ()) -> dict[str, Any]:
    """Return a status as plain data, with its verdict. `observed`: findings that the metadata process may not have."""
    status = diagnosed(status, round(1000 * time.time()), observed)
    return {**plain(status), "verdict": plain(verdict_of(status.findings))}


def _launcher_findings(status: dict[str, Any]) -> Iterator[Finding]:
    processes = msgspec.convert(status["processes"], list[LaunchedProcess])
    yield from launcher_findings(
        LauncherReport(processes, bool(status["launcher_pid"] or status["launched_elsewhere"]))
    )
    for process in status["processes"]:
        if process["role"] == "web" and process["state"] not in (SERVING, "crash loop", "failed"):
            yield finding("page_down", "web", "The status page does not answer. Run `shardkv cluster restart web`.")


def seen_by_router(address: str) -> dict[str, Any]:
    """Return the cluster as a metadata process sees it, and mark nodes that the router at `address` cannot reach.

    If no metadata process answers, the result is what the router itself knows. `address` may also be that of a metadata
    process. Raises ShardKVError if nothing answers there.
    """
    with Admin(address, timeout=TIMEOUT_S) as admin:
        try:
            status, problem = admin.status(), None
        except RouterUnavailable:
            raise
        except (UnavailableError, DeadlineExceeded, OutcomeUnknown) as error:
            problem = error
    try:
        with Client(with_secret(address), timeout=ROUTER_TIMEOUT_S) as db:
            router_status = db.status()
    except ShardKVError:
        router_status = {}
    if "router" not in router_status:  # it is a metadata process, or the router has just stopped
        if problem is not None:
            raise problem
        return judged(status)
    if problem is None:
        return _with_unreached(status, router_status)
    unseen = "metadata processes, other routers, etcd, jobs and sizes"
    return _with_unreached(_by_router_alone(router_status, problem.message), router_status) | {"unseen": unseen}


def _by_router_alone(router_status: dict[str, Any], problem: str) -> Status:
    """Convert a router's own status to the format of `Admin.status`."""
    owners = [shard["node"] for keyspace in router_status["keyspaces"].values() for shard in keyspace["shards"]]
    # The router does not know their desired state.
    nodes = [Node(each, "serving", "-", shards=owners.count(each)) for each in router_status["nodes"]]  # type: ignore[arg-type]
    return Status(
        router_status["cluster_id"],
        router_status["revision"],
        nodes,
        keyspaces=[],
        jobs=[],
        findings=[metadata_down(on_host=is_host())],
        seen_by=router_status["router"]["name"],
        store_problem=problem,
    )


def _with_unreached(status: Status, router_status: dict[str, Any]) -> dict[str, Any]:
    """Mark nodes that a router cannot reach, although others may reach them. Returns plain data, with the verdict."""
    name = router_status["router"]["name"]
    nodes, observed = [], []
    for node in status.nodes:
        seen = router_status["nodes"].get(node.name, {"up": True})
        if node.state == SERVING and not seen["up"]:
            node = replace(node, state=f"not reached by {name}")
            observed.append(
                finding(
                    "node_unreached",
                    node.name,
                    f"Node {node.name} is not reached by {name}: {seen['problem']} Clients of {name} do not reach its "
                    "shards: see that it runs, and ",
                    Step("connect", [node.name]),
                    ".",
                )
            )
        nodes.append(node)
    return judged(replace(status, nodes=nodes), observed)


def serves(status: dict[str, Any]) -> bool:
    """Whether the verdict is `serving`, and all processes of a launcher serve."""
    cluster = status["cluster"]
    return status.get("state", SERVING) == SERVING and cluster is not None and cluster["verdict"]["state"] == SERVING


def _replicated(cluster: dict[str, Any]) -> list[dict[str, Any]]:
    return [each for each in cluster["keyspaces"] if each["replicas"] > 1 and each["state"] == SERVING]


def cluster_text(status: dict[str, Any], screen: os.terminal_size | None = None) -> str:
    """Format the status. If that of a large cluster would not fit on `screen`, return its summary and problems."""
    text = "\n\n".join(_paragraphs(status, _details(status)))
    cluster = status["cluster"]
    if screen is None or cluster is None or len(cluster["nodes"]) <= LISTED_NODES_MAX:
        return text
    return text if rows_on(screen, text) < screen.lines else fitted(screen, _paragraphs(status, _summary(status)))


def _details(status: dict[str, Any]) -> list[str]:
    cluster = status["cluster"]
    parts = [_processes(status)] if "processes" in status else ["\n".join([_headline(status), *_id_line(cluster)])]
    if cluster is not None:
        shown = {process["name"] for process in status.get("processes", ())}
        parts += _others([process for process in cluster["processes"] if process["name"] not in shown])
        parts += [_nodes(cluster), *_disks(cluster), *_snapshots(cluster), *_watches(cluster), *_replicas(cluster)]
        parts += [*_machines(cluster), *_zones(cluster), *size_tables(cluster["keyspaces"])]
    return parts


def _summary(status: dict[str, Any]) -> list[str]:
    """Return the totals, and only the processes and nodes that need attention."""
    cluster = status["cluster"]
    nodes = [node for node in cluster["nodes"] if node["state"] != "removed" or node.get("replicas")]
    states = ", ".join(f"{count:,} {state}" for state, count in Counter(node["state"] for node in nodes).most_common())
    shards = counted(sum(each["shards"] for each in _in_use(cluster)), "shard")
    totals = (
        f"{counted(len(nodes), 'node')}: {states}. {shards}, {size_text(sum(node['bytes'] or 0 for node in nodes))}."
    )
    parts = [f"{headline(status)}\n{totals} To see all, pass --all."]
    troubled = [node for node in nodes if node["state"] != SERVING or _node(node)[-1] != "-"]
    listed = {node["name"] for node in troubled}
    states_by_name = {each["name"]: each["state"] for each in (*cluster["processes"], *status.get("processes", ()))}
    if others := [each for each in states_by_name.items() if each[1] != SERVING and each[0] not in listed]:
        parts.append(table(("process", "state"), others))
    if troubled:
        rows = [(node["name"], node["host"] or "-", node["state"], _node(node)[-1]) for node in troubled]
        parts.append(table(("node", "host", "state", "problems"), rows))
    return [*parts, *_machines(cluster)[1:], *_zones(cluster)[1:]]


def _paragraphs(status: dict[str, Any], first: list[str]) -> list[str]:
    """Add the work in progress and the findings to the first paragraphs."""
    cluster, parts = status["cluster"], [*first]
    findings = sorted((cluster or status).get("findings", ()), key=lambda each: WORST_FIRST.index(each["severity"]))
    parts += [each["text"] for each in findings if each["severity"] == "note"]
    if cluster is not None:
        parts += [*_jobs(cluster), *_repairs(cluster), *backup_lines(cluster, time.time())]
    if problems := [each["text"] for each in findings if each["severity"] not in ("progress", "note")]:
        parts.append("\n  ".join(["What to do next:", *problems]))
    return [*map(for_sudo, parts)]


def _id_line(status: dict[str, Any]) -> list[str]:
    return [f"  cluster id      {status['cluster_id']}"] if status.get("cluster_id") else []


def headline(status: dict[str, Any]) -> str:
    return _local_headline(status) if "processes" in status else _headline(status)


def _headline(status: dict[str, Any]) -> str:
    """Return the state of the cluster, and which process reported it."""
    cluster = status["cluster"]
    state, reason = cluster["verdict"]["state"], cluster["verdict"]["reason"]
    unseen = f" It does not see {cluster['unseen']}." if "unseen" in cluster else ""
    seen = f"as seen by {cluster['seen_by']}"
    if state in FAILURES:
        return f"The cluster {FAILURES[state]}, {seen}: {reason}.{unseen}"
    return f"The cluster is {state}, {seen}. {reason}".rstrip() + unseen


def _local_headline(status: dict[str, Any]) -> str:
    """Return the state of a cluster on this machine."""
    cluster, state = status["cluster"], status["state"]
    if cluster is None:
        unknown = " Shards may be unavailable: no metadata process answers." if state == "degraded" else ""
        return f"The cluster is {state}.{unknown}"
    verdict = cluster["verdict"]
    if verdict["state"] in FAILURES:
        return f"The cluster {FAILURES[verdict['state']]}: {verdict['reason']}."
    keyspaces = _in_use(cluster)
    kind = keyspaces[0]["partition"] if len(keyspaces) == 1 else counted(len(keyspaces), "keyspace")
    shards = counted(sum(each["shards"] for each in keyspaces), "shard")
    return f"The cluster is {state}: {kind}, {shards}. {verdict['reason']}".rstrip()


def _in_use(cluster: dict[str, Any]) -> list[dict[str, Any]]:
    return [each for each in cluster["keyspaces"] if each["state"] == SERVING]


def _others(processes: list[dict[str, Any]]) -> list[str]:
    """Format the processes that do not belong to the launcher on this machine."""
    rows = [
        (process["name"], process["role"], process["state"], process["address"], process.get("version") or "-")
        for process in processes
    ]
    return [table(("process", "role", "state", "address", "version"), rows)] if rows else []


def _processes(status: dict[str, Any]) -> str:
    launcher = (
        f"process {status['launcher_pid']}, version {status['launcher_version']}" if status["launcher_pid"] else "none"
    )
    if status["launched_elsewhere"]:
        launcher = "in another container, on another machine or as another user"
    elif not status["launcher_pid"] and status["state"] != "stopped":
        launcher = "not running; crashed processes are not restarted until you run `shardkv cluster restart launcher`"
    cluster = status["cluster"] or {"processes": [], "nodes": []}
    versions = {each["name"]: each.get("version") for each in (*cluster["processes"], *cluster["nodes"])}
    rows = [
        (
            process["name"],
            process["state"],
            str(process["pid"] or "-"),
            process["address"] or "-",
            size_text(process["resident_bytes"]),
            str(process["restarts"]),
            versions.get(process["name"]) or "-",
        )
        for process in status["processes"]
    ]
    failing = [p for p in status["processes"] if p["problem"] and p["state"] not in ("serving", "stopped", "ended")]
    lines = [
        _local_headline(status),
        f"  address         {status['address']}",
        f"  data directory  {status['data_dir']}",
        f"  launcher        {launcher}",
        *_id_line(status),
        "",
        table(("process", "state", "pid", "own address", "memory", "restarts", "version"), rows),
        *(f"{process['name']}: {process['problem']} (log: {process['log']})" for process in failing),
    ]
    return "\n".join(lines)


def _nodes(cluster: dict[str, Any]) -> str:
    header = ("node", "host", "state", "desired", "shards", "size", "ops/s", "p50", "p99", "version", "problems")
    rows = [_node(node) for node in cluster["nodes"] if node["state"] != "removed" or node.get("replicas")]
    columns = len(header) - all(row[-1] == "-" for row in rows)  # omit the last column if there are no problems
    return table(header[:columns], [row[:columns] for row in rows])


def _node(node: dict[str, Any]) -> tuple[str, ...]:
    problems = [f"{len(node[name])} {name}" for name in ("fenced", "missing", "kept") if node[name]]
    if node.get("locks_in_doubt"):
        problems.append(f"{counted(node['locks_in_doubt'], 'lock')} in doubt")
    if node["slow"]:
        problems.insert(0, "slow")
    if node.get("disk_problem"):
        problems.insert(0, "disk")
    latency = node["latency"] or {}
    return (
        node["name"],
        node["host"] or "-",
        node["state"],
        node["wish"],
        str(node["shards"]),
        size_text(node["bytes"]),
        "-" if node["ops_s"] is None else f"{node['ops_s']:,.0f}",
        duration_text(latency.get("p50_s")),
        duration_text(latency.get("p99_s")),
        node.get("version") or "-",
        ", ".join(problems) or "-",
    )


def _disks(cluster: dict[str, Any]) -> list[str]:
    rows = []
    for node in cluster["nodes"]:
        if node.get("disk_data_bytes") is not None:
            parts = [node[f"disk_{kind}_bytes"] for kind in ("data", "log", "history")]
            sizes = (
                sum(parts) + (node.get("disk_snapshot_bytes") or 0),
                *parts,
                node["free_bytes"],
                node["disk_size_bytes"],
            )
            rows.append((node["name"], *map(size_text, sizes)))
    return [table(("node", "disk used", "data", "logs", "history", "free", "of"), rows)] if rows else []


def _snapshots(cluster: dict[str, Any]) -> list[str]:
    rows = [
        (
            one["id"],
            one["keyspace"],
            time_text(one["age_s"]),
            size_text(one["kept_bytes"]),
            time_text(one["ends_in_s"]),
            f"{one['client']} ({one['client_id']})" if one["client"] else "-",
        )
        for one in cluster.get("snapshots", ())
    ]
    return [table(("snapshot", "keyspace", "age", "disk kept", "ends if unread for", "client"), rows)] if rows else []


def _watches(cluster: dict[str, Any]) -> list[str]:
    nodes = [node for node in cluster["nodes"] if node.get("watches") or node.get("history_bytes")]
    rows = [(node["name"], f"{node['watches']:,}", size_text(node["history_bytes"])) for node in nodes]
    return [table(("node", "watches", "history"), rows)] if rows else []


def _replicas(cluster: dict[str, Any]) -> list[str]:
    """Format the replicas by node and by keyspace, if any keyspace has some."""
    if not _replicated(cluster):
        return []
    nodes = [
        tuple(str(node[name]) for name in ("name", "replicas", "shards", "takeovers", "isr_changes"))
        for node in cluster["nodes"]
        if node["wish"] != "removed"
    ]
    keyspaces = [
        (
            each["name"],
            str(each["replicas"]),
            f"{each['fully_replicated']} of {each['shards']}" if each["replicas"] > 1 else "no: one copy",
            counted(each["sharing_hosts"], "shard") if each["sharing_hosts"] else "-",
            "; ".join(map(_behind, each["behind"])) or "-",
        )
        for each in cluster["keyspaces"]
    ]
    return [
        table(("node", "replicas", "primary of", "takeovers", "in-sync changes"), nodes),
        table(("keyspace", "replicas", "fully replicated", "sharing a host", "behind"), keyspaces),
        LEASES[cluster.get("reads_depend_on_clocks")] + GATHERING[cluster.get("primaries_gathered")],
    ]


def _machines(cluster: dict[str, Any]) -> list[str]:
    survival = cluster.get("machine_survival")
    if survival is None:
        return []
    rows = [
        (each["name"], each["loss"], str(len(each["nodes"])), ", ".join(each["processes"]) or "-")
        for each in survival["machines"]
    ]
    return [table(("machine", "its loss is", "nodes", "other processes"), rows), machine_verdict(survival)]


def machine_verdict(survival: dict[str, Any]) -> str:
    """Format `Status.machine_survival` as a sentence, with its reasons."""
    headline = VERDICTS[survival["loss"]].format("machine")
    if survival["safe"] and survival["one_copy"]:
        headline = "Only keyspaces with replicas survive the loss of any one machine:"
    reasons = [each["advice"]["text"] for each in survival["machines"] if each["advice"]]
    reasons.append(one_copy_text(survival["one_copy"]))
    return "\n  ".join([headline, *filter(None, dict.fromkeys(reasons))])


def _zones(cluster: dict[str, Any]) -> list[str]:
    survival = cluster.get("zone_survival")
    if survival is None:
        return []
    rows = [
        (zone["name"], zone["loss"], ", ".join(zone["nodes"]) or "-", ", ".join(zone["processes"]) or "-")
        for zone in survival["zones"]
    ]
    lines = [VERDICTS[survival["loss"]].format("zone"), *(f"  {reason['text']}" for reason in survival["reasons"])]
    return [table(("zone", "its loss is", "nodes", "other processes"), rows), "\n".join(lines)]


def _behind(behind: dict[str, Any]) -> str:
    batches = f", {behind['batches']:,} {'batch' if behind['batches'] == 1 else 'batches'}" if behind["batches"] else ""
    seconds = f", {time_text(behind['seconds'])}" if behind["seconds"] else ""
    return f"{behind['node']}: {counted(behind['shards'], 'shard')}{batches}{seconds}"


def _jobs(cluster: dict[str, Any]) -> list[str]:
    rows = [
        (
            str(job["id"]),
            next((name for name in ("drop", "partition") if name in job["asked"]), job["kind"]),
            job["state"],
            f"{len(job['done']) + len(job['skipped'])}/{total}" if (total := job["shards_total"]) else "-",
            *_progress(job),
        )
        for job in cluster["jobs"]
    ]
    reasons = [
        f"  Job {job['id']}: {text}"
        for job in cluster["jobs"]
        for text in (job.get("reason"), "" if job.get("steps") else job.get("problem"))  # one with steps is a finding
        if text
    ]
    header = ("job", "kind", "state", "shards", "moved", "rate", "left", "time left")
    return ["\n".join([table(header, rows), *reasons])] if rows else []


def _repairs(cluster: dict[str, Any]) -> list[str]:
    rows = [
        (repair["node"], f"{repair['shards_done']}/{repair['shards']}", *_progress(repair))
        for repair in cluster.get("repairs", ())
    ]
    return [table(("repair of", "shards", "fetched", "rate", "left", "time left"), rows)] if rows else []


def _progress(work: dict[str, Any]) -> tuple[str, ...]:
    """Format the bytes done, the rate, the bytes left and the time left of a job or a repair."""
    done, total = work["bytes_done"], work["bytes_total"]
    rate = f"{size_text(work['bytes_s'])}/s"
    return f"{size_text(done)} of {size_text(total)}", rate, size_text(total - done), time_text(work["eta_s"])
