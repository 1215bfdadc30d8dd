"""Finds the control groups of a process, and its CPU quota. See cgroups(7) and proc(5) for the files."""

import os
import re
from collections.abc import Iterator
from math import inf
from pathlib import Path, PurePosixPath

_QUOTA_FILES = {"cgroup": ("cpu.cfs_quota_us", "cpu.cfs_period_us"), "cgroup2": ("cpu.max",)}
"""By type of file system. Together they hold the quota and its period."""


def cpu_quota(process: Path = Path("/proc/self")) -> float:
    """Return the cores that the control group of a process, and the visible ones above it, allow; inf: no limit."""
    kind, own = group_of(process, "cpu")
    cores = inf
    for root, mount_point in mounts(process, kind):
        for group in (each for each in (own, *own.parents) if each.is_relative_to(root)):
            directory = mount_point / group.relative_to(root)
            words = [word for name in _QUOTA_FILES[kind] for word in read_text(directory / name).split()]
            if len(words) == 2 and all(map(str.isdecimal, words)):  # "max" and -1 mean no limit
                cores = min(cores, int(words[0]) / int(words[1]))
    return cores


def group_of(process: Path, resource: str) -> tuple[str, PurePosixPath]:
    """Return the type of file system and the control group that limit the `memory` or `cpu` of a process."""
    unified = ""
    for line in read_text(process / "cgroup").splitlines():
        controllers, _, group = line.partition(":")[2].partition(":")
        if resource in controllers.split(","):
            return "cgroup", PurePosixPath(group)
        if not controllers:
            unified = group
    return "cgroup2", PurePosixPath(unified)


def mounts(process: Path, kind: str) -> Iterator[tuple[str, Path]]:
    """Yield the mounts of this type: the group at the top of each, and its directory. A container sees only a part."""
    for line in read_text(process / "mountinfo").splitlines():
        mount, _, source = line.partition(" - ")
        if source.startswith(f"{kind} "):
            root, mount_point = map(_unescape, mount.split(" ")[3:5])
            yield root, Path(mount_point)


def _unescape(field: str) -> str:
    return re.sub(r"\\([0-7]{3})", lambda found: chr(int(found[1], 8)), field)


def read_text(path: Path) -> str:
    """Return the text of a file; empty if the system lacks or hides it, or its process has exited."""
    try:
        return os.fsdecode(path.read_bytes())
    except OSError:
        return ""
