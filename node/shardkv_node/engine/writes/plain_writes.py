"""Plain writes: puts and deletes without conditions or results. Most writes are of this kind.

They are sequenced and logged in columns, regardless of their number. If one of them needs individual checks, because it
may be a retry or its tablet rejects writes, `apart` converts all of them to single writes.

Python runs once per tablet of a write, C once per key.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import chain, repeat
from typing import TYPE_CHECKING

import msgspec
from xxhash import xxh3_64_digest

from shardkv_node.engine.log.entries import RowsEntry
from shardkv_node.engine.memtable.cells import EXPIRING_HEADER_BYTES
from shardkv_node.engine.rows.columns import NO_EXPIRY, PUT, PUT_EXPIRING, deletes_only, pack_u64
from shardkv_node.engine.tablets.tablet import Tablet

if TYPE_CHECKING:
    from shardkv_node.engine.writes.write_request import WriteRequest


class PlainWrites(msgspec.Struct, eq=False):
    """A batch of writes in columns, with one value per row. The caller has checked keys and values."""

    tablets: list[int]
    keys: list[bytes]
    values: list[bytes]
    apart: Callable[[], list[WriteRequest]]
    """Returns the same writes as single requests, one for each tablet of each write. They are answered individually,
    without a call of `done`."""
    done: Callable[[PlainWrites], None]
    """Called when all of them are applied."""
    kinds: int | bytes = PUT
    expiries: int | bytes = NO_EXPIRY
    """As in `Columns`."""
    sizes: Sequence[int] | None = None
    """Number of rows of each write; None: one each."""
    sessions: Sequence[bytes] | None = None
    """Session of each write; with `numbers`, its write id. None: they have no write ids."""
    numbers: Sequence[int] = ()

    deadline: float | None = None
    """The earliest deadline of these writes, as in `WriteRequest`."""

    versions: Sequence[int] = ()
    """Version of each write, assigned at sequencing."""

    @property
    def count(self) -> int:
        """Number of writes."""
        return len(self.keys) if self.sizes is None else len(self.sizes)

    @property
    def deletes_only(self) -> bool:
        """Whether all of them only delete keys."""
        return deletes_only(self.kinds)


class _Numbered(msgspec.Struct, array_like=True, gc=False):
    """The first field of a `DedupeRecord`; the others are not decoded."""

    number: int


_encode = msgspec.msgpack.Encoder().encode
_number_of = msgspec.msgpack.Decoder(_Numbered).decode


def sequence_plain(
    group: Iterable[PlainWrites],
    tablets: Mapping[int, Tablet],
    last: int,
    records_end_ms: int,
    make_records: Callable[[set[int]], None],
) -> list[RowsEntry] | None:
    """Assign versions from `last` + 1 on, and return the rows to log. None: a write needs individual checks, and
    nothing was done.

    `records_end_ms`: when the dedupe records expire. `make_records`: called with tablets of writes with write ids if
    one of them has no dedupe tablet yet.
    """
    found: list[RowsEntry] = []
    seen: set[tuple[int, bytes]] = set()
    for writes in group:
        numbers, sizes = writes.tablets, writes.sizes
        touched, recorded = set(numbers), True
        for number in touched:
            tablet = tablets.get(number)
            if tablet is None or tablet.fenced:
                return None
            recorded = recorded and tablet.records is not None
        count = len(numbers) if sizes is None else len(sizes)
        versions = writes.versions = range(last + 1, last + 1 + count)
        last += count
        if count == 1:
            column: int | bytes = last
        else:
            column = pack_u64(versions if sizes is None else chain.from_iterable(map(repeat, versions, sizes)))
        one = numbers[0] if len(touched) == 1 else numbers
        found.append(RowsEntry(one, column, writes.keys, writes.kinds, writes.expiries, writes.values))
        if writes.sessions is not None:
            if not recorded:
                make_records(touched)
            records = _records_of(writes, tablets, records_end_ms, seen)
            if records is None:
                return None
            found.append(records)
    return found


def _records_of(
    writes: PlainWrites, tablets: Mapping[int, Tablet], end_ms: int, seen: set[tuple[int, bytes]]
) -> RowsEntry | None:
    """Return the dedupe records, one row for each tablet of each write. None: a write may be a retry.

    `seen`: (tablet, session) of all earlier writes in the group.
    """
    hashes: Iterable[bytes] = map(xxh3_64_digest, writes.keys)
    parts: Iterable[tuple[int, bytes, int, int, int, bytes]]
    if writes.sizes is None:
        parts = zip(writes.tablets, writes.sessions or (), writes.numbers, writes.versions, repeat(1), hashes)
    else:
        parts = _parts_of(writes, hashes)
    owners: list[int] = []
    sessions: list[bytes] = []
    versions: list[int] = []
    records: list[bytes] = []
    for number, session, write_number, version, size, digests in parts:
        dedupe_tablet = tablets[number].records
        if dedupe_tablet is None or (number, session) in seen:
            return None
        seen.add((number, session))
        cell = dedupe_tablet.active.get(session)
        before = dedupe_tablet.get(session) if cell is None else cell[EXPIRING_HEADER_BYTES:]
        if before is not None and write_number <= _number_of(before).number:
            return None
        owners.append(dedupe_tablet.number)
        sessions.append(session)
        versions.append(version)
        records.append(_encode((write_number, version, size, None, None, digests)))
    same_tablet = owners.count(owners[0]) == len(owners)
    column = versions[0] if versions[0] == versions[-1] else pack_u64(versions)
    return RowsEntry(owners[0] if same_tablet else owners, column, sessions, PUT_EXPIRING, end_ms, records)


def _parts_of(writes: PlainWrites, hashes: Iterable[bytes]) -> Iterable[tuple[int, bytes, int, int, int, bytes]]:
    """Return (tablet, session, number, version, number of rows, hashes of their keys) for each tablet of each write."""
    numbers, found = iter(zip(writes.tablets, hashes, strict=True)), []
    ids = zip(writes.sizes or (), writes.sessions or (), writes.numbers, writes.versions, strict=True)
    for size, session, write_number, version in ids:
        digests: dict[int, list[bytes]] = {}
        for _, (number, digest) in zip(range(size), numbers):  # noqa: B905 - the next write continues here
            if number in digests:
                digests[number].append(digest)
            else:
                digests[number] = [digest]
        found += [(number, session, write_number, version, len(of), b"".join(of)) for number, of in digests.items()]
    return found
