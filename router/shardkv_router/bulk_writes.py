"""`BulkWrites`: passes the writes of bulk callers through a `BulkWindow` for each node, and notices a silent node.

Invariant: each write that waits here is sent, placed again or failed, at the latest shortly before its deadline.
"""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress

from shardkv.errors import ShardKVError
from shardkv.transport.channel import Channel
from shardkv.transport.serving.admission.load_limits import overloaded
from shardkv.wire.frames import Call, Refused, Reply, Rows, Written
from shardkv.wire.messages import NOTHING, Op
from shardkv_router.bulk_window import BulkWindow
from shardkv_router.client_request import ClientRequest, NodeRequest, RowSlice, bytes_of
from shardkv_router.combining import CombinedRequest

RETRY_AFTER_S = 0.5
PING_CHECKS = 2
SILENT_CHECKS = 10
"""Numbers of checks without an answer. After the first, a node is pinged. After the second, it gets no more bulk
writes, and those that would take the memory of others go back to their clients, if these retry."""

_Window = BulkWindow[tuple[RowSlice, Rows]]


class BulkWrites:
    """Call `check` regularly while it has `windows`. The arguments are those parts of the `Forwarder`."""

    def __init__(
        self,
        in_flight: Iterable[NodeRequest],
        send: Callable[[Channel, list[tuple[RowSlice, Rows]]], None],
        place: Callable[[Iterable[RowSlice]], None],
        fail: Callable[[RowSlice, ShardKVError], None],
    ) -> None:
        self.windows: dict[Channel, _Window] = {}
        """For the nodes that get bulk writes at present."""
        self._loop = asyncio.get_running_loop()
        self._in_flight = in_flight
        self._send = send
        self._place = place
        self._fail = fail

    def add(self, peer: Channel, row_slice: RowSlice, rows: Rows) -> None:
        """Let rows wait for their turn. Call `release` after the last ones."""
        if peer not in self.windows:
            self.windows[peer] = BulkWindow(peer.limits)
        self.windows[peer].waiting.add(rows.ctx, bytes_of(rows), (row_slice, rows))

    def pop_all(self) -> list[RowSlice]:
        """Remove and return the rows that wait."""
        return [row_slice for window in self.windows.values() for row_slice, _ in window.waiting.pop_all()]

    def on_sent(self, peer: Channel, node_request: NodeRequest, rows: Rows) -> None:
        if peer in self.windows:
            node_request.peer, node_request.is_in_window = peer, True
            self.windows[peer].on_sent(node_request, bytes_of(rows))

    def release(self, peer: Channel) -> None:
        """Send the bulk writes for which there is room. If their node is not available any more, place them again."""
        now, window = self._loop.time(), self.windows.get(peer)
        if window is None:
            return
        if not peer.connected:
            self._place([row_slice for row_slice, _ in window.waiting.pop_all()])
        if not peer.writable or window.silent_checks >= SILENT_CHECKS:
            return
        released = []
        for row_slice, rows in window.release(now):
            request = row_slice[0]
            request.renew_deadline(window.answered_at)
            if request.done or request.is_late(now):
                self._fail_late(row_slice)
                continue
            released.append((row_slice, rows))
            if request.deadline is not None:  # rounded, so that the rows of one tick can still be joined
                left_ms = request.left_ms(now)
                rows.deadline_ms = left_ms - left_ms % 10 or left_ms
        self._send(peer, released)

    def leave_window(self, node_request: NodeRequest, reply: Reply | ShardKVError | None = None) -> None:
        """Give the room of a frame that has ended to the next bulk writes."""
        peer, now = node_request.peer, self._loop.time()
        if peer is not None and (window := self.windows.get(peer)) is not None:
            window.on_ended(node_request, now, was_skipped=isinstance(reply, Refused) and "resend" in reply.detail)
            if isinstance(reply, Written | Refused):
                window.answered_at = now
                window.on_heard(reply)
            if window.waiting:
                self._loop.call_soon(self.release, peer)

    def _fail_late(self, row_slice: RowSlice) -> None:
        """Fail rows that have waited in a window until their deadline."""
        request, places = row_slice
        if isinstance(request, CombinedRequest):  # some members may have more time
            self._loop.call_soon(self._place, request.separate(places))
        refusal = overloaded(
            "The write waited behind other bulk writes, and was not sent.", retry_after_s=RETRY_AFTER_S
        )
        refusal.detail["behind"] = "writes"
        self._fail(row_slice, refusal)

    def check(self, now: float) -> None:
        for peer, window in list(self.windows.items()):
            self._check_window(peer, window, now)
            self.release(peer)
            if window.is_idle or not peer.connected:
                del self.windows[peer]

    def _check_window(self, peer: Channel, window: _Window, now: float) -> None:
        window.silent_checks += 1
        if window.silent_checks == PING_CHECKS:
            with suppress(ShardKVError):  # the connection is lost
                peer.send(Call(0, 0, 0, None, Op.PING, NOTHING), window.on_heard)
        elif window.silent_checks == SILENT_CHECKS:  # those in flight cannot be refused, so they are set aside first
            for request, _ in [each for frame in self._in_flight if frame.peer is peer for each in frame.row_slices]:
                request.may_stall()
        late = window.waiting.pop_if(lambda waiting: _is_late(waiting[0][0], window, now))
        in_the_way = window.waiting.pop_if(lambda waiting: _is_in_the_way(waiting[0][0], window))
        for row_slice, _ in late:
            self._fail_late(row_slice)
        for row_slice, _ in in_the_way:
            message = f"The write was not sent: {peer.label} does not answer, and too many large writes wait for it."
            self._fail(row_slice, overloaded(message, retry_after_s=RETRY_AFTER_S))
        for (request, _), _ in [*late, *in_the_way, *window.waiting]:
            request.answer_some_rows()


def _is_late(request: ClientRequest, window: _Window, now: float) -> bool:
    if not request.is_late(now):
        return False
    request.renew_deadline(window.answered_at)  # since then, it has waited for the node and not for its turn
    return request.is_late(now)


def _is_in_the_way(request: ClientRequest, window: _Window) -> bool:
    """Return whether a write waits for a silent node in memory that others need, and can wait in its client instead."""
    return window.silent_checks >= SILENT_CHECKS and not request.may_stall() and request.client_retries
