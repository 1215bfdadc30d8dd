"""The calls of `scan_many`, without I/O.

If a SCAN_MANY exceeds a limit, the ranges are read with an ordinary page each, which gives the same rows.

Invariant: every answer shrinks or finishes the first unread range, so the call always ends.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import Any

import msgspec

from shardkv.client.core.arguments import as_given
from shardkv.client.core.calls import ClientCall, NodeRequest, PageCall, call_frame
from shardkv.client.core.scan import PAGE_BYTES_MAX, PAGE_ROWS
from shardkv.errors import BatchTooLarge, RemoteProtocolError, ShardKVError
from shardkv.topology.many_pages import DividedScans
from shardkv.topology.view import KeyspaceView
from shardkv.wire.frames import Request
from shardkv.wire.messages import Op, Page, ScanRequest
from shardkv.wire.scan_many import ManyPages, ScanMany, WantedRange, first_ranges
from shardkv.write_batch import Text

_ALL_ROWS = 1 << 62
RANGES_PER_PAGE = 8
"""A request has at most this many ranges for each page of the last answer. With large rows, few pages fill an answer,
and every node would check all other ranges again and again."""


class ManyPagesCall(ClientCall):
    """One SCAN_MANY. Its `result` is None if the ranges must be read one by one instead."""

    may_go_direct = True
    result: ManyPages | None
    _message: ScanMany
    _divided: DividedScans | None = None
    """How the last request was divided among nodes. None: it went to a router."""

    def __init__(self, request: ScanMany) -> None:
        super().__init__(Op.SCAN_MANY, request, ManyPages.decode)

    def request(self) -> Request:
        self._divided = None
        return super().request()

    def request_to_node(self, view: KeyspaceView) -> NodeRequest | None:
        self._divided = None
        ranges = self._message.ranges
        ends = (shard for start, stop, _ in (ranges[0], ranges[-1]) for shard in view.shards_in(start, stop))
        if len({shard.node for shard in ends}) > 1:  # as usual; so only the router divides the ranges
            return None
        divided = DividedScans(view, self._message)
        if len(divided.parts) > 1:
            return None
        self._divided = divided
        [(node, part)] = divided.parts.items()
        return node, call_frame(Op.SCAN_MANY, divided.request_for(part))

    def on_result(self, result: ManyPages) -> None:
        if self._divided is not None:
            result.pages = [*self._divided.join([result])]
        if not result.answers(self._message):
            raise RemoteProtocolError("A scan of many ranges was answered with the pages of others.")
        super().on_result(result)

    def on_refusal(self, error: ShardKVError) -> None:
        if isinstance(error, BatchTooLarge):
            super().on_result(None)
        else:
            super().on_refusal(error)


class _RangeRows(msgspec.Struct, gc=False):
    """The rows of one range so far. [start, stop) is unread, and `left` more rows are wanted."""

    start: bytes
    stop: bytes | None
    left: int
    keys: list[bytes] = []
    values: list[bytes] = []

    @property
    def is_finished(self) -> bool:
        return self.left <= 0 or (self.stop is not None and self.stop <= self.start)


class ManyScansPlan[AnyRange: Text | tuple[Text, Text | None]]:
    """One call of `scan_many`. Run the calls of each of its `rounds`, and then take the `result`."""

    def __init__(self, wanted: dict[AnyRange, WantedRange], *, reverse: bool, keys_only: bool) -> None:
        self._reverse = bool(reverse)
        self._keys_only = bool(keys_only)
        self._ranges = {
            given: _RangeRows(start, stop, _ALL_ROWS if limit is None else limit)
            for given, (start, stop, limit) in wanted.items()
        }

    def rounds(
        self,
        many_pages: Callable[[ScanMany], ManyPagesCall] = ManyPagesCall,
        one_page: Callable[[ScanRequest], PageCall] = PageCall,
    ) -> Iterator[Sequence[ClientCall]]:
        unread = deque(rows for rows in self._ranges.values() if not rows.is_finished)
        is_refused = False
        most = len(unread)
        while unread:
            ranges = first_ranges((rows.start, rows.stop, min(rows.left, PAGE_ROWS)) for rows in islice(unread, most))
            request = ScanMany(ranges, self._reverse, self._keys_only, PAGE_BYTES_MAX)
            if is_refused or len(ranges) == 1:  # an ordinary page is longer, and passes empty shards
                calls = [one_page(request.scan_of(limited)) for limited in ranges]
                yield calls
                pages = [call.result for call in calls]
            else:
                call = many_pages(request)
                yield [call]
                is_refused = call.result is None
                pages = call.result.pages if call.result else []
            if pages:
                most = RANGES_PER_PAGE * sum(page is not None for page in pages)
            for page in pages:
                rows = unread.popleft()
                if page is None or not self._take(rows, page):
                    unread.append(rows)

    def _take(self, rows: _RangeRows, page: Page) -> bool:
        """Add a page to its range, and return whether that is finished. Raises RemoteProtocolError."""
        if not self._keys_only and len(page.values or ()) != len(page.keys):
            raise RemoteProtocolError("A page of a scan has keys without values.")
        rows.keys += page.keys
        rows.values += page.values or ()
        rows.left -= len(page.keys)
        frontier = page.frontier
        if frontier is None or rows.left <= 0:
            return True
        if (rows.stop is not None and frontier >= rows.stop) if self._reverse else frontier <= rows.start:
            raise RemoteProtocolError(f"A page of a scan covered nothing: its frontier is {frontier[:40]!r}.")
        rows.start, rows.stop = (rows.start, frontier) if self._reverse else (frontier, rows.stop)
        return rows.is_finished

    def result(self, decode: Callable[[bytes], Any], decode_value: Callable[[bytes], Any]) -> dict[AnyRange, list[Any]]:
        ranges = self._ranges.items()
        if self._keys_only:
            return {given: [*map(decode, rows.keys)] for given, rows in ranges}
        if decode is as_given and decode_value is as_given:
            return {given: [*zip(rows.keys, rows.values, strict=True)] for given, rows in ranges}
        return {
            given: [*zip(map(decode, rows.keys), map(decode_value, rows.values), strict=True)] for given, rows in ranges
        }
