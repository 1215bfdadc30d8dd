"""Resolves the path given to a tool: a store, the data directory of a node, or one file of a store.

A file is identified by its name, otherwise by its magic.
"""

import errno
import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from enum import Enum

from shardkv.errors import InvalidArgument, StorageError, StoreLocked
from shardkv_node.engine.files import filenames
from shardkv_node.engine.files.vfs import Vfs
from shardkv_node.engine.log.format import LOG_MAGIC, MANIFEST_MAGIC
from shardkv_node.engine.tables.format import MAGIC as TABLE_MAGIC

NODE_STORE = "store"
"""Name of the store directory inside the data directory of a node."""
NODE_FILE = "node.json"


class StoreKind(Enum):
    STORE = "store"
    SEGMENT = "log segment"
    TABLE = "table"
    MANIFEST = "manifest"
    CURRENT = "pointer"
    IDENTITY = "identity"


def find_store(path: str) -> str:
    """Return the store directory for the path of a store or a node. Raises `InvalidArgument`."""
    if _is_store(path):
        return path
    inside = os.path.join(path, NODE_STORE)
    if _is_store(inside):
        return inside
    nodes = []
    if os.path.isdir(path):
        nodes = [name for name in sorted(os.listdir(path)) if _is_store(os.path.join(path, name, NODE_STORE))]
    hint = f"Name one of its nodes: {', '.join(nodes)}." if nodes else "A store has IDENTITY, CURRENT, wal and tables."
    raise InvalidArgument(f"There is no store at {path}.", hint=hint)


def find_target(path: str, vfs: Vfs) -> tuple[StoreKind, str]:
    """Return the kind of the path, and the path of the store or file itself. Raises `InvalidArgument`."""
    if os.path.isdir(path):
        return StoreKind.STORE, find_store(path)
    if not os.path.exists(path):
        raise InvalidArgument(f"There is no file or directory {path}.")
    kind = _kind_by_name(os.path.basename(path)) or _kind_by_magic(path, vfs)
    if kind is None:
        raise InvalidArgument(f"{path} is not a file of a store.")
    return kind, path


@contextmanager
def offline(vfs: Vfs, store: str) -> Iterator[None]:
    """Lock the store, so that no other process opens it. Raises `StoreLocked` if one has it open.

    On a read-only disk, no lock is needed or taken.
    """
    try:
        lock = vfs.lock(filenames.lock_path(store))
    except StoreLocked:
        raise
    except StorageError as error:
        if error.detail.get("errno") not in (errno.EROFS, errno.EACCES, errno.EPERM):
            raise
        yield
        return
    try:
        yield
    finally:
        lock.release()


def _is_store(path: str) -> bool:
    if not os.path.isdir(path):
        return False
    names = os.listdir(path)
    marks = {filenames.IDENTITY, filenames.CURRENT, filenames.WAL_DIRECTORY, filenames.TABLE_DIRECTORY}
    return len(marks.intersection(names)) >= 2 or any(filenames.parse_manifest_name(name) is not None for name in names)


def _kind_by_name(name: str) -> StoreKind | None:
    if name == filenames.CURRENT:
        return StoreKind.CURRENT
    if name == filenames.IDENTITY:
        return StoreKind.IDENTITY
    if filenames.parse_manifest_name(name) is not None:
        return StoreKind.MANIFEST
    if filenames.parse_segment_name(name) is not None:
        return StoreKind.SEGMENT
    return StoreKind.TABLE if filenames.parse_table_name(name) is not None else None


def _kind_by_magic(path: str, vfs: Vfs) -> StoreKind | None:
    with closing(vfs.open_read(path)) as file:
        head, tail = file.pread(0, 8), file.pread(max(0, file.size() - 8), 8)
    if head == LOG_MAGIC:
        return StoreKind.SEGMENT
    if head == MANIFEST_MAGIC:
        return StoreKind.MANIFEST
    return StoreKind.TABLE if tail == TABLE_MAGIC else None
