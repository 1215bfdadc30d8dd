"""A short page over all shards of a hash keyspace, which the client gathers from the nodes itself. Without I/O.

That saves the two messages to and from a router, which are a third of the cost of such a page. The first step of a
count is gathered in the same way.

Invariant: the outcome is a page only if every node answered for exactly its shards. Otherwise it is the first failure,
and the call treats it as it would that of a single node.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, cast

import msgspec

from shardkv.client.core.calls import CountCall, PageCall, call_frame
from shardkv.client.core.outcome import Outcome
from shardkv.errors import RemoteProtocolError, ShardKVError
from shardkv.topology.counts import added_up, node_count, with_left
from shardkv.topology.coverage import check_page, with_epochs
from shardkv.topology.documents import ShardDocument
from shardkv.topology.pages import SHORT_PAGE_ROWS, node_page_bytes, node_page_rows, page_for, shards_by_node
from shardkv.topology.view import KeyspaceView
from shardkv.wire.frames import Message, RawAnswer, Request, Values, Written
from shardkv.wire.messages import Count, CountReply, Op, Page, raw

NODES_MAX = 8
"""A blocking client needs a connection to each node, in each thread. With more nodes, that gains too little."""


class NodeScan(msgspec.Struct, gc=False):
    """The part of a page that one node has."""

    node: str
    request: Request
    shards: list[ShardDocument]


class DirectPage(msgspec.Struct, eq=False):
    """`parts` has the request for each node, and `take` their outcomes."""

    parts: list[NodeScan]
    read: Callable[[msgspec.Raw, list[ShardDocument]], Any]
    """Decodes and checks the answer of the node with these shards."""
    merge: Callable[[list[Any]], Message] | None
    """Builds a router's answer from those. None: the only node's answer is one."""
    _answers: list[Any] = []
    _failures: list[Outcome] = []

    def take(self, part: NodeScan, outcome: Outcome) -> Outcome | None:
        """Add the outcome of one part. Returns the outcome of the call after the last one, else None."""
        if isinstance(outcome, RawAnswer):
            try:
                self._answers.append(self.read(outcome.payload, part.shards))
            except ShardKVError as error:
                self._failures.append(error)
        elif isinstance(outcome, Values | Written):
            self._failures.append(RemoteProtocolError("A call was answered with rows."))
        else:
            self._failures.append(outcome)
        if len(self._answers) + len(self._failures) < len(self.parts):
            return None
        if self._failures:
            return self._failures[0]
        return outcome if self.merge is None else RawAnswer(0, 0, raw(self.merge(self._answers)))


def direct_page(call: PageCall, view: KeyspaceView) -> DirectPage | None:
    """Split the next request of a call by node. Returns None if a router should merge the page.

    The nodes send more rows than the page has, so for a long page a router spares the client's network.
    """
    scan = call.scan
    if view.partition != "hash" or scan.limit > SHORT_PAGE_ROWS:
        return None
    by_node = shards_by_node(view.shards_in(scan.start, scan.stop))
    if len(by_node) > NODES_MAX:
        return None
    page_bytes = node_page_bytes(scan.page_bytes, len(by_node))
    parts = []
    for node, shards in by_node.items():
        request = msgspec.structs.replace(scan, page_bytes=page_bytes, shards=with_epochs(shards))
        if call.is_first:
            request.limit = node_page_rows(scan, len(shards) / len(view.shards))
        parts.append(NodeScan(node, call_frame(Op.SCAN, request), shards))
    call.went_to_nodes = True

    def read(payload: msgspec.Raw, shards: list[ShardDocument]) -> Page:
        page = Page.decode(payload)
        check_page(page, scan, shards)
        return page

    return DirectPage(parts, read, partial(page_for, scan, page_bytes=scan.page_bytes) if len(parts) > 1 else None)


def direct_count(call: CountCall, view: KeyspaceView) -> DirectPage | None:
    """Plan the first step of a count as requests to the nodes. A router continues with the remaining shards."""
    count = cast(Count, call.message)
    by_node = shards_by_node(view.shards)
    if view.partition != "hash" or len(by_node) > NODES_MAX:
        return None
    parts = [NodeScan(node, call_frame(Op.COUNT, *node_count(count, own)), own) for node, own in by_node.items()]
    return DirectPage(parts, lambda payload, shards: with_left(CountReply.decode(payload), count, shards), added_up)
