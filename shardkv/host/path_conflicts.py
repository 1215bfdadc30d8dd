"""Keeps `host up` and `host uninstall` away from the files of a cluster of `cluster up` on the same machine."""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from shardkv.errors import ShardKVError
from shardkv.host import layout
from shardkv.host.checks import listens
from shardkv.host.credentials import PRIVATE, PUBLIC
from shardkv.host.findings import DATA_CHECK, HostFinding
from shardkv.host.layout import USER, HostRecord, OldCluster
from shardkv.host.machine import is_owner
from shardkv.host.old_cluster import as_user
from shardkv.launcher.last_start import config_of
from shardkv.launcher.plan import META
from shardkv.launcher.state import ClusterPaths, ProcessesFile, StartOptions, read_state

ADOPT_INSTEAD = "run `shardkv host uninstall` on each machine, delete the join file, and start over with --adopt."


def forgotten_adoption(host: HostRecord) -> Iterator[HostFinding]:
    """Warn the first machine of a new cluster if another seems to run on it. Both can share the port's number."""
    if host.origin != "adopted" and not os.path.exists(layout.HOST_FILE) and listens("127.0.0.1", host.port):
        problem = f"A cluster of `cluster up` seems to run at 127.0.0.1:{host.port}, and the new one starts empty."
        yield HostFinding("cluster", f"{problem} To bring its keys along, {ADOPT_INSTEAD}", stops=False)


def needed_by(old: OldCluster) -> list[Path]:
    """Return the directories and files of the old cluster, without links."""
    paths, names = ClusterPaths(old.directory), [".", META, *old.nodes]
    with suppress(ShardKVError), as_user(old.user, old.group):
        launched = read_state(paths.processes_file, ProcessesFile)
        config = config_of(launched.start if launched else StartOptions())
        names += filter(
            None, (config.cluster.secret_file, config.tls.ca_file, config.tls.cert_file, config.tls.key_file)
        )
    return [(paths.directory / name).resolve() for name in names]


def path_conflict_findings(host: HostRecord) -> Iterator[HostFinding]:
    """Find what `host up` would overwrite, share, or give to another user."""
    nodes = [Path(place.directory) for place in host.places if place.name]
    parents = {path.resolve() for path in (Path(layout.DATA), *(node.parent for node in nodes))}
    if host.old is not None and host.is_prepared:
        needed = needed_by(host.old)
    elif not os.path.exists(layout.HOST_FILE):  # --adopt may have been forgotten
        stores = [store for each in parents for depth in ("", "*/") for store in each.glob(f"{depth}{META}/*.sqlite3")]
        needed = [store.parents[1] for store in stores]
    else:
        return
    credentials = [Path(layout.ETC, name) for name in (*PRIVATE, *PUBLIC)]
    taken = [path.resolve() for path in (*nodes, Path(layout.ETCD_DATA), *credentials)]
    taken += [parent for parent in parents if parent.exists() and not is_owner(USER, str(parent))]
    for path in needed:
        # The manual says to delete the old directory in the end, so nothing new may be inside it either.
        if clash := next((own for own in taken if path.is_relative_to(own) or own.is_relative_to(path)), None):
            undo = "Run `shardkv host uninstall`. " if os.path.exists(layout.HOST_FILE) else ""
            yield HostFinding(
                DATA_CHECK,
                f"An existing cluster uses {path}, and `host up` would take {clash}. {undo}Stop that cluster, move its "
                "files to a place of their own, such as /srv/shardkv-data, and start it there.",
            )
            return
