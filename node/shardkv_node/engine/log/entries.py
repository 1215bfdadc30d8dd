"""Log entries: the typed contents of a group's payload.

An entry is a msgpack array that starts with its type. The type numbers are on disk: never change or reuse them. 0 is
reserved. Add new fields at the end, with a default.

    1 write          tablet, term, seqno, write id, keys, kinds, expiries, values      only read, no longer written
    2 to 8           reserved for replication: truncate, new term, commit mark, fence, tablet created, dropped, dedupe
    9 rows           tablets, versions, keys, kinds, expiries, values

The log contains results, not requests: conditions, increments and TTLs are resolved first, so a replay decides nothing.
All writes therefore have the same form, and the writes of a group share one entry that stores their rows column by
column. The result of a write with a write id is a row of a hidden tablet (writes/dedupe.py) in the same group.

A row of the kind COPIED is a put or a delete from another tablet. It keeps the version that it had there, so that the
versions of a key still rise, as a repair needs. `versions` only orders it in the log: see `as_stored`.

    its value = version(8, little-endian) PUT(1) value | version(8) DELETE(1)
"""

from collections.abc import Mapping, Sequence
from itertools import chain, compress, groupby
from struct import Struct
from typing import cast

import msgspec
from msgspec.structs import astuple, replace

from shardkv_node.engine.rows.columns import (
    COPIED,
    DELETE,
    PUT,
    PUT_EXPIRING,
    expand_kinds,
    expand_u64,
    join_column,
    make_version,
    pack_u64,
)

_COPIED_HEAD = Struct("<QB")

ROWS = 9
"""Type of a `RowsEntry`, for code that encodes one as a plain tuple of its fields."""

WriteId = tuple[bytes, int]
"""A write id: (session id, sequence number), see writes/dedupe.py."""


class WriteEntry(msgspec.Struct, array_like=True, tag=1, gc=False):
    """One write to one tablet, as logged by the first releases. `as_rows` converts it to a `RowsEntry`."""

    tablet: int
    term: int
    seqno: int
    token: WriteId | None
    keys: list[bytes]
    kinds: int | bytes
    expiries: int | bytes
    values: list[bytes]


class RowsEntry(msgspec.Struct, array_like=True, tag=ROWS, gc=False):
    """Rows in the order they were written. If a key occurs more than once, its last row wins.

    A column has one value per row, or a single value for all rows.
    Invariant: the versions of a tablet never decrease. All rows of a write have the same, unless it `has_row_versions`.
    """

    tablets: int | list[int]
    versions: int | bytes
    """One for all rows, or n little-endian u64."""
    keys: list[bytes]
    kinds: int | bytes
    """PUT, DELETE...: one for all rows, or a byte for each."""
    expiries: int | bytes
    """Milliseconds since 1970, 0 = never: one for all rows, or n little-endian u64."""
    values: list[bytes]
    """b"" for a delete."""


Entry = WriteEntry | RowsEntry


def as_rows(entry: Entry) -> RowsEntry:
    """Return either kind of entry as a `RowsEntry`."""
    if isinstance(entry, RowsEntry):
        return entry
    version = make_version(entry.term, entry.seqno)
    return RowsEntry(entry.tablet, version, entry.keys, entry.kinds, entry.expiries, entry.values)


def copied_values(values: Sequence[bytes | None], versions: Sequence[int]) -> list[bytes]:
    """Return the values of COPIED rows that keep these versions. None stands for a delete."""
    rows = zip(values, versions, strict=True)
    return [_COPIED_HEAD.pack(version, DELETE if value is None else PUT) + (value or b"") for value, version in rows]


def as_stored(rows: RowsEntry) -> RowsEntry:
    """Return the rows as memtables and tables have them. Versions may no longer rise if some were COPIED."""
    kinds, n = rows.kinds, len(rows.keys)
    if kinds != COPIED and (isinstance(kinds, int) or COPIED not in kinds):
        return rows
    stored_kinds, versions, values = bytearray(expand_kinds(kinds, n)), [*expand_u64(rows.versions, n)], [*rows.values]
    for place, expiry in enumerate(expand_u64(rows.expiries, n)):
        if stored_kinds[place] == COPIED:
            versions[place], kind = _COPIED_HEAD.unpack_from(values[place])
            stored_kinds[place], values[place] = PUT_EXPIRING if expiry else kind, values[place][_COPIED_HEAD.size :]
    return RowsEntry(rows.tablets, pack_u64(versions), rows.keys, bytes(stored_kinds), rows.expiries, values)


def tablets_of(entry: Entry) -> set[int]:
    """Return the tablets of the entry's rows."""
    tablets = as_rows(entry).tablets
    return {tablets} if isinstance(tablets, int) else set(tablets)


def row_bytes(rows: RowsEntry) -> int:
    """Return the size of the keys and values."""
    return sum(map(len, rows.keys)) + sum(map(len, rows.values))


def shape_error(entry: Entry) -> str | None:
    """Return what is wrong with the columns of a decoded entry, or None."""
    rows = as_rows(entry)
    n = len(rows.keys)
    if len(rows.values) != n:
        return f"{len(rows.values)} values for {n} keys"
    if isinstance(rows.tablets, list) and len(rows.tablets) != n:
        return f"{len(rows.tablets)} tablets for {n} keys"
    if isinstance(rows.kinds, bytes) and len(rows.kinds) != n:
        return f"{len(rows.kinds)} kinds for {n} keys"
    for name, column in (("versions", rows.versions), ("expiries", rows.expiries)):
        if isinstance(column, bytes) and len(column) != 8 * n:
            return f"{len(column)} bytes of {name} for {n} keys"
    return None


def join_rows(entries: Sequence[RowsEntry]) -> RowsEntry:
    """Combine the rows of all entries, in order. Requires: at least one entry.

    Raises `ValueError` if the columns of an entry differ in length; see `shape_error`.
    """
    tablets, versions, keys, kinds, expiries, values = zip(*map(astuple, entries), strict=True)
    counts = list(map(len, keys))
    collapsed = all(map(_is_collapsed, (tablets, versions, kinds, expiries)))
    if counts != list(map(len, values)) or (not collapsed and any(map(shape_error, entries))):
        raise ValueError("the columns of a log entry differ in length")
    if len(entries) == 1:
        return entries[0]
    owners: int | list[int] = tablets[0]
    if isinstance(owners, list) or tablets.count(owners) < len(tablets):
        columns = [[one] * n if isinstance(one, int) else one for one, n in zip(tablets, counts, strict=True)]
        owners = list(chain.from_iterable(columns))
    return RowsEntry(
        owners,
        join_column(versions, counts, 8),
        list(chain.from_iterable(keys)),
        join_column(kinds, counts, 1),
        join_column(expiries, counts, 8),
        list(chain.from_iterable(values)),
    )


def _is_collapsed(columns: Sequence[object]) -> bool:
    """Return whether all of these columns are a single int."""
    first = columns[0]
    return type(first) is int and (columns.count(first) == len(columns) or set(map(type, columns)) == {int})


def split_by_tablet(rows: RowsEntry) -> dict[int, RowsEntry]:
    """Split the rows by tablet, keeping their order."""
    if isinstance(rows.tablets, int):
        return {rows.tablets: rows}
    places: dict[int, list[int]] = {}
    for place, tablet in enumerate(rows.tablets):
        if tablet in places:
            places[tablet].append(place)
        else:
            places[tablet] = [place]
    return {tablet: take_rows(rows, at, tablet) for tablet, at in places.items()}


def split_by_version(rows: RowsEntry) -> list[RowsEntry]:
    """Return one entry per write, in order, each with a single version. Requires: all rows belong to one tablet."""
    if isinstance(rows.versions, int):
        return [rows]
    found, start = [], 0
    for version, same_version in groupby(expand_u64(rows.versions, len(rows.keys))):
        stop = start + len(list(same_version))
        write = take_rows(rows, range(start, stop), cast(int, rows.tablets))
        write.versions = version
        found.append(write)
        start = stop
    return found


def select_rows(entries: Sequence[RowsEntry], numbers: Mapping[int, int]) -> list[RowsEntry]:
    """Return the rows of the tablets in `numbers`, each under the number that its tablet maps to."""
    found = []
    for rows in entries:
        if isinstance(rows.tablets, int):
            if rows.tablets in numbers:
                found.append(replace(rows, tablets=numbers[rows.tablets]))
            continue
        tablets = list(map(numbers.get, rows.tablets))
        if all(tablets):
            found.append(replace(rows, tablets=tablets))
        elif any(tablets):
            part = take_rows(rows, list(compress(range(len(tablets)), tablets)), 0)
            found.append(replace(part, tablets=list(filter(None, tablets))))
    return found


def take_rows(rows: RowsEntry, places: Sequence[int], tablet: int) -> RowsEntry:
    """Return the rows at these places. Requires: they all belong to this tablet."""
    n, kinds, versions, expiries = len(rows.keys), rows.kinds, rows.versions, rows.expiries
    if not isinstance(kinds, int):
        kinds = bytes(map(expand_kinds(kinds, n).__getitem__, places))
    if not isinstance(versions, int):
        versions = pack_u64(map(expand_u64(versions, n).__getitem__, places))
    if not isinstance(expiries, int):
        expiries = pack_u64(map(expand_u64(expiries, n).__getitem__, places))
    keys, values = map(rows.keys.__getitem__, places), map(rows.values.__getitem__, places)
    return RowsEntry(tablet, versions, list(keys), kinds, expiries, list(values))
