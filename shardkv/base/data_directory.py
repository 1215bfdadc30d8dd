"""Data directories: who may enter them, their locks and JSON files, and the file with the secret of a cluster.

Invariants: a new file survives a power loss only once its directory was synced, too. The lock ends with its process,
even after a crash, because it is an flock; a leftover file has no effect, and child processes do not inherit the lock.
The file has the pid of the last holder, only for messages: the pid may have been reused, so check it with `holds_lock`.
"""

import errno
import os
import re
import shlex
import stat
import time
from contextlib import suppress
from pathlib import Path
lazy import logging

import msgspec

from shardkv.base import system
from shardkv.errors import AuthError, StorageError, StoreLocked, UnsupportedFormat

PRIVATE = 0o700
PRIVATE_UMASK = 0o077
"""umask for processes whose files must be private to their user."""


def make_directory(directory: Path) -> None:
    """Create `directory` and its missing parents, without access for other users, and sync each name. Raises
    OSError."""
    missing = [path for path in (directory, *directory.parents) if not path.exists()]
    for path in reversed(missing):
        path.mkdir(mode=PRIVATE, exist_ok=True)
        sync_directory(path.parent)
    if not directory.is_dir():
        raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR))


def check_file(path: str | Path) -> None:
    """Raise PermissionError if `path` is a link that belongs neither to this user nor to root. It need not exist."""
    with suppress(FileNotFoundError):
        _check_link(path, 0, system.user_id())


def check_directory(directory: str | Path) -> None:
    """Raise PermissionError if `directory` is a link of another user to what does not belong to that user."""
    _check_link(directory, 0, system.user_id(), os.stat(directory).st_uid)


def real_directory(directory: str) -> str:
    """Return the absolute path of a directory, without links. It need not exist.

    Raises the errors of `check_directory`, and FileNotFoundError for a link to nothing, such as a disk that is not
    mounted.
    """
    for path in (Path(directory), *Path(directory).parents):
        if path.is_symlink():
            path.stat()
    if os.path.exists(directory):
        check_directory(directory)
    return os.path.realpath(directory)


def _check_link(path: str | Path, *owners: int) -> None:
    found = os.lstat(path)
    if stat.S_ISLNK(found.st_mode) and found.st_uid not in owners:
        raise PermissionError(errno.EPERM, f"{os.path.basename(path)} is a link of another user")


def open_private(path: str | Path, flags: int) -> int:
    """Open a file for writing, and create it with access for its owner only.

    Raises PermissionError if it is a link of another user, which could lead to any file; OSError.
    """
    flags |= os.O_CREAT
    try:
        return os.open(path, flags | system.O_NOFOLLOW, 0o600)
    except OSError as error:
        if error.errno != errno.ELOOP:
            raise
    check_file(path)
    return os.open(path, flags, 0o600)


def write_private(path: Path, data: bytes) -> None:
    """Replace a file atomically and durably. Only its owner can read it. Raises StorageError."""
    new_path = path.with_name(f"{path.name}.new")
    try:
        make_directory(path.parent)
        new_path.unlink(missing_ok=True)
        with open(new_path, "xb", opener=open_private) as file:
            file.write(data)
            file.flush()
            system.sync_file(file.fileno())
        os.replace(new_path, path)
        sync_directory(path.parent)
    except OSError as error:
        raise StorageError(f"Cannot write {path}: {error.strerror}.") from error


def close_to_others(directory: Path) -> bool:
    """Deny other users access to `directory`, so that they can neither read its files nor plant links in it.

    Returns whether they are denied access now. Raises PermissionError when the directory, or a link in its place,
    belongs to another user; OSError. Root may use the directories of any user, but follows no user's link to what is
    not that user's.
    """
    me, link, found = system.user_id(), os.lstat(directory), os.stat(directory)
    if me and not {link.st_uid, found.st_uid} <= {0, me}:
        raise PermissionError(errno.EPERM, "it belongs to another user")
    check_directory(directory)
    is_open = bool(found.st_mode & 0o077)
    if is_open and me in (0, found.st_uid):
        try:
            os.chmod(directory, PRIVATE)
        except OSError as error:
            if error.errno != errno.EROFS:
                raise
        else:
            return True
    return not is_open


def sync_directory(directory: Path) -> None:
    """Make the creation, renaming and removal of files in `directory` durable. Raises OSError.

    On a file system that cannot sync directories, this only warns, once.
    """
    descriptor = os.open(directory, os.O_RDONLY | system.O_DIRECTORY)
    try:
        system.sync_file(descriptor)
    except OSError as error:
        if error.errno not in system.NOT_SUPPORTED:
            raise
        _warn_of_unsynced(directory, os.fstat(descriptor).st_dev)
    finally:
        os.close(descriptor)


_unsynced_devices: set[int] = set()


def _warn_of_unsynced(directory: Path, device: int) -> None:
    if device not in _unsynced_devices:
        _unsynced_devices.add(device)
        logging.getLogger(__name__).warning(
            "directory_sync_not_supported path=%s risk='a power loss may lose new files on this file system'", directory
        )


LAUNCHER_LOCK = "run/launcher.lock"
"""In the data directory of `cluster up`."""
DEAD_HOLDER_WAIT_S = 1.0
_LOCK_RETRY_S = 0.01


class FileLock:
    """The lock file `path`, held from construction to `release`."""

    def __init__(self, path: str | Path, what: str, descriptor: int | None = None) -> None:
        """Take the lock. `what`: what it protects, for the error. Raises StoreLocked, with the holder's pid, and
        OSError.

        If the holder is dead, this waits briefly: a child between fork and exec may still have the lock.
        `descriptor`: that of a lock which this process has kept through an exec.
        """
        self._descriptor = open_private(path, os.O_RDWR) if descriptor is None else descriptor
        deadline = time.monotonic() + DEAD_HOLDER_WAIT_S
        try:
            while not system.try_lock(self._descriptor):
                holder = lock_holder(path)
                is_alive = _is_alive(holder)
                if is_alive or time.monotonic() >= deadline:
                    owner = f"process {holder}" if holder else "another process"
                    raise StoreLocked(
                        f"{what} is in use by {owner if is_alive else f'a child of {owner}, which is gone'}.",
                        detail={"path": str(path), "pid": holder},
                        hint="Stop that process first, or choose another data directory.",
                    )
                time.sleep(_LOCK_RETRY_S)  # flock itself has no timeout
            if descriptor is None:
                os.ftruncate(self._descriptor, 0)
                os.write(self._descriptor, b"%d\n" % os.getpid())
            self._path, self._file = path, os.stat(path)
        except BaseException:
            self.leave()
            raise

    def fileno(self) -> int:
        return self._descriptor

    def is_displaced(self) -> bool:
        """Return whether the lock is held, but its file or directory was deleted, moved or replaced since.

        The lock then protects nothing: whatever is at that path now may belong to another process.
        """
        if self._descriptor < 0:
            return False
        try:
            return not os.path.samestat(self._file, os.stat(self._path))
        except OSError as error:
            return error.errno in (errno.ENOENT, errno.ENOTDIR)

    def release(self) -> None:
        """Release the lock, even if forked children have inherited it. Idempotent.

        Its file stays: deleting it would let two processes lock two different files.
        """
        if self._descriptor >= 0:
            with suppress(OSError):
                system.unlock(self._descriptor)  # after a mere close, forked children would keep the lock
        self.leave()

    def leave(self) -> None:
        """Close the inherited lock in a forked child. The parent keeps the lock."""
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)


def _is_alive(process: int | None) -> bool:
    """Return whether the process exists, or may exist."""
    if process:
        with suppress(PermissionError, OverflowError):
            try:
                os.kill(process, 0)
            except ProcessLookupError:
                return False
    return True


class DirectoryLock(FileLock):
    """The lock of a data directory, which is created if needed."""

    def __init__(self, path: Path, descriptor: int | None = None) -> None:
        """Raises StoreLocked, with the holder's pid, and StorageError."""
        prepare_directory(path.parent)
        try:
            super().__init__(path, str(path.parent), descriptor)
        except OSError as error:
            raise _unusable(path.parent, error) from error


def prepare_directory(directory: Path) -> None:
    """Create a data directory if needed, and deny access to other users. Raises StorageError."""
    try:
        make_directory(directory)
        close_to_others(directory)
    except OSError as error:
        raise _unusable(directory, error) from error


def _unusable(directory: Path, error: OSError) -> StorageError:
    return StorageError(
        f"{directory} cannot be used as a data directory: {error.strerror}.",
        hint="Choose a directory that can be written to.",
    )


def lock_holder(path: str | Path) -> int | None:
    """Return the pid in a lock file, or None. The process may no longer be running."""
    try:
        text = Path(path).read_text().strip()
    except OSError, UnicodeDecodeError:
        return None
    return int(text) if text.isdigit() else None


def holds_lock(pid: int, path: Path) -> bool:
    """Return whether process `pid` has the lock file `path` open. False if its open files cannot be read."""
    return system.has_open(pid, path)


def is_locked(path: Path) -> bool:
    """Return whether any process holds the lock file `path`."""
    try:
        probe = os.open(path, os.O_RDONLY)
    except OSError:
        return False
    try:
        return not system.try_lock(probe, shared=True)
    finally:
        os.close(probe)


def decode_state[T](
    data: bytes,
    path: str | Path,
    kind: type[T],
    *,
    format_max: int,
    hint: str = "Restore it from a backup.",
    absent_if_null: tuple[str, ...] = (),
) -> T:
    """Decode a JSON file of a data directory, which has its version in `format`.

    `absent_if_null`: the fields that get their default if the file has null.

    Raises UnsupportedFormat if it is newer than `format_max`, and StorageError, with `hint`, if it is damaged.
    """
    try:
        contents = msgspec.json.decode(data)
        version = contents.get("format") if isinstance(contents, dict) else None
        if isinstance(version, int) and version > format_max:
            raise UnsupportedFormat(
                f"{path} has format {version}; this version of shardkv supports up to {format_max}.",
                hint="Use the shardkv version that wrote it, or a newer one.",
            )
        if isinstance(contents, dict):
            contents = {key: value for key, value in contents.items() if value is not None or key not in absent_if_null}
        return msgspec.convert(contents, kind)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise StorageError(f"{path} is damaged: {error}.", hint=hint) from error


SECRET_VARIABLE = "SHARDKV_SECRET_FILE"
"""Environment variable with the path of the file, for commands and `Admin`."""
SECRET_BYTES = 32
_SECRET = f"[0-9a-fA-F]{{{2 * SECRET_BYTES}}}"
_SECRETS = re.compile(rf"{_SECRET}(\s+{_SECRET})?\s*", re.ASCII)


def read_secret(path: str | Path) -> bytes:
    """Return the first secret of a file. Raises AuthError."""
    return read_secrets(path)[0]


def read_secrets(path: str | Path) -> tuple[bytes, ...]:
    """Read the secret; during a change, the old and the new one. Raises AuthError, also if other users can read them.

    Root may let a group read its file, as Kubernetes does with `fsGroup`.
    """
    try:
        with open(path, "rb") as file:
            status = os.fstat(file.fileno())
            text = file.read(1024).decode(errors="replace")
    except FileNotFoundError:
        hint = "Copy it, with mode 0600, from a machine of the cluster that has it."
        raise AuthError(f"There is no secret {path}.", hint=hint) from None
    except OSError as error:
        raise AuthError(f"The secret {path} cannot be read: {error.strerror}.") from error
    if system.is_open_to_others(status.st_mode & ~0o040 if status.st_uid == 0 else status.st_mode):
        raise AuthError(f"Other users can read the secret {path}.", hint=f"Run `chmod 600 {shlex.quote(str(path))}`.")
    if not _SECRETS.fullmatch(text):
        raise AuthError(
            f"{path} does not hold the secret of a cluster: {2 * SECRET_BYTES} hexadecimal digits, or two such lines.",
            hint="Copy it again from a machine of the cluster that has it.",
        )
    return tuple(map(bytes.fromhex, text.split()))


def _rename_unless_exists(source: Path, target: Path) -> None:
    """Give a file the name `target`, or delete it if another process was first. Raises OSError."""
    try:
        with suppress(FileExistsError):
            os.link(source, target)
    except OSError:  # the file system has no hard links
        with open(f"{target}.lock", "ab", opener=open_private) as lock:
            while not system.try_lock(lock.fileno()):
                time.sleep(_LOCK_RETRY_S)
            if not target.exists():
                os.rename(source, target)
    source.unlink(missing_ok=True)


def make_secret(path: Path) -> None:
    """Create a file with a new secret, unless it exists. Raises AuthError."""
    if path.exists():
        return
    temporary_path = path.with_name(f"{path.name}.{os.urandom(4).hex()}")
    try:
        make_directory(path.parent)
        with open(os.open(temporary_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
            file.write(f"{os.urandom(SECRET_BYTES).hex()}\n")
            file.flush()
            system.sync_file(file.fileno())
        _rename_unless_exists(temporary_path, path)
        sync_directory(path.parent)
    except OSError as error:
        raise AuthError(f"The secret {path} cannot be created: {error.strerror}.") from error
