"""Finds the caches that have a table, queue or log. Backups and standbys have those whole, and leave out the others.

Invariant: the mark of such a cache stays. A queue is often empty, and a cache that has lost data looks empty too.
"""

import time
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from functools import partial
from math import inf
from typing import cast

from shardkv.backup.background import BackgroundCall
from shardkv.backup.cluster import Cluster
from shardkv.backup.consistent_snapshot import caches_of
from shardkv.backup.results import Progress
from shardkv.errors import ShardKVError, UnknownKeyspace, UnknownOperation, UnsupportedFormat
from shardkv.key_owners import KINDS, search
from shardkv.layers.blocking import RawStore
from shardkv.layers.owners import ALL_KEYS, KeyOwner
from shardkv.topology.view import Topology
lazy from shardkv.client.blocking.client import Client

type Clients = Callable[[str], Client[bytes]]

SEARCH_SHARE = 0.02
"""The part of its time in which `follow` searches a cache for tables."""
FIRST_WAIT_S = 1.0
_LISTED_KINDS = tuple(kind for kind in KINDS if kind.SPACE != ALL_KEYS)
"""The kinds of key owners that one request finds."""


def mark_caches(
    cluster: Cluster,
    client: Clients,
    topology: Topology,
    keyspaces: Collection[str] | None,
    failures: list[ShardKVError] | None = None,
) -> list[str]:
    """Search the caches among these keyspaces that are left out so far. Mark and return those that have an owner.

    `failures`: gets the error of each cache that it cannot search or mark. Without it, the first one is raised.
    """
    marked = []
    for name in _unmarked(topology, keyspaces):
        cluster.on_progress(Progress("preparing"))
        try:
            with client(name) as db, suppress(UnknownKeyspace):
                if _has_owner(_search(db)):
                    _mark(cluster, name)
                    marked.append(name)
        except ShardKVError as error:  # 0.11.0 also has no mark, and denies the search to the right `backup`
            error.message = f"The cache {name} may have a table, queue or log that no backup has. {error.message}"
            if failures is None:
                raise
            failures.append(error)
    return marked


class _OnlyScans:
    """The reads of a search. The right `backup` allows scans of a cache, but no gets."""

    def __init__(self, db: Client[bytes]) -> None:
        self.scan = db.scan
        self.scan_many = db.scan_many

    def get_many(self, keys: Iterable[bytes]) -> dict[bytes, bytes]:
        found = self.scan_many([(key, key + b"\0") for key in keys])
        return {key: value for rows in found.values() for key, value in rows}


def _search(db: Client[bytes], kinds: Iterable[type[KeyOwner]] = KINDS) -> Iterator[list[KeyOwner]]:
    return search(cast(RawStore, _OnlyScans(db)), ALL_KEYS, kinds)


def _unmarked(topology: Topology, keyspaces: Collection[str] | None) -> list[str]:
    """A standby has the marks of its source."""
    names = [] if topology.role.is_standby else caches_of(topology)
    return [name for name in names if keyspaces is None or name in keyspaces]


def _has_owner(pages: Iterator[list[KeyOwner]], until: float = inf) -> bool | None:
    """Continue a search. None: it is not finished at that monotonic time."""
    try:
        for owners in pages:
            if owners:
                return True
            if time.monotonic() > until:
                return None
    except UnsupportedFormat:  # a table of a later release
        return True
    return False


def _mark(cluster: Cluster, name: str) -> None:
    try:
        cluster.change("mark_cache", keyspace=name, has_owners=True)
    except UnknownOperation as error:
        raise UnknownOperation(
            "The cluster's release cannot back up a cache.",
            hint="Finish the upgrade of the cluster, or choose the other keyspaces with --keyspace.",
        ) from error


def _doubt(name: str, error: ShardKVError) -> str:
    return f"The cache {name} is left out, without a search for new tables, queues and logs. {error.message}"


class CacheSearch:
    """The search of one cache by `follow`. It runs beside the moments, and starts again whenever it has ended."""

    def __init__(self, cluster: Cluster, client: Clients, name: str, every_s: float) -> None:
        self._cluster = cluster
        self._client = client
        self._name = name
        self._step_s = SEARCH_SHARE * every_s
        self._db: Client[bytes] | None = None
        self._pages: Iterator[list[KeyOwner]] | None = None
        self._job: BackgroundCall[None] | None = None
        self._has_warned = False

    def step(self) -> None:
        """Start the next part, unless one is running. Wait a moment for the first, which usually is all."""
        if (job := self._job) is None:
            self._job = BackgroundCall(partial(self._continue, FIRST_WAIT_S))
            self._job.wait(FIRST_WAIT_S)
        elif job.is_done:
            try:
                job.result()
                self._has_warned = False
            except ShardKVError as error:
                self._pages = None
                if not self._has_warned:
                    self._cluster.on_progress(Progress("following", warning=_doubt(self._name, error)))
                self._has_warned = True
            self._job = BackgroundCall(partial(self._continue, self._step_s))

    def _continue(self, allowed_s: float) -> None:
        if self._db is None:
            self._db = self._client(self._name)
        found = self._pages is not None and _has_owner(_search(self._db, _LISTED_KINDS))
        self._pages = self._pages or _search(self._db)
        found = found or _has_owner(self._pages, until=time.monotonic() + allowed_s)
        if found is not None:
            self._pages = None
        if found:
            _mark(self._cluster, self._name)

    def close(self) -> None:
        if self._job is not None:
            self._job.wait(FIRST_WAIT_S)
        if self._db is not None:
            self._db.close()


class CacheSearches:
    """Keeps a `CacheSearch` for each cache that `follow` leaves out."""

    def __init__(self, cluster: Cluster, client: Clients, keyspaces: Collection[str] | None, every_s: float) -> None:
        self._new = partial(CacheSearch, cluster, client, every_s=every_s)
        self._keyspaces = keyspaces
        self._searches: dict[str, CacheSearch] = {}

    def step(self, topology: Topology) -> bool:
        """Return whether it has started the search of a cache, which may have changed the topology by now."""
        names = _unmarked(topology, self._keyspaces)
        for name in self._searches.keys() - {*names}:
            self._searches.pop(name).close()
        new = {name: self._new(name) for name in names if name not in self._searches}
        self._searches |= new
        for each in self._searches.values():
            each.step()
        return bool(new)

    def close(self) -> None:
        for each in self._searches.values():
            each.close()
