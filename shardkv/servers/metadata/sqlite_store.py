"""The embedded metadata store, for clusters on one machine: a SQLite file with one row per key.

    entries(key TEXT PRIMARY KEY, value BLOB or NULL when deleted, revision INTEGER)
    leased(key TEXT PRIMARY KEY)     keys attached to a lease of the process that has the store open
    application_id = 0x73686B76 ("shkv")   user_version = format version, 1

Invariant: an answered transaction is on disk (write-ahead log, synchronous=FULL), and was reported to all followers.
If a write fails, the store is poisoned: the process must exit, and the next open determines what was stored. While the
disk is full or read-only, the process keeps running for reads, because it could not start again. Leases belong to this
process: those of an earlier process are lost, and their keys are deleted as soon as there is a follower.
"""

import asyncio
import ctypes
import functools
import itertools
import logging
import os
import shutil
import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from ctypes import CFUNCTYPE, POINTER, byref, c_char_p, c_int, c_void_p, cast, memmove
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Literal
from urllib.parse import quote
lazy import _sqlite3

from shardkv.base.data_directory import check_file, sync_directory
from shardkv.base.disk_room import takes_writes
from shardkv.control.status.status import Process
from shardkv.errors import DiskFull, InvalidArgument, OutcomeUnknown, StorageError, StorePoisoned, UnsupportedFormat
from shardkv.servers.metadata.store import NO_LEASE, Changes, OnChanges
from shardkv.wire.messages import MetaCompare, MetaEntries, MetaEntry, MetaPut, MetaTxnReply

log = logging.getLogger(__name__)

FILE_NAME = "meta.sqlite3"
FORMAT_VERSION = 1
_APPLICATION_ID = 0x73686B76
_RETIRED_ID = 0x73686B78
"""The application id ("shkx") of a store that has moved to etcd. No release opens it."""
_LAST_CHARACTER = "\U0010ffff"
_EXPIRY_RETRY_S = 1.0

_CREATE = f"""
BEGIN;
CREATE TABLE entries (key TEXT PRIMARY KEY, value BLOB, revision INTEGER NOT NULL) WITHOUT ROWID;
CREATE INDEX entries_by_revision ON entries (revision);
PRAGMA application_id = {_APPLICATION_ID};
PRAGMA user_version = {FORMAT_VERSION};
COMMIT;
"""
_CREATE_LEASED = "CREATE TABLE IF NOT EXISTS leased (key TEXT PRIMARY KEY) WITHOUT ROWID"


class SqliteStore:
    """A MetaStore in `directory`/meta.sqlite3, used by one event loop."""

    label = "embedded"

    def __init__(self, directory: Path) -> None:
        """Open or create the store. Raises UnsupportedFormat, StorageError."""
        self.path = directory / FILE_NAME
        self._poison: StorageError | None = None
        self._write_error: StorageError | None = None
        """The error of the write that failed when the disk stopped accepting writes."""
        self._followers: list[OnChanges] = []
        self._leases: dict[int, tuple[float, asyncio.TimerHandle]] = {}
        """By lease: its duration in seconds, and the timer that ends it."""
        self._lease_ids = itertools.count(1)
        with _as_storage_errors(self.path, "opened"):
            self._db = connect(self.path)
            try:
                self._prepare()
            except BaseException:
                self._db.close()
                raise
            self.revision: int = self._db.execute("SELECT max(revision) FROM entries").fetchone()[0] or 0
            self._leased_keys = {key: NO_LEASE for (key,) in self._db.execute("SELECT key FROM leased")}
            """The lease of each key that is attached to one. Those of an earlier process have ended."""
            self._retry: asyncio.TimerHandle | None = None

    # Reading

    async def get(self, key: str) -> MetaEntry | None:
        return self._get(key)

    async def read(self, prefix: str) -> MetaEntries:
        rows = self._rows("key >= ? AND key < ? AND value IS NOT NULL", prefix, prefix + _LAST_CHARACTER)
        return MetaEntries(self.revision, rows)

    async def follow(self, since: int, on_changes: OnChanges) -> None:
        whole = since == 0 or since > self.revision
        rows = self._rows("revision > ?", 0 if whole else since)
        on_changes(Changes(self.revision, rows, whole=whole))
        self._followers.append(on_changes)
        try:
            self._expire_keys()
            await asyncio.Event().wait()
        finally:
            self._followers.remove(on_changes)

    # Writing

    async def txn(
        self, compares: Sequence[MetaCompare], puts: Sequence[MetaPut], *, lease: int = NO_LEASE
    ) -> MetaTxnReply:
        if self._poison is not None:
            raise self._poison
        if len({put.key for put in puts}) != len(puts):
            raise InvalidArgument("The transaction puts a key twice.")
        holds = all(map(self._holds, compares)) and (lease == NO_LEASE or lease in self._leases)
        if holds and puts:
            self._apply(puts, lease)
        return MetaTxnReply(applied=holds, revision=self.revision)

    def _check_disk(self, failure: StorageError) -> None:
        """Reject a write after a failed one. Raises DiskFull while the disk accepts no writes, and then StorePoisoned,
        so that the process restarts."""
        if not takes_writes(self.path.parent):
            raise DiskFull(
                f"The disk accepts no writes; reads still work. {failure.message}", hint="Repair or remount it."
            )
        self._poison = StorePoisoned(f"The metadata store must be reopened after a failed write: {failure.message}")
        raise self._poison

    def _apply(self, puts: Sequence[MetaPut], lease: int = NO_LEASE) -> None:
        """Write `puts` at the next revision and notify followers. Raises DiskFull, StorePoisoned, OutcomeUnknown."""
        if self._write_error is not None:
            self._check_disk(self._write_error)
        revision = self.revision + 1
        try:
            with _as_storage_errors(self.path, "written"):
                self._write(revision, puts, leased=lease != NO_LEASE)
        except DiskFull:
            raise
        except StorageError as error:
            if not takes_writes(self.path.parent):
                self._write_error = error
                raise OutcomeUnknown(f"The disk accepts no writes: {error.message}") from error
            self._poison = StorePoisoned(
                f"The metadata store cannot be written any more: {error.message}",
                hint="Restart the process to find out what was stored.",
            )
            raise self._poison from error
        self.revision = revision
        for put in puts:
            self._leased_keys.pop(put.key, None)
            if lease != NO_LEASE and put.value is not None:
                self._leased_keys[put.key] = lease
        entries = [MetaEntry(put.key, put.value, revision) for put in puts]
        for follower in list(self._followers):
            follower(Changes(revision, entries))

    def restore(self, revision: int, puts: Sequence[MetaPut]) -> None:
        """Fill a new store with `puts` at this revision. Raises StorageError."""
        with _as_storage_errors(self.path, "written"):
            self._write(revision, puts, leased=False)
        self.revision = revision

    async def aclose(self) -> None:
        for _, timer in self._leases.values():
            timer.cancel()
        if self._retry is not None:
            self._retry.cancel()
        self._leases.clear()
        self._db.close()

    # Leases

    async def grant(self, ttl_s: float) -> int:
        lease = next(self._lease_ids)
        self._start_timer(lease, ttl_s)
        return lease

    async def members(self) -> list[Process]:
        return []

    async def keep_alive(self, lease: int) -> float:
        if lease not in self._leases:
            return 0.0
        ttl_s, timer = self._leases[lease]
        timer.cancel()
        self._start_timer(lease, ttl_s)
        return ttl_s

    async def revoke(self, lease: int) -> None:
        if lease in self._leases:
            self._leases[lease][1].cancel()
            self._end(lease)

    def _start_timer(self, lease: int, ttl_s: float) -> None:
        self._leases[lease] = ttl_s, asyncio.get_running_loop().call_later(ttl_s, self._end, lease)

    def _end(self, lease: int) -> None:
        del self._leases[lease]
        self._expire_keys()

    def _expire_keys(self) -> None:
        """Delete the keys of leases that have ended. Retries while the disk is full."""
        deletes = [MetaPut(key, None) for key, lease in sorted(self._leased_keys.items()) if lease not in self._leases]
        if not deletes or self._poison is not None:
            return
        try:
            self._apply(deletes)
        except (DiskFull, OutcomeUnknown) as error:
            log.warning("expired_keys_not_deleted reason=%r", error.message)
            self._retry = asyncio.get_running_loop().call_later(_EXPIRY_RETRY_S, self._expire_keys)
        except StorePoisoned as error:
            log.error("expired_keys_not_deleted reason=%r", error.message)

    # The file

    def _prepare(self) -> None:
        execute = self._db.execute
        execute("PRAGMA fullfsync = ON")  # for macOS; it has no effect elsewhere
        application = execute("PRAGMA application_id").fetchone()[0]
        version = execute("PRAGMA user_version").fetchone()[0]
        tables = execute("SELECT count(*) FROM sqlite_master").fetchone()[0]
        if tables == 0 and application == 0 and version == 0:
            self._db.executescript(_CREATE)
            sync_directory(self.path.parent)
        elif application == _RETIRED_ID:
            raise UnsupportedFormat(
                f"The metadata in {self.path} has moved to etcd, when `host up` adopted this cluster.",
                hint="For a new cluster, choose another data directory.",
            )
        elif application != _APPLICATION_ID:
            raise UnsupportedFormat(
                f"{self.path} is a SQLite file, but not a shardkv metadata store.",
                hint="Check the data directory.",
            )
        elif version != FORMAT_VERSION:
            raise UnsupportedFormat(
                f"{self.path} has format version {version}; this shardkv knows version {FORMAT_VERSION}.",
                hint="Use the shardkv version that wrote it, or a newer one.",
            )
        execute("PRAGMA journal_mode = WAL")
        execute("PRAGMA synchronous = FULL")
        execute(_CREATE_LEASED)

    def _get(self, key: str) -> MetaEntry | None:
        rows = self._rows("key = ? AND value IS NOT NULL", key)
        return rows[0] if rows else None

    def _rows(self, where: str, *values: str | int) -> list[MetaEntry]:
        query = f"SELECT key, value, revision FROM entries WHERE {where} ORDER BY key"
        with _as_storage_errors(self.path, "read"):
            return [MetaEntry(key, value, revision) for key, value, revision in self._db.execute(query, values)]

    def _holds(self, compare: MetaCompare) -> bool:
        entry = self._get(compare.key)
        return compare.revision == (entry.revision if entry else 0)

    def _write(self, revision: int, puts: Sequence[MetaPut], *, leased: bool) -> None:
        execute: Callable[..., object] = self._db.execute
        execute("BEGIN IMMEDIATE")
        try:
            self._db.executemany(
                "INSERT INTO entries (key, value, revision) VALUES (?, ?, ?) "
                "ON CONFLICT (key) DO UPDATE SET value = excluded.value, revision = excluded.revision",
                [(put.key, put.value, revision) for put in puts],
            )
            self._db.executemany("DELETE FROM leased WHERE key = ?", [(put.key,) for put in puts])
            if leased:
                kept = [(put.key,) for put in puts if put.value is not None]
                self._db.executemany("INSERT INTO leased (key) VALUES (?)", kept)
            execute("COMMIT")
        except sqlite3.Error:
            if self._db.in_transaction:
                execute("ROLLBACK")
            raise


def read_closed(directory: Path) -> list[MetaEntry]:
    """Return the entries of a store that no process has open. It reads a copy, since SQLite would change the files.

    Raises StorageError, UnsupportedFormat, OSError.
    """
    with TemporaryDirectory() as scratch:
        for path in directory.glob(f"{FILE_NAME}*"):
            shutil.copyfile(path, Path(scratch, path.name))
        store = SqliteStore(Path(scratch))
        with closing(store._db):
            return store._rows("value IS NOT NULL")


def retire(directory: Path) -> tuple[int, list[MetaPut]]:
    """Close a store to all metadata processes. Return its revision, and its entries without a lease.

    Requires the lock of its directory. It can be repeated. Raises StorageError.
    """
    with _as_storage_errors(directory / FILE_NAME, "retired"), closing(connect(directory / FILE_NAME)) as db:
        revision = db.execute("SELECT max(revision) FROM entries").fetchone()[0] or 0
        query = "SELECT key, value FROM entries WHERE value IS NOT NULL AND key NOT IN (SELECT key FROM leased)"
        puts = [MetaPut(key, value) for key, value in db.execute(query)]
        db.execute("PRAGMA synchronous = FULL")
        db.execute(f"PRAGMA application_id = {_RETIRED_ID}")
        return revision, puts


def retirement(directory: Path) -> Literal["missing", "open", "retired", "emptied"]:
    """Return how far the move of a store to etcd has come. Raises StorageError."""
    if not (directory / FILE_NAME).exists():
        return "missing"
    with _as_storage_errors(directory / FILE_NAME, "read"), closing(connect(directory / FILE_NAME)) as db:
        if db.execute("PRAGMA application_id").fetchone()[0] != _RETIRED_ID:
            return "open"
        return "retired" if db.execute("SELECT count(*) FROM entries").fetchone()[0] else "emptied"


def reinstate(directory: Path) -> None:
    """Undo `retire`. Requires that no copy of the store can ever serve. Raises StorageError."""
    with _as_storage_errors(directory / FILE_NAME, "reopened"), closing(connect(directory / FILE_NAME)) as db:
        db.execute("PRAGMA synchronous = FULL")
        db.execute(f"PRAGMA application_id = {_APPLICATION_ID}")


def empty_retired(directory: Path) -> None:
    """Delete the entries of a retired store, so that they are never copied again. Raises StorageError."""
    with _as_storage_errors(directory / FILE_NAME, "emptied"), closing(connect(directory / FILE_NAME)) as db:
        db.execute("DELETE FROM entries")


@contextmanager
def _as_storage_errors(path: Path, done: str) -> Iterator[None]:
    try:
        yield
    except sqlite3.Error as error:
        reason = str(error).rstrip(".")
        if getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_FULL:
            raise DiskFull(f"{path} could not be {done}: the disk is full.", hint="Free some space.") from error
        raise StorageError(f"{path} could not be {done}: {reason}.") from error


PATH_BYTES_MAX = 480
"""Leaves room for the suffixes of SQLite's other files."""
_OK, _CANTOPEN = 0, 14
_VFS = b"relative"


class _Vfs(ctypes.Structure):
    """`sqlite3_vfs` of version 3."""

    _fields_ = [
        ("version", c_int),
        ("file_bytes", c_int),
        ("path_bytes_max", c_int),
        ("next", c_void_p),
        ("name", c_char_p),
        ("data", c_void_p),
        ("open_delete_access", c_void_p * 3),
        ("full_path", c_void_p),
        ("rest", c_void_p * 12),
    ]


def connect(path: Path) -> sqlite3.Connection:
    """Open or create the database `path`, in autocommit mode. Raises StorageError, sqlite3.Error.

    SQLite converts every path to an absolute one, and rejects paths of more than 512 bytes. Longer ones are opened
    through a copy of SQLite's own file layer that keeps relative paths: a VFS shim, see https://sqlite.org/vfs.html.
    The process must not change its working directory while such a file is open.
    """
    try:
        check_file(path)
    except OSError as error:
        raise StorageError(f"{path} cannot be opened: {error.strerror}.") from error
    path_bytes = len(os.fsencode(os.path.realpath(path)))
    if path_bytes <= PATH_BYTES_MAX:
        return sqlite3.connect(path, isolation_level=None)
    if len(os.fsencode(path)) > PATH_BYTES_MAX or not _register():
        raise StorageError(
            f"The path of {path.name} has {path_bytes} bytes; SQLite allows {PATH_BYTES_MAX}.",
            hint="Choose a data directory with a shorter path, or start the process there with a relative path.",
        )
    return sqlite3.connect(f"file:{quote(os.fsencode(path))}?vfs={_VFS.decode()}", uri=True, isolation_level=None)


def _copy_path(vfs: int, path: bytes, room: int, full_path: int) -> int:
    """Replacement for the VFS function that makes a path absolute: copies it unchanged."""
    if len(path) >= room:
        return _CANTOPEN
    memmove(full_path, path, len(path) + 1)
    return _OK


_FULL_PATH = CFUNCTYPE(c_int, c_void_p, c_char_p, c_int, c_void_p)(_copy_path)


@functools.cache
def _register() -> bool:
    """Register the VFS for the life of the process. Return False if Python's SQLite library is not accessible."""
    try:
        library = ctypes.CDLL(_sqlite3.__file__)
        find, register = library.sqlite3_vfs_find, library.sqlite3_vfs_register
    except AttributeError, OSError:
        return False
    find.restype, find.argtypes = POINTER(_Vfs), [c_char_p]
    own = find(None).contents
    if own.version != 3:
        return False
    copy = _Vfs.from_buffer_copy(own)
    copy.next, copy.name, copy.full_path = None, _VFS, cast(_FULL_PATH, c_void_p)
    _registered_vfs.append(copy)
    return bool(register(byref(copy), 0) == _OK)


_registered_vfs: list[_Vfs] = []
"""Keeps structures alive that SQLite has pointers to."""
