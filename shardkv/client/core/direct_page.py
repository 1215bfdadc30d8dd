"""A short page over all shards of a hash keyspace, which the client gathers from the nodes itself. Without I/O.

That saves the two messages to and from a router, which are a third of the cost of such a page.

Invariant: the outcome is a page only if every node answered for exactly its shards. Otherwise it is the first failure,
and the call treats it as it would that of a single node.
"""

import msgspec

from shardkv.client.core.calls import PageCall, call_frame
from shardkv.client.core.outcome import Outcome
from shardkv.errors import RemoteProtocolError, ShardKVError
from shardkv.topology.coverage import check_page, with_epochs
from shardkv.topology.documents import ShardDocument
from shardkv.topology.pages import SHORT_PAGE_ROWS, node_page_bytes, node_page_rows, page_for, shards_by_node
from shardkv.topology.view import KeyspaceView
from shardkv.wire.frames import RawAnswer, Request, Values, Written
from shardkv.wire.messages import Op, Page, ScanRequest, raw

NODES_MAX = 8
"""A blocking client needs a connection to each node, in each thread. With more nodes, that gains too little."""


class NodeScan(msgspec.Struct, gc=False):
    """The part of a page that one node has."""

    node: str
    request: Request
    shards: list[ShardDocument]


class DirectPage(msgspec.Struct, eq=False):
    """`parts` has the request for each node, and `take` their outcomes."""

    scan: ScanRequest
    parts: list[NodeScan]
    _pages: list[Page] = []
    _failures: list[Outcome] = []

    def take(self, part: NodeScan, outcome: Outcome) -> Outcome | None:
        """Add the outcome of one part. Returns the outcome of the call after the last one, else None."""
        if isinstance(outcome, RawAnswer):
            try:
                page = Page.decode(outcome.payload)
                check_page(page, self.scan, part.shards)
            except ShardKVError as error:
                self._failures.append(error)
            else:
                self._pages.append(page)
        elif isinstance(outcome, Values | Written):
            self._failures.append(RemoteProtocolError("A call was answered with rows."))
        else:
            self._failures.append(outcome)
        if len(self._pages) + len(self._failures) < len(self.parts):
            return None
        if self._failures:
            return self._failures[0]
        if len(self.parts) == 1:
            return outcome
        return RawAnswer(0, 0, raw(page_for(self.scan, self._pages, self.scan.page_bytes)))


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
    return DirectPage(scan, parts)
