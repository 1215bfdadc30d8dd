"""`WatermarkReader`: tells a transaction since when the rows that it reads are unchanged (T22, T38).

A row that exists has its version for that. A row that is gone leaves a trace only until a flush or compaction, and an
expiry has no version at all. So for absent keys and for ranges, the answer holds only within one generation of the
tablet, in which nothing but its active memtable changes.
"""

from collections.abc import Sequence
from itertools import compress, repeat
from operator import is_, itemgetter

from shardkv.transactions.footprint import span_of
from shardkv.wire.frames import UNKNOWN_CHANGE, Read, Values, route_of
from shardkv.wire.messages import Page, ScanRequest
from shardkv_node.engine.memtable.cells import cell_expiry
from shardkv_node.engine.memtable.memtable import Memtable
from shardkv_node.engine.rows.columns import PUT_EXPIRING
from shardkv_node.engine.store import Store
from shardkv_node.engine.tablets.tablet import Tablet
from shardkv_node.ownership import Ownership
from shardkv_node.writes.claims.table import ClaimTable

RECENT_ROWS_MAX = 4096
"""How many rows of a memtable it looks at for a range. With more, the transaction checks its reads instead."""
_ANY_SIZE = 1 << 62
_packed_version_of = itemgetter(slice(1, 9))


class WatermarkReader:
    """Adds watermarks to the answers of one node. Call it in the step that has read the last of their rows."""

    def __init__(self, store: Store, ownership: Ownership, claims: ClaimTable) -> None:
        self._claims = claims
        self._store = store
        self._ownership = ownership

    def add_to_rows(self, read: Read, answer: Values, tablets: Sequence[int]) -> None:
        """Set `marks` and `changes`. `tablets`: that of each row."""
        routes = (read.routes or [])[: len(answer.values)]
        watermarks: dict[int, tuple[int, int]] = {}
        changes: dict[int, tuple[int, int]] = {}
        for route in {*routes}:
            period = self._ownership.period_at(route)
            tablet = self._store.tablets.find(period.tablet)
            watermarks[route] = period.id, tablet.last_version
            changes[route] = self._generation(tablet), UNKNOWN_CHANGE
        answer.marks = [*map(watermarks.__getitem__, routes)]
        answer.changes = [*map(changes.__getitem__, routes)]
        for place in compress(range(len(routes)), map(is_, answer.values, repeat(None))):
            tablet, key = self._store.tablets.find(tablets[place]), read.keys[place]
            answer.changes[place] = changes[routes[place]][0], last_change(tablet, key, key + b"\0")

    def add_to_page(self, scan: ScanRequest, page: Page) -> None:
        """Set `marks`. A full page then ends at its last row, so that changes beyond that do not count."""
        start, stop = span = span_of(scan, page)
        if span != (scan.start, scan.stop):
            page.frontier = start if scan.reverse else stop
        page.marks = []
        for shard, epoch in scan.shards or ():
            period = self._ownership.period_at(route_of(shard, epoch))
            tablet = self._store.tablets.find(period.tablet)
            change = last_change(tablet, start, stop)
            page.marks.append((period.id, tablet.last_version, self._generation(tablet), change))

    def _generation(self, tablet: Tablet) -> int:
        """An overdue row expires only when its claim ends (T26), although a compaction may have removed it already."""
        queue = self._claims.queues.get(tablet.number)
        if queue is not None and queue.keeps_rows_alive and queue.overdue(self._claims.time_ms()):
            return UNKNOWN_CHANGE
        return tablet.generation


def last_change(tablet: Tablet, start: bytes, stop: bytes | None) -> int:
    """Return the version of the last put or delete in [start, stop) in this generation, or 0 if there was none.

    Returns UNKNOWN_CHANGE if a row may have expired there. It reads nothing from the disk.
    """
    for meta in tablet.expiring_tables():
        if start < meta.high and (stop is None or meta.low < stop) and meta.first_expiry <= tablet.clock():
            return UNKNOWN_CHANGE
    for memtable in tablet.memtables():  # the active one is the last
        cells = _cells_in(memtable, start, stop)
        if cells is None or _has_expired_row(cells, tablet):
            return UNKNOWN_CHANGE
    return int.from_bytes(max(map(_packed_version_of, cells))) if cells else 0


def _cells_in(memtable: Memtable, start: bytes, stop: bytes | None) -> list[bytes] | None:
    """Return the rows of a range, deleted ones too. None: there are too many."""
    if stop == start + b"\0":  # a get must not make the memtable sort its keys
        cell = memtable.get(start)
        return [] if cell is None else [cell]
    keys, end = memtable.read_keys(start, stop, reverse=False, rows=RECENT_ROWS_MAX, bytes_max=_ANY_SIZE)
    return memtable.cells_of(keys) if end is None else None


def _has_expired_row(cells: list[bytes], tablet: Tablet) -> bool:
    if PUT_EXPIRING not in map(itemgetter(0), cells):
        return False
    return min(filter(None, map(cell_expiry, cells)), default=0) <= tablet.clock()
