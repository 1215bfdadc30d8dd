"""`Objects`: where the files of backups are stored, and its form for a directory."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import Protocol

from shardkv.backup.format import LOCK, PART
from shardkv.data_directory import make_directory, open_private, sync_directory
from shardkv.errors import DiskFull, StorageError, StoreLocked
from shardkv.limits import MIB
from shardkv.system import sync_file, try_lock

CHUNK_BYTES = MIB


class Objects(Protocol):
    """Thread-safe. All methods raise StorageError."""

    location: str

    def sizes(self, prefix: str) -> dict[str, int]:
        """Return the size of each object under `prefix/`."""

    def read(self, name: str) -> Iterator[bytes]: ...

    def write(self, name: str, chunks: Iterable[bytes]) -> None:
        """Create or replace an object, durably. If `chunks` raises an error, nothing changes."""

    def delete(self, names: list[str]) -> None:
        """Delete objects, durably, if they exist."""

    def locked(self) -> AbstractContextManager[Callable[[], None]]:
        """Take the lock, and yield a function that checks that it is still held. Both raise StoreLocked."""

    def unlock(self) -> bool:
        """Remove a lock that was left behind. Return whether there was one."""


class Directory:
    """Objects as private files. The lock is the operating system's, so it ends with its holder."""

    def __init__(self, path: str) -> None:
        self.location = os.path.abspath(path)
        self._root = Path(self.location)

    def sizes(self, prefix: str) -> dict[str, int]:
        found: dict[str, int] = {}
        path = self._root / prefix
        with _reported("read", path), suppress(FileNotFoundError), os.scandir(path) as entries:
            for entry in entries:
                name = f"{prefix}/{entry.name}"
                with suppress(FileNotFoundError):  # another command has just renamed or deleted it
                    if entry.is_dir(follow_symlinks=False):
                        found |= self.sizes(name)
                    elif entry.is_file():
                        found[name] = entry.stat().st_size
        return found

    def read(self, name: str) -> Iterator[bytes]:
        with _reported("read", self._root / name), open(self._root / name, "rb") as file:
            while chunk := file.read(CHUNK_BYTES):
                yield chunk

    def write(self, name: str, chunks: Iterable[bytes]) -> None:
        path, part = self._root / name, self._root / f"{name}{PART}"
        with _reported("write", path):
            make_directory(path.parent)
            try:
                with open(open_private(part, os.O_WRONLY | os.O_TRUNC), "wb") as file:
                    file.writelines(chunks)
                    file.flush()
                    sync_file(file.fileno())
                os.replace(part, path)
            except BaseException:
                with suppress(OSError):
                    part.unlink()
                raise
            sync_directory(path.parent)

    def delete(self, names: list[str]) -> None:
        paths = [self._root / name for name in names]
        for path in paths:
            with _reported("delete", path):
                path.unlink(missing_ok=True)
        for directory in {path.parent for path in paths}:
            with _reported("sync", directory), suppress(FileNotFoundError):
                sync_directory(directory)
            with suppress(OSError):
                directory.rmdir()

    @contextmanager
    def locked(self) -> Iterator[Callable[[], None]]:
        path = self._root / LOCK

        def check() -> None:
            with _reported("read", path):
                if not (path.exists() and os.path.samestat(path.stat(), os.fstat(descriptor))):
                    raise StoreLocked(f"{path} was removed while this command held it.", hint="Run it again.")

        with _reported("write", self._root):
            make_directory(self._root)
            descriptor = open_private(path, os.O_RDWR)
        try:
            with _reported("lock", path):
                if not try_lock(descriptor):
                    raise StoreLocked(
                        f"Another backup or prune is running in {self.location}.",
                        hint="Wait for it, or stop it; its lock ends with its process.",
                    )
            yield check
        finally:
            os.close(descriptor)

    def unlock(self) -> bool:
        if os.path.exists(self._root / LOCK):
            with self.locked():
                pass
        return False


@contextmanager
def _reported(action: str, path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        message = f"Cannot {action} {path}: {error.strerror or error}."
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise DiskFull(message, hint="Free some space, for example with `shardkv backup prune`.") from error
        raise StorageError(message) from error
