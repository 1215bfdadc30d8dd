"""Leases on S3: the lock, and the marks of readers. Each is an object that its holder rewrites until it deletes it.

A lease has expired if its process is known to be dead, or if it was not rewritten for `lease_s`. Only the server's
clock and durations measure that, so the clocks of the machines may differ. A holder checks its lease before each step
that needs it, and no request is retried for as long as a checked lease lasts.

A bucket with versions keeps each rewrite. So a lease that *rotates* is rewritten only after SIDE_RENEWALS_MAX
renewals of a *side object*, whose name follows from its contents. Those exclude no other process, so they count only
while the lease is far from expiring.
"""

import hashlib
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Annotated

import msgspec

from shardkv.backup.location.format import READERS, MissingObject
from shardkv.backup.location.objects import WAITING_FOR_LOCK
from shardkv.backup.location.s3_requests import Conflict, Requests, Unimplemented
from shardkv.backup.results import Progress
from shardkv.errors import DiskFull, StorageError, StoreLocked

LEASE_S = 180.0
RENEW_INTERVAL_S = 10.0
SIDE_RENEWALS_MAX = 360
"""An hour of renewals."""
UNRENEWED_LEASE_S = 86_400.0
"""For a lock that cannot be decoded, or whose holder does not renew it."""
POLL_INTERVAL_S = 1.0
RELEASE_PATIENCE_S = 5.0
"""How long a command that has failed or was interrupted tries to free its lease."""
LEASE_BYTES_MAX = 4096
E_TAG_FORMS = ("{given}", "{bare}", '"{bare}"')
"""How If-Match can name an ETag. Some releases of Ceph refuse its quotes, and other servers insist on them."""


class Holder(msgspec.Struct, frozen=True):
    """The contents of a lease, as JSON."""

    host: str
    pid: Annotated[int, msgspec.Meta(ge=0, lt=1 << 31)]
    pid_space: str
    token: str
    lease_s: float = UNRENEWED_LEASE_S
    renewals: int = 0
    rotates: bool = False

    @property
    def side_name(self) -> str:
        """The side object, until the lease itself is rewritten. `prune` deletes one that has expired."""
        return f"{READERS}/clock.{hashlib.sha256(f'{self.token} {self.renewals}'.encode()).hexdigest()[:16]}"

    @property
    def is_alive(self) -> bool | None:
        """None: that cannot be seen from here."""
        if not self.pid_space or self.pid_space != _pid_space():
            return None
        try:
            with suppress(PermissionError):
                os.kill(self.pid, 0)
        except ProcessLookupError:
            return False
        return True


BAR = Holder(
    host="behalf of encryption. The location is encrypted: upgrade shardkv, and never unlock it with this version",
    pid=1,
    pid_space="",
    token="encrypted",
    lease_s=1e12,
)
"""A lease that never expires. Releases without encryption report it as "taken by process <pid> on <host>"."""


@dataclass(frozen=True)
class StoredLease:
    holder: Holder
    e_tag: str
    written_s: float
    """By the server's clock."""

    def has_expired(self, server_s: float) -> bool:
        return self.holder.is_alive is False or server_s - self.written_s > self.holder.lease_s


def _pid_space() -> str:
    """Identify the processes that this one can see; containers can share a host name. Empty: unknown."""
    try:
        return f"{Path('/proc/sys/kernel/random/boot_id').read_text().strip()} {os.readlink('/proc/self/ns/pid')}"
    except OSError:
        return ""


def read_lease(requests: Requests, name: str, patience_s: float | None = None) -> StoredLease | None:
    def get() -> StoredLease:
        found, holder = requests.store.get(name), Holder("", 0, "", "")
        meta = found.meta
        if meta["size"] <= LEASE_BYTES_MAX:
            with suppress(msgspec.MsgspecError, UnicodeError, RecursionError):
                holder = msgspec.json.decode(bytes(found.bytes()), type=Holder)
        return StoredLease(holder, meta["e_tag"] or "", meta["last_modified"].timestamp())

    try:
        return requests.retrying("read", name, get, patience_s=patience_s)
    except MissingObject:
        return None


def server_time(requests: Requests) -> float:
    """Return the time that the server gives to a new object."""
    name, store = f"{READERS}/clock.{os.urandom(8).hex()}", requests.store
    requests.retrying("write", name, lambda: store.put(name, b""))
    try:
        return requests.retrying("read", name, lambda: store.head(name))["last_modified"].timestamp()
    finally:
        with suppress(StorageError):  # left for `prune`
            requests.delete([name], patience_s=0)


def repeat_in_background(function: Callable[[], None], interval_s: float) -> Callable[[], None]:
    """Call `function` in a thread after each interval. Return a function that ends this."""
    stopped = threading.Event()

    def run() -> None:
        while not stopped.wait(interval_s):
            function()

    threading.Thread(target=run, name="backup-lease", daemon=True).start()
    return stopped.set


class Lease:
    def __init__(self, requests: Requests, name: str, *, rotates: bool = False) -> None:
        self._requests = requests
        self._name = name
        self._rotates = rotates
        self._me = Holder(socket.gethostname(), os.getpid(), _pid_space(), os.urandom(8).hex(), LEASE_S)
        self._renewing = threading.Lock()
        self._renewed_at = 0.0
        self._may_exist = False
        self._e_tag_forms = [*E_TAG_FORMS]
        """The one that has worked last comes first."""
        self._problem = self._reported = ""
        """Why the last renewal in the background has failed, and what `check` has reported of that."""

    @contextmanager
    def held(self) -> Iterator[None]:
        """Raises StoreLocked if another process holds the lease."""
        patience_s: float | None = RELEASE_PATIENCE_S
        stop = None
        try:
            self._take()
            stop = repeat_in_background(self._renew, RENEW_INTERVAL_S)
            yield
            patience_s = None
        finally:
            try:
                if stop is not None:
                    stop()
                self._release(patience_s)
            except KeyboardInterrupt:  # a signal came just now
                self._release(RELEASE_PATIENCE_S)
                raise

    def _take(self) -> None:
        found = read_lease(self._requests, self._name)
        if found is not None and found.holder.is_alive is not False:
            found = self._wait_for_expiry(found)
        try:
            self._put(found)
        except DiskFull:  # `prune --without-lock` tries again and again, and must not wait for this lease each time
            if found is not None and read_lease(self._requests, self._name) == found:
                self._requests.delete([self._name])
            raise
        self.check()

    def _last_renewal(self, lease: StoredLease) -> StoredLease:
        if not lease.holder.rotates:
            return lease
        unrenewed = StoredLease(msgspec.structs.replace(lease.holder, lease_s=LEASE_S), lease.e_tag, lease.written_s)
        return read_lease(self._requests, lease.holder.side_name) or unrenewed

    def _wait_for_expiry(self, lease: StoredLease) -> StoredLease | None:
        """Return the expired lease, or None if it was freed. Raises StoreLocked at the first sign of life."""
        first = self._last_renewal(lease)
        holder, server_s = first.holder, first.written_s
        with suppress(DiskFull):  # it then watches the lease for its whole time
            server_s = max(server_time(self._requests), server_s)
        started = time.monotonic()
        found: StoredLease | None = lease
        while found is not None and not first.has_expired(server_s + time.monotonic() - started):
            if holder.is_alive or holder.lease_s > LEASE_S or self._last_renewal(found).holder != holder:
                raise self._taken_by(found)
            waiting = (
                f"{WAITING_FOR_LOCK} of {holder_of(found)}, which expires within {holder.lease_s:g} s unless renewed."
            )
            self._requests.report(Progress("preparing", problem=waiting))
            time.sleep(POLL_INTERVAL_S)
            found = read_lease(self._requests, self._name)
        if found is not None and self._last_renewal(found).holder != holder:
            raise self._taken_by(found)
        return found

    def _put(self, old: StoredLease | None) -> None:
        """Replace exactly `old`. A conflict proves nothing: an earlier try of this put may have arrived."""
        self._me = msgspec.structs.replace(self._me, renewals=self._me.renewals + 1)
        me = msgspec.structs.replace(self._me, rotates=True, lease_s=UNRENEWED_LEASE_S) if self._rotates else self._me
        name, data, store, started = self._name, msgspec.json.encode(me), self._requests.store, time.monotonic()
        self._may_exist = True
        with suppress(Conflict, MissingObject), _needing_conditional_puts():
            if old is None:
                self._requests.retrying("write", name, lambda: store.put(name, data, mode="create"))
            else:
                self._replace(old, data)
            self._renewed_at = started
            self._delete_side(old)

    def _put_beside(self, mine: StoredLease) -> bool:
        """Renew a lease that rotates. False: the lease itself must be rewritten."""
        if not mine.holder.rotates or self._me.renewals - mine.holder.renewals >= SIDE_RENEWALS_MAX:
            return False
        self._me = msgspec.structs.replace(self._me, renewals=self._me.renewals + 1)
        name, data, started = mine.holder.side_name, msgspec.json.encode(self._me), time.monotonic()
        self._requests.retrying("write", name, lambda: self._requests.store.put(name, data))
        if time.monotonic() - self._renewed_at > LEASE_S / 3:  # another process may have seen it expire
            return False
        self._renewed_at = started
        return True

    def _delete_side(self, lease: StoredLease | None) -> None:
        if lease is not None and lease.holder.rotates:
            with suppress(StorageError):  # left for `prune`
                self._requests.delete([lease.holder.side_name], patience_s=0)

    def _replace(self, old: StoredLease, data: bytes) -> None:
        """Raises Conflict if the lease has changed, and StorageError if the server accepts no form of its ETag."""
        requests, name, bare = self._requests, self._name, old.e_tag.removeprefix("W/").strip('"')
        refusals: dict[str, Conflict] = {}
        for form in self._e_tag_forms:
            if (e_tag := form.format(given=old.e_tag, bare=bare)) in refusals:
                continue
            try:
                requests.retrying("replace", name, partial(requests.store.put, name, data, mode={"e_tag": e_tag}))
            except Conflict as error:
                if read_lease(requests, name) != old:
                    raise
                refusals[e_tag] = error
            else:
                self._e_tag_forms.sort(key=form.__ne__)
                return
        raise StorageError(
            f"{refusals[old.e_tag].message} The server refuses the lock's current ETag, with and without quotes.",
            hint="The lock needs conditional puts with If-Match. Check the server, and any proxy or cache before it.",
        )

    def _mine(self) -> StoredLease:
        found = read_lease(self._requests, self._name)
        if found is None or found.holder.token != self._me.token:
            raise self._taken_by(found)
        return found

    def check(self) -> None:
        """Make sure that the lease is held, and far from expiring. Raises StoreLocked."""
        with self._renewing:
            found = self._mine()
            if self._problem != self._reported and self._requests.is_reporting:
                self._reported = self._problem
                if self._problem:
                    warning = f"The lock was not renewed. Unless that passes, no more can be stored. {self._problem}"
                    self._requests.report(Progress("copying", warning=warning))
            while time.monotonic() - self._renewed_at > LEASE_S / 3:
                self._put(found)
                found, before = self._mine(), found
                if found.holder == before.holder:
                    raise StorageError(f"The server of {self._requests.location} refuses to renew {self._name}.")

    def _renew(self) -> None:
        with self._renewing:
            try:
                if self._may_exist and not self._put_beside(mine := self._mine()):
                    self._put(mine)
                self._problem = ""
            except StorageError as error:  # `check` reports it
                self._problem = str(error)

    def _release(self, patience_s: float | None) -> None:
        requests, name = self._requests, self._name
        if not self._may_exist:
            return
        is_locked = self._renewing.acquire(timeout=RELEASE_PATIENCE_S)
        try:
            found = read_lease(requests, name, patience_s)
            if found is not None and found.holder.token == self._me.token:
                requests.delete([name], patience_s=patience_s)
                self._delete_side(found)
            self._may_exist = False
        except StorageError as error:
            if self._renewed_at:
                warning = f"The lock was not released, and expires in {LEASE_S:g} s. {error.message}"
                requests.report(Progress("copying", warning=warning))
        finally:
            if is_locked:
                self._renewing.release()

    def _taken_by(self, found: StoredLease | None) -> StoreLocked:
        location = self._requests.location
        return StoreLocked(
            f"The lock of {location} was taken by {holder_of(found)}.",
            hint=f"Wait for it. If it no longer runs, its lock expires; or use `shardkv backup unlock {location}`.",
        )


@contextmanager
def _needing_conditional_puts() -> Iterator[None]:
    try:
        yield
    except Unimplemented as error:
        error.hint = "The lock needs conditional puts (If-None-Match and If-Match). Use a server that supports them."
        raise


def holder_of(found: StoredLease | None) -> str:
    return f"process {found.holder.pid} on {found.holder.host}" if found and found.holder.pid else "another command"
