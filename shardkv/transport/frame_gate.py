"""`FrameGate`: finds room for each large frame of a connection, before more than its start is read.

A frame without room stays in the socket for a moment. Any longer, it would hold up the calls and pings behind it, and
its sender would take this process for dead. So it is then skipped, but keeps its place among those that wait. When its
turn comes, it is refused with a request to send it again, for which room is kept.

Invariant: a skipped frame has had no effect, and gets exactly one refusal.
"""

from __future__ import annotations

import asyncio
from collections.abc import Hashable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from shardkv.errors import Overloaded
from shardkv.limits import MIB
from shardkv.transport.admission import overloaded
from shardkv.transport.memory_budget import Allotment
from shardkv.wire.frames import Call, Read, head_fields
from shardkv.wire.messages import NOTHING
from shardkv.wire.operations import work_of

if TYPE_CHECKING:
    from shardkv.transport.frame_connection import FrameConnection
    from shardkv.transport.server import Server

PAUSE_S = 0.25
"""Well below the 0.7 s of silence after which a client tries another process."""
PAUSED_MAX = 32
"""Behind more waiting frames, one is skipped at once. Each paused connection holds one read of up to 256 KiB."""
MARK_BYTES = 64
"""Of a frame after its deadline: the write id and the first key. They are the same when it is sent again."""
EXPECTED_S = 5.0
"""How long the place of an invited frame is remembered."""
FREE_READ_BYTES = MIB
"""Up to this size, only `Admission` limits a read. In the pool, it would wait behind the writes for a stalled shard."""
_CALL_TAG = Call.__struct_config__.tag
_READ_TAG = Read.__struct_config__.tag


@dataclass(slots=True, eq=False)
class _WaitingFrame:
    id: int
    mark: Hashable
    allotment: Allotment
    deadline: float | None


class FrameGate:
    """An instance is the `Gate` of the connection's decoder."""

    def __init__(self, connection: FrameConnection, server: Server) -> None:
        self._connection = connection
        self._server = server
        self._pool = server.memory.requests
        self.paused: _WaitingFrame | None = None
        """The frame at which the connection has stopped reading."""
        self._pause_timer: asyncio.TimerHandle | None = None
        self.skipped: dict[_WaitingFrame, None] = {}
        self._invited: dict[_WaitingFrame, None] = {}

    def __call__(self, head: bytes, length: int) -> bool | None:
        frame = self.paused or self._frame_at(head, length)
        if frame is None:
            return True
        allotment, memory = frame.allotment, self._connection.memory
        if not allotment.on_turn and allotment.take(length):
            self._end_pause()
            if frame.id in memory.frames:  # its connection is about to be closed for using an id twice
                memory.frames[frame.id].release()
            memory.frames[frame.id] = memory.arriving = allotment
            return True
        if not allotment.on_turn:
            self._pool.wait(allotment, length, self._connection, partial(self._on_turn, frame))
        is_soon = allotment.has_turn or (not self.skipped and len(self._pool.waiting) <= PAUSED_MAX)
        if self.paused is None and is_soon and self._is_client:  # behind the frame of a router are other callers
            self.paused = frame
            self._pause_timer = self._server.loop.call_later(PAUSE_S, self._on_paused)
        if self._pause_timer is not None:
            return None
        self._skip(frame)
        return False

    @property
    def _is_client(self) -> bool:
        return self._connection.peer is not None and self._connection.peer.role == "client"

    def _frame_at(self, head: bytes, length: int) -> _WaitingFrame | None:
        """Return a frame with its allotment. None: it needs none, like all that goes first on a server."""
        connection = self._connection
        fields, rest = head_fields(head, 5)
        if len(fields) < 5 or connection.has_priority or connection.peer is None or not connection.peer.may_be_put_off:
            return None
        tag, request_id, _, _, deadline_ms = fields
        if tag == _READ_TAG and length <= FREE_READ_BYTES:
            return None
        if tag == _CALL_TAG and work_of(Call(0, 0, 0, None, head_fields(head, 6)[0][-1] or 0, NOTHING)) is None:
            return None
        deadline = None if deadline_ms is None else self._server.loop.time() + deadline_ms / 1000
        mark = rest[:MARK_BYTES]
        allotment = self._invitation_for(mark) or Allotment(self._pool, connection.memory)
        allotment.owner = connection.memory
        return _WaitingFrame(request_id or 0, mark, allotment, deadline)

    def _invitation_for(self, mark: Hashable) -> Allotment | None:
        """A client may send a frame again on another connection, or on this one but joined with other rows."""
        expected = self._server.memory.expected_frames
        while mark not in expected and self._invited and self._is_client:
            oldest = next(iter(self._invited))
            del self._invited[oldest]
            mark = oldest.mark
        return expected.pop(mark, None)

    def _on_paused(self) -> None:
        self._pause_timer = None
        self._connection.continue_frame()

    def _end_pause(self) -> None:
        if self._pause_timer is not None:
            self._pause_timer.cancel()
        self.paused = self._pause_timer = None

    def _skip(self, frame: _WaitingFrame) -> None:
        self._end_pause()
        self.skipped[frame] = None
        is_flood = len(self.skipped) > self._connection.limits.requests_in_flight_max
        deadline = self._server.loop.time() if is_flood else frame.deadline
        self._connection.memory.refuse_before(deadline, frame.allotment, partial(self._refuse, frame))

    def _on_turn(self, frame: _WaitingFrame) -> None:
        if frame is self.paused:
            self._connection.continue_frame()
            return
        self._server.memory.expected_frames[frame.mark] = frame.allotment
        self._invited[frame] = None
        self._server.loop.call_later(EXPECTED_S, self._forget, frame)
        invitation = overloaded(self._connection.memory.refusal().message, retry_after_s=0)
        invitation.detail["resend"] = True
        self._refuse(frame, invitation)

    def _forget(self, frame: _WaitingFrame) -> None:
        self._invited.pop(frame, None)
        expected = self._server.memory.expected_frames
        if expected.get(frame.mark) is frame.allotment:
            del expected[frame.mark]

    def _refuse(self, frame: _WaitingFrame, refusal: Overloaded) -> None:
        del self.skipped[frame]
        self._connection.refuse_skipped(frame.id, refusal)

    def close(self) -> None:
        for frame in filter(None, (self.paused, *self.skipped)):
            frame.allotment.release()
        self.skipped.clear()
        self._end_pause()
