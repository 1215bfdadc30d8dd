"""`SiteAccess` changes the role of a cluster, and `SoleWriter` is the only client that may write to it (Y2).

Invariant: a writer is not used after a call with an unknown outcome. That call may still arrive, and only the next
writer's id keeps it from overwriting later rows. The lease only keeps appliers from displacing each other in turn.
"""

import dataclasses
import os
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from operator import itemgetter
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from shardkv.backup.background import BackgroundCall
from shardkv.backup.cluster import Cluster, Connection
from shardkv.backup.location.changes_format import Change
from shardkv.backup.restoring.diff_restore import wait_usable
from shardkv.backup.results import Progress
from shardkv.client.blocking.connection import BlockingConnection
from shardkv.client.core import requests
from shardkv.client.core.calls import WriteCall
from shardkv.client.core.retries import SessionPool
from shardkv.control.commands.restore import stagings
from shardkv.control.commands.roles import DATA_COMMANDS
from shardkv.control.state.drops import unfinished_drops
from shardkv.control.status.status import Job, Status
from shardkv.errors import ConditionFailed, ShardKVError, ShardUnavailable
from shardkv.standby.positions import POSITIONS_ROW, Positions
from shardkv.topology import role_changes
from shardkv.topology.role import AGE_ROW, WRITER_BYTES, WRITER_MARK, RoleDocument, StandbyAge
from shardkv.topology.role_changes import check_writer, role_changed
from shardkv.topology.view import Topology
from shardkv.wire.checks import DELETE, PUT
from shardkv.wire.frames import EXPIRES_AT, WANT_VERSIONS
lazy from shardkv.client.blocking.client import Client

LEASE_ROW = b"{standby}lease"
RELEASED = b"released by "
"""Precedes the id in that row, once its writer has ended."""
LEASE_S = 6.0
RENEW_S = 1.0
POLL_S = 0.05
CLIENTS_MAX = 16
"""Each has a connection to every node."""

Transition = Callable[[RoleDocument], RoleDocument | None]
"""A function of shardkv/topology/role_changes.py, with its other arguments."""


class RoleChange(NamedTuple):
    before: RoleDocument
    after: RoleDocument

    @property
    def is_stored(self) -> bool:
        return self.after is not self.before


@dataclass(frozen=True)
class SiteAccess:
    """What the commands need of an `Admin`."""

    cluster: Cluster
    client: "Callable[[str], Client[bytes]]"  # noqa: UP037
    job: Callable[[int], Job]
    status: Callable[[], Status]

    def change_role(self, decide: Transition) -> RoleChange:
        """Read the role, decide, and store the result. If another process was faster, decide again.

        Raises what `decide` raises, and ConditionFailed if it loses the race for longer than the timeout.
        """
        end = inf
        while True:
            before = self.cluster.topology().role
            if (after := decide(before)) is None:
                return RoleChange(before, before)
            try:
                return RoleChange(before, self.set_role(after))
            except ConditionFailed:
                end = min(end, time.monotonic() + self.cluster.timeout_s)
                if time.monotonic() > end:
                    raise

    def set_role(self, role: RoleDocument) -> RoleDocument:
        """Make one attempt of `change_role`. Raises ConditionFailed if the role is a copy of an outdated one."""
        return msgspec.convert(self.cluster.change("set_role", role=role)["role"], RoleDocument)

    def confirm_role(self) -> None:
        """Wait until all nodes that can take a write know the role."""
        self.cluster.change("confirm_role")

    def read_row(self, role: RoleDocument, key: bytes, wait_s: float | None = None) -> bytes | None:
        """`wait_s`: for a keyspace that is new; by default the timeout."""
        with self.client(role.keyspace) as db:
            wait_usable(db, wait_s or self.cluster.timeout_s)
            return db.get(key)

    def report(self, **fields: Any) -> None:
        self.cluster.on_progress(Progress("following", **fields))


def new_keyspace_name() -> str:
    """Each time as a standby has its own keyspace, so that no old position is ever read."""
    return f"standby-{os.urandom(4).hex()}"


def unfinished_work(topology: Topology) -> str:
    """Name work that changes keys without a write, and continues without its command. Empty: there is none."""
    for job in unfinished_drops(topology):
        return f"Job {job.id} is dropping a range."
    for name, keyspace in topology.unfinished_keyspaces.items():
        if keyspace.placing or (keyspace.restoring is not None and keyspace.restoring.phase == "waiting"):
            return f"Keyspace {name!r} is being created or replaced."
    return ""


class SoleWriter:
    """Changes the role, with a new id that ends the writer before it. Then call `start`, and in any case `close`."""

    def __init__(self, site: SiteAccess, decide: Callable[[RoleDocument], RoleDocument]) -> None:
        self.site = site
        self.id = WRITER_MARK + os.urandom(WRITER_BYTES - len(WRITER_MARK))
        self.role_before, self.role = site.change_role(lambda role: replace(decide(role), writer=self.id))
        self.cluster = dataclasses.replace(site.cluster, connection=_WriterConnection(site.cluster.connection, self.id))
        self._sessions = SessionPool()
        """Shared by all its clients. A second pool would repeat write ids, and nodes would skip those as retries."""
        self._sessions._client = self.id
        self._clients: dict[str, Client[bytes]] = {}
        self.positions = self._new_client(self.role.keyspace)
        self._positions_version: int | None = None
        """With which it has last read or written the positions. None: it has done neither."""
        self._has_lease = False
        self.age_s: Callable[[], float | None] = lambda: None
        """Returns the age of the standby's data, which it stores with its lease and the positions. For any thread."""

    def start(self) -> None:
        """Wait until nothing of an earlier writer can still take effect."""
        self.site.confirm_role()
        wait_usable(self.positions, self.cluster.timeout_s)
        self.write_positions({LEASE_ROW: self.id})  # a position that is on its way is applied before this
        self._has_lease = True
        BackgroundCall(self._renew)
        self.cluster.retrying(self._check_idle, lambda error: self.site.report(problem=error.message))

    def _check_idle(self) -> None:
        if work := unfinished_work(self.cluster.topology()):
            raise ShardUnavailable(work, hint="Wait for it; see `shardkv cluster status`.")

    def _renew(self) -> None:
        time.sleep(RENEW_S)
        while self._has_lease:
            try:
                self.write_positions({LEASE_ROW: self.id}, timeout_s=LEASE_S)
            except ShardKVError:
                with suppress(ShardKVError):
                    if self._has_lease and self.cluster.topology().role.writer != self.id:
                        self._has_lease = False
            time.sleep(RENEW_S)

    def check(self) -> None:
        """Raise ConditionFailed if it is closed, or has noticed another writer. Any thread may call this."""
        if not self._has_lease:
            raise role_changed()

    def close(self) -> None:
        had_lease, self._has_lease = self._has_lease, False
        if had_lease and self.role.writer == self.id:
            with suppress(ShardKVError):  # it then expires
                self.positions.put(LEASE_ROW, RELEASED + self.id, timeout=RENEW_S)
        for client in (self.positions, *self._clients.values()):
            client.close()

    def change_role(self, decide: Transition) -> None:
        """Raises ConditionFailed if this writer has been replaced."""
        self.role = self.site.change_role(lambda role: decide(check_writer(role, self.id))).after

    def _new_client(self, keyspace: str) -> Client[bytes]:
        client = self.site.client(keyspace)
        client._sessions = self._sessions
        return client

    def write(self, keyspace: str, changes: Collection[Change]) -> None:
        """Write changes of different keys. Each expires at its original time (Y5)."""
        db = self._clients.pop(keyspace) if keyspace in self._clients else self._new_client(keyspace)
        self._clients[keyspace] = db
        if len(self._clients) > CLIENTS_MAX:
            self._clients.pop(next(iter(self._clients))).close()
        keys, expiries, values = ([*map(itemgetter(field), changes)] for field in (1, 2, 3))
        kinds = bytes([PUT]) * len(keys)
        if None in values:
            kinds = bytes([DELETE if value is None else PUT for value in values])
            values = [value or b"" for value in values]
        ttls = [expiry_ms and EXPIRES_AT + expiry_ms for expiry_ms in expiries] if any(expiries) else []
        frames = (
            requests._write(kinds[rows], keys[rows], values[rows], ttl_ms=ttls[rows] or 0)
            for rows in requests._slices(keys, values, db._limits)
        )
        db._run([WriteCall(frame, may_cut=True) for frame in frames], None)

    def read_positions(self) -> Positions:
        row, self._positions_version = self.positions.get(POSITIONS_ROW, with_version=True) or (None, 0)
        return Positions.decode(row)

    def write_positions(self, rows: dict[bytes, bytes], *, timeout_s: float | None = None) -> None:
        """Write rows with one tag and the age, atomically. The age and the lease expire.

        Positions only replace those that this writer knows (Y3): it can outlive a standby that is put back to a
        snapshot, where it has the same id.
        """
        at_ms, age_s = time.time_ns() // 1_000_000, self.age_s()
        age = StandbyAge(None if age_s is None else round(1000 * age_s), at_ms)
        rows = rows | {AGE_ROW: msgspec.msgpack.encode(age)}
        ttls = [round(1000 * LEASE_S) if key in (LEASE_ROW, AGE_ROW) else 0 for key in rows]
        version = self._positions_version if POSITIONS_ROW in rows else None
        expected = None if version is None else [version if key == POSITIONS_ROW else None for key in rows]
        call = WriteCall(
            requests._write(PUT, [*rows], [*rows.values()], want=WANT_VERSIONS, ttl_ms=ttls, expected=expected)
        )
        try:
            self.positions._run([call], timeout_s)
        except ConditionFailed:
            raise ShardUnavailable(
                "The standby has lost changes that this command has applied, as after it was put back to a snapshot.",
                hint="`standby run` applies them again by itself. Repeat any other command.",
            ) from None
        if POSITIONS_ROW in rows:
            self._positions_version = requests.version_of(call)

    def drop_range(self, keyspace: str, start: bytes, stop: bytes | None) -> None:
        """Drop a range without waiting for absent replicas, since all later changes wait for the drop."""
        number = self.cluster.change("drop_range", keyspace=keyspace, start=start, stop=stop, force=True)["job"]
        while not (job := self.site.job(number)).ended:
            self.check()
            if job.problem:
                self.site.report(problem=f"Job {number} ({job.title}): {job.problem}")
            time.sleep(2 * POLL_S)
        if job.state != "done":
            raise ShardUnavailable(f"Job {number} ({job.title}) is {job.state}. {job.problem}")

    def drop_keyspace(self, name: str, timeout: float | None = None) -> None:
        """Return once it refuses requests. The nodes delete it later, so that needs no `timeout`."""
        self.cluster.change("drop_keyspace", name=name)

    def set_replicas(self, keyspace: str, replicas: int) -> None:
        """An operator may do that on a standby too, so the metadata checks the writer only if one is named."""
        self.cluster.change("set_replicas", keyspace=keyspace, replicas=replicas, accept_clocks=True, writer=self.id)

    def drop_stagings(self) -> None:
        """Free the unfinished copies."""
        for keyspace, _ in stagings(self.cluster.topology()):
            self.drop_keyspace(keyspace.name)


def displacing(site: SiteAccess, seen: RoleDocument, source: str = "", location: str = "") -> SoleWriter:
    """Become the writer of a standby or a rehearsal. By default, it keeps its source and its location."""
    fields = source or seen.peer, location or seen.location, new_keyspace_name()
    return SoleWriter(site, lambda role: role_changes.displace_applier(role, seen, *fields))


@dataclass(frozen=True)
class _WriterConnection:
    """Adds the id of a writer to the commands that need it."""

    connection: Connection
    writer: bytes

    def query[T](self, command: str, kind: type[T], /, *, field: str = "", **args: Any) -> T:
        return self.connection.query(command, kind, field=field, **args)

    def change[T](self, command: str, args: dict[str, Any], token: str | None, kind: type[T]) -> T:
        own = {"writer": self.writer} if command in DATA_COMMANDS else {}
        return self.connection.change(command, args | own, token, kind)

    def open_node(self, name: str, address: str, deadline: float) -> BlockingConnection:
        return self.connection.open_node(name, address, deadline)
