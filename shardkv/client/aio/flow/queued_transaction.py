"""`QueuedTransaction`: sends the requests of one transaction, each once it has a permit (O14, O18, O19).

    a read, check or commit                            waits like a batch
    the check of a read that has waited for a key      is sent at once
    a reservation of a key on which it has conflicted  waits in the queue of that key
    any reservation                                    then waits for earlier ones that clash
    a read of a key whose queue has waiters             waits for the other such reads of its function, one at a time
    a commit that has read and changed such a key      conflicts without being sent
    a commit that finds a key in use, in a burst       is refused by its node, and moves to the window of that key

Invariants: a first attempt never waits behind reservations; a transaction that has a reservation never waits.
"""

import asyncio
from collections.abc import Callable, Sequence
from math import inf
from typing import Any

from shardkv.client.aio.flow.permit import Permit
from shardkv.client.aio.flow.queued_call import FIXED_PERMITS, QueuedCall
from shardkv.client.aio.flow.window import Window, now
from shardkv.client.aio.flow.windows import WindowName, Windows, measure
from shardkv.errors import DeadlineExceeded, ShardKVError, TransactionConflict
from shardkv.transactions.aio import Send
from shardkv.transactions.retries import LAST_REQUEST_S, Retries
from shardkv.wire.checks import CHECK
from shardkv.wire.frames import WANT_NO_VALUES, Message, Read, Write
from shardkv.wire.messages import ScanRequest
from shardkv.wire.scan_many import ScanMany
from shardkv.wire.transactions import ClaimKind, ClaimRequest, Release

FIRST_KEYS_MAX = 8
"""This many keys of a request are compared with those of others."""
_QUEUED = Read, Write, ScanRequest, ScanMany, ClaimRequest
_BUSY_READS = "reads of a busy key"


class QueuedTransaction(QueuedCall):
    """A `Send` for one call of `transact`."""

    def __init__(self, get_windows: Callable[[], Windows], send: Send, retries: Retries) -> None:
        super().__init__(get_windows, retries.timeout_s)
        self._send, self._retries = send, retries
        self._may_hold = False
        """Whether a node may have a reservation of this call."""
        self._has_shared_key = False
        """Whether other calls needed a key of its last request. Its check would fail after another wait."""
        self._refused_key: bytes | None = None
        self._waited_until = -inf
        self._first: tuple[object, Sequence[bytes]] = None, ()
        """The nodes and the first keys of its first request."""

    async def __call__(self, request: Message, timeout_s: float) -> Any:
        if type(request) is Release:
            may_hold, self._may_hold = self._may_hold, False
            return await self._send(request, timeout_s) if may_hold else None
        if type(request) is ClaimRequest and _is_reservation(request):
            return await self._reserve(request, timeout_s)
        is_check = type(request) is Read and request.want & WANT_NO_VALUES
        if self._may_hold or type(request) not in _QUEUED or (is_check and self._has_shared_key):
            return await self._send_at_once(request, timeout_s)
        keys = request.keys[:FIRST_KEYS_MAX] if type(request) is Read or type(request) is Write else ()
        return await self._send_with_permit(request, timeout_s, keys)

    async def _send_with_permit(
        self, request: Message, timeout_s: float, keys: Sequence[bytes], key: bytes | None = None
    ) -> Any:
        """`key`: a key for which the request is known to wait."""
        since = now()
        try:
            permit = await self._take(type(request), request, *measure(request), keys, key)
        except ShardKVError:
            self._note_wait(since, now())
            raise
        self._may_hold |= _is_reservation(request)
        self._retries.is_in_burst |= bool(self._queues or self._windows.waiting)
        self._has_shared_key = permit.name.obstacle is not None
        permit.mark(request)
        try:
            if type(request) is ClaimRequest and _is_reservation(request):
                self._note_wait(since, now())
                answer = await self._send_in_order(request, timeout_s)
            else:
                answer = await self._send(request, timeout_s)
        except BaseException as error:
            self._end(permit, error)
            self._note_wait(since, permit.begins_at)
            if not isinstance(error, ShardKVError) or not isinstance(obstacle := error.detail.get("key"), bytes):
                raise
            if key is None and error.detail.get("is_brief"):
                return await self._send_with_permit(request, timeout_s, (), obstacle)
            if queue := self._windows.by_name.get(self._queue_of(obstacle)):
                self._note_wait(permit.begins_at, queue.moved_at)  # at the node, it has waited for calls of that queue
            raise
        self._end(permit, None)
        self._note_wait(since, permit.begins_at)
        return answer

    async def _send_at_once(self, request: Message, timeout_s: float) -> Any:
        try:
            return await self._send(request, timeout_s)
        except asyncio.CancelledError:
            if self._queues:
                self._note_given_up()
            raise

    def _note_wait(self, since: float, until: float) -> None:
        """Keep a wait out of the timeout. Waits that overlap count once."""
        if until >= (since := max(since, self._waited_until)):
            self._retries.note_wait(until - since)
            self._waited_until = until

    # O18: busy keys

    async def _reserve(self, claim: ClaimRequest, timeout_s: float) -> Any:
        """Send a reservation. Only the writers of a key wait in its queue.

        The wait adds no age, or one client's queue would starve those of other clients.
        """
        claim.conflict_key, self._refused_key = claim.conflict_key or self._refused_key, None  # no node has seen that
        key = self._retries.obstacle.get("key")
        if self._may_hold:  # its last one has failed, perhaps in only some shards
            answer = await self._send_at_once(claim, timeout_s)
            if queue := self._windows.by_name.get(self._queue_of(key)):
                queue.moved_at = now()  # O16: its waiters wait for this turn too
            return answer
        self._start()
        if key in claim.exclusive:
            key = next(filter(self._is_busy, claim.exclusive), key)
        if key is not None and self._is_refused(self._queues_for(claim, key)):
            await self._refuse()
        if key not in claim.exclusive:
            return await self._send_with_permit(claim, timeout_s, () if key is None else (key,), key)
        self._age.keep()
        name, since = self._queue_of(key), now()
        queue = self._windows.open(name, self._timeout_s, FIXED_PERMITS)
        if not queue.try_enter(1):
            await self._wait(name, (queue,), 1, since)
        permit, self._may_hold = Permit(self._windows, name, queue, 1), True
        self._note_wait(since, now())
        outcome: BaseException | None = None
        try:
            return await self._send_in_order(claim, timeout_s)
        except BaseException as error:
            outcome = DeadlineExceeded("") if isinstance(error, TransactionConflict) else error
            raise
        finally:
            self._note_wait(since, queue.moved_at)
            self._end(permit, outcome)

    # O19: many busy keys

    async def _send_in_order(self, claim: ClaimRequest, timeout_s: float) -> Any:
        """Send a reservation after those that clash with it.

        One that gets no answer holds up others only for a lease, since they may not need what it waits for.
        """
        with self._windows.reservations.join(self._class, claim) as position:
            if position.ahead:
                name, since = self._queue_of(self._retries.obstacle.get("key")), now()
                try:
                    await self._start_wait(name, position.wait(), since)
                except asyncio.CancelledError, ShardKVError:
                    self._note_given_up()
                    raise
                finally:
                    self._count_waiting(-1)
                self._note_wait(since, position.moved_at)
                timeout_s -= now() - max(since, position.moved_at)
            timer = asyncio.get_running_loop().call_later(claim.lease_ms / 1000, position.may_be_passed.set)
            try:
                answer = await self._send(claim, max(timeout_s, LAST_REQUEST_S))
            finally:
                timer.cancel()
            position.moved_at = now()
            return answer

    def _queue_of(self, key: bytes | None) -> WindowName:
        return WindowName(ClaimKind.RESERVATION, 0, self._class, frozenset(), key)

    def _reads_of(self, key: bytes, request: Message, nodes: frozenset[str] | str | None) -> WindowName:
        """Return the window in which a read or a shared reservation waits while the key is busy."""
        return WindowName(_BUSY_READS, (type(request), self._retries.origin), self._class, nodes, key)

    def _is_busy(self, key: bytes) -> bool:
        """Return whether reservations of a key wait in this client."""
        window = self._windows.by_name.get(self._queue_of(key))
        return window is not None and bool(window.queue)

    def _narrow(self, name: WindowName, request: Message, keys: Sequence[bytes]) -> WindowName:
        """Raises TransactionConflict for a commit that would wait at the node for a reservation, and then conflict."""
        if name.kind is _BUSY_READS:
            return name
        if self._windows.waiting and (type(request) is Read or _is_reservation(request)):
            for key in filter(self._is_busy, keys):
                return self._reads_of(key, request, name.nodes)
        elif self._windows.waiting and type(request) is Write and request.expected and self._retries.origin is not None:
            assert isinstance(request.kinds, bytes)
            for at, key in enumerate(request.keys):
                if at and request.expected[at] is not None and request.kinds[at] != CHECK and self._is_busy(key):
                    self._refused_key = key
                    raise TransactionConflict("Other calls of this client wait for the key.", detail={"key": key})
        return super()._narrow(name, request, keys)

    def _open(self, name: WindowName, cost: int) -> Window:
        """The holder of a busy key would wait behind more reads than one. It may also wait for them, as for a lock."""
        return self._windows.open(name, self._timeout_s, int(name.kind is _BUSY_READS))

    def _waited_too_long(self, name: WindowName) -> ShardKVError:
        return self._conflict_in(name, self._windows.queue_timeout_s) or super()._waited_too_long(name)

    def _stood_still(self, name: WindowName, cause: ShardKVError) -> ShardKVError:
        return self._conflict_in(name) or super()._stood_still(name, cause)

    def _conflict_in(self, name: WindowName, queue_timeout_s: float = 0) -> TransactionConflict | None:
        """End a call that has waited in vain in a queue of a busy key."""
        if isinstance(name.obstacle, bytes) and name.kind in (_BUSY_READS, ClaimKind.RESERVATION):
            return self._retries.timed_out_on(name.obstacle, queue_timeout_s)
        return None

    # O17: a new call is refused for the queues of its later requests too

    def _queues_ahead(self, name: WindowName, window: Window, keys: Sequence[bytes]) -> list[Window]:
        self._first = name.nodes, keys
        if not (later := self._windows.later_queues):
            return [window]
        origin = self._retries.origin
        return [window, *filter(None, (later.get((origin, self._class, start)) for start in (name.nodes, *keys)))]

    def _queues_for(self, claim: ClaimRequest, key: bytes) -> list[Window]:
        """Return the longest queue in which calls of this function wait for a key, and that of this reservation.

        Shared and exclusive reservations wait in different queues, but take their turns from each other.
        """
        if (longest := self._windows.later_queues.get((self._retries.origin, self._class, key))) is None:
            return []
        if key in claim.exclusive:
            return [longest, self._windows.open(self._queue_of(key), self._timeout_s, FIXED_PERMITS)]
        return [longest, self._open(self._reads_of(key, claim, self._windows.nodes_of(claim)), 1)]

    async def _wait(self, name: WindowName, queues: tuple[Window, ...], cost: int, asked_at: float) -> Window | None:
        is_later = self._waited_until > -inf
        if is_later and not self._foresee(name, queues[0]) and self._is_refused([queues[0]]):
            await self._refuse()
        return await super()._wait(name, queues, cost, asked_at)

    def _foresee(self, name: WindowName, queue: Window) -> bool:
        """Add a queue to those that similar calls have ahead. False: most of them may never meet its obstacle."""
        (nodes, keys), later = self._first, self._windows.later_queues
        start = self._retries.origin, self._class, name.obstacle or nodes
        if (known := later.get(start)) is None or known.waiting_since >= queue.waiting_since:
            later[start] = queue
        return name.obstacle is None or name.obstacle in keys


def _is_reservation(request: Message) -> bool:
    return type(request) is ClaimRequest and request.kind is ClaimKind.RESERVATION
