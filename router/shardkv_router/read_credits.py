"""`ReadCredits`: limits the expected replies to a client's reads for each node, once slow nodes owe it many (O13).

Its connection does not count the reads that it has set aside, or a frozen node would stop those for all others. While
they are many, the nodes share the limit instead. A read for a node that has used its share waits here, unsent.

Invariant: a read waits only behind a frame in flight to a node that it needs.
"""

from collections import deque
from collections.abc import Callable, Container, Sequence

import msgspec

from shardkv.transport.channel import Channel
from shardkv.transport.serving.frame_connection import FrameConnection
from shardkv_router.client_request import NodeRequest, RowSlice


class PendingReads(msgspec.Struct):
    """The reads of one client for one node."""

    peer: Channel
    receiving_s: float
    """The `receiving_s` of the peer, as far as that has been added to the deadlines of the waiting rows."""
    frames: list[NodeRequest] = []
    waiting: deque[RowSlice] = msgspec.field(default_factory=deque)


class ReadCredits:
    """`in_flight`: the frames without a reply. `place`: sends rows, or passes them to `hold` again."""

    def __init__(self, in_flight: Container[NodeRequest], place: Callable[[Sequence[RowSlice]], None]) -> None:
        self._in_flight = in_flight
        self._place = place
        self.by_client: dict[FrameConnection, dict[str, PendingReads]] = {}
        """By client and node."""

    def is_full(self, client: FrameConnection, node: str) -> bool:
        """Return whether a node has used its share of a client's limit."""
        by_node = self.by_client.get(client, {})
        return node in by_node and len(by_node[node].frames) * len(by_node) >= client.replies_max

    def on_sent(self, client: FrameConnection, node: str, peer: Channel, frame: NodeRequest) -> None:
        by_node = self.by_client.setdefault(client, {})
        if node not in by_node or by_node[node].peer is not peer:
            pending = by_node.setdefault(node, PendingReads(peer, 0.0))
            pending.peer, pending.receiving_s = peer, peer.receiving_s
        by_node[node].frames.append(frame)

    def hold(self, client: FrameConnection, node: str, row_slice: RowSlice) -> None:
        """Keep rows until their node has answered earlier ones. Requires `is_full`."""
        self.by_client[client][node].waiting.append(row_slice)
        client.set_aside(row_slice[0].rows.id)

    def waiting(self) -> list[PendingReads]:
        """Return the `PendingReads` that have waiting rows."""
        return [pending for by_node in self.by_client.values() for pending in by_node.values() if pending.waiting]

    def pop_all(self) -> list[RowSlice]:
        """Return the rows that wait, for placing them again."""
        found: list[RowSlice] = []
        for pending in self.waiting():
            found += pending.waiting
            pending.waiting.clear()
        return found

    def release(self) -> None:
        """Forget the frames that have ended, and place the oldest rows for which that makes room."""
        for client, by_node in [*self.by_client.items()]:
            for node, pending in [*by_node.items()]:
                pending.frames = [frame for frame in pending.frames if frame in self._in_flight]
                pending.waiting = deque(each for each in pending.waiting if not (each[0].done or client.closed))
                while pending.waiting and not self.is_full(client, node):
                    self._place([pending.waiting.popleft()])
                if not pending.frames:
                    del by_node[node]
            if not by_node:
                del self.by_client[client]
