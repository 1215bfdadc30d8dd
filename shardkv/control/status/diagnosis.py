"""Completes the findings of a status with those that its other fields show. Pure.

The metadata process runs `diagnosed` last, and each reader of a status runs it again, with what only that reader can
see. So the checks in this file also judge the status of a metadata process of the last release, which has no findings.

Invariants: `advice`, `remedies` and `notes` are derived from the findings. `diagnosed` adds nothing twice.
"""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from shardkv.base.rates import progress_text
from shardkv.base.units import counted, time_text
from shardkv.control.status.backup_findings import backup_findings
from shardkv.control.status.findings import Finding, coded, finding, kind_of
from shardkv.control.status.keyspace_sizes import size_findings
from shardkv.control.status.launcher_status import launcher_down
from shardkv.control.status.status import Job, Keyspace, Node, Status
from shardkv.topology.remedies import Advice, Step

WITHOUT_METADATA = "No node can start, no shard can move or fail over, and a shard that needs an absent node is down."
SHARD_COUNTS = ("shards_unavailable", "copies_missing")
_EXPLAIN_SILENCE = (
    *("node_down", "machine_down", "process_down", "crash_loop", "start_failed", "start_held_back"),
    *("store_unreachable", "node_unreached", "node_not_joined", "node_starting"),
)


def with_findings(status: Status, findings: Iterable[Finding]) -> Status:
    """Return a status with exactly these findings, and the fields that repeat them."""
    findings = [*findings]
    repeated = [each for each in findings if kind_of(each).is_advice]
    remedies = [Advice(each.text, each.steps) for each in repeated if each.is_problem]
    notes = [each.text for each in repeated if each.severity == "note"]
    return replace(status, findings=findings, remedies=remedies, advice=[each.text for each in remedies], notes=notes)


def diagnosed(status: Status, now_ms: int, observed: Iterable[Finding] = ()) -> Status:
    """Complete the findings of a status. `observed`: those that the metadata process may not see."""
    findings = _joined(status.findings, [*observed, *_field_findings(status, now_ms)])
    texts = {each.text for each in findings}
    findings += coded("advice", (each for each in status.remedies if each.text not in texts))
    findings += coded("note", (text for text in status.notes if text not in texts))
    return with_findings(status, _joined(findings, _silent_processes(status, findings)))


def _joined(known: list[Finding], more: Iterable[Finding]) -> list[Finding]:
    findings, keys = [*known], {(each.code, each.subject) for each in known}
    for each in more:
        if (each.code, each.subject) not in keys:
            keys.add((each.code, each.subject))
            findings.append(each)
    return findings


def metadata_down(*, on_host: bool = False) -> Finding:
    """Return the finding of a reader that gets no status. `on_host`: it runs on a machine of `host up`."""
    how = ". After `cluster up`, run `shardkv cluster restart meta`. With etcd, they wait until it serves."
    etcd = " Run `systemctl start shardkv-etcd` on each peer; `shardkv host check` names obstacles."
    return finding(
        "metadata_down",
        "",
        (f"No metadata process answers. {WITHOUT_METADATA} ", Step("start"), " or restart the metadata processes", how),
        (etcd, " If most members have lost their data, ", Step("rebuild_hosts"), ".") if on_host else (),
    )


def removal_failed(node: str, removal: Step) -> Finding:
    problem = f"The removal of node {node} has failed, and it takes no new shards. To finish it, "
    return finding("removal_failed", node, problem, removal, ".")


def job_paused(job: Job) -> Finding:
    code = "removal_paused" if job.kind == "remove" else "job_paused"
    return finding(code, str(job.id), f"Job {job.id} is paused. To resume it, ", Step("resume_job", job=job.id), ".")


def refusal_code(role: str, peer: str) -> str:
    """Return the code for a cluster that is frozen or superseded."""
    return "writes_stopped" if role == "superseded" and not peer else role


def _field_findings(status: Status, now_ms: int) -> Iterator[Finding]:
    yield from _shard_findings([each for each in status.keyspaces if each.state == "serving"])
    if status.processes and not any(each.role == "router" and each.state == "serving" for each in status.processes):
        yield finding("no_router", "", "No router serves, so new clients cannot connect.")
    if (site := status.site) is not None and site.role in ("frozen", "superseded"):
        yield finding(refusal_code(site.role, site.peer), "", f"This cluster is {site.role}, and refuses writes.")
    if status.store_problem and status.processes:  # otherwise no metadata process has answered
        yield finding("store_unreachable", "", status.store_problem)
    for alarm in sorted({each.alarm for each in status.processes if each.alarm}):
        yield finding("store_alarm", "", alarm)
    if status.lacks_launcher:
        yield launcher_down()
    for node in status.nodes:
        yield from _node_findings(node, status.jobs)
    yield from size_findings(status.keyspaces, is_writable=status.site is None or status.site.role == "writable")
    yield from _progress_findings(status)
    yield from backup_findings(status, now_ms)


def _shard_findings(keyspaces: list[Keyspace]) -> Iterator[Finding]:
    short = sum(each.shards - (each.fully_replicated or 0) for each in keyspaces if each.replicas > 1)
    if count := sum(each.unavailable or 0 for each in keyspaces):
        total = counted(sum(each.shards for each in keyspaces), "shard")
        yield finding("shards_unavailable", "", f"{count:,} of {total} {'is' if count == 1 else 'are'} unavailable.")
    elif short:
        lacking = f"{short:,} {'lacks' if short == 1 else 'lack'} a spare copy"
        yield finding("copies_missing", "", f"All shards are available, but {lacking}.")


def _node_findings(node: Node, jobs: list[Job]) -> Iterator[Finding]:
    name = node.name
    if node.wish == "draining" and not any(job.kind == "remove" and job.asked.get("node") == name for job in jobs):
        yield removal_failed(name, Step("remove_node", [name]))
    if node.outdated:
        yield finding("store_outdated", "", f"The metadata store is outdated, says {name}. {node.outdated}")
    if node.missing:
        yield finding("data_missing", name, f"Node {name} has no data for {counted(len(node.missing), 'shard')}.")
    if node.damaged:
        yield finding("data_damaged", name, f"Node {name} has damaged data.")
    if node.locks_in_doubt:
        yield finding(
            "locks_in_doubt",
            name,
            f"Node {name} has held {counted(node.locks_in_doubt, 'lock')} of transactions for up to "
            f"{time_text(node.in_doubt_s)}. The locked keys are unavailable until each commit is decided, which needs "
            "its other shards: start missing nodes, and check the network and disks of the others.",
        )
    if node.slow:
        text = f"Node {name} is slow. {node.slow} `shardkv cluster slow` shows where the time goes."
        yield finding("node_slow", name, text)


def _silent_processes(status: Status, findings: list[Finding]) -> Iterator[Finding]:
    """Name the processes and disks that no finding explains, so that the verdict never depends on advice."""
    explanations = [each for each in findings if each.code in _EXPLAIN_SILENCE]
    named = {each.subject for each in explanations}
    named.update(name for each in explanations for step in each.steps for name in step.names)
    with_bad_disk = {each.subject for each in findings if each.code in ("disk_full", "disk_slow")}
    for node in status.nodes:
        if node.state not in ("serving", "removed") and node.name not in named:
            code = "node_not_joined" if node.state == "not joined" else "no_answer"
            yield finding(code, node.name, f"Node {node.name} is {node.state}.")
        if node.disk_problem and node.name not in with_bad_disk:
            yield finding("disk_slow", node.name, f"The disk of {node.name} is full or slow. {node.disk_problem}")
    for process in status.processes:
        if process.state != "serving" and process.name not in named:
            yield finding("no_answer", process.name, f"{process.name} does not serve: {process.state}.")


def _progress_findings(status: Status) -> Iterator[Finding]:
    if status.placing:
        yield finding("placing", "", "The first keyspace is not placed yet.")
    for job in status.jobs:
        if job.state == "paused":
            yield job_paused(job)
        else:
            code = "balancing" if job.kind == "rebalance" and "by" in job.asked else "job_running"
            yield finding(code, str(job.id), f"Job {job.id} ({job.title}) is {job.state}. {job.problem}".rstrip())
    for repair in status.repairs:
        progress = progress_text(repair.bytes_done, repair.bytes_total, repair.bytes_s)
        text = f"Node {repair.node} fetches {counted(repair.shards, 'shard')}: {progress}."
        yield finding("repairing", repair.node, text)
    for each in status.keyspaces:
        if each.state != "serving":
            yield finding("keyspace_changing", each.name, f"Keyspace {each.name} is {each.state}.")
        elif each.fully_replicated not in (None, each.shards):  # as when a shard with one copy changes hands
            text = f"Keyspace {each.name} has {each.fully_replicated} of {each.shards} shards fully replicated."
            yield finding("keyspace_changing", each.name, text)
