"""`ConnectionMemory`: the grants of one connection, from the first byte of a request until its reply is read.

Invariant: those of a request end with its answer. All end with the connection, except those of `keep_until_answered`.
"""

import math
from collections import Counter
from collections.abc import Callable, Hashable
from typing import Protocol

from shardkv.base.spill import SpillSpace
from shardkv.errors import Overloaded
from shardkv.metrics import MEMORY_STAGE
from shardkv.transport.serving.admission.load_limits import overloaded
from shardkv.transport.serving.admission.memory_budget import MemoryBudget, MemoryGrant
from shardkv.wire.frames import Request
from shardkv.wire.messages import Hello

RETRY_AFTER_S = 0.25
NEEDED_SHARE = 1 / 5
NEEDED_MAX_S = 2.0
"""A call stops waiting with this share of its time left, but at most this much. Large data takes a while to move."""
SLOW_REVIEWS = 3
"""Slow reviews before a peer is evicted. A few lost packets take less time."""
PATIENT_REVIEWS = 6
"""Slow reviews before the eviction of a peer that cannot simply retry: a router, or a Redis or JSON client."""


class MemoryUser(Hashable, Protocol):
    """The connection that uses the memory. `ServerConnection` implements and describes the members."""

    peer: Hello | None
    has_priority: bool
    peer_retries: bool

    @property
    def arrived_bytes(self) -> int | None: ...
    @property
    def read_bytes(self) -> int: ...
    @property
    def unread_bytes(self) -> int: ...
    def is_unanswered(self, request_id: int) -> bool: ...
    def set_deadline(self, request: Request, deadline: float | None) -> None: ...
    def spill_arriving(self, grant: MemoryGrant, space: SpillSpace) -> None: ...
    def spill_unread(self, space: SpillSpace) -> bool: ...
    def abort(self, event: str) -> None: ...


class ConnectionMemory:
    """The `GrantOwner` of a connection.

    `name` returns the name of the process. `refused` counts the refusals, by the name of their stage.
    """

    __slots__ = (
        "_connection",
        "_name",
        "_refused",
        "_unread",
        "arriving",
        "frames",
        "replies",
        "reply_pool",
        "spilled_bytes",
    )

    def __init__(
        self, connection: MemoryUser, budget: MemoryBudget, name: Callable[[], str], refused: Counter[str]
    ) -> None:
        self._connection = connection
        self._name = name
        self._refused = refused
        self.reply_pool = budget.replies
        self.frames: dict[int, MemoryGrant] = {}
        """The grant of each request's frame, by request id."""
        self.replies: dict[int, MemoryGrant] = {}
        """The grant of each reply until it is sent, by request id."""
        self.arriving: MemoryGrant | None = None
        """The grant of the data that the peer is sending."""
        self.spilled_bytes = 0
        """Size of the open requests that a service keeps in files."""
        self._unread: MemoryGrant | None = None

    def take_for_reply(self, request_id: int, size: int, *, is_on_its_way: bool = False) -> bool:
        """Take memory for the reply to a request, if there is any.

        `is_on_its_way`: another process has built the reply, so it goes before the calls that wait.
        """
        grant = self._reply_of(request_id)
        went_first = grant.goes_first
        grant.goes_first = went_first or is_on_its_way
        if not grant.take(size):
            grant.goes_first = went_first
            return False
        if request_id not in self.replies:
            grant.release()
        return True

    def count_reply(self, request_id: int, size: int) -> None:
        """Count a reply that is built already, and will be sent later."""
        grant = self._reply_of(request_id)
        if request_id in self.replies:
            self.reply_pool.resize(grant, size)
            grant.take(size)

    def _reply_of(self, request_id: int) -> MemoryGrant:
        grant = self.replies.get(request_id) or MemoryGrant(self.reply_pool, self)
        if self._connection.is_unanswered(request_id):
            self.replies[request_id] = grant
        return grant

    def wait_for_reply(
        self,
        request: Request,
        deadline: float | None,
        size: int,
        on_invited: Callable[[], None],
        refuse: Callable[[Overloaded], None],
    ) -> None:
        """Let a request wait for memory for its reply. Neither callback runs once it is answered."""
        connection, grant = self._connection, self._reply_of(request.id)
        if request.id not in self.replies:
            refuse(self.refusal())  # only ends the work on it
            return
        if not connection.peer_retries:
            connection.set_deadline(request, None)
            deadline = None
        self.reply_pool.wait(grant, size, (connection, request.ctx), on_invited)
        self.refuse_before(deadline, grant, refuse)

    def refuse_before(self, deadline: float | None, grant: MemoryGrant, refuse: Callable[[Overloaded], None]) -> None:
        """End the wait of a grant if its turn does not come early enough."""

        def on_late() -> None:
            grant.release()
            self._refused[MEMORY_STAGE] += 1
            refuse(self.refusal())

        if deadline is not None and grant.timer is None:
            loop = self.reply_pool.loop
            needed_s = min(NEEDED_SHARE * (deadline - loop.time()), NEEDED_MAX_S)
            grant.timer = loop.call_at(deadline - needed_s, on_late)

    def refusal(self) -> Overloaded:
        message = f"{self._name()} has more large calls than fit into its memory."
        refusal = overloaded(message, retry_after_s=RETRY_AFTER_S)
        refusal.detail["behind"] = MEMORY_STAGE
        return refusal

    def empty_reply(self, request_id: int) -> None:
        """Give up the memory of a reply, but not its turn."""
        if (grant := self.replies.get(request_id)) is not None:
            self.reply_pool.resize(grant, 0)

    def release_reply(self, request_id: int) -> None:
        if (grant := self.replies.pop(request_id, None)) is not None:
            grant.release()

    def release(self, request_id: int) -> None:
        """End the grants of a request that is answered."""
        self.release_reply(request_id)
        if (grant := self.frames.pop(request_id, None)) is not None:
            grant.release()

    def count_sent(self, size: int) -> None:
        """Count a large reply that was just written. The transport frees none of it before the peer has read all."""
        if (unread_bytes := self._connection.unread_bytes) and not self._connection.has_priority:
            self._unread = self._unread or MemoryGrant(self.reply_pool, self)
            self.reply_pool.unread[self] = None
            self.reply_pool.resize(self._unread, max(size, unread_bytes))

    def keep_until_answered(self, request_id: int, deadline: float | None) -> None:
        """Count the frame of a write even after its peer has left, but no longer than if it had stayed."""
        if (grant := self.frames.get(request_id)) is not None:
            grant.kept_until = math.inf if deadline is None else deadline

    def close(self) -> None:
        for request_id in [*self.replies]:
            self.release_reply(request_id)
        for request_id, grant in [*self.frames.items()]:
            if grant.kept_until is None:
                self.release(request_id)
            elif grant.kept_until < math.inf:
                grant.timer = self.reply_pool.loop.call_at(grant.kept_until, self.release, request_id)
        if self.arriving is not None:
            self.arriving.release()
        self.measure_unread()

    # GrantOwner

    def measure_unread(self) -> None:
        if self._unread is not None and not self._connection.unread_bytes:
            self._unread.release()
            self._unread = None
            del self.reply_pool.unread[self]

    def moved_bytes(self, grant: MemoryGrant) -> int | None:
        """Return the peer's progress in both directions, since many peers do not read and send at the same time."""
        if grant is not self._unread and grant is not self.arriving:
            return None
        arrived_bytes = self._connection.arrived_bytes
        if grant is self.arriving and arrived_bytes is None:
            return None
        return self._connection.read_bytes + (arrived_bytes or 0)

    def spill(self, grant: MemoryGrant, space: SpillSpace) -> None:
        if grant is self.arriving:
            self._connection.spill_arriving(grant, space)
        elif grant is self._unread and self._connection.spill_unread(space):
            grant.release()

    def evict(self, slow_reviews: float) -> bool:
        connection = self._connection
        retries = connection.peer_retries and connection.peer is not None and connection.peer.role == "client"
        if slow_reviews < (SLOW_REVIEWS if retries else PATIENT_REVIEWS):
            return False
        connection.abort("slow_peer_closed_for_memory")
        return True
