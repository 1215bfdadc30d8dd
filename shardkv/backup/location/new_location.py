"""Signs that a new location is not where the operator meant it to be."""

from __future__ import annotations

import os
import re
from pathlib import Path

from shardkv.backup.location.repository import Location

_REMOTE = re.compile(r"[\w.@\[\]:-]+:|//|\\\\")
"""user@host:path of scp and borg, remote:path of rclone and restic, and the shares of Windows."""
_DATA_FILES = ("run/cluster.json", "node.json", "meta.sqlite3")
"""A directory with one of these belongs to a cluster, a node or a metadata process."""


def concerns_about(location: Location) -> list[str]:
    text = os.fspath(location)
    if text.startswith("s3://"):
        return []
    path, concerns = Path(os.path.abspath(os.path.expanduser(text))), []
    if _REMOTE.match(text):
        concerns.append(
            f"{text!r} looks like a remote address, but is the local directory {path}. Mount the remote disk, or use "
            "s3://BUCKET/PREFIX."
        )
    if not os.path.exists(path.parent):
        concerns.append(f"{path.parent} did not exist, and was created. Check whether a disk is not mounted.")
    real = Path(os.path.realpath(path))
    inside = [each for each in (real, *real.parents) if any(os.path.exists(each / name) for name in _DATA_FILES)]
    if inside:
        concerns.append(
            f"{path} is inside the data directory {inside[-1]}, and would be lost with it. Use another disk."
        )
    return concerns
