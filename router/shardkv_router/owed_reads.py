"""`OwedReads`: limits the expected replies to a client's reads for each node, once slow nodes owe it many (O13).

Its connection does not count the reads that it has set aside, or a frozen node would stop those for all others. While
they are many, the nodes share the limit instead. A read for a node that has used its share waits here, unsent.

Invariant: a read waits only behind a frame in flight to a node that it needs.
"""

from collections import deque
from collections.abc import Callable, Container, Sequence

import msgspec

from shardkv.transport.channel import Channel
from shardkv.transport.frame_connection import FrameConnection
from shardkv_router.client_request import NodeRequest, RowSlice


class Debt(msgspec.Struct):
    """The reads of one client for one node."""

    peer: Channel
    receiving_s: float
    """As in `NodeRequest`, for the rows that wait."""
    frames: list[NodeRequest] = []
    waiting: deque[RowSlice] = msgspec.field(default_factory=deque)


class OwedReads:
    """`in_flight`: the frames without a reply. `place`: sends rows, or passes them to `hold` again."""

    def __init__(self, in_flight: Container[NodeRequest], place: Callable[[Sequence[RowSlice]], None]) -> None:
        self._in_flight = in_flight
        self._place = place
        self.debts: dict[FrameConnection, dict[str, Debt]] = {}
        """By client and node."""

    def is_full(self, client: FrameConnection, node: str) -> bool:
        """Return whether a node has used its share of a client's limit."""
        debts = self.debts.get(client, {})
        return node in debts and len(debts[node].frames) * len(debts) >= client.replies_max

    def on_sent(self, client: FrameConnection, node: str, peer: Channel, frame: NodeRequest) -> None:
        debts = self.debts.setdefault(client, {})
        if node not in debts or debts[node].peer is not peer:
            debt = debts.setdefault(node, Debt(peer, 0.0))
            debt.peer, debt.receiving_s = peer, peer.receiving_s
        debts[node].frames.append(frame)

    def hold(self, client: FrameConnection, node: str, row_slice: RowSlice) -> None:
        """Keep rows until their node has answered earlier ones. Requires `is_full`."""
        self.debts[client][node].waiting.append(row_slice)
        client.set_aside(row_slice[0].rows.id)

    def waiting(self) -> list[Debt]:
        """Return the debts with rows that wait."""
        return [debt for debts in self.debts.values() for debt in debts.values() if debt.waiting]

    def pop_all(self) -> list[RowSlice]:
        """Return the rows that wait, for placing them again."""
        found: list[RowSlice] = []
        for debt in self.waiting():
            found += debt.waiting
            debt.waiting.clear()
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
