"""Ordered scans: `ScanPlan` builds the request for each page from the range that is still unread, and `Scan` and
`AsyncScan` iterate over the rows. Without I/O: the clients fetch the pages.

Invariants: every page shrinks the unread range, so a scan always ends; no key is requested twice; a cursor starts right
after the last returned row, also in the middle of a page. Prefetching does not move it.
Ranges are half-open [start, stop); a prefix is the range [prefix, next_prefix(prefix)).

A cursor is the position of a scan as a string, from which any client can resume through any router. Anyone can edit
one, so the range always comes from the call.

    cursor = base64url without padding of: check u32 LE | body
    body   = msgpack [1, keyspace, reverse, start, stop, has_range]    the unread range [start, stop); stop nil: no end
    check  = crc32c of the body

Cursors are opaque to users: the first number of the body is a format version, which a later release may change. A
cursor never expires, because restarts and shard moves do not affect its range and direction.
"""

import base64
import binascii
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Iterator
from itertools import chain
from math import inf
from operator import length_hint
from time import monotonic
from typing import Any, cast

import google_crc32c
import msgspec

from shardkv.client.core.arguments import Decode, as_given
from shardkv.client.core.calls import PageCall
from shardkv.client.core.partial import Missing, add_missing, missing_of, wants_partial
from shardkv.errors import InvalidArgument, RemoteProtocolError
from shardkv.limits import KIB, MIB, Limits
from shardkv.public import public
from shardkv.topology.tokens import hash_token
from shardkv.wire.checks import check_limit, check_range, check_with_version, to_bounds
from shardkv.wire.messages import Follow, Page, ScanRequest
from shardkv.write_batch import Text, pack_text

PAGE_ROWS = 10_000
PAGE_BYTES_INITIAL = 64 * KIB
PAGE_BYTES_MAX = 1 * MIB
"""Pages grow from the initial to the maximum size: the first row arrives soon, and long scans need few round trips."""
SHORT_SCAN_ROWS = 1000
SHORT_PAGE_BYTES = 512 * KIB
"""A scan with a limit up to SHORT_SCAN_ROWS starts with a page of this size, so that it usually needs only one."""


type RowsOf[Row] = Callable[[Page, Iterator[bytes]], Iterable[Row]]
"""Builds the rows of a page. Must take each row's key from the iterator right before returning that row.

The rows must not come from a generator, which an error of a codec would end: the scan would skip the rest of the page.
"""

_Range = tuple[bytes, bytes | None]
"""A range [start, stop). `stop` None: no end."""


class ScanPlan:
    """The progress of a scan. `call()` requests the next page, and `take(page)` records what it covered.

    `request`: for the whole range. `limit`: the maximum number of rows; None: all. `has_range`: see `Cursor`.
    """

    def __init__(self, request: ScanRequest, limit: int | None, keyspace: str, *, has_range: bool = True) -> None:
        self._request = request
        self._has_range = has_range
        self._keyspace = keyspace
        self._remaining_rows = limit
        is_short = limit is not None and limit <= SHORT_SCAN_ROWS
        self._page_bytes = max(request.page_bytes, SHORT_PAGE_BYTES) if is_short else request.page_bytes
        self._ends_soon = limit is not None
        """Whether the scan may end soon. After an empty page, a router takes over, and skips many shards at once."""
        self._is_first = True
        self.new_call: Callable[[ScanRequest], PageCall] = PageCall
        self.with_ttl = request.with_ttls
        """Whether pages have TTLs. Such pages are not prefetched, because their TTLs would be outdated."""
        self._unread_after_page = _range_or_none((request.start, request.stop))
        """The range that no page has covered yet; None: everything was read."""
        self._unread_before_page = self._unread_after_page
        """The unread range before the last page."""
        self._keys: list[bytes] = []
        """Keys of the last page."""
        self.unread: Iterator[bytes] = iter(())
        """Keys of the last page that were not returned yet. A row is returned by taking its key from here."""
        self.missing: list[Missing] = []
        """Keys of unavailable shards that partial pages skipped."""

    @property
    def finished(self) -> bool:
        """Whether no more pages are needed."""
        return self._unread_after_page is None or self._remaining_rows == 0

    @property
    def cursor(self) -> str | None:
        """The range after the last returned key, encoded for a later scan. None: nothing is left."""
        rest = self._unread_range()
        if rest is None:
            return None
        return encode_cursor(Cursor(self._keyspace, self._request.reverse, *rest, self._has_range))

    def __str__(self) -> str:
        """Describe the unread range, for `repr`."""
        rest, unread = self._unread_range(), length_hint(self.unread)
        if rest is None or (self._remaining_rows == 0 and not unread):
            return "nothing left"
        start, stop = rest
        what = "keys" if self._request.keys_only else "rows"
        most = what if self._remaining_rows is None else f"at most {self._remaining_rows + unread} {what}"
        order = ", in descending order" if self._request.reverse else ""
        return f"{most} from {start!r} to {'the end' if stop is None else repr(stop)}{order}"

    def _unread_range(self) -> _Range | None:
        """Return the range after the last returned key."""
        unread = length_hint(self.unread)
        if not unread:
            return self._unread_after_page
        if unread == len(self._keys):
            return self._unread_before_page
        return self._without_read(self._keys[-unread - 1], self._unread_before_page)

    def call(self) -> PageCall:
        """Build the call for the next page. Requires that the scan is not `finished`."""
        assert self._unread_after_page is not None
        start, stop = self._unread_after_page
        rows = PAGE_ROWS if self._remaining_rows is None else min(self._remaining_rows, PAGE_ROWS)
        scan = msgspec.structs.replace(self._request, start=start, stop=stop, limit=rows, page_bytes=self._page_bytes)
        call = self.new_call(scan)
        call.ends_soon, call.is_first = self._ends_soon, self._is_first
        return call

    def take(self, page: Page) -> None:
        """Record what `page` covered. `unread` then has its keys, cut to the limit.

        Raises RemoteProtocolError if the page covered nothing.
        """
        self._page_bytes = min(self._page_bytes * 4, PAGE_BYTES_MAX)
        if not self._request.keys_only and (page.values is None or len(page.values) < len(page.keys)):
            raise RemoteProtocolError("A page of a scan has keys without values.")
        if self.with_ttl and len(page.ttls or ()) < len(page.keys):
            raise RemoteProtocolError("A page of a scan has keys without their TTLs.")
        if self._request.with_versions and len(page.versions or ()) < len(page.keys):
            raise RemoteProtocolError("A page of a scan has keys without their versions.")
        self._unread_before_page, self._unread_after_page = self._unread_after_page, self._uncovered(page)
        if self._remaining_rows is not None:
            if len(page.keys) > self._remaining_rows:
                del page.keys[self._remaining_rows :]
                self._unread_after_page = self._without_read(page.keys[-1], self._unread_before_page)
            self._remaining_rows -= len(page.keys)
            self._ends_soon = bool(page.keys)
        for problem in page.problems:
            add_missing(self.missing, missing_of(problem, *self._covered()))
        self._keys, self._is_first = page.keys, False
        self.unread = iter(page.keys)

    def _uncovered(self, page: Page) -> _Range | None:
        """Return the range that is unread after `page`."""
        frontier, rest = page.frontier, self._unread_after_page
        if frontier is None or rest is None:
            return None
        start, stop = rest
        if (stop is not None and frontier >= stop) if self._request.reverse else frontier <= start:
            raise RemoteProtocolError(f"A page of a scan covered nothing: its frontier is {frontier[:40]!r}.")
        return _range_or_none((start, frontier) if self._request.reverse else (frontier, stop))

    def _covered(self) -> _Range:
        """Return the range that the last page covered."""
        assert self._unread_before_page is not None
        start, stop = self._unread_before_page
        if self._unread_after_page is None:
            return start, stop
        return (
            (self._unread_after_page[1] or b"", stop) if self._request.reverse else (start, self._unread_after_page[0])
        )

    def _without_read(self, key: bytes, rest: _Range | None) -> _Range | None:
        """Return the part of `rest` that is unread once `key` and all keys before it were returned."""
        if rest is None:
            return None
        start, stop = rest
        return _range_or_none((start, key) if self._request.reverse else (key + b"\0", stop))


def _range_or_none(rest: _Range) -> _Range | None:
    start, stop = rest
    return rest if stop is None or start < stop else None


def plan_scan(
    start: Text,
    stop: Text | None,
    *,
    prefix: Text | None,
    limit: int | None,
    reverse: bool,
    keys_only: bool,
    cursor: str | None,
    on_shard_error: str,
    with_ttl: bool = False,
    with_version: bool = False,
    keyspace: str,
    limits: Limits,
    to_range: Callable[[Text, Text | None, Text | None, Limits], _Range] = to_bounds,
) -> ScanPlan:
    """Plan a `scan` of [start, stop), limited to `prefix`, from the position of `cursor` on.

    `to_range`: checks the bounds, and fills in those that are left out. Raises InvalidRange, InvalidArgument.
    """
    left, partial = check_limit(limit), wants_partial(on_shard_error)
    if with_ttl and keys_only:
        raise InvalidArgument("A scan cannot use both keys_only and with_ttl.", hint="Omit keys_only.")
    check_with_version(with_version=with_version, keys_only=keys_only, with_ttl=with_ttl)
    low, high = to_range(start, stop, prefix, limits)
    has_range = bool(start) or stop is not None or prefix is not None
    if cursor is not None:
        rest = decode_cursor(cursor, keyspace=keyspace)
        if reverse and not rest.reverse:
            raise InvalidArgument(
                "The cursor already defines the direction: it belongs to an ascending scan.", hint="Omit reverse."
            )
        reverse = rest.reverse
        if not has_range and not rest.continues(low, high):
            raise InvalidArgument(
                "The cursor belongs to a scan of a range, but this call names none.",
                hint="Pass the `prefix`, or the `start` and `stop`, of that scan along with the cursor.",
            )
        low, high = rest.remainder_of(low, high)
    request = ScanRequest(
        low, high, bool(reverse), bool(keys_only), PAGE_ROWS, PAGE_BYTES_INITIAL, None, partial, bool(with_ttl)
    )
    request.with_versions = bool(with_version)
    return ScanPlan(request, left, keyspace, has_range=has_range)


def plan_range(
    start: Text, last: Text, *, limit: int | None, reverse: bool, keys_only: bool, keyspace: str, limits: Limits
) -> ScanPlan:
    """Plan a `get_range` from `start` to `last`, both included."""
    low, high = pack_text(start, "range start"), pack_text(last, "range end")
    check_range(low, high, limits)
    request = ScanRequest(low, high + b"\0", bool(reverse), bool(keys_only), PAGE_ROWS, PAGE_BYTES_INITIAL, None)
    return ScanPlan(request, check_limit(limit), keyspace)


def plan_follow(start: bytes, stop: bytes, follow: Follow, *, limit: int, reverse: bool, keyspace: str) -> ScanPlan:
    """Plan a scan with targets. They count as bytes of the page, so it has the maximum size from the start."""
    request = ScanRequest(
        start, stop, reverse, keys_only=False, limit=limit, page_bytes=PAGE_BYTES_MAX, shards=None, follow=follow
    )
    if stop == start + b"\0":  # a single key, which needs only one shard of a hash keyspace
        request.tokens = (token := hash_token(start)), token + 1
    return ScanPlan(request, limit, keyspace)


class _Progress:
    """The common part of `Scan` and `AsyncScan`."""

    _plan: ScanPlan

    @property
    def cursor(self) -> str | None:
        """The position after the last returned row, as a string; None at the end of the scan.

        To continue, pass it as `cursor` to a `scan` of the same range, by any client and at any time.
        """
        return self._plan.cursor

    @property
    def missing(self) -> list[Missing]:
        """With `on_shard_error="partial"`: the keys that were skipped so far. Complete once the last row was read."""
        return list(self._plan.missing)


@public("shardkv")
class Scan[Row](_Progress, Iterator[Row]):
    """An iterator over rows, in key order. `cursor` can be read at any time."""

    def __init__(self, plan: ScanPlan, pages: Iterator[Page], rows_of: RowsOf[Row]) -> None:
        self._plan = plan
        self._pages = pages
        self._rows = chain.from_iterable(rows_of(page, plan.unread) for page in pages)

    def __iter__(self) -> Iterator[Row]:
        return self._rows  # avoids a Python call for each row

    def __next__(self) -> Row:
        return next(self._rows)

    def _whole_pages(self) -> Iterator[Page]:
        """Iterate over the pages instead of the rows. `cursor` is after the last page that was returned."""
        for page in self._pages:
            self._plan.unread = iter(())
            yield page

    def __repr__(self) -> str:
        return f"<Scan: {self._plan}; iterate over it>"


@public("shardkv")
class AsyncScan[Row](_Progress, AsyncIterator[Row]):
    """An asynchronous iterator over rows, in key order. `cursor` can be read at any time."""

    def __init__(self, plan: ScanPlan, pages: AsyncGenerator[Page], rows_of: RowsOf[Row]) -> None:
        self._plan = plan
        self._rows = self._iterate(pages, rows_of)

    def __aiter__(self) -> AsyncIterator[Row]:
        return self._rows

    async def __anext__(self) -> Row:
        return await anext(self._rows)

    def __repr__(self) -> str:
        return f"<AsyncScan: {self._plan}; iterate over it with `async for`>"

    async def aclose(self) -> None:
        """End the scan, and cancel the request for the next page."""
        await self._rows.aclose()

    async def _iterate(self, pages: AsyncGenerator[Page], rows_of: RowsOf[Row]) -> AsyncGenerator[Row]:
        try:
            async for page in pages:
                for row in rows_of(page, self._plan.unread):
                    yield row
        finally:
            await pages.aclose()


def pairs_of[Out: (bytes, str), Item](
    decode: Decode[Out], decode_value: Callable[[bytes], Item]
) -> RowsOf[tuple[Out, Item]]:
    """Return a function that builds rows of (key, value), decoded."""
    if decode is as_given and decode_value is as_given:
        return lambda page, keys: cast(Iterator[tuple[Out, Item]], zip(keys, page.values or (), strict=False))

    def row(key: bytes, value: bytes) -> tuple[Out, Item]:
        return decode(key), decode_value(value)

    return lambda page, keys: map(row, keys, page.values or (), strict=False)


def expiring_of[Out: (bytes, str), Item](
    decode: Decode[Out], decode_value: Callable[[bytes], Item]
) -> RowsOf[tuple[Out, Item, float]]:
    """Return a function that builds rows of (key, value, TTL in seconds), decoded. The TTL is inf for "never"."""

    def rows(page: Page, keys: Iterator[bytes]) -> Iterator[tuple[Out, Item, float]]:
        read_at = monotonic()

        def row(key: bytes, value: bytes, ttl_ms: int) -> tuple[Out, Item, float]:
            left_s = max(0.0, ttl_ms / 1000 - (monotonic() - read_at)) if ttl_ms else inf
            return decode(key), decode_value(value), left_s

        return map(row, keys, page.values or (), page.ttls or (), strict=False)

    return rows


def versioned_of[Out: (bytes, str), Item](
    decode: Decode[Out], decode_value: Callable[[bytes], Item]
) -> RowsOf[tuple[Out, Item, int]]:
    """Return a function that builds rows of (key, value, version), decoded."""

    def row(key: bytes, value: bytes, version: int) -> tuple[Out, Item, int]:
        return decode(key), decode_value(value), version

    return lambda page, keys: map(row, keys, page.values or (), page.versions or (), strict=False)


def keys_of[Out: (bytes, str)](decode: Decode[Out]) -> RowsOf[Out]:
    """Return a function that builds rows of only the key, decoded."""
    return lambda page, keys: map(decode, keys)


VERSION = 1
_CHECK_BYTES = 4


class Cursor(msgspec.Struct, array_like=True, frozen=True, tag=VERSION):
    """The unread range [start, stop) of a scan; with `reverse`, the highest key comes first."""

    keyspace: str
    reverse: bool
    start: bytes
    stop: bytes | None
    has_range: bool = False
    """Whether the call named a range. The unread range does not show the bound at which the scan began."""

    def continues(self, start: bytes, stop: bytes | None) -> bool:
        """Whether the cursor is of a scan that named no range, and so read all of [start, stop)."""
        return not self.has_range and (self.start == start if self.reverse else self.stop == stop)

    def remainder_of(self, start: bytes, stop: bytes | None) -> _Range:
        """Return the part of [start, stop) after the position. It is empty if the cursor is of other keys."""
        low = max(start, self.start)
        high = min((bound for bound in (stop, self.stop) if bound is not None), default=None)
        if _range_or_none((low, high)) is None:
            return low, high
        return (start, high) if self.reverse else (low, stop)


_decode = msgspec.msgpack.Decoder(Cursor).decode


def encode_cursor(cursor: msgspec.Struct) -> str:
    """Encode the cursor of a scan or watch as the string that users get."""
    body = msgspec.msgpack.encode(cursor)
    check = google_crc32c.value(body).to_bytes(_CHECK_BYTES, "little")
    return base64.urlsafe_b64encode(check + body).rstrip(b"=").decode()


def decode_cursor(text: object, *, keyspace: str) -> Cursor:
    """Decode the result of `encode_cursor`. Raises InvalidArgument if it is invalid or of another keyspace."""
    cursor: Cursor = unpack_cursor(text, _decode, keyspace=keyspace, of="scan")
    return cursor


def unpack_cursor(text: object, decode: Callable[[bytes], Any], *, keyspace: str, of: str) -> Any:
    """Like `decode_cursor`, for any kind of body. `of`: "scan" or "watch"."""
    if not isinstance(text, str):
        raise InvalidArgument(f"A cursor must be the string from a {of}'s `cursor`, got {type(text).__name__}.")
    try:
        packed = base64.b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True)
        body = packed[_CHECK_BYTES:]
        if google_crc32c.value(body).to_bytes(_CHECK_BYTES, "little") != packed[:_CHECK_BYTES]:
            raise ValueError("its checksum is wrong")
        cursor = decode(body)
    except (binascii.Error, ValueError) as error:  # msgspec's errors are ValueErrors, too
        raise InvalidArgument(
            f"Invalid cursor {text[:40]!r}: {str(error).rstrip('.')}.",
            hint=f"Pass the cursor unchanged, or start a new {of} without one.",
        ) from None
    if cursor.keyspace != keyspace:
        raise InvalidArgument(
            f"The cursor belongs to keyspace {cursor.keyspace!r}; this client reads {keyspace!r}.",
            hint="Use a client of that keyspace.",
        )
    return cursor
