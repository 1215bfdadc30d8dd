"""A new location: signs that it is not where the operator meant it to be, and who owns it."""

import os
import re
import shlex
import stat
from contextlib import suppress
from pathlib import Path
lazy import pwd

from shardkv.backup.location.key_file import KEY_VARIABLE, KeyedLocation
from shardkv.backup.location.objects import Objects
from shardkv.backup.location.repository import Location, Repository
from shardkv.base.data_directory import make_directory
from shardkv.base.names import SERVICE_USER
from shardkv.base.system import IS_UNIX, user_id
from shardkv.errors import InvalidArgument

_REMOTE = re.compile(r"[\w.@\[\]:-]+:|//|\\\\")
"""user@host:path of scp and borg, remote:path of rclone and restic, and the shares of Windows."""
_DATA_FILES = ("run/cluster.json", "node.json", "meta.sqlite3")
"""A directory with one of these belongs to a cluster, a node or a metadata process."""


def check_if_new(location: Location, objects: Objects) -> None:
    """Raise InvalidArgument if a location without backups would silently be local, or unencrypted.

    One inside a data directory is refused even if it has backups.
    """
    check_outside_data(location)
    refusal = refusal_if_remote(os.fspath(location))
    if refusal is None and os.environ.get(KEY_VARIABLE) == "" and not isinstance(location, KeyedLocation):
        refusal = InvalidArgument(
            f"{KEY_VARIABLE} is empty, so the new location {objects.location} would not be encrypted.",
            hint="Set it to a key file. For plain backups, unset it.",
        )
    if refusal is not None and not Repository(objects).ids:
        raise refusal


def refusal_if_remote(text: str) -> InvalidArgument | None:
    """Return the error for a new location such as `host:path`, or None."""
    if not _REMOTE.match(text) or text.startswith("s3://"):
        return None
    return InvalidArgument(
        f"{text!r} looks like a remote address, but would be the local directory {os.path.abspath(text)}.",
        hint="Mount the remote disk, or use s3://BUCKET/PREFIX. To mean that directory, pass its whole path.",
    )


def concerns_about(location: Location) -> list[str]:
    text = os.fspath(location)
    if text.startswith("s3://"):
        return []
    path, concerns = Path(os.path.abspath(os.path.expanduser(text))), []
    if not os.path.exists(path.parent):
        concerns.append(f"{path.parent} did not exist, and was created. Check whether a disk is not mounted.")
    return concerns


def check_outside_data(location: Location) -> None:
    """Raise InvalidArgument if a location is in a data directory, unless another disk is mounted there."""
    text = os.fspath(location)
    real = Path(os.path.realpath(os.path.expanduser(text)))
    for each in () if text.startswith("s3://") else (real, *real.parents):
        if any(os.path.exists(each / name) for name in _DATA_FILES):
            raise InvalidArgument(
                f"{real} is inside the data directory {each}, and would be lost with it.",
                hint="Choose a directory outside of it, best on another disk. You can move existing backups there.",
            )
        if os.path.ismount(each):
            return


def give_to_services(location: Location, secret_file: str) -> list[str]:
    """If root starts a location, create it for the user of the systemd units, so that they can write it.

    That user must have the cluster's secret, and so all of its data. A directory that exists keeps its owner. Returns a
    warning if the user does not get the location.
    """
    text = os.fspath(location)
    if text.startswith("s3://") or (owner := _service_owner(secret_file)) is None:
        return []
    path = Path(os.path.abspath(os.path.expanduser(text)))
    missing = [each for each in (path, *path.parents) if not os.path.lexists(each)]
    with suppress(OSError):  # as on NFS; the warning or the lock reports it
        if missing:
            make_directory(path)
            for parent in missing[1:]:
                parent.chmod(0o711)
            os.chown(path, *owner, follow_symlinks=False)
    with suppress(OSError):
        if path.stat().st_uid == 0 and not {*os.listdir(path)} - {"lost+found"}:
            return [
                f"{path} belongs to root, so the systemd units cannot write it. If they should, run "
                f"`chown -R {SERVICE_USER} {shlex.quote(str(path))}`."
            ]
    return []


def _service_owner(secret_file: str) -> tuple[int, int] | None:
    """Return the ids of the units' user, if this is root, and the secret belongs to that user or to its group."""
    if not IS_UNIX or user_id() != 0 or not secret_file:
        return None
    with suppress(KeyError, OSError):
        user, secret = pwd.getpwnam(SERVICE_USER), os.stat(secret_file)
        if secret.st_uid == user.pw_uid or (secret.st_gid == user.pw_gid and secret.st_mode & stat.S_IRGRP):
            return user.pw_uid, user.pw_gid
    return None
