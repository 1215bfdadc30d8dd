"""A node's share of the memory of its machine and of its control groups.

Each of these limits is divided equally among the nodes that it applies to, and the smallest share counts. Nodes are
found by their command lines, so it does not matter who has started them, or to which cluster they belong.

On systems without /proc, only the memory of the machine is known. See cgroups(7) and proc(5) for the files.
"""

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath

from shardkv.base.control_groups import group_of, mounts, read_text
from shardkv.errors import ConfigError

REQUEST_VARIABLE = "SHARDKV_NODE_MEMORY_BYTES"
"""The Helm chart passes the memory request in it. Unlike a limit, a request does not show in the control group."""
_NODE_COMMAND = re.compile(r"(?:^|[\0/])(?:shardkv_node|shardkv\0node)\0run\0")
_LIMIT_FILES = {"cgroup": ("memory.limit_in_bytes",), "cgroup2": ("memory.max", "memory.high")}
"""By type of file system. Above `memory.high` a process is not killed, but slowed down to a crawl."""


def node_memory_bytes(known_nodes: int = 1, proc: Path = Path("/proc")) -> int:
    """Return the share of this process, which is a node. It reads a file for each process, so call it in a thread.

    `known_nodes`: at least this many run on the machine, including those that a container hides.
    """
    others = _other_nodes(proc)
    machine_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    shares = [machine_bytes // max(known_nodes, 1 + len(others))]
    if total := re.search(r"(?m)^MemTotal:\s*(\d+) kB", read_text(proc / "meminfo")):  # lxcfs shows a hidden limit
        shares.append(int(total[1]) * 1024 // (1 + len(others)))
    groups_of_others = [group_of(process, "memory")[1] for process in others]
    for group, limit_bytes in _group_limits(proc / "self"):
        sharing = sum(other.is_relative_to(group) and ".." not in other.parts for other in groups_of_others)
        shares.append(limit_bytes // (1 + sharing))
    return min(shares)


def requested_bytes(variable: str = REQUEST_VARIABLE) -> int:
    """Return the memory that a supervisor has reserved for this process; 0: unknown. Raises ConfigError."""
    text = os.environ.get(variable) or "0"
    if not text.isdecimal():
        raise ConfigError([f"{variable} = {text!r}: expected a number of bytes."], where="the environment")
    return int(text)


def _other_nodes(proc: Path) -> list[Path]:
    """Return the directories in /proc of the other nodes."""
    parents: dict[str, str] = {}
    with suppress(OSError):
        for pid in filter(str.isdecimal, os.listdir(proc)):
            if _NODE_COMMAND.search(read_text(proc / pid / "cmdline")):
                parent = re.search(r"(?m)^PPid:\s*(\d+)", read_text(proc / pid / "status"))
                parents[pid] = parent[1] if parent else ""
    # A wrapper such as sudo or tini has the command of its child among its arguments.
    wrappers = set(parents.values())
    return [proc / pid for pid in parents.keys() - wrappers - {str(os.getpid())}]


def _group_limits(process: Path) -> Iterator[tuple[PurePosixPath, int]]:
    """Yield the memory limits of the control group of a process, and of those above it.

    Version 2 does not show the limits above a namespace. Version 1 reports the lowest one for the topmost group.
    """
    kind, own = group_of(process, "memory")
    for root, mount_point in mounts(process, kind):
        hidden = re.search(r"(?m)^hierarchical_memory_limit (\d+)", read_text(mount_point / "memory.stat"))
        if hidden and own.is_relative_to(root):
            yield PurePosixPath(root), int(hidden[1])
        for group in (own, *own.parents):
            if not group.is_relative_to(root):
                break
            for name in _LIMIT_FILES[kind]:
                text = read_text(mount_point / group.relative_to(root) / name).strip()
                if text.isdecimal():  # "max" means no limit
                    yield group, int(text)
