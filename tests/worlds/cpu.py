"""Idle priority, and the CPU time of a process with its descendants."""

import os
import time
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
    while True:
        try:
            Path("/proc/self/autogroup").write_text(str(NICEST))
        except BlockingIOError:  # it allows users other than root ten such changes a second
            time.sleep(0.1)
            continue
        except OSError:
            pass
        return


def family_cpu_s(pid: int) -> float:
    """Return the CPU time of a process and its descendants, including those that have ended. Orphans are missing."""
    process = psutil.Process(pid)
    total_s = 0.0
    for member in process, *process.children(recursive=True):
        with suppress(psutil.Error):
            times = member.cpu_times()
            total_s += times.user + times.system + times.children_user + times.children_system
    return total_s


def family_wants_cpu(pid: int) -> bool:
    """Return whether a process or a descendant runs, or waits for a core. The calling process does not count."""
    with suppress(psutil.NoSuchProcess):  # one that has just ended was running
        process = psutil.Process(pid)
        others = [member for member in (process, *process.children(recursive=True)) if member.pid != os.getpid()]
        return any(member.status() == psutil.STATUS_RUNNING for member in others)
    return True
