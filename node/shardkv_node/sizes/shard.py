"""`ShardSize`: the bytes in the live keys and values of one served shard.

A scan counts the rows once. Each later write looks up the rows that it replaces.

Invariant: the total has exactly the rows below `uncounted`, as they are after the last group that was sequenced. That
group may still be in flight, so a scan takes its keys from `last_rows`.
"""

from bisect import bisect_left
from collections.abc import Mapping
from operator import add

from shardkv_node.engine.rows.source import ScanPage
from shardkv_node.engine.store import Store
from shardkv_node.ownership import ServingPeriod
from shardkv_node.reads.long_calls import STEP_BYTES, STEP_ROWS
from shardkv_node.runtime.node_context import NodeContext
from shardkv_node.sizes.live_bytes import LiveBytes
from shardkv_node.sizes.recency import RowSampler, Timeline
from shardkv_node.sizes.unevictable_rows import RowKind, kind_of, kind_of_large

Row = tuple[int, int, RowKind]
"""The size of a key with its value, its expiry, and whether it may be evicted."""
ABSENT: Row = 0, 0, RowKind.EVICTABLE


def row_of(key: bytes, value: bytes, expiry_ms: int) -> Row:
    return len(key) + len(value), expiry_ms, kind_of(key, value, expiry_ms)


class ShardSize:
    """The size of a shard during one period."""

    def __init__(self, context: NodeContext, period: ServingPeriod) -> None:
        self.period = period
        self._views = context.views
        self._committer = context.committer
        self._store: Store = context.store
        self._tablet = context.store.tablets.find(period.tablet)
        self.live = LiveBytes()
        self._parts = {RowKind.TOKEN: LiveBytes(), RowKind.UNEVICTABLE: LiveBytes()}
        """The rows of `live` that are not simply evictable."""
        self.token_bytes_max = 0
        """While the tokens fit into this, they are spared."""
        self.uncounted: bytes | None = b""
        """The key at which the count continues. None: it has finished."""
        self.is_damaged = False
        """Whether rows could not be read. Writes do not wait for its count then."""
        self.last_rows: Mapping[bytes, Row] = {}
        """What the last group writes. A scan empties it once that group has ended."""
        self.candidates: dict[bytes, Row] = {}
        """Rows that were chosen for eviction, and not written since."""
        self._samples = {RowKind.EVICTABLE: RowSampler(), RowKind.TOKEN: RowSampler()}
        self.timeline = Timeline(self._store.groups.last_version, self._store.time_ms())

    @property
    def is_counted(self) -> bool:
        return self.uncounted is None

    @property
    def spares_tokens(self) -> bool:
        return self._parts[RowKind.TOKEN].total <= self.token_bytes_max

    @property
    def spared_bytes(self) -> int:
        tokens = self._parts[RowKind.TOKEN].total if self.spares_tokens else 0
        return min(self.live.total, self._parts[RowKind.UNEVICTABLE].total + tokens)

    @property
    def sample(self) -> RowSampler:
        """The sample of the kind that has most of the bytes that may be evicted."""
        tokens = 0 if self.spares_tokens else self._parts[RowKind.TOKEN].total
        return self._samples[RowKind.TOKEN if 2 * tokens > self.live.total - self.spared_bytes else RowKind.EVICTABLE]

    def expire(self) -> None:
        """Stop counting the rows whose time has come."""
        now_ms = self._store.time_ms()
        for rows in (self.live, *self._parts.values()):
            rows.expire(now_ms)

    def start_over(self) -> None:
        """Forget the count, after an error."""
        self.live = LiveBytes()
        self._parts = {kind: LiveBytes() for kind in self._parts}
        self.uncounted = b""
        self.is_damaged = True
        self.candidates.clear()

    def size_of(self, key: bytes) -> int:
        """Return the size of an applied row; 0 if there is none. Raises StorageError."""
        head = self._tablet.get_sized_head(key)
        return 0 if head is None else len(key) + head[1]

    def _applied(self, key: bytes) -> Row:
        head = self._tablet.get_sized_head(key)
        if head is None:
            return ABSENT
        (value, _, expiry_ms), size = head
        kind = kind_of(key, value, expiry_ms) if len(value) == size else kind_of_large(key, value)
        return len(key) + size, expiry_ms, kind

    def write(self, rows: Mapping[bytes, Row]) -> int:
        """Count the rows of a group that was just sequenced. Returns the growth, or for uncounted keys, the most that
        it can be. Raises StorageError."""
        self.last_rows = rows
        live, samples, uncounted = self.live, self._samples, self.uncounted
        now_ms = self._store.time_ms()
        version = self._store.groups.last_version
        growth = -live.total
        for key, (size, expiry_ms, kind) in rows.items():
            if uncounted is not None and key >= uncounted:
                growth += size
                continue
            old = self.candidates.pop(key) if key in self.candidates else self._applied(key)
            old_size, old_expiry_ms, old_kind = old
            if old_size:
                live.remove(old_size, old_expiry_ms, now_ms)
                if old_kind:
                    self._parts[old_kind].remove(old_size, old_expiry_ms, now_ms)
            if old_kind in samples and (kind is not old_kind or not size):
                samples[old_kind].delete(key)
            if size:
                live.add(size, expiry_ms, now_ms)
                if kind:
                    self._parts[kind].add(size, expiry_ms, now_ms)
                if kind in samples:
                    samples[kind].put(key, version, size, expiry_ms)
        for sample in samples.values():
            sample.trim(now_ms)
        self.timeline.mark(version, now_ms)
        return growth + live.total

    def scan(self, start: bytes) -> tuple[ScanPage, list[int], list[RowKind]] | None:
        """Return the next applied rows with their sizes and kinds, and sample some. None: call it again.

        Raises StorageError.
        """
        tablets = [self.period.tablet]
        if not self._store.ready_to_scan(tablets):
            return None
        if not any(self.period.tablet in write.tablets for write in self._committer.in_flight_for(self.period.tablet)):
            self.last_rows = {}
        page = self._store.scan_page(
            tablets,
            start,
            None,
            limit=STEP_ROWS,
            bytes_max=STEP_BYTES,
            with_expiries=True,
            with_versions=True,
            shards=[self._views.newest.shards.get(self.period.shard)],
            cuts_values=True,
        )
        assert page.versions is not None and page.expiries is not None
        kinds = [*map(kind_of, page.keys, page.values, page.expiries, strict=False)]
        sizes = [*map(add, map(len, page.keys), map(len, page.values), strict=False)]
        for key, value_bytes in (page.cut_sizes or {}).items():
            if (place := bisect_left(page.keys, key)) < len(page.keys):  # else it did not fit into the page
                sizes[place], kinds[place] = len(key) + value_bytes, kind_of_large(key, page.values[place])
        for kind, sample in self._samples.items():
            for place in sample.chosen(page.keys) if kind in kinds else ():
                key = page.keys[place]
                if kinds[place] is kind and key not in self.last_rows:
                    sample.put(key, page.versions[place], sizes[place], page.expiries[place])
            sample.trim(self._store.time_ms())
        return page, sizes, kinds

    def count_step(self) -> None:
        """Count the next rows. Requires: no group is in flight that `write` has not seen. Raises StorageError."""
        start = self.uncounted
        assert start is not None
        scanned = self.scan(start)
        if scanned is None:
            return
        page, sizes, kinds = scanned
        assert page.expiries is not None
        stop, now_ms = page.frontier, self._store.time_ms()
        written = {key: row for key, row in self.last_rows.items() if start <= key and (stop is None or key < stop)}
        for key, (size, expiry_ms, kind) in written.items():
            if size and kind in self._samples:  # neither `write` nor `scan` has sampled it
                self._samples[kind].put(key, self._store.groups.last_version, size, expiry_ms)
        if written or any(page.expiries) or any(kinds):
            rows = dict(zip(page.keys, zip(sizes, page.expiries, kinds, strict=True), strict=True)) | written
            for size, expiry_ms, kind in rows.values():
                self.live.add(size, expiry_ms, now_ms)
                if kind:
                    self._parts[kind].add(size, expiry_ms, now_ms)
        else:
            self.live.add(sum(sizes), 0, now_ms)
        self.uncounted = stop
        self.is_damaged = self.is_damaged and stop is not None
