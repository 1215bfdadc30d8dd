"""Warns of what the last start of a cluster had turned on, and this one has not."""

from __future__ import annotations

from shardkv.errors import StorageError
from shardkv.launcher.state import ClusterPaths, ProcessesFile, read_state
from shardkv.platform.data_directory import is_locked
from shardkv.server.config import Config


def lua_warning(config: Config) -> str:
    """Return a warning if this start turns Lua scripts off; otherwise an empty string.

    Unlike --secure, --lua is not remembered: running the code of callers takes a request at each start.
    """
    layout = ClusterPaths(config.cluster.data_dir)
    if config.router.lua or is_locked(layout.lock):  # a second launcher changes nothing
        return ""
    try:
        before = read_state(layout.processes_file, ProcessesFile)
    except StorageError:  # the launcher reports it
        return ""
    if before is None or not any(each.role == "router" and "--lua" in each.command for each in before.processes):
        return ""
    return (
        "Warning: Lua scripts were on, and this start turns them off. Without them, django-redis loses counts, and the "
        "locks of redis-py are not released. To keep them, stop the cluster and start it with --lua."
    )
