"""Sequences plain writes: puts and deletes without conditions or results. Most writes are of this kind.

They are sequenced and logged in columns, regardless of their number. If one of them needs individual checks, because it
may be a retry or its tablet rejects writes, `apart` converts all of them to single writes.

Python runs once per tablet of a write, C once per key.
"""

from collections.abc import Callable, Iterable, Mapping
from itertools import accumulate, chain, repeat

from shardkv.errors import StorageError
from shardkv_node.engine.log.entries import RowsEntry
from shardkv_node.engine.rows.columns import pack_u64
from shardkv_node.engine.tablets.tablet import Tablet
from shardkv_node.engine.writes import dedupe
from shardkv_node.engine.writes.write_request import PlainWrites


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
    one of them has no hidden tablet yet.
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
        count = len(numbers) if sizes is None or writes.has_row_versions else len(sizes)
        versions = writes.versions = range(last + 1, last + 1 + count)
        last += count
        if count == 1:
            column: int | bytes = last
        elif sizes is None:
            column = pack_u64(versions)
        elif writes.has_row_versions:
            column = pack_u64(versions)
            writes.versions = [versions[end - 1] for end in accumulate(sizes)]
        else:
            column = pack_u64(chain.from_iterable(map(repeat, versions, sizes, strict=False)))
        one = numbers[0] if len(touched) == 1 else numbers
        found.append(RowsEntry(one, column, writes.keys, writes.kinds, writes.expiries, writes.values))
        if writes.sessions is not None:
            if not recorded:
                make_records(touched)
            try:
                records = dedupe.plain_records(writes, tablets, records_end_ms, seen)
            except StorageError:  # only the write whose record is damaged must fail
                return None
            if records is None:
                return None
            found.append(records)
    return found
