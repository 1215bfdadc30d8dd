"""Takes the processes of a cluster from its launcher, for `host up --adopt`. The launcher exits after the last one.

    shardkv hand-over NAME     in the data directory

A unit runs this before it starts its own process. So a process that was stopped also starts again if the command that
started the unit is killed.
"""

import shutil
import sys
from collections.abc import Collection

import msgspec
from msgspec.structs import replace

from shardkv.base.data_directory import write_private
from shardkv.launcher.processes import find_running, take_over
from shardkv.launcher.state import (
    FORMAT,
    FORMAT_ADOPTED,
    ClusterFile,
    ClusterPaths,
    is_adopted,
    read_state,
    write_state,
)
from shardkv.launcher.supervisor import stop_in_order

STOP_GRACE_S = 60.0


def mark_adopted(layout: ClusterPaths) -> None:
    """Keep the launchers of all releases from starting in this directory. Raises StorageError."""
    if not is_adopted(layout.cluster_file) and (file := read_state(layout.cluster_file, ClusterFile)):
        # The launcher forgets the processes that it releases, and with them whether they required a login.
        write_private(layout.adopted_processes, layout.processes_file.read_bytes())
        write_state(layout.cluster_file, replace(file, format=FORMAT_ADOPTED))


def unmark_adopted(layout: ClusterPaths) -> None:
    """Undo `mark_adopted` and `release`. Requires that no process of the cluster runs. Raises StorageError, OSError."""
    if layout.released.exists():
        shutil.rmtree(layout.released)
    if layout.adopted_processes.exists():
        layout.adopted_processes.replace(layout.processes_file)
    file = msgspec.json.decode(layout.cluster_file.read_bytes(), type=ClusterFile)
    write_state(layout.cluster_file, replace(file, format=FORMAT))


def release(layout: ClusterPaths, names: Collection[str]) -> None:
    """Tell the launcher not to start these processes again. Raises StorageError."""
    for name in names:
        write_private(layout.released / name, b"")


def stop(layout: ClusterPaths, names: Collection[str]) -> None:
    """Stop those of these processes that the launcher has started."""
    records = [record for record in find_running(layout) if record.name in names]
    stop_in_order([(record, process) for record in records if (process := take_over(record, layout))], STOP_GRACE_S)


def main(names: Collection[str]) -> None:
    release(ClusterPaths("."), names)
    stop(ClusterPaths("."), names)


if __name__ == "__main__":  # the units of 0.11.0 start this module by name
    main(sys.argv[1:])
