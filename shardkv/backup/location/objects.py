"""`Objects`: where the files of backups are stored, and its form for a directory."""

import errno
import os
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Protocol

from shardkv.backup.location.format import (
    BACKUPS,
    ENCRYPTED,
    LOCK,
    MANIFEST,
    PART,
    RECORDS,
    TABLES,
    BackupDamage,
    MissingObject,
    name_in,
)
from shardkv.base.data_directory import PRIVATE, check_directory, make_directory, open_private, sync_directory
from shardkv.base.git_ignore import IGNORE_FILE, IGNORE_TEXT, holds_only
from shardkv.base.system import sync_file, try_lock, user_id
from shardkv.errors import DiskFull, StorageError, StoreLocked
from shardkv.limits import MIB

CHUNK_BYTES = MIB
PROBE_WAIT_S = 1.0
"""`being_read` locks a manifest only for an instant."""
WAITING_FOR_LOCK = "Waiting for the lock"
"""Starts the reports of `locked` while it finds out whether the holder is alive."""

OnHolder = Callable[[str, bool], object]
"""Gets a description of the holder of a lock, and whether that may still run."""
NameSpans = Mapping[str, tuple[str, str]]
"""By folder: the names in it from the first bound up to the second. No object has a bound as its whole name."""


class Outage(StorageError):
    """The location as a whole does not answer, so there is no point in trying its other objects."""


class UploadInterrupted(StorageError):
    """An upload broke off, and its data cannot be replayed. A new one may succeed."""


class Objects(Protocol):
    """Thread-safe. All methods raise StorageError."""

    location: str
    may_stall: bool
    """Whether a write can take minutes to accept its next chunk."""

    def sizes(self, prefix: str) -> dict[str, int]:
        """Return the size of each object under `prefix/`."""

    def folders(self, prefix: str) -> list[str]:
        """Return the folders in `prefix/`, with that prefix. Its memory does not grow with their contents."""

    def sizes_within(self, spans: NameSpans) -> Iterator[tuple[str, int]]:
        """Yield the name and size of some objects, in any order. Requires: the folders have the same parent."""

    def links(self) -> list[str]:
        """Return the paths of the symbolic links that could hide a part of a backup."""

    def read(self, name: str) -> Iterator[bytes]:
        """Raises MissingObject if there is no such object."""

    def read_whole(self, name: str, bytes_max: int) -> bytes:
        """Read a small object with one request, so that it may be replaced at any time.

        Raises MissingObject, BackupDamage.
        """

    def write(self, name: str, chunks: Iterable[bytes]) -> None:
        """Create or replace an object, durably. If `chunks` raises an error, nothing changes."""

    def delete(self, names: list[str]) -> None:
        """Delete objects, durably, if they exist."""

    def locked(self, name: str = LOCK, *, rotates: bool = False) -> AbstractContextManager[Callable[[], None]]:
        """Take a lock, and yield a function that checks that it is still held. Both raise StoreLocked.

        `rotates`: on S3, renew it under changing names (s3_lease.py).
        """

    def unlock(self, on_holder: OnHolder) -> bool:
        """Remove a lock that was left behind. Return whether there was one."""

    def try_server(self) -> list[str]:
        """Try what backups need of the server, and return warnings. Raises StorageError if reads fail."""

    def keeps_versions(self) -> bool:
        """Return whether the server keeps the earlier versions of an object. Requires: it has written a small one."""

    def reading(self, id: str) -> AbstractContextManager[None]:
        """Make `being_read` report this backup, if the location allows that."""

    def being_read(self, ids: list[str]) -> set[str]: ...


class ObjectStorage(Objects, Protocol):
    """A directory or bucket, which stores objects as it gets them.

    Its `suffix` is ENCRYPTED below `EncryptedObjects`. It applies to the names that it finds by itself: those of the
    locks in `unlock`, and of the manifests that readers hold.
    """

    def bar(self, name: str) -> None:
        """Replace a lock, which the caller holds, with one that no release can ever take."""

    def is_barred(self, name: str) -> bool: ...


class Directory:
    """Objects as private files. Locks are the operating system's, so they end with their holder.

    A reader holds a shared lock on the manifest, which needs no right to write.
    """

    may_stall = False

    def __init__(self, path: str, suffix: str = "") -> None:
        self.location = os.path.abspath(path)
        self._suffix = suffix
        self._root = Path(self.location)

    def sizes(self, prefix: str) -> dict[str, int]:
        found: dict[str, int] = {}
        path = self._root / prefix
        with _reported("read", path), suppress(FileNotFoundError), os.scandir(path) as entries:
            for entry in entries:
                name = f"{prefix}/{entry.name}"
                with suppress(FileNotFoundError):  # another command has just renamed or deleted it
                    if "/" not in prefix and entry.is_dir():
                        found |= self.sizes(name)
                    elif entry.is_file():
                        found[name] = entry.stat().st_size
        return found

    def folders(self, prefix: str) -> list[str]:
        path = self._root / prefix
        with _reported("read", path), suppress(FileNotFoundError), os.scandir(path) as entries:
            return sorted(f"{prefix}/{entry.name}" for entry in entries if entry.is_dir())
        return []

    def sizes_within(self, spans: NameSpans) -> Iterator[tuple[str, int]]:
        for folder, (first, stop) in spans.items():
            path = self._root / folder
            with _reported("read", path), suppress(FileNotFoundError), os.scandir(path) as entries:
                for entry in entries:
                    if first <= entry.name < stop and entry.is_file():
                        with suppress(FileNotFoundError):  # another command has just renamed or deleted it
                            yield f"{folder}/{entry.name}", entry.stat().st_size

    def links(self) -> list[str]:
        with _reported("read", self._root):
            paths = [self._root / BACKUPS, self._root / RECORDS]
            paths += [
                path
                for top in (BACKUPS, TABLES)
                for below in ("*", "*/*")
                for path in self._root.glob(f"{top}/{below}")
            ]
            return sorted(str(path) for path in paths if path.is_symlink())

    def read(self, name: str) -> Iterator[bytes]:
        path = self._root / name
        with _reported("read", path):
            try:
                with open(path, "rb") as file:
                    while chunk := file.read(CHUNK_BYTES):
                        yield chunk
            except FileNotFoundError:
                raise MissingObject(f"{path} is missing.") from None

    def read_whole(self, name: str, bytes_max: int) -> bytes:
        data = b""
        for chunk in self.read(name):
            data += chunk
            if len(data) > bytes_max:
                raise BackupDamage(f"{self.location}/{name} is damaged: it has more than {bytes_max:,} bytes.")
        return data

    def write(self, name: str, chunks: Iterable[bytes]) -> None:
        path, part = self._root / name, self._root / f"{name}{PART}"
        with _reported("write", path):
            self._make_parents(name)
            if chunks == []:  # needs no temporary file, which a kill would leave behind
                os.close(self._create(path, os.O_WRONLY))
                sync_directory(path.parent)
                return
            try:
                part.unlink(missing_ok=True)
                with open(self._create(part, os.O_WRONLY | os.O_EXCL), "wb") as file:
                    file.writelines(chunks)
                    file.flush()
                    sync_file(file.fileno())
                os.replace(part, path)
            except BaseException:
                with suppress(OSError):
                    part.unlink()
                raise
            sync_directory(path.parent)

    def _make_parents(self, name: str) -> None:
        for parent in reversed(Path(name).parents[:-1]):
            path = self._root / parent
            with suppress(FileExistsError):
                path.mkdir(PRIVATE)
                sync_directory(path.parent)
            if user_id() == 0:  # follows no user's link to what is not that user's
                check_directory(path)
                if (owner := self._owner()) and os.lstat(path).st_uid == 0:
                    os.chown(path, *owner, follow_symlinks=False)

    def _create(self, path: Path, flags: int) -> int:
        descriptor = open_private(path, flags)
        try:
            found = os.fstat(descriptor)
            if user_id() == found.st_uid == 0 and found.st_nlink == 1 and (owner := self._owner()):
                os.fchown(descriptor, *owner)
        except BaseException:
            os.close(descriptor)
            raise
        return descriptor

    def _owner(self) -> tuple[int, int] | None:
        """Return who gets what root writes. A mount point may belong to root, unlike its contents."""
        for path in (self._root, self._root / BACKUPS):
            with suppress(FileNotFoundError):
                if (found := path.stat()).st_uid:
                    return found.st_uid, found.st_gid
        return None

    def delete(self, names: list[str]) -> None:
        paths = [self._root / name for name in names]
        for path in paths:
            with _reported("delete", path):
                path.unlink(missing_ok=True)
        for directory in {path.parent for path in paths}:
            with _reported("sync", directory), suppress(FileNotFoundError):
                sync_directory(directory)
            if directory.parent != self._root:
                with suppress(OSError):
                    directory.rmdir()

    @contextmanager
    def locked(self, name: str = LOCK, *, rotates: bool = False) -> Iterator[Callable[[], None]]:
        path = self._root / name

        def check() -> None:
            with _reported("read", path):
                if not (path.exists() and os.path.samestat(path.stat(), os.fstat(descriptor))):
                    raise StoreLocked(f"{path} was removed while this command held it.", hint="Run it again.")

        with _reported("write", self._root):
            make_directory(self._root)
            descriptor = self._create(path, os.O_RDWR)
        try:
            with _reported("lock", path):
                if not try_lock(descriptor):
                    holder = "backup or prune" if name.startswith(LOCK) else "`backup follow`"
                    raise StoreLocked(
                        f"Another {holder} is running in {self.location}.",
                        hint="Wait for it, or stop it; its lock ends with its process.",
                    )
            self._ignore_in_git()
            yield check
        finally:
            os.close(descriptor)

    def _ignore_in_git(self) -> None:
        """Only a new location: an existing one may be under version control on purpose."""
        with suppress(OSError, StorageError):
            if holds_only(self._root, (LOCK, f"*.{LOCK}", f"*{LOCK}{ENCRYPTED}", f"{IGNORE_FILE}{PART}")):
                self.write(IGNORE_FILE, [IGNORE_TEXT])

    def try_server(self) -> list[str]:
        return []

    def keeps_versions(self) -> bool:
        return False

    def unlock(self, on_holder: OnHolder) -> bool:
        if os.path.exists(self._root / (LOCK + self._suffix)):
            with self.locked(LOCK + self._suffix):
                pass
        return False

    def bar(self, name: str) -> None:
        """A directory cannot be opened for writing."""
        path = self._root / name
        with _reported("write", path):
            path.unlink()
            self._make_parents(f"{name}/any")
        if not self.is_barred(name):
            raise StoreLocked(f"Another command has just taken {path}.", hint="Stop it, and run this one again.")

    def is_barred(self, name: str) -> bool:
        return os.path.isdir(self._root / name)

    @contextmanager
    def reading(self, id: str) -> Iterator[None]:
        with ExitStack() as stack:
            with suppress(OSError):  # where this fails, the read or `prune` fails too
                manifest = stack.enter_context(open(self._root / name_in(id, MANIFEST + self._suffix), "rb"))
                end = time.monotonic() + PROBE_WAIT_S
                while not try_lock(manifest.fileno(), shared=True) and time.monotonic() < end:
                    time.sleep(0.01)
            yield

    def being_read(self, ids: list[str]) -> set[str]:
        found = set()
        for id in ids:
            path = self._root / name_in(id, MANIFEST + self._suffix)
            mode = "r+b" if os.access(path, os.W_OK) else "rb"  # NFS grants an exclusive lock only to a writer
            with _reported("lock", path), suppress(FileNotFoundError, PermissionError), open(path, mode) as manifest:
                if not try_lock(manifest.fileno()):
                    found.add(id)
        return found


@contextmanager
def _reported(action: str, path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        message = f"Cannot {action} {path}: {error.strerror or error}."
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            hint = "Free some space, for example with `shardkv backup prune LOCATION --keep N`."
            raise DiskFull(message, hint=hint) from error
        if error.errno == errno.EACCES:
            hint = (
                "Run this as the owner of the location. Or give the location, and any files that root has left in it, "
                f"to this user: as root, run `chown -R {user_id()} LOCATION`."
            )
            raise StorageError(message, hint=hint) from error
        raise StorageError(message) from error
