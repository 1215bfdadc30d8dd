"""Whether a cluster serves. `cluster status`, the status page and the metric `verdict` all take it from here. Pure.

Invariant: the verdict is about what the cluster does now. What only needs attention soon, such as a slow node or a
certificate that expires, is advice.
"""

from collections.abc import Iterator, Sequence
from typing import Literal

import msgspec

from shardkv.base.units import counted
from shardkv.control.status.status import Keyspace, Status

VerdictState = Literal["serving", "degraded", "refusing writes", "outage"]

NO_LAUNCHER = "The launcher is not running, so nothing is restarted."


class Verdict(msgspec.Struct, frozen=True):
    """`reason`: a clause for an outage or refused writes; otherwise sentences, as far as anything is known."""

    state: VerdictState
    reason: str = ""


def verdict_of(status: Status, problems: Sequence[str] = ()) -> Verdict:
    """Judge a status. `problems`: sentences on faults that only the caller can see."""
    keyspaces = [each for each in status.keyspaces if each.state == "serving"]
    if count := sum(each.unavailable or 0 for each in keyspaces):
        total = counted(sum(each.shards for each in keyspaces), "shard")
        return Verdict("outage", f"{count:,} of {total} {'is' if count == 1 else 'are'} unavailable")
    is_current = not status.store_problem
    roles = {each.role for each in status.processes if each.state == "serving"}
    if status.processes and "router" not in roles:
        return Verdict("outage", "no router serves, so new clients cannot connect")
    if refusal := _refusal(status, keyspaces):
        return Verdict("refusing writes", refusal)
    faults = [*dict.fromkeys([*problems, *_faults(status)])]
    short = sum(each.shards - (each.fully_replicated or 0) for each in keyspaces if each.replicas > 1)
    if is_current and "meta" in roles and not (faults or short or _lacks_process(status)):
        return Verdict("serving")
    if faults or not is_current or any(each.unavailable is None for each in keyspaces):
        return Verdict("degraded", " ".join(faults))
    lacking = f", but {short:,} {'lacks' if short == 1 else 'lack'} a spare copy" if short else ""
    return Verdict("degraded", f"All shards are available{lacking}.")


def _refusal(status: Status, keyspaces: list[Keyspace]) -> str:
    """Say why writes are refused. A standby is meant to refuse them, and a full cache evicts instead."""
    site = status.site
    if site is not None and site.role == "superseded":
        return "its standby was promoted" if site.peer else "an operator has stopped them"
    if site is not None and site.role == "frozen":
        return "it is frozen for a standby"
    full = [each.name for each in keyspaces if each.is_full]
    if len(full) > 1:
        return f"{len(full):,} keyspaces are full"
    return f"keyspace {full[0]} is full" if full else ""


def _faults(status: Status) -> Iterator[str]:
    if status.lacks_launcher:
        yield NO_LAUNCHER
    if any(node.disk_problem for node in status.nodes):
        yield "A disk is full or slow."
    if any(node.damaged for node in status.nodes):
        yield "A node has damaged data."


def _lacks_process(status: Status) -> bool:
    """An added node counts only once it has been started."""
    nodes = [node for node in status.nodes if node.state not in ("removed", "not joined")]
    return any(each.state != "serving" or each.alarm for each in status.processes) or any(
        node.state != "serving" or node.missing or node.outdated for node in nodes
    )
