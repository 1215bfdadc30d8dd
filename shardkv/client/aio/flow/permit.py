"""`Permit`: the permission of a window to send one request.

Invariant: a permit is returned once, when its request has an outcome, even if its call was cancelled before.
"""

import asyncio
from collections.abc import Sequence
from contextvars import ContextVar
from math import inf
from typing import Protocol

import msgspec

from shardkv.client.aio.flow.window import LoopTick, Window, now
from shardkv.client.aio.flow.windows import Obstacle, WindowName, Windows
from shardkv.client.core.outcome import ConnectionLost, Outcome
from shardkv.errors import DeadlineExceeded, OutcomeUnknown, Overloaded, ShardKVError, UnavailableError
from shardkv.wire.blocked_errors import is_blocked
from shardkv.wire.frames import WANT_BRIEF, Message, Read, Refused, Write
from shardkv.wire.messages import Count, ScanRequest
from shardkv.wire.scan_many import ScanMany

NO_ANSWER = UnavailableError, DeadlineExceeded, OutcomeUnknown, Overloaded


class SentRequest(Protocol):
    """A request that was sent with a permit. `PendingRequest` implements and describes the members."""

    sent_at: float

    def late_outcome(self) -> asyncio.Future[Outcome]: ...


class Permit(msgspec.Struct, eq=False):
    windows: Windows
    name: WindowName
    window: Window
    cost: int
    keys: Sequence[bytes] = ()
    """The keys that this permit adds to `Windows.sent_keys`."""
    taken_in: LoopTick | None = None
    """The tick at whose end the request is sent."""
    is_brief: bool = False
    """Whether others need the window, so that its request must not wait there for a key or shard of its own."""
    is_returned: bool = False
    requests: list[SentRequest] = []

    def __post_init__(self) -> None:
        self.taken_in = self.windows.tick()
        self.is_brief = self.name.obstacle is None and self.window.is_half_full
        sent = self.windows.sent_keys[self.name.kind]
        for key in self.keys:
            sent[key] = sent.get(key, 0) + 1

    @property
    def begins_at(self) -> float:
        """When the timeout of its request begins."""
        assert self.taken_in is not None
        return self.taken_in.ended_at if self.taken_in.ended_at < inf else now()

    def mark(self, request: Message) -> None:
        """Tell the servers whether a request of this permit may wait for an obstacle."""
        if type(request) is Read or type(request) is Write:
            request.want = request.want | WANT_BRIEF if self.is_brief else request.want & ~WANT_BRIEF
        elif type(request) is ScanRequest or type(request) is ScanMany or type(request) is Count:
            request.is_brief = self.is_brief

    def end(self, error: BaseException | None) -> None:
        """Report how the wait for an answer has ended. A cancelled request still loads the link and the server."""
        if self.is_returned:
            return
        if isinstance(error, asyncio.CancelledError) and self.requests:
            late = asyncio.gather(*(request.late_outcome() for request in self.requests))
            late.add_done_callback(lambda _: self.end(_error_of(late.result()[-1])))
            return
        if isinstance(error, NO_ANSWER):
            if isinstance(error, Overloaded):
                self.window.note_overload(self.cost)
            self.window.note_failure(error)
        elif error is None or isinstance(error, ShardKVError):
            self.window.note_answer(self.cost, now() - (self.requests[0].sent_at if self.requests else self.begins_at))
            if type(self.name.obstacle) is int:
                self.windows.unavailable.discard(self.name.obstacle)
        self._close()
        self.window.leave(self.cost)

    def step_aside(self, obstacle: Obstacle) -> None:
        """Return the permit, since its request was refused for an obstacle that the others may not have."""
        if type(obstacle) is int:
            self.windows.unavailable.add(obstacle)
        self._close()
        self.window.pass_on(self.cost)

    def _close(self) -> None:
        self.is_returned, self.is_brief, sent = True, False, self.windows.sent_keys[self.name.kind]
        for key in self.keys:
            if (count := sent.pop(key)) > 1:
                sent[key] = count - 1


PERMIT: ContextVar[Permit | None] = ContextVar("shardkv_permit", default=None)
"""The permit of the request that the running task sends."""


def obstacle_in(error: ShardKVError | None) -> Obstacle | None:
    """Return the shard or key for which a request has waited in vain. Empty: some key."""
    if error is None or isinstance(error, Overloaded):
        return None
    obstacle: Obstacle | None = error.detail.get("shard", error.detail.get("key", b"" if is_blocked(error) else None))
    return obstacle


def _error_of(outcome: Outcome) -> ShardKVError | None:
    if isinstance(outcome, ConnectionLost):
        return DeadlineExceeded("")
    return outcome.error() if isinstance(outcome, Refused) else None
