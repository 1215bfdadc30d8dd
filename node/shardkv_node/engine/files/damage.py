"""Damaged files: how all tools report a damaged part, and how they read on after it."""

import msgspec

from shardkv.base.units import printable
from shardkv.errors import Corruption, StorageError
from shardkv_node.engine.files.vfs import Vfs


class Damage(msgspec.Struct, frozen=True):
    """Position and description of the damage, and, if known, which data is lost."""

    path: str
    offset: int
    bytes: int
    """Damaged bytes from `offset`. 0: unknown, or the whole file."""
    problem: str
    lost: str = ""

    def __str__(self) -> str:
        size = f", {self.bytes} bytes" if self.bytes else ""
        lost = f" Lost: {self.lost}." if self.lost else ""
        return f"{self.path} at offset {self.offset}{size}: {self.problem}.{lost}"


def damage_of(error: StorageError, path: str, *, size: int = 0, lost: str = "") -> Damage:
    """Return the damage that an error describes. `path`: used if the error names no file."""
    if isinstance(error, Corruption):
        what = str(error.message).partition(f" in {error.path}")[0]
        return Damage(error.path, error.offset, size, f"{what}: expected {error.expected}, got {error.got}", lost)
    return Damage(path, 0, size, str(error.message).rstrip("."), lost)


def text_of(data: bytes, bytes_max: int = 60) -> str:
    """Format bytes for display on one line: printable text unchanged, the rest as \\xNN. Long data is shortened, with
    its length."""
    shown = printable(data[:bytes_max])
    return shown if len(data) <= bytes_max else f"{shown}... ({len(data)} bytes)"


_SECTOR_BYTES = 4096


class SalvageFile:
    """A `ReadableFile` on a failing disk. Raises `StorageError` only if the file cannot be opened.

    It replaces unreadable sectors with zeros. The checksums then detect them, so a bad sector is reported like any
    other damage, and reading continues.
    """

    def __init__(self, vfs: Vfs, path: str) -> None:
        self.path = path
        self._file = vfs.open_read(path)

    def pread(self, offset: int, size: int) -> bytes:
        try:
            return self._file.pread(offset, size)
        except StorageError:
            end = min(offset + size, self._file.size())
            return b"".join(self._sector(at, end) for at in range(offset, end, _SECTOR_BYTES))

    def _sector(self, offset: int, end: int) -> bytes:
        size = min(_SECTOR_BYTES, end - offset)
        try:
            return self._file.pread(offset, size)
        except StorageError:
            return bytes(size)

    def size(self) -> int:
        return self._file.size()

    def close(self) -> None:
        self._file.close()
