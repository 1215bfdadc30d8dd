"""The resource limits of a launcher, which the processes that it starts inherit."""

import math
import sys
from collections.abc import Mapping
lazy import resource

RESOURCES = {
    "RLIMIT_NOFILE": "open files",
    "RLIMIT_NPROC": "processes",
    "RLIMIT_AS": "virtual memory",
    "RLIMIT_DATA": "data memory",
    "RLIMIT_FSIZE": "file size",
    "RLIMIT_CORE": "core file size",
    "RLIMIT_CPU": "CPU time",
}

ResourceLimits = dict[str, tuple[int, int]]
"""The soft and the hard limit, by the name of the resource."""


def limits_of(pid: int | None = None) -> ResourceLimits:
    """Return the limits of a process; by default of this one. Empty if those of another one cannot be read."""
    if pid is None:
        return {name: resource.getrlimit(getattr(resource, name)) for name in RESOURCES}
    try:
        if sys.platform == "linux":
            return {name: resource.prlimit(pid, getattr(resource, name)) for name in RESOURCES}
    except OSError:
        pass
    return {}


def restore_limits(limits: Mapping[str, tuple[int, int]], *, may_lower: bool) -> list[str]:
    """Give this process these limits. Returns a warning for each that it may not raise."""

    def size(limit: int) -> float:
        return math.inf if limit == resource.RLIM_INFINITY else limit

    warnings = []
    for name, own in limits_of().items():
        soft, hard = limits.get(name, own)
        if not may_lower:
            soft, hard = max(soft, own[0], key=size), max(hard, own[1], key=size)
        try:
            resource.setrlimit(getattr(resource, name), (soft, hard))
        except OSError, ValueError:
            if size(soft) > size(own[1]):
                warnings.append(
                    f"The limit on {RESOURCES[name]} was {size(soft):.0f}, but this shell allows only {own[1]}. "
                    "Processes get the lower limit when they restart. To raise it again, run `shardkv cluster down`, "
                    "and start the cluster where it was started before."
                )
            resource.setrlimit(getattr(resource, name), (min(soft, own[1], key=size), own[1]))
    return warnings
