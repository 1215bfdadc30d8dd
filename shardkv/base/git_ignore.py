"""Keeps data and secrets out of Git, for directories that lie in a project's folder.

Invariant: a directory with anything else in it is left alone. After `--data-dir .`, Git must still see the project.
"""

import os
from collections.abc import Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path

IGNORE_FILE = ".gitignore"
IGNORE_TEXT = b"# Written by shardkv. To commit this directory, replace the next line with a comment.\n*\n"

STORE_NAMES = ("IDENTITY", "LOCK", "CURRENT", "MANIFEST-*", "wal", "tables", "*.tmp")
META_NAMES = ("meta.sqlite3*", "LOCK", "ballast*")
NODE_NAMES = ("node.json*", "fences.json*", "topology.*", "incoming", "replication", "store", "store.*", "ballast*")


def holds_only(directory: str | Path, own_names: Sequence[str]) -> bool:
    """Return whether each entry of a directory matches one of these patterns. Raises OSError."""
    patterns = (*own_names, "lost+found")  # a mount point
    return all(any(fnmatchcase(name, pattern) for pattern in patterns) for name in os.listdir(directory))


def ignore_in_git(directory: str | Path, own_names: Sequence[str]) -> None:
    """Make Git ignore a directory that `holds_only` these names, unless it has a .gitignore.

    Failures are ignored, so that a start on a full or read-only disk still works. The next start tries again.
    """
    path = os.path.join(directory, IGNORE_FILE)
    with suppress(OSError):
        if holds_only(directory, own_names):
            descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
            try:
                os.write(descriptor, IGNORE_TEXT)
            except OSError:
                os.unlink(path)
            finally:
                os.close(descriptor)
