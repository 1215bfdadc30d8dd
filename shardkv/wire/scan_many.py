"""The payloads of SCAN_MANY: the next page of each of many ranges. See PROTOCOL.md."""

from collections.abc import Iterable
from itertools import islice
from typing import Annotated, Any

import msgspec

from shardkv.errors import InvalidArgument
from shardkv.limits import KIB, Limits
from shardkv.wire.checks import check_limit, check_range
from shardkv.wire.frames import Message
from shardkv.wire.messages import Bounded, Natural, Page, ScanRequest
from shardkv.wire.spans import next_prefix
from shardkv.write_batch import Text, pack_text

REQUEST_RANGES_MAX = 1024
REQUEST_BOUND_BYTES = 256 * KIB
"""A client adds no further range to a request whose bounds have this size."""

Positive = Annotated[int, msgspec.Meta(ge=1)]
LimitedRange = tuple[bytes, bytes | None, Positive]
"""The start, the stop, and the maximum number of rows."""

RangeLimits = int | Iterable[int | None] | None
WantedRange = tuple[bytes, bytes | None, int | None]


class ScanMany(Message):
    """A request for one page of each range. The ranges may overlap, and have any order."""

    ranges: Annotated[list[LimitedRange], msgspec.Meta(min_length=1, max_length=REQUEST_RANGES_MAX)]
    reverse: bool
    keys_only: bool
    page_bytes: Positive
    """For all pages together."""
    for_transaction: bool = False
    """Whether to return TTLs, versions and read watermarks."""
    shards: Annotated[list[tuple[int, int]], Bounded] = []
    """To a node: (shard, epoch) pairs."""
    places: Annotated[list[Natural | None], Bounded] = []
    """To a node, for each range: the place in `shards` of the one to scan. nil: all of them."""
    is_brief: bool = False
    """To a router: refuse the scans instead of waiting for an unavailable shard."""

    def scan_of(self, limited: LimitedRange) -> ScanRequest:
        """Return the request for one of its ranges alone."""
        start, stop, limit = limited
        scan = ScanRequest(start, stop, self.reverse, self.keys_only, limit, self.page_bytes, None)
        scan.with_ttls = scan.with_versions = scan.with_marks = self.for_transaction
        return scan

    def check(self, limits: Limits) -> None:
        """Check its bounds. Raises RequestError."""
        for start, stop, _ in self.ranges:
            check_range(start, stop, limits)


class ManyPages(Message):
    """The answer to SCAN_MANY."""

    pages: Annotated[list[Page | None], msgspec.Meta(max_length=REQUEST_RANGES_MAX)]
    """A page for each range. nil: request it again. The first is never nil, so that every request makes progress."""
    shards: list[int] | None = None
    """From a node: those of the request."""
    is_moment: bool = False
    """Whether one node read all pages and their watermarks in one step; see `Page.is_moment`."""

    def answers(self, request: ScanMany) -> bool:
        return len(self.pages) == len(request.ranges) and self.pages[0] is not None


def first_ranges(ranges: Iterable[LimitedRange]) -> list[LimitedRange]:
    """Return as many of the ranges as one request should have."""
    taken = []
    size = 0
    for limited in islice(ranges, REQUEST_RANGES_MAX):
        taken.append(limited)
        size += len(limited[0]) + len(limited[1] or b"")
        if size >= REQUEST_BOUND_BYTES:
            break
    return taken


def to_ranges[AnyRange: Text | tuple[Text, Text | None]](
    ranges: Iterable[AnyRange], limit: RangeLimits, limits: Limits
) -> dict[AnyRange, WantedRange]:
    """Check the arguments of `scan_many`, and return the bounds and limit of each range. Raises RequestError."""
    if isinstance(ranges, str | bytes | bytearray | memoryview) or not isinstance(ranges, Iterable):
        raise InvalidArgument(
            f"Expected a list of prefixes or ranges, got {type(ranges).__name__}.", hint="For one range, call scan."
        )
    given = [*ranges]
    wanted: dict[AnyRange, WantedRange] = {}
    for each, most in zip(given, _to_limits(limit, len(given)), strict=True):
        start, stop = _bounds_of(each)
        check_range(start, stop, limits)
        try:
            known = wanted.setdefault(each, (start, stop, most))
        except TypeError, ValueError:
            raise InvalidArgument(f"{each!r:.60} cannot be a key of the result.", hint="Pass str or bytes.") from None
        if known[2] != most:
            raise InvalidArgument(f"The range {each!r:.60} is given twice, with different limits.")
    return wanted


def _to_limits(limit: Any, count: int) -> list[int | None]:
    if isinstance(limit, str | bytes) or not isinstance(limit, Iterable):
        return [check_limit(limit)] * count  # type: ignore[arg-type]  # it refuses other types
    each = [*map(check_limit, islice(limit, count + 1))]
    if len(each) != count:
        raise InvalidArgument(f"Expected one limit, or a list with one for each range: {count} in all.")
    return each


def _bounds_of(given: object) -> tuple[bytes, bytes | None]:
    if isinstance(given, str | bytes):
        prefix = pack_text(given, "prefix")
        return prefix, next_prefix(prefix)
    if not isinstance(given, tuple) or len(given) != 2:
        raise InvalidArgument(f"Expected a prefix as str or bytes, or a tuple (start, stop), got {given!r:.60}.")
    start, stop = given
    return pack_text(start, "range start"), None if stop is None else pack_text(stop, "range stop")
