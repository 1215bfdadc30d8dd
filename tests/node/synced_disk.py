"""`SyncedDisk`: what a power loss would leave of real files, known from the real syncs this process made."""

import os
import stat
from collections.abc import Callable
from pathlib import Path

import pytest

PathName = str | os.PathLike[str]


class SyncedDisk:
    """Passes `os.fsync` and `os.fdatasync` on to the kernel and remembers what each made durable.

    The harshest disk there can be: the bytes of a file are those of its last sync, and a directory holds the names it
    had at its own. Syncs in other processes and in C libraries are not seen.
    """

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self._names: dict[int, dict[str, tuple[int, bool]]] = {}
        """The entries of each directory: inode, and whether it is a directory. Directories are known by theirs too."""
        self._bytes: dict[int, bytes] = {}
        self._open: dict[int, int] = {}
        """Descriptors that keep the inodes from being given to other files."""
        self.renamed_early: list[str] = []
        """Files that took their name before their bytes were durable: it may come to stand for none, or for half."""
        for name in ("fsync", "fdatasync"):
            patch.setattr(os, name, self._recording(getattr(os, name)))
        for name in ("rename", "replace"):
            patch.setattr(os, name, self._checking(getattr(os, name)))

    def _recording(self, sync: Callable[[int], None]) -> Callable[[int], None]:
        def recorded(descriptor: int) -> None:
            status, path = os.fstat(descriptor), f"/proc/self/fd/{descriptor}"
            if stat.S_ISDIR(status.st_mode):
                with os.scandir(path) as entries:
                    names = {entry.name: (entry.inode(), entry.is_dir()) for entry in entries}
                sync(descriptor)
                self._names[status.st_ino] = names
            else:
                data = Path(path).read_bytes()
                sync(descriptor)
                self._bytes[status.st_ino] = data
            if status.st_ino not in self._open:
                self._open[status.st_ino] = os.open(path, os.O_RDONLY)

        return recorded

    def _checking(self, rename: Callable[[PathName, PathName], None]) -> Callable[[PathName, PathName], None]:
        def checked(source: PathName, target: PathName) -> None:
            if self.durable_bytes(Path(source)) != Path(source).read_bytes():
                self.renamed_early.append(str(target))
            rename(source, target)

        return checked

    def close(self) -> None:
        for descriptor in self._open.values():
            os.close(descriptor)

    def durable_bytes(self, path: Path) -> bytes:
        """What is on disk of the file that has this name now."""
        return self._bytes.get(path.stat().st_ino, b"")

    def after_power_loss(self, directory: Path, target: Path) -> Path:
        """A copy of `directory`, itself durable, as it would be found after a power loss now. Returns `target`."""
        self._restore(directory.stat().st_ino, target)
        return target

    def _restore(self, inode: int, target: Path) -> None:
        target.mkdir()
        for name, (child, is_directory) in self._names.get(inode, {}).items():
            if is_directory:
                self._restore(child, target / name)
            else:
                (target / name).write_bytes(self._bytes.get(child, b""))
