"""The verdict on a cluster: the worst severity among its findings, with the reason in a few words. Pure.

Invariant: the verdict is about what the cluster does now. What only needs attention soon, such as a slow node or a
certificate that expires, is a warning.
"""

from collections.abc import Sequence
from typing import Literal

import msgspec

from shardkv.control.status.findings import Finding

VerdictState = Literal["serving", "degraded", "refusing writes", "outage"]

_REFUSALS = {
    "superseded": "its standby was promoted",
    "writes_stopped": "an operator has stopped them",
    "frozen": "it is frozen for a standby",
}
_FAULTS = {
    "launcher_down": "The launcher is not running, so nothing is restarted.",
    "crash_loop": "{} keeps crashing.",
    "page_down": "The status page does not answer.",
    "node_unreached": "A router does not reach all nodes.",
    "disk_full": "A disk is full or slow.",
    "disk_slow": "A disk is full or slow.",
    "data_damaged": "A node has damaged data.",
    "removal_failed": "The removal of {} has failed.",
}
"""The faults that the table of the processes does not show."""


class Verdict(msgspec.Struct, frozen=True):
    """`reason`: a clause for an outage or refused writes; otherwise sentences, as far as anything is known."""

    state: VerdictState
    reason: str = ""


def verdict_of(findings: Sequence[Finding]) -> Verdict:
    if outages := [each for each in findings if each.severity == "outage"]:
        return Verdict("outage", _first_clause(outages[0]))
    if refusals := [each for each in findings if each.severity == "refusing writes"]:
        return Verdict("refusing writes", _refusal(refusals))
    if faults := [each for each in findings if each.severity == "degraded"]:
        return Verdict("degraded", _fault(faults))
    return Verdict("serving")


def _first_clause(found: Finding) -> str:
    sentence = found.text.partition(". ")[0].removesuffix(".")
    return sentence[:1].lower() + sentence[1:]


def _refusal(refusals: list[Finding]) -> str:
    for each in refusals:
        if each.code != "keyspace_full":
            return _REFUSALS.get(each.code) or _first_clause(each)
    return f"{len(refusals):,} keyspaces are full" if len(refusals) > 1 else f"keyspace {refusals[0].subject} is full"


def _fault(faults: list[Finding]) -> str:
    if named := [_FAULTS[each.code].format(each.subject) for each in faults if each.code in _FAULTS]:
        return " ".join(dict.fromkeys(named))
    texts = {each.code: each.text for each in faults}
    if "metadata_down" in texts or "store_unreachable" in texts:
        return ""
    return texts.get("copies_missing", "All shards are available.")
