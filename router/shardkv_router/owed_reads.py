"""`OwedReads`: limits the expected replies to a client's reads for each node, once slow nodes owe it many (O13).

Its connection does not count the reads that it has set aside, or a frozen node would stop those for all others. While
they are many, the nodes share the limit instead. A read for a node that has used its share waits here, unsent.

Invariant: a read waits only behind a frame in flight to a node that it needs.
"""

from collections import deque
from collections.abc import Callable, Container, Iterator, Sequence

import msgspec

from shardkv.transport.frame_connection import FrameConnection
from shardkv_router.client_request import NodeRequest, RowSlice


class _Debt(msgspec.Struct):
    """The reads of one client for one node."""

    frames: list[NodeRequest] = []
    waiting: deque[RowSlice] = msgspec.field(default_factory=deque)


class OwedReads:
    """`in_flight`: the frames without a reply. `place`: sends rows, or passes them to `hold` again."""

    def __init__(self, in_flight: Container[NodeRequest], place: Callable[[Sequence[RowSlice]], None]) -> None:
        self._in_flight = in_flight
        self._place = place
        self.debts: dict[FrameConnection, dict[str, _Debt]] = {}
        """By client and node."""

    def is_full(self, client: FrameConnection, node: str) -> bool:
        """Return whether a node has used its share of a client's limit."""
        debts = self.debts.get(client, {})
        return node in debts and len(debts[node].frames) * len(debts) >= client.replies_max

    def on_sent(self, client: FrameConnection, node: str, frame: NodeRequest) -> None:
        self.debts.setdefault(client, {}).setdefault(node, _Debt()).frames.append(frame)

    def hold(self, client: FrameConnection, node: str, row_slice: RowSlice) -> None:
        """Keep rows until their node has answered earlier ones. Requires `is_full`."""
        self.debts[client][node].waiting.append(row_slice)
        client.set_aside(row_slice[0].rows.id)

    def waiting(self) -> Iterator[tuple[str, deque[RowSlice]]]:
        """Yield the rows that wait, with their node."""
        return ((node, debt.waiting) for debts in self.debts.values() for node, debt in debts.items() if debt.waiting)

    def pop_all(self) -> list[RowSlice]:
        """Return the rows that wait, for placing them again."""
        found: list[RowSlice] = []
        for _, waiting in self.waiting():
            found += waiting
            waiting.clear()
        return found

    def release(self) -> None:
        """Forget the frames that have ended, and place the oldest rows for which that makes room."""
        for client, debts in [*self.debts.items()]:
            for node, debt in [*debts.items()]:
                debt.frames = [frame for frame in debt.frames if frame in self._in_flight]
                debt.waiting = deque(each for each in debt.waiting if not (each[0].done or client.closed))
                while debt.waiting and not self.is_full(client, node):
                    self._place([debt.waiting.popleft()])
                if not debt.frames:
                    del debts[node]
            if not debts:
                del self.debts[client]
