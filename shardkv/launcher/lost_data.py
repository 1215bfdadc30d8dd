"""Checks that keep a launcher from starting a new, empty cluster in the place of one that had data.

The metadata store rejects a node whose directory was emptied. So only the loss of that store needs a check here.
"""

import os
import shlex
from collections.abc import Iterable

from shardkv.errors import LaunchError
from shardkv.launcher.plan import META, ClusterPlan
from shardkv.launcher.state import ClusterPaths, ProcessRecord
from shardkv.topology.remedies import Step, refusal


def check_existing(layout: ClusterPaths) -> None:
    """Raise LaunchError if a start in this directory would create a cluster."""
    if not (os.path.exists(layout.cluster_file) or os.path.exists(layout.data_of(META) / "meta.sqlite3")):
        raise LaunchError(
            f"There is no cluster in {layout.directory} that this user can read.",
            hint="Mount its disk, or correct --data-dir. To create a cluster, omit --existing.",
        )


def check_metadata(plan: ClusterPlan, records: Iterable[ProcessRecord]) -> None:
    """Raise LaunchError if the metadata store is lost: it is missing, but nodes have data or once served.

    `records`: the processes, as this launcher or the last one saw them.
    """
    layout = plan.layout
    if plan.config.metadata.store != "embedded" or any(layout.data_of(META).glob("*.sqlite3")):
        return
    files = layout.directory.glob("*/node.json")
    joined = sorted(path.parent.name for path in files if b'"cluster_id":"' in path.read_bytes())
    if joined:
        raise refusal(
            LaunchError,
            f"The metadata store in {layout.data_of(META)} is lost, but there is data of {', '.join(joined)}.",
            "Restore it from a backup, or ",
            Step("rebuild"),
            f", which reads the data of the nodes: `shardkv meta rebuild {shlex.quote(str(layout.directory))}`",
        )
    if any(record.role == "node" and record.address for record in records):
        raise LaunchError(
            f"The cluster in {layout.directory} has served before, but its metadata store and the data of its nodes "
            "are missing.",
            hint=f"Mount or restore them. To start an empty cluster, delete {layout.run}.",
        )


def displaced_error(layout: ClusterPaths) -> LaunchError:
    """Return the error with which a launcher ends if its lock is no longer in the data directory."""
    return LaunchError(
        f"The data directory {layout.directory}, or {layout.from_inside(layout.lock)} in it, was deleted, moved or "
        "replaced while the cluster ran. The cluster has stopped.",
        hint="Start it with `shardkv cluster up --data-dir DIR`, where DIR has its data now.",
    )
