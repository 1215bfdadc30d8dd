"""`OpenRequestOf`: a request from when it was read until it is answered, and the one way in which it waits.

Whatever a request waits for before it has an effect, it calls `wait`. That frees its slot and the memory for its reply,
and ends the wait at its deadline. The code that keeps the request calls `resume` before it continues with it.
"""

import asyncio
from collections.abc import Callable, Hashable
from math import inf
from typing import Any, Protocol

import msgspec

from shardkv.errors import ShardKVError
from shardkv.limits import Limits
from shardkv.transport.serving.admission.connection_memory import ConnectionMemory
from shardkv.transport.serving.admission.stages import ROW_BYTES, Stage
from shardkv.wire.frames import LARGE_BYTES, Answer, Call, Request
from shardkv.wire.messages import Hello

FRAME_ROWS = 8
"""Cost of a frame in addition to its rows, expressed in rows."""
CALL_ROWS = 64
"""Cost of a call, expressed in rows: that of a page of a scan."""


class AdmittedConnection(Hashable, Protocol):
    """The connection of a request, as the queues see it. `ServerConnection` implements and describes the members."""

    peer: Hello | None
    limits: Limits
    memory: ConnectionMemory
    has_priority: bool
    peer_retries: bool
    writable: bool

    @property
    def closed(self) -> bool: ...
    @property
    def socket(self) -> Any: ...
    def answer(self, reply: Any) -> None: ...
    def reply(self, request_id: int, payload: Any) -> None: ...
    def fail(self, request_id: int, error: ShardKVError) -> None: ...
    def let_wait(self, request_id: int) -> None: ...
    def make_way(self, opened: OpenRequestOf[Any]) -> None: ...
    def postpone(self, opened: OpenRequestOf[Any]) -> None: ...
    def return_to_slot(self, opened: OpenRequestOf[Any]) -> None: ...
    def return_to_waiting_room(self, opened: OpenRequestOf[Any], stage: Stage) -> None: ...


class OpenRequestOf[C: AdmittedConnection](msgspec.Struct, eq=False):
    """An unanswered request. Only `OpenRequests` creates one, and changes its slot.

    Services name it `OpenRequest`, whose connection is a `ServerConnection`.
    """

    connection: C
    request: Request
    deadline: float | None
    """When every wait ends, as a `loop.time()`. Its sender waits `margin_s` longer."""
    size: int = 0
    """The size of the request, in bytes."""
    has_small_reply: bool = False
    read_at: float = 0.0
    """When the request was read, on the monotonic clock."""
    late_s: float = 0.0
    """How much longer than usual it took to get here."""
    margin_s: float = 0.0
    is_open: bool = True
    """Whether the request is open. False once it is answered, its connection is lost, or it has become a watch."""
    is_aside: bool = False
    """Whether it has left its slot to the next one."""
    is_waiting: bool = False
    is_on_trial: bool = False
    """Whether it has passed its queue in the waiting room, but may turn out to be a long call."""
    timer: asyncio.TimerHandle | None = None
    """Ends its wait."""

    @property
    def rows(self) -> int:
        """The approximate cost of the request, expressed in rows."""
        request = self.request
        return (CALL_ROWS if isinstance(request, Call) else FRAME_ROWS + len(request.keys)) + self.size // ROW_BYTES

    def is_overdue(self, now: float) -> bool:
        return self.is_open and self.deadline is not None and self.deadline < now

    def reply(self, payload: Any) -> None:
        """Answer a call. `payload`: a message, a Raw, or any value that msgpack can encode."""
        self.connection.answer(Answer(self.request.id, 0, payload))

    def fail(self, error: ShardKVError) -> None:
        self.connection.fail(self.request.id, error)

    def wait(self, on_late: Callable[[], object] | None, longest_s: float = inf) -> None:
        """Start to wait. Unless `resume` comes first, `on_late` runs at the deadline, or after `longest_s`.

        It must refuse the request or continue without the wait. None: the caller refuses it earlier by itself.
        """
        self._end_wait()
        self.is_waiting = True
        self.connection.make_way(self)
        loop = asyncio.get_running_loop()
        until = min(loop.time() + longest_s, self.deadline or inf)
        if on_late is not None and until < inf:
            self.timer = loop.call_at(until, self._ring, on_late)

    def resume(self) -> bool:
        """End the wait. Returns whether to continue: it was not late, and its connection is open."""
        was_waiting = self.is_waiting
        self._end_wait()
        self.connection.return_to_slot(self)
        return was_waiting and not self.connection.closed

    def _ring(self, on_late: Callable[[], object]) -> None:
        self.resume()
        on_late()

    def _end_wait(self) -> None:
        self.is_waiting = False
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None

    # The waits after which the service gets the request again, from the start

    def wait_for_stage(self, stage: Stage) -> None:
        """Return to the waiting room, until a full stage has room."""
        self.connection.memory.release_reply(self.request.id)  # an invitation would keep others waiting
        self.connection.return_to_waiting_room(self, stage)

    def wait_for_reader(self) -> bool:
        """Wait if the peer has too many unread replies, and return whether it does. For a reply that may be large.

        The service must ask, since a peer cannot read anything between the replies to requests of one tick.
        """
        if self.connection.writable or self.connection.closed:
            return False
        self.connection.memory.release_reply(self.request.id)  # an invitation would keep others waiting
        self.connection.postpone(self)
        return True

    def wait_for_memory(self, size: int) -> None:
        """Wait until there is memory for a reply of this size."""
        connection = self.connection
        self.wait(None)
        connection.memory.wait_for_reply(
            self.request, self.deadline, size, lambda: connection.postpone(self), self.fail
        )

    def reserve_reply(self, size: int, whole_size: int = 0) -> bool:
        """Take memory for `size` bytes of the reply, or else wait. Returns whether there is enough.

        If not, drop what was built. `whole_size`: the expected size of the reply, if `size` is only its start.
        """
        connection = self.connection
        if size <= LARGE_BYTES or connection.has_priority:
            return True
        if self.wait_for_reader():
            return False
        if connection.memory.take_for_reply(self.request.id, size):
            return True
        self.wait_for_memory(max(size, min(whole_size, connection.limits.frame_bytes_max)))
        return False
