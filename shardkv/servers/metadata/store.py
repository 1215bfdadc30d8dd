"""The interface of a metadata store, implemented by its back ends, SQLite and etcd; and the choice of one of them.

Invariants of every back end: a transaction is atomic, and durable before it is answered. Each applied transaction has a
higher revision than the one before, and revisions are never reused. An entry has the revision of the transaction that
last wrote it. A follower gets every change, including deletes.

If the outcome of a transaction is unknown, another transaction on one of its keys resolves it, whether that is applied
or rejected. A read does not, because the transaction may still be in flight.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import ExitStack, aclosing, asynccontextmanager
from pathlib import Path
from typing import Protocol

import msgspec

from shardkv.base.data_directory import DirectoryLock
from shardkv.base.disk_room import Ballast
from shardkv.base.git_ignore import META_NAMES, ignore_in_git
from shardkv.control.status.status import Process
from shardkv.errors import InvalidArgument, MetadataUnavailable
from shardkv.servers.config import MetadataSection
from shardkv.servers.metadata.digest import Digest
from shardkv.topology.view import Topology
from shardkv.transport.address import Address, parse_address
from shardkv.wire.messages import MetaCompare, MetaEntries, MetaEntry, MetaPut, MetaTxnReply
lazy from shardkv.servers.metadata.etcd import EtcdStore
lazy from shardkv.servers.metadata.sqlite_store import SqliteStore

NO_LEASE = 0


class MetadataLost(MetadataUnavailable):
    """The store answers, but no longer has the cluster. Only used inside this package."""


class Changes(msgspec.Struct, frozen=True):
    """The changes since the last ones that were reported, up to `revision`. A deleted entry has no value.

    `whole`: these are all entries of the store; any others have been deleted. Deletes after `deletes_since` are
    included.
    """

    revision: int
    entries: list[MetaEntry]
    whole: bool = False
    deletes_since: int = 0


OnChanges = Callable[[Changes], None]


class MetaStore(Protocol):
    """A small ordered map from string keys to documents. Used inside one event loop."""

    @property
    def label(self) -> str:
        """Name for messages and the status."""

    async def get(self, key: str) -> MetaEntry | None:
        """Return the current entry of `key`; None if there is none. Raises MetadataUnavailable, StorageError."""

    async def read(self, prefix: str) -> MetaEntries:
        """Return a consistent snapshot of the entries whose key starts with `prefix`, in key order.

        Raises MetadataUnavailable, StorageError.
        """

    async def txn(
        self, compares: Sequence[MetaCompare], puts: Sequence[MetaPut], *, lease: int = NO_LEASE
    ) -> MetaTxnReply:
        """Apply all `puts` if all `compares` hold, otherwise none. A key may be put only once.

        `lease`: delete the keys when this lease ends. If it has already ended, nothing is applied. The reply has the
        revision of the store after the transaction.

        Raises OutcomeUnknown; and, if nothing was applied: InvalidArgument, MetadataUnavailable, DiskFull, StorageError
        (an embedded store must then be reopened).
        """

    async def follow(self, since: int, on_changes: OnChanges) -> None:
        """Report everything newer than `since`, then every change as it happens, in order of revision.

        The first report is sent as soon as the store is reached, even if nothing is new. It is `whole` if `since` is 0
        or the history since then may be lost. Runs until cancelled. Raises MetadataUnavailable if the store becomes
        unreachable; earlier reports remain valid.
        """

    async def grant(self, ttl_s: float) -> int:
        """Create a lease that ends after `ttl_s`, which a back end may round up. Raises MetadataUnavailable."""

    async def keep_alive(self, lease: int) -> float:
        """Renew a lease. Return its remaining time in seconds from the time of the call; 0 if it has ended.

        Raises MetadataUnavailable.
        """

    async def revoke(self, lease: int) -> None:
        """End a lease and delete its keys. Raises MetadataUnavailable, OutcomeUnknown."""

    async def members(self) -> list[Process]:
        """Check and return the store's own processes; a store in a file has none. Raises nothing."""

    async def aclose(self) -> None:
        """Close all files and connections. The store cannot be used afterwards."""


def wall_ms() -> int:
    """Return the wall-clock time in milliseconds since 1970."""
    return time.time_ns() // 1_000_000


def steady_ms() -> int:
    """Return the monotonic time of the event loop in milliseconds."""
    return int(asyncio.get_running_loop().time() * 1000)


EMBEDDED = "embedded"
ETCD, ETCD_TLS = "etcd://", "etcds://"
ETCD_USERS_HINT = "shardkv does not support etcd's passwords. Use etcds:// with a client certificate instead."
DEFAULT_NAME = "default"
LOCK_FILE = "LOCK"


class StoreSpec(msgspec.Struct, frozen=True):
    """A parsed store option. `endpoints`: empty for the embedded store. `name`: of this cluster within etcd."""

    endpoints: tuple[Address, ...] = ()
    name: str = DEFAULT_NAME
    tls_files: tuple[str, str, str] | None = None
    """For etcds://: the CA, the client certificate and its key. Each may be empty."""


def parse_store(text: str, section: MetadataSection | None = None) -> StoreSpec:
    """Parse a store option. `section` has the certificates for etcds://. Raises InvalidArgument."""
    if text == EMBEDDED:
        return StoreSpec()
    if "@" in text.partition("://")[2].partition("/")[0]:
        raise InvalidArgument("The address of etcd cannot have a user.", hint=ETCD_USERS_HINT)
    if not text.startswith((ETCD, ETCD_TLS)):
        raise InvalidArgument(
            f"{text!r} is not a metadata store.", hint="Write embedded, or etcd://HOST:PORT,HOST:PORT/NAME."
        )
    addresses, _, name = text.partition("://")[2].partition("/")
    if "/" in name or not name.isprintable():
        raise InvalidArgument(
            f"{name!r} is not a valid cluster name.", hint="Use printable characters without slashes."
        )
    section = section or MetadataSection()
    files = (section.ca_file, section.cert_file, section.key_file) if text.startswith(ETCD_TLS) else None
    return StoreSpec(tuple(map(parse_address, addresses.split(","))), name or DEFAULT_NAME, files)


@asynccontextmanager
async def open_store(choice: StoreSpec, data_dir: Path | None) -> AsyncIterator[MetaStore]:
    """Open the store. The embedded one locks its directory.

    Raises StoreLocked, StorageError; InvalidArgument without a directory; ConfigError if a library is missing.
    """
    if choice.endpoints:
        async with aclosing(EtcdStore(choice.endpoints, choice.name, choice.tls_files)) as etcd:
            yield etcd
        return
    if data_dir is None:
        raise InvalidArgument("The embedded metadata store needs a directory.", hint="Pass --data-dir.")
    ballast = Ballast(data_dir)
    ballast.drop_if_full()
    with ExitStack() as stack:
        stack.callback(DirectoryLock(data_dir / LOCK_FILE).release)
        ignore_in_git(data_dir, META_NAMES)
        async with aclosing(SqliteStore(data_dir)) as embedded:
            stack.callback(asyncio.ensure_future(ballast.keep()).cancel)
            yield embedded


TOMBSTONES_MAX = 10_000
"""Deleted entries kept for followers. The oldest are removed first."""


class StoreView:
    """A copy of the store in memory, from which each metadata process answers watches. Used by one event loop.

    It has the entries and the topology at `revision`, which is -1 before the first changes. Invariants: a view goes
    back only with `replace`. `since` is exact from revision `floor` on. Before that, deletes may be missing, and an
    older follower must start again from scratch.
    """

    def __init__(self) -> None:
        self._observers: list[Callable[[], None]] = []
        self._clear()

    def _clear(self) -> None:
        self.revision = -1
        self.floor = 0
        self.topology = Topology()
        self._entries: dict[str, MetaEntry] = {}
        """In order of revision, including deleted entries."""
        self._tombstones = 0
        self._digest = Digest()

    # Updates

    def replace(self, whole: Changes) -> None:
        """Start again with all entries of a store that was restored."""
        self._clear()
        self.take(whole)

    def _contradicts(self, whole: Changes) -> bool:
        """Whether the store has entries that the view should know, and does not: it is of another history."""
        return whole.revision >= self.revision and any(
            entry.value is not None and entry.revision <= self.revision and self._entries.get(entry.key) != entry
            for entry in whole.entries
        )

    def take(self, changes: Changes) -> None:
        """Apply `changes`, unless they are older than the view."""
        if changes.whole and self._contradicts(changes):
            self._clear()
        if changes.revision <= self.revision:
            return
        entries = self._with_deleted(changes) if changes.whole else changes.entries
        if changes.whole and self.revision < 0:
            self.floor = changes.deletes_since
        known = self._entries
        newer = [entry for entry in entries if entry.key not in known or known[entry.key].revision < entry.revision]
        newer.sort(key=lambda entry: entry.revision)
        for entry in newer:
            self._put(entry)
        self._digest.update(newer)
        self._trim_tombstones()
        self.revision = changes.revision
        self.topology = self.topology.with_entries(self.revision, [(e.key, e.value, e.revision) for e in newer])
        for observer in list(self._observers):
            observer()

    def _with_deleted(self, changes: Changes) -> list[MetaEntry]:
        """All entries, plus a deleted entry for each key that is in the view but not in the store."""
        deleted = {key for key, entry in self._entries.items() if entry.value is not None}
        deleted -= {entry.key for entry in changes.entries}
        return [*changes.entries, *(MetaEntry(key, None, changes.revision) for key in deleted)]

    def _put(self, entry: MetaEntry) -> None:
        before = self._entries.pop(entry.key, None)
        self._entries[entry.key] = entry
        self._tombstones += (entry.value is None) - (before is not None and before.value is None)

    def _trim_tombstones(self) -> None:
        if self._tombstones <= TOMBSTONES_MAX:
            return
        deleted = [entry for entry in self._entries.values() if entry.value is None]
        for entry in deleted[: len(deleted) - TOMBSTONES_MAX // 2]:
            del self._entries[entry.key]
            self.floor = entry.revision
        self._tombstones = TOMBSTONES_MAX // 2

    def observe(self, observer: Callable[[], None]) -> None:
        """Call `observer` after every change of the view. It must not raise."""
        self._observers.append(observer)

    # Queries

    def get(self, key: str) -> MetaEntry | None:
        entry = self._entries.get(key)
        return entry if entry is not None and entry.value is not None else None

    def entries(self, prefix: str = "") -> Iterable[MetaEntry]:
        """Return the entries under `prefix`, in order of revision."""
        return (entry for key, entry in self._entries.items() if entry.value is not None and key.startswith(prefix))

    def since(self, revision: int) -> MetaEntries:
        """Return the entries written after `revision`, including deleted ones, in key order.

        If the view does not go back that far, the reply has revision 0 and no entries: start again from 0.
        """
        if 0 < revision < self.floor:
            return MetaEntries(0, [])
        newer = []
        for entry in reversed(self._entries.values()):
            if entry.revision <= revision:
                break
            newer.append(entry)
        return MetaEntries(self.revision, sorted(newer, key=lambda entry: entry.key), self._digest.value)

    async def moved(self, timeout_s: float | None = None) -> bool:
        """Wait for the next change of the view; return False after `timeout_s`."""
        moved = asyncio.Event()
        self._observers.append(moved.set)
        try:
            async with asyncio.timeout(timeout_s):
                await moved.wait()
        except TimeoutError:
            return False
        finally:
            self._observers.remove(moved.set)
        return True

    async def reached(self, revision: int, *, timeout_s: float | None = None) -> bool:
        """Wait until the view is at least at `revision`; return False after `timeout_s`."""
        try:
            async with asyncio.timeout(timeout_s):
                while self.revision < revision:
                    await self.moved()
        except TimeoutError:
            return False
        return True
