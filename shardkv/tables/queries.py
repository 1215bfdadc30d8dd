"""The range of keys that a query reads, and its page tokens. Pure.

Invariant: a token can only narrow the range of the query that it is passed with. Its checksum catches mistakes, and is
no secret: a forged token moves to another position of the same query.
"""

import base64
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import repeat
from operator import attrgetter
from typing import Any, NamedTuple

from shardkv.errors import InvalidArgument, InvalidRange
from shardkv.limits import DEFAULT_LIMITS
from shardkv.public import public
from shardkv.tables.definition import KeyField, join_parts
from shardkv.tables.keys import END
from shardkv.tables.schema import TableSchema
from shardkv.wire.checks import next_prefix

BATCH_ROWS_MAX = 1000
CHECKSUM_BYTES = 4
TOKEN_LENGTH_MAX = DEFAULT_LIMITS.key_bytes_max * 4 // 3


@public("shardkv")
@dataclass(frozen=True)
class TablePage[Record]:
    """One page of a query."""

    items: list[Record]
    """The records of this page, in the order of the query."""
    next: str | None
    """Pass it as `after` to get the next page. None: this is the last page."""

    @property
    def previous(self) -> str | None:
        """Pass it as `before` to get the previous page. None: this is the first page.

        It is no field, so that a web application that returns a page sends only `items` and `next`.
        """
        previous: str | None = vars(self).get("_previous")
        return previous


def page_of[Record](items: list[Record], *, next_token: str | None, previous_token: str | None) -> TablePage[Record]:
    page = TablePage(items, next_token)
    if previous_token is not None:
        vars(page)["_previous"] = previous_token
    return page


class TableQuery(NamedTuple):
    """The keys in [start, stop), all of which begin with `prefix`."""

    prefix: bytes
    start: bytes
    stop: bytes
    reverse: bool
    can_repeat: bool = False
    """Whether a write can move a record within the range, or it can have several positions there."""
    is_index: bool = False
    time_bounds: tuple[bytes, ...] = ()
    """The start and the stop that the program has asked for, if they have a datetime."""

    @property
    def is_empty(self) -> bool:
        return self.start >= self.stop

    def covers(self, position: bytes) -> bool:
        return self.start <= position < self.stop

    def after(self, key: bytes) -> TableQuery:
        """Return the part of the query that follows a key, or a position in an index."""
        if self.reverse:
            return self._replace(stop=min(self.stop, key))
        beyond = b"|" if self.is_index and key.endswith(b"#") else b"\0"  # an entry may continue with "{"
        return self._replace(start=max(self.start, key + beyond))

    def from_frontier(self, frontier: bytes) -> TableQuery:
        """Return the part of the query that a page of a scan has not covered."""
        return self._replace(stop=frontier) if self.reverse else self._replace(start=frontier)

    def reversed(self) -> TableQuery:
        return self._replace(reverse=not self.reverse)

    @property
    def end(self) -> bytes:
        """A position that follows all keys of the query."""
        return self.prefix + (b"\0" if self.reverse else b"\xff")

    def token(self, key: bytes) -> str:
        """Return the token for the pages that follow and precede a key."""
        position = key[len(self.prefix) :]
        checksum = zlib.crc32(bytes([self.reverse]) + self.prefix + b"\0" + position).to_bytes(CHECKSUM_BYTES)
        return base64.urlsafe_b64encode(checksum + position).decode().rstrip("=")

    def position_in(self, token: object) -> bytes | None:
        """Return the key that a token names; None for None or "". Raises InvalidArgument."""
        if token is None or token == "":
            return None
        if isinstance(token, str) and len(token) <= TOKEN_LENGTH_MAX:
            try:
                key = self.prefix + base64.urlsafe_b64decode(token + "==")[CHECKSUM_BYTES:]
            except ValueError:
                key = self.prefix
            if self.token(key) == token:
                return key
        raise InvalidArgument(
            "This page token is damaged, or belongs to another query.",
            hint="Pass a token of a page with the same values and direction, or start without one.",
        )


def query_at(position: bytes) -> TableQuery:
    """Return the query for one position of an index."""
    return TableQuery(position, position, position + b"\0", reverse=False, is_index=True)


class FoundRecord(NamedTuple):
    position: bytes
    """The key of the record, or its position in the index that is read."""
    record_id: bytes
    outcome: Any
    """The record, or the InvalidRecord to raise when its turn comes."""


def found_records(positions: list[bytes], record_ids: list[bytes], outcomes: list[Any]) -> list[FoundRecord]:
    """Return a `FoundRecord` for each row of these columns. Its own constructor would be a Python call for each."""
    return [*map(tuple.__new__, repeat(FoundRecord), zip(positions, record_ids, outcomes, strict=True))]


QueryBatch = tuple[list[FoundRecord], TableQuery | None]
"""The records of some keys, and the rest of their query, if any."""


def with_mismatches(batch: QueryBatch, mismatches: list[FoundRecord], query: TableQuery, count: int) -> QueryBatch:
    """Add the first `count` mismatched records of a query to its first batch. It ends where either of the two does."""
    found, rest = batch
    if len(mismatches) >= count and not (rest and rest.covers(mismatches[-1].position)):
        rest = query.after(mismatches[-1].position)
    distinct = {each[:2]: each for each in mismatches + found if not (rest and rest.covers(each.position))}
    return sorted(distinct.values(), key=attrgetter("position"), reverse=query.reverse), rest


def plan_query(
    table: TableSchema[Any],
    index: str | None,
    values: Sequence[object],
    start: object = None,
    stop: object = None,
    *,
    text_prefix: object = None,
    reverse: bool = False,
) -> TableQuery:
    """Return the query for `values` in the leading fields of the key or an index, and [start, stop) in the next.

    `text_prefix`: what that next field starts with.
    """
    keys = table.keys
    if index is None:
        base, names = keys.prefix, table.key_names
        fields, tag = table.declared.key, table.declared.tag
    else:
        base, names = keys.index_prefix(index), table.index_names[index]
        fields, tag = table.index(index).fields, table.index(index).tag
    has_range = start is not None or stop is not None or text_prefix is not None
    if len(values) + has_range > len(names):
        owner = "key" if index is None else f"index {index}"
        raise InvalidArgument(
            f"The {owner} of the table {table.name} is ({', '.join(names)}), but the query has {values!r:.80}"
            f"{' and a range' if has_range else ''}.",
            hint="Pass values for the leading fields. `start`, `stop` and `prefix` apply to the field after them.",
        )

    def key_for(*given: object) -> bytes:
        return base + join_parts(table.parts(names, fields, given), tag=tag)

    prefix = low = key_for(*values)
    high = next_prefix(prefix) or b""
    if has_range or (index is None and not values):  # leave out None, and so the table's other keys
        low += (("{" if tag and not values else "") + END).encode()
    if start is not None:
        low = key_for(*values, start)
    if stop is not None:
        high = key_for(*values, stop)
    if high < low:
        raise InvalidRange(
            f"The range stops at {stop!r:.40}, before its start {start!r:.40}.",
            hint="Give the smaller value first; use reverse to read backwards.",
        )
    if text_prefix is not None:
        begun = prefix + (b"{" if tag and not values else b"")
        begun += _encode_prefix(table, names[len(values)], fields[len(values)], text_prefix)
        low = max(low, begun)
        high = min(high, next_prefix(begun) or high)
    has_time = table.time_fields and any(field.kind == "datetime" for field in fields[: len(values) + has_range])
    time_bounds = (low, high) if has_time else ()
    if index is None:
        return TableQuery(prefix, max(low, keys.records[0]), high, bool(reverse), time_bounds=time_bounds)
    return TableQuery(
        prefix, low, high, bool(reverse), can_repeat=len(values) < len(names), is_index=True, time_bounds=time_bounds
    )


def _encode_prefix(table: TableSchema[Any], name: str, field: KeyField, text: object) -> bytes:
    """Texts are encoded character by character, so the part of a prefix is a prefix of the part."""
    if field.kind != "text":
        raise InvalidArgument(
            f"`prefix` needs a text, but the field {name} of the table {table.name} has the kind {field.kind}.",
            hint="Pass `start` and `stop` instead.",
        )
    return table.parts([name], [field], [text])[0].encode()
