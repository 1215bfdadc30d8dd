"""The memory of a tree of processes."""

import psutil


def pss_bytes(launcher: psutil.Process) -> int:
    """Proportional set size of a process and everything below it."""
    total = 0
    for process in [launcher, *launcher.children(recursive=True)]:
        try:
            total += process.memory_full_info().pss
        except psutil.NoSuchProcess:
            continue
    return total
