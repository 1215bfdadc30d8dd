"""`host restart` and `host upgrade` on a machine that has optional services for a cluster of `cluster up`."""

import os
import shlex
import sys

from shardkv.errors import InvalidArgument
from shardkv.host import layout
from shardkv.host.machine import Machine
from shardkv.host.optional import changes
from shardkv.host.optional.record import read_services
from shardkv.launcher.installation import check_supported
from shardkv.launcher.running_cluster import SERVING, cluster_files, cluster_status, launcher_pid
from shardkv.launcher.state import ClusterPaths


def served_directories() -> list[str]:
    """Return the data directories that the services use. Empty on a machine of `host up`, or without services."""
    return [] if os.path.exists(layout.HOST_FILE) else sorted({each.data_dir for each in read_services()} - {""})


def check_restart(directories: list[str]) -> None:
    """Raise ShardKVError unless the clusters can restart, into the installation of this command."""
    changes.check_system()
    for directory in directories:
        paths = ClusterPaths(directory)
        if launcher_pid(paths):
            check_supported(paths, cluster_files(paths)[1])
        status = cluster_status(paths, memory=False)
        if status["state"] != SERVING or not status["launcher_pid"]:
            raise InvalidArgument(
                f"Nothing was changed: the cluster in {directory} needs its launcher and all its processes.",
                hint=f"See `shardkv cluster status --data-dir {shlex.quote(directory)}`.",
            )
        python = cluster_files(paths)[1].python
        if os.path.realpath(os.path.dirname(python)) != os.path.realpath(os.path.dirname(sys.executable)):
            raise InvalidArgument(
                f"Nothing was changed: the cluster in {directory} runs from another installation.",
                hint=f"Repeat the command with {shlex.quote(python)} -m shardkv.",
            )


def restart(machine: Machine, directories: list[str], timeout_s: float) -> None:
    """Restart the processes one at a time, then the services, then the launcher. Raises ShardKVError.

    The caller has asked about other accounts.
    """
    command = [sys.executable, "-P", "-m", "shardkv", "cluster", "restart", f"--timeout={timeout_s}"]
    for directory in directories:
        machine.run(*command, "--rolling", "--yes", f"--data-dir={directory}")
    changes.refresh(machine, None, restarts_all=True)
    for directory in directories:  # last, since a unit may forbid it
        machine.run(*command, "launcher", f"--data-dir={directory}")
