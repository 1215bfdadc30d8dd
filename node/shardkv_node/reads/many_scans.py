"""SCAN_MANY on a node: `PagesBuilder` reads the pages in short steps, and `ManyScans` serves them from live shards.

Invariant: each page is read within one step, under the rules of a scan's step: its shards are served, it is not too
early, and no earlier commit has a lock in the range that it covers.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from time import monotonic

from shardkv.errors import InvalidArgument
from shardkv.limits import Limits
from shardkv.topology.bounds import documents_of
from shardkv.topology.documents import ShardDocument
from shardkv.topology.view import Topology
from shardkv.transactions.footprint import span_of
from shardkv.transport.serving.server_connection import OpenRequest
from shardkv.wire.frames import Call
from shardkv.wire.messages import Page
from shardkv.wire.scan_many import ManyPages, ScanMany
from shardkv_node.disk_reads import DiskReads
from shardkv_node.engine.readable_store import ReadableStore
from shardkv_node.engine.rows.source import NotInMemory
from shardkv_node.engine.store import Store
from shardkv_node.engine.tables.kept_cursors import KeptCursors
from shardkv_node.ownership import Ownership
from shardkv_node.reads.hash_scans import HashScanTime
from shardkv_node.reads.long_calls import STEP_BYTES, STEP_ROWS, LongCalls, Stepped
from shardkv_node.reads.read_confirmation import ReadGate
from shardkv_node.reads.read_watermarks import WatermarkReader
from shardkv_node.reads.row_reads import PAGE_BYTES_MAX
from shardkv_node.writes.claims.table import ClaimTable, LockWait

SEEK_ROWS = 8
"""A seek in one shard costs about as much as reading this many rows."""
STEP_S_MAX = 0.005
"""Ends a step whose rows cost more than their number shows, such as large values that it does not return."""
TIME_SHARE = 1 / 4
"""After this share of a request's time, it answers with the pages that it has. On a slow disk, all of them could take
longer than any timeout."""


class PagesBuilder:
    """One answer. Pass each result of `read_step` to `add`, or discard it, until the answer is complete."""

    def __init__(
        self, store: ReadableStore, request: ScanMany, shards: Sequence[ShardDocument | None], deadline: float | None
    ) -> None:
        self._store = store
        self._request = request
        self.shards = shards
        self.pages: list[Page] = []
        self.bytes = 0
        self._bytes_max = min(request.page_bytes, PAGE_BYTES_MAX)
        self._step_bytes = 0
        self._clock = asyncio.get_running_loop().time
        now = self._clock()
        self._ends_at = inf if deadline is None else now + (deadline - now) * TIME_SHARE

    def read_step(
        self,
        tablets: Sequence[int],
        cursors: KeptCursors | None = None,
        add_watermarks: Callable[[int, Page], None] | None = None,
    ) -> list[Page]:
        """Return the pages of the next ranges; none if the next one does not fit. Raises NotInMemory.

        `add_watermarks`: gets the number and page of each range of a transaction. Its time counts toward the step.
        """
        request = self._request
        pages: list[Page] = []
        bytes_left = self._bytes_max - self.bytes
        rows = size = 0
        ends_at = monotonic() + STEP_S_MAX
        for number in range(len(self.pages), len(request.ranges)):
            start, stop, limit = request.ranges[number]
            chosen = _shards_of(request, number)
            scanned = tablets[chosen]
            try:
                found = self._store.scan_page(
                    scanned,
                    start,
                    stop,
                    reverse=request.reverse,
                    limit=min(limit, STEP_ROWS),
                    bytes_max=min(bytes_left - size, STEP_BYTES),
                    keys_only=request.keys_only,
                    with_expiries=request.for_transaction,
                    with_versions=request.for_transaction,
                    shards=self.shards[chosen],
                    cursors=cursors,
                )
            except NotInMemory:
                if not pages:
                    raise
                break  # the next step fetches it, and need not read these again
            page_bytes = sum(map(len, found.keys)) + sum(map(len, found.values))
            if number and size + page_bytes > bytes_left:
                break  # only the first row of an answer may exceed its size
            page = Page(found.keys, None if request.keys_only else found.values, found.frontier, None)
            if request.for_transaction:
                now_ms = self._store.time_ms()
                page.ttls = [max(1, expiry - now_ms) if expiry else 0 for expiry in found.expiries or ()]
                page.versions = found.versions
                if add_watermarks is not None:
                    add_watermarks(number, page)
            pages.append(page)
            size += page_bytes
            rows += found.examined + SEEK_ROWS * len(scanned)
            if rows >= STEP_ROWS or size >= STEP_BYTES or size >= bytes_left or monotonic() >= ends_at:
                break
        self._step_bytes = size
        return pages

    def add(self, pages: list[Page]) -> bool:
        """Add the pages of the last step. Returns whether the answer is complete."""
        self.pages += pages
        self.bytes += self._step_bytes
        is_full = not pages or self.bytes >= self._bytes_max
        return is_full or len(self.pages) == len(self._request.ranges) or self._clock() >= self._ends_at

    def answer(self) -> ManyPages:
        unread = [None] * (len(self._request.ranges) - len(self.pages))
        return ManyPages([*self.pages, *unread], [shard for shard, _ in self._request.shards])


def _shards_of(request: ScanMany, number: int) -> slice:
    """Return which of the request's shards a range is scanned in."""
    place = request.places[number]
    return slice(None) if place is None else slice(place, place + 1)


def checked_shards(request: ScanMany) -> list[int]:
    """Return the ids of the shards of a request to a node. Raises InvalidArgument."""
    shards = [*dict(request.shards)]
    if len(request.places) != len(request.ranges) or max(filter(None, request.places), default=0) >= len(shards):
        raise InvalidArgument("A scan sent to a node must name the shards of each range.", hint="Send it to a router.")
    if len(shards) < len(request.shards):
        raise InvalidArgument("A scan names a shard twice.")
    return shards


class ManyScans:
    """The handler of SCAN_MANY."""

    def __init__(
        self,
        store: Store,
        ownership: Ownership,
        claims: ClaimTable,
        limits: Limits,
        steps: LongCalls,
        gate: ReadGate,
        topology: Callable[[], Topology],
        disk: DiskReads,
        hash_scans: HashScanTime,
    ) -> None:
        self._store = store
        self._ownership = ownership
        self._claims = claims
        self._limits = limits
        self._steps = steps
        self._gate = gate
        self._topology = topology
        self._disk = disk
        self._hash_scans = hash_scans
        self._watermarks = WatermarkReader(store, ownership, claims)

    def handle(self, opened: OpenRequest, call: Call) -> None:
        request = ScanMany.decode(call.payload)
        request.check(self._limits)
        if request.for_transaction:
            self._topology().role.check_transactions()
        shards = checked_shards(request)
        self._ownership.tablets_of(request.shards)
        if opened.wait_for_reader():
            return
        builder = PagesBuilder(self._store, request, documents_of(self._topology(), shards), opened.deadline)
        answering = self._disk.with_cursors(partial(self._answer, opened, request, builder))
        rows = sum(SEEK_ROWS + limit for _, _, limit in request.ranges)
        self._steps.start(opened, answering, caller=call.ctx, rows=rows)

    def _answer(self, opened: OpenRequest, request: ScanMany, builder: PagesBuilder, cursors: KeptCursors) -> Stepped:
        deadline = opened.deadline
        wait: LockWait | None = None
        tablets: list[int] = []
        is_one_step = True

        def read_step() -> list[Page] | None:
            tablets[:] = self._ownership.tablets_of(request.shards)
            is_ready = self._store.ready_to_scan(tablets)
            return builder.read_step(tablets, cursors, partial(self._add_watermarks, request)) if is_ready else None

        timed_step = self._hash_scans.timed(read_step, builder.shards) if None in request.places else read_step
        while True:
            pages = yield from self._disk.steps(timed_step, deadline)
            if self._gate.may_delay and self._gate.delays(opened, tablets):
                return
            if pages is None:
                yield None
                continue
            if self._gate.is_too_early(tablets):
                cursors.take()
                yield self._gate.later(tablets)
                continue
            if self._claims.queues:
                wait = wait or self._claims.new_wait(deadline)
                if lock := _first_lock(wait, request, tablets, pages, len(builder.pages)):
                    is_one_step = False
                    del pages  # they have no grant
                    cursors.take()
                    yield lock
                    continue
            is_complete = builder.add(pages)
            if not opened.reserve_reply(builder.bytes):
                return
            if is_complete:
                break
            is_one_step = False
            yield None
        answer = builder.answer()
        answer.is_moment = is_one_step
        rows = sum(len(page.keys) for page in answer.pages if page is not None)
        self._ownership.count_scanned([shard for shard, _ in request.shards], rows)
        self._gate.answer_call(opened, answer, tablets, builder.bytes, by_lease=True)

    def _add_watermarks(self, request: ScanMany, number: int, page: Page) -> None:
        """Add what a transaction needs (T37, T38) to the page of a range."""
        scan = request.scan_of(request.ranges[number])
        scan.shards = request.shards[_shards_of(request, number)]
        page.first_id = self._topology().first_id_at(scan.shards[0][0])
        self._watermarks.add_to_page(scan, page)


def _first_lock(
    wait: LockWait, request: ScanMany, tablets: list[int], pages: list[Page], first: int
) -> asyncio.Future[None] | None:
    """Return what the pages of the ranges from `first` on must wait for, if anything. Raises ShardFenced."""
    for number, page in enumerate(pages, first):
        covered = span_of(request.scan_of(request.ranges[number]), page)
        if lock := wait.for_range(tablets[_shards_of(request, number)], *covered):
            return lock
    return None
