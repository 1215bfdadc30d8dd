"""`FrameGate`: finds memory for each large frame of a connection, before more than its start is read.

A frame without memory stays in the socket for a moment. Any longer, it would hold up the calls and pings behind it, and
its sender would take this process for dead. So it is then skipped, but keeps its place among those that wait. When its
turn comes, it is refused with a request to send it again, for which memory is kept.

The frame of a slow sender is skipped into a file. Once it is complete, it waits for its turn, and is then read back.

Invariant: a skipped frame has had no effect. It is read back, or gets exactly one refusal.
"""

import asyncio
import logging
from collections.abc import Hashable
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from shardkv.base.spill import SpillFile, SpillSpace
from shardkv.errors import Overloaded, ShardKVError, StorageError
from shardkv.limits import MIB, Limits
from shardkv.transport.serving.admission.connection_memory import ConnectionMemory
from shardkv.transport.serving.admission.load_limits import overloaded
from shardkv.transport.serving.admission.memory_budget import MemoryBudget, MemoryGrant
from shardkv.wire.frames import Call, Read, head_fields
from shardkv.wire.messages import NOTHING, Hello
from shardkv.wire.operations import work_of

log = logging.getLogger(__name__)

PAUSE_S = 0.25
"""How long a frame may stay in the socket. After 0.7 s of silence, a client tries another process."""
PAUSED_MAX = 32
"""A frame behind more waiting ones than this is skipped at once. Each paused connection holds up to 256 KiB."""
MARK_BYTES = 64
"""The bytes after a frame's deadline by which it is recognized when it is sent again: its write id and first key."""
EXPECTED_S = 5.0
"""How long the place of an invited frame is remembered."""
FREE_READ_BYTES = MIB
"""Up to this size, only `Admission` limits a read. In the pool, it would wait behind the writes for a stalled shard."""
_CALL_TAG = Call.__struct_config__.tag
_READ_TAG = Read.__struct_config__.tag


class GatedConnection(Hashable, Protocol):
    """The connection behind a gate. `FrameConnection` implements and describes the members."""

    peer: Hello | None
    limits: Limits
    memory: ConnectionMemory
    has_priority: bool

    def continue_frame(self) -> None: ...
    def refuse_skipped(self, request_id: int, error: ShardKVError) -> None: ...
    def note_frame_spilled(self) -> None: ...
    def add_spilled(self, body: bytes) -> None: ...


@dataclass(slots=True, eq=False)
class _WaitingFrame:
    id: int
    mark: Hashable
    grant: MemoryGrant
    deadline: float | None
    length: int
    spill: SpillFile | None = None


class FrameGate:
    """An instance is the `Gate` of the connection's decoder."""

    def __init__(self, connection: GatedConnection, budget: MemoryBudget) -> None:
        self._connection = connection
        self._budget = budget
        self._pool = budget.requests
        self.paused: _WaitingFrame | None = None
        """The frame at which the connection has stopped reading."""
        self._pause_timer: asyncio.TimerHandle | None = None
        self.skipped: dict[_WaitingFrame, None] = {}
        self._invited: dict[_WaitingFrame, None] = {}
        self._arriving: _WaitingFrame | None = None
        """The last frame that got memory."""
        self._spilling: _WaitingFrame | None = None
        self.deadlines: dict[int, float | None] = {}
        """The deadlines of the frames that were read back, until they are decoded."""

    def __call__(self, head: bytes, length: int) -> bool | None:
        frame = self.paused or self._frame_at(head, length)
        if frame is None:
            return True
        grant, memory = frame.grant, self._connection.memory
        if not grant.on_invited and grant.take(length):
            self._end_pause()
            self._register(frame)
            memory.arriving, self._arriving = grant, frame
            return True
        if not grant.on_invited:
            self._pool.wait(grant, length, self._connection, partial(self._on_invited, frame))
        is_soon = grant.goes_first or (not self.skipped and len(self._pool.waiting) <= PAUSED_MAX)
        if self.paused is None and is_soon and self._is_client:  # behind the frame of a router are other callers
            self.paused = frame
            self._pause_timer = self._pool.loop.call_later(PAUSE_S, self._on_paused)
        if self._pause_timer is not None:
            return None
        self._skip(frame)
        return False

    def _register(self, frame: _WaitingFrame) -> None:
        frames = self._connection.memory.frames
        if frame.id in frames:  # its connection is about to be closed for using an id twice
            frames[frame.id].release()
        frames[frame.id] = frame.grant

    @property
    def _is_client(self) -> bool:
        return self._connection.peer is not None and self._connection.peer.role == "client"

    def _frame_at(self, head: bytes, length: int) -> _WaitingFrame | None:
        """Return a frame with its grant. None: it needs none, like all that goes first on a server."""
        connection = self._connection
        fields, rest = head_fields(head, 5)
        if len(fields) < 5 or connection.has_priority or connection.peer is None:
            return None
        if not connection.peer.may_be_put_off:
            return None
        tag, request_id, _, _, deadline_ms = fields
        if tag == _READ_TAG and length <= FREE_READ_BYTES:
            return None
        if tag == _CALL_TAG and work_of(Call(0, 0, 0, None, head_fields(head, 6)[0][-1] or 0, NOTHING)) is None:
            return None
        deadline = None if deadline_ms is None else self._pool.loop.time() + deadline_ms / 1000
        mark = rest[:MARK_BYTES]
        grant = self._invitation_for(mark) or MemoryGrant(self._pool, connection.memory)
        grant.owner = connection.memory
        return _WaitingFrame(request_id or 0, mark, grant, deadline, length)

    def _invitation_for(self, mark: Hashable) -> MemoryGrant | None:
        """A client may send a frame again on another connection, or on this one but joined with other rows."""
        expected = self._budget.expected_frames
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
        deadline = self._pool.loop.time() if is_flood else frame.deadline
        self._connection.memory.refuse_before(deadline, frame.grant, partial(self._refuse, frame))

    def _on_invited(self, frame: _WaitingFrame) -> None:
        if frame is self.paused:
            self._connection.continue_frame()
            return
        self._budget.expected_frames[frame.mark] = frame.grant
        self._invited[frame] = None
        self._pool.loop.call_later(EXPECTED_S, self._forget, frame)
        invitation = overloaded(self._connection.memory.refusal().message, retry_after_s=0)
        invitation.detail["resend"] = True
        self._refuse(frame, invitation)

    def _forget(self, frame: _WaitingFrame) -> None:
        self._invited.pop(frame, None)
        expected = self._budget.expected_frames
        if expected.get(frame.mark) is frame.grant:
            del expected[frame.mark]

    def _refuse(self, frame: _WaitingFrame, refusal: Overloaded) -> None:
        del self.skipped[frame]
        frame.spill = None
        self._connection.refuse_skipped(frame.id, refusal)

    def spill_arriving(self, grant: MemoryGrant, space: SpillSpace) -> bool:
        """Give up the memory of the frame that is arriving. Returns whether it did: `on_skipped` must get all of it."""
        frame, memory = self._arriving, self._connection.memory
        if frame is None or memory.frames.get(frame.id) is not grant or not self._start_spill(frame, space):
            return False
        memory.arriving = self._arriving = None
        memory.frames.pop(frame.id).release()
        return True

    def _start_spill(self, frame: _WaitingFrame, space: SpillSpace) -> bool:
        frame.spill = space.create(frame.length)
        if frame.spill is not None:
            self._spilling = frame
        return frame.spill is not None

    def on_skipped(self, piece: bytes | bytearray) -> None:
        frame, connection = self._spilling, self._connection
        if frame is None or frame.spill is None:
            return
        frame.spill.append(piece)
        if len(frame.spill) == frame.length:
            self._spilling = None
            self.skipped[frame] = None
            connection.note_frame_spilled()
            self._pool.wait(frame.grant, frame.length, connection, partial(self._read_back, frame, frame.spill))
            connection.memory.refuse_before(frame.deadline, frame.grant, partial(self._refuse, frame))

    def _read_back(self, frame: _WaitingFrame, spill: SpillFile) -> None:
        self._pool.end_wait(frame.grant)
        try:
            body = bytes(spill)
        except StorageError as error:
            log.warning("spill_failed reason=%r", error.message)
            self._refuse(frame, self._connection.memory.refusal())
            return
        del self.skipped[frame]
        self._pool.resize(frame.grant, frame.length)
        self._register(frame)
        self.deadlines[frame.id] = frame.deadline
        self._connection.add_spilled(body)

    def close(self) -> None:
        for frame in filter(None, (self.paused, *self.skipped)):
            frame.grant.release()
        self.skipped.clear()
        self._spilling = None
        self._end_pause()
