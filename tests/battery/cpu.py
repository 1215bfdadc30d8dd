"""Idle priority, and the CPU time of a process with its descendants."""

import os
from contextlib import suppress
from pathlib import Path

import psutil

NICEST = 19


def become_idle() -> None:
    """Give this process and its descendants only the CPU time that others leave. Requires: it leads a new session."""
    os.nice(NICEST)
    with suppress(AttributeError, OSError):
        os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
    # Linux may share the cores among sessions first, and then the settings above count only within the session.
    with suppress(OSError):
        Path("/proc/self/autogroup").write_text(str(NICEST))


def family_cpu_s(pid: int) -> float:
    """Return the CPU time of a process and its descendants, including those that have ended. Orphans are missing."""
    process = psutil.Process(pid)
    total_s = 0.0
    for member in process, *process.children(recursive=True):
        with suppress(psutil.Error):
            times = member.cpu_times()
            total_s += times.user + times.system + times.children_user + times.children_system
    return total_s
