"""`Finding`, and what each code means for the verdict and for `cluster wait`. Pure.

Invariant: only the table `CODES` assigns a severity, and decides what a wait blocks on. Codes are public, so none is
renamed. docs/monitoring.md lists them.
"""

from collections.abc import Iterable, Iterator
from typing import Literal, NamedTuple, get_args

import msgspec

from shardkv.public import public
from shardkv.topology.remedies import Advice, Part, Step, advice

Severity = Literal["outage", "refusing writes", "degraded", "warning", "progress", "note"]
WORST_FIRST: tuple[Severity, ...] = get_args(Severity)


@public("shardkv.admin")
class Finding(msgspec.Struct, frozen=True, omit_defaults=True):
    """One result of the diagnosis of a cluster: a problem, work in progress, or a note."""

    code: str
    """What was found, such as node_down or keyspace_full. Later releases may add codes."""
    severity: Severity
    """outage, refusing writes, degraded: the worst of these is the verdict. warning: the cluster serves, but needs
    attention. progress: it ends by itself. note: it may be intended."""
    subject: str
    """The name of the process, machine or keyspace that it concerns, or the id of the job; empty for the cluster."""
    text: str
    """The cause and its remedies, as sentences for the operator."""
    steps: list[Step] = []
    """The steps in the text. They are alternatives: take the first that is possible, then check again."""

    @property
    def is_problem(self) -> bool:
        """Whether it is a warning or worse."""
        return self.severity not in ("progress", "note")


class FindingKind(NamedTuple):
    severity: Severity
    blocks_wait: bool = False
    is_advice: bool = True
    """Whether `Status.advice` or `Status.notes` repeats it. The others have fields of their own in the status."""


CODES = {
    "unreachable": FindingKind("outage", blocks_wait=True),
    "shards_unavailable": FindingKind("outage", blocks_wait=True, is_advice=False),
    "no_router": FindingKind("outage", blocks_wait=True, is_advice=False),
    # A read-only cluster is meant to refuse writes, so it is ready.
    "superseded": FindingKind("refusing writes"),
    "writes_stopped": FindingKind("refusing writes"),
    "frozen": FindingKind("refusing writes"),
    "keyspace_full": FindingKind("refusing writes", blocks_wait=True),
    "metadata_down": FindingKind("degraded", blocks_wait=True),
    "store_unreachable": FindingKind("degraded", blocks_wait=True),
    "store_alarm": FindingKind("degraded", blocks_wait=True),
    "store_outdated": FindingKind("degraded", blocks_wait=True),
    "launcher_down": FindingKind("degraded", blocks_wait=True),
    "crash_loop": FindingKind("degraded", blocks_wait=True),
    "start_failed": FindingKind("degraded", blocks_wait=True),
    "process_down": FindingKind("degraded", blocks_wait=True),
    "machine_down": FindingKind("degraded", blocks_wait=True),
    "node_down": FindingKind("degraded", blocks_wait=True),
    "node_unreached": FindingKind("degraded", blocks_wait=True),
    "no_answer": FindingKind("degraded", blocks_wait=True, is_advice=False),
    "start_held_back": FindingKind("degraded", blocks_wait=True),
    "data_missing": FindingKind("degraded", blocks_wait=True),
    "shards_in_doubt": FindingKind("degraded", blocks_wait=True),
    "too_few_replicas": FindingKind("degraded", blocks_wait=True),
    "copies_missing": FindingKind("degraded", blocks_wait=True, is_advice=False),
    "removal_failed": FindingKind("degraded", blocks_wait=True),
    "disk_full": FindingKind("degraded", blocks_wait=True),
    # These must not hold up the backup or the restart that saves the data.
    "disk_slow": FindingKind("degraded"),
    "data_damaged": FindingKind("degraded"),
    "page_down": FindingKind("degraded"),
    "removal_paused": FindingKind("warning", blocks_wait=True),
    "node_not_joined": FindingKind("warning", blocks_wait=True),
    "too_few_nodes": FindingKind("warning", blocks_wait=True),
    **dict.fromkeys(
        (
            *("metadata_overloaded", "clocks_differ", "link_broken", "copy_in_doubt", "no_room", "replicas_misplaced"),
            *("machine_names", "restore_unfinished", "data_kept", "data_lost", "repair_blocked", "job_paused"),
            *("job_waiting", "disk_nearly_full", "keyspace_nearly_full", "upgrade_unfinished", "balance"),
            *("certificate_not_loaded", "certificate_expiring", "secret_changing", "scripts_refused", "overloaded"),
            *("short_of_memory", "standby_behind", "standby_paused", "standby_at_risk", "two_writable_sites"),
            *("source_not_told", "advice"),
        ),
        FindingKind("warning"),
    ),
    **dict.fromkeys(
        ("node_slow", "locks_in_doubt", "backup_damaged", "follow_stalled", "follow_stopped", "follow_unprotected"),
        FindingKind("warning", is_advice=False),
    ),
    **dict.fromkeys(
        ("node_starting", "placing", "job_running", "repairing", "keyspace_changing", "keyspace_counting"),
        FindingKind("progress", blocks_wait=True, is_advice=False),
    ),
    "balancing": FindingKind("progress", is_advice=False),  # in a growing cluster, that never ends
    "data_leaving": FindingKind("progress", is_advice=False),
    "note": FindingKind("note"),
    "one_copy": FindingKind("note"),
    "no_replicas": FindingKind("note", is_advice=False),
    "no_backup": FindingKind("note", is_advice=False),
}
ABOUT_ROOM = ("keyspace_full", "keyspace_counting", "disk_full")
"""The codes that `cluster wait --ignore-full` skips."""


def finding(code: str, subject: str, *parts: Part) -> Finding:
    """Create a finding with the severity of its code. `parts`: as for `advice`."""
    joined = advice(*parts)
    return Finding(code, CODES[code].severity, subject, joined.text, joined.steps)


def coded(code: str, results: Iterable[Advice | str]) -> Iterator[Finding]:
    """Give a code to each result of a check. The subject is that of its first step."""
    for result in results:
        steps = advice(result).steps
        yield finding(code, (steps[0].keyspace or ", ".join(steps[0].names)) if steps else "", result)


def kind_of(found: Finding) -> FindingKind:
    """Return the entry of `CODES`. The code of a later release is judged by its severity."""
    return CODES.get(found.code) or FindingKind(found.severity, found.severity in ("outage", "degraded", "progress"))


def worst_first(findings: Iterable[Finding]) -> list[Finding]:
    """Sort by severity. Findings of one severity keep the order in which their steps should be tried."""
    return sorted(findings, key=lambda found: WORST_FIRST.index(found.severity))
