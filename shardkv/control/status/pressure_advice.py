"""Says which processes are overloaded or short of memory, and what would help."""

from collections.abc import Iterator

from shardkv.base.units import counted
from shardkv.control.status.findings import Finding, finding
from shardkv.metrics import DISK_STAGE, MEMORY_STAGE, Pressure

_MORE_CAPACITY = {
    "node": "Send less, give it more CPU time, or add nodes. If it is the only one, look for hot keys.",
    "router": "Send less, give it more CPU time, or add routers.",
}
_REMEDIES = {
    DISK_STAGE: "Give it more memory or a faster disk, or add nodes.",
    MEMORY_STAGE: "Send fewer large calls at once.",  # if more memory would help, `memory_problem` says so
}


def pressure_findings(role: str, name: str, pressure: Pressure | None) -> Iterator[Finding]:
    if pressure is None:
        return
    process = f"{role.capitalize()} {name}"
    if pressure.refused:
        stage = max(pressure.refused, key=pressure.refused.__getitem__)
        requests = counted(sum(pressure.refused.values()), "request")
        remedy = _REMEDIES.get(stage) or _MORE_CAPACITY.get(role, "")
        kind = "large ones" if stage == MEMORY_STAGE else stage
        text = f"{process} is overloaded. It has just refused {requests}, mostly {kind}. {remedy}"
        yield finding("overloaded", name, text)
    if pressure.memory_problem:
        yield finding("short_of_memory", name, f"{process} is short of memory. {pressure.memory_problem}")
