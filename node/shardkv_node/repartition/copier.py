"""`Copier`: sends the rows of this node's old shards to the primaries of the new ones.

It works in rounds. Each sends the current state of the keys that have been written, and then the next page of a scan.
Until that ends, the keys wait for a full batch. The scan leaves out what was written after its start, so no writer can
keep it from ending. Dedupe records go the same way, but to every new shard.

Invariant (K2): a key that has been written is in `Tablet.changed`, in the running round, or the same in the new shard.
Only one batch is in flight, so an earlier state of a key never follows a later one.
"""

import asyncio
import logging
import os
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import compress
from math import inf
from time import monotonic

from shardkv.base.units import size_text
from shardkv.control.state.repartitions import shards_in
from shardkv.errors import DeadlineExceeded, DiskFull, OutcomeUnknown, RoutingError, ShardKVError, UnavailableError
from shardkv.limits import KIB
from shardkv.topology.documents import Repartition, ShardDocument
from shardkv.topology.view import KeyspaceView, Topology
from shardkv.transport.loop import Backoff, until_all, until_first
from shardkv.wire.frames import SESSION_ID_BYTES, encode
from shardkv.wire.messages import Op
from shardkv_node.engine.log.entries import copied_values
from shardkv_node.engine.rows.columns import NO_EXPIRY, pack_u64, shifted
from shardkv_node.engine.rows.source import PageOptions
from shardkv_node.engine.tablets.pages import read_page
from shardkv_node.engine.tablets.tablet import Tablet
from shardkv_node.engine.writes.hidden_keys import is_of_write_id
from shardkv_node.repartition.messages import AttemptFailed, CopiedRows, CopyRows, ShardRows, ask
from shardkv_node.replication.links import Piece
from shardkv_node.runtime.clock_shift import measure_shift
from shardkv_node.runtime.failpoints import failpoint
from shardkv_node.runtime.node_context import NodeContext
from shardkv_node.runtime.pacing import ChangeProgress, Pacing
from shardkv_node.shard_changes.replica_changes import CLOCK_JUMP_MS_MAX
from shardkv_node.transactions.peers import Peers

log = logging.getLogger(__name__)

BATCH_ROWS = 2048
BATCH_BYTES = 512 * KIB
"""Reading or writing a batch takes a few milliseconds, in which a node serves nothing else."""
BATCH_BYTES_MIN = 4 * KIB
BATCHES_PER_S = 4
"""At a low rate, batches are small enough for about this many."""
SHORT_ROUND_BATCHES = 4
SHORT_ROUND_S = 0.25
"""A round within either limit is short enough to be the last one, for which requests wait."""
REST_S = 0.05
"""Between the rounds after the scan, so that each has more than a few rows."""
CHANGED_KEYS_MAX = 500_000
"""The most changed keys to remember. They take about 60 MB."""
SEND_TIMEOUT_S = 10.0
RETRY_S_MAX = 0.2
WATCH_INTERVAL_S = 0.2


@dataclass(slots=True)
class _Batch:
    """Rows in columns. The value of a key that does not exist is None."""

    keys: list[bytes] = field(default_factory=list)
    values: list[bytes | None] = field(default_factory=list)
    versions: list[int] = field(default_factory=list)
    expiries: list[int] = field(default_factory=list)
    records: list[tuple[bytes, bytes, int]] = field(default_factory=list)
    """Key, value and expiry of dedupe records."""

    @property
    def size(self) -> int:
        values = filter(None, self.values)
        return sum(map(len, self.keys)) + sum(map(len, values)) + sum(len(each[1]) for each in self.records)


@dataclass(slots=True)
class _CopiedShard:
    """The tablet of an old shard, or its hidden tablet."""

    tablet: Tablet
    shard: ShardDocument
    last_version: int
    """The highest one before its changes were noted."""
    frontier: bytes | None = b""
    """The first key that the scan has not passed. None: it has ended."""

    def take_changed(self) -> list[bytes]:
        keys, self.tablet.changed = self.tablet.changed or set(), set()
        return sorted(filter(is_of_write_id, keys) if self.tablet.records_of else keys)


class _Target:
    """The primary of some new shards."""

    def __init__(self, context: NodeContext, peers: Peers, node: str) -> None:
        self._context, self._peers, self._node = context, peers, node
        self._session, self._number = os.urandom(SESSION_ID_BYTES), 0
        self._shift_ms = 0
        self.routes: list[int] = []

    async def send(self, rows: CopiedRows, clock_ms: int = 0) -> int:
        """Repeat a COPY_ROWS until it has succeeded, and return the clock of the node. Raises AttemptFailed."""
        piece, backoff, again = Piece.of(encode(rows)), Backoff(), False
        give_up_at = monotonic() + _stuck_s(self._context) / 2  # before the writers get the blame
        while True:
            self._number += 1
            request = CopyRows(piece, self._session, self._number, again, clock_ms)
            try:
                return await ask(self._peers, self._node, Op.COPY_ROWS, request, int, SEND_TIMEOUT_S)
            except (UnavailableError, RoutingError, OutcomeUnknown, DeadlineExceeded) as error:
                if monotonic() > give_up_at:
                    raise AttemptFailed(f"Node {self._node} did not take the copy: {error.message}") from None
                again = True  # K6
                await backoff.pause(RETRY_S_MAX)
            except ShardKVError as error:
                problem = f"Node {self._node} could not store the copy: {error.message}"
                raise AttemptFailed(problem, is_final=isinstance(error, DiskFull)) from None

    def rows_of(self, batch: _Batch, places: dict[int, list[int]]) -> CopiedRows:
        """Return its part of a batch. `places`: those of the rows, by route."""
        copied = CopiedRows(records=[(key, value, max(1, at + self._shift_ms)) for key, value, at in batch.records])
        for route in self.routes:
            if own := places.get(route):
                keys, values = [*map(batch.keys.__getitem__, own)], [*map(batch.values.__getitem__, own)]
                versions, expiries = ([*map(column.__getitem__, own)] for column in (batch.versions, batch.expiries))
                column = shifted(pack_u64(expiries), self._shift_ms) if any(expiries) else NO_EXPIRY
                copied.shards.append(ShardRows(route, keys, column, copied_values(values, versions)))
                copied.version = max(copied.version, *versions)
            elif batch.records:
                copied.shards.append(ShardRows(route))
        return copied

    async def measure_clock(self) -> None:
        """Keep the TTLs of rows that go to a node with another clock, as the move of an only copy does."""
        self._shift_ms = -await measure_shift(partial(self.send, CopiedRows()), self._context.store.time_ms)

    async def pass_clock(self, *, must_agree: bool) -> None:
        """K10: advance its clock to that of this node. Raises AttemptFailed if their difference has changed."""
        time_ms = self._context.store.time_ms
        sent_ms = time_ms() + self._shift_ms
        other_ms = await self.send(CopiedRows(), sent_ms)
        if must_agree and not sent_ms <= other_ms <= time_ms() + self._shift_ms + CLOCK_JUMP_MS_MAX:
            raise AttemptFailed(f"The expiry clock of node {self._context.me().name} or {self._node} has jumped.")


class Copier:
    """The part of one node in one attempt. `topology`: has the shards of its keyspace, and all the new ones."""

    def __init__(
        self, context: NodeContext, peers: Peers, topology: Topology, keyspace: str, attempt: Repartition
    ) -> None:
        self._context, self._job = context, attempt.job
        old = shards_in(topology, keyspace)
        self.shards = [shard for shard in old if shard.node == context.me().name]
        self.tablets = [context.tablet_of_shard(shard.id) for shard in self.shards]
        self._copiers = len({shard.node for shard in old})
        self._has_replicas = topology.keyspace_documents[keyspace].replicas > 1
        self._new = KeyspaceView(attempt.staging, attempt.partition, shards_in(topology, attempt.staging))
        self._targets = [_Target(context, peers, node) for node in self._new.nodes]
        for route, owner in zip(self._new.routes, self._new.owners, strict=True):
            self._targets[owner].routes.append(route)
        self._sources: list[_CopiedShard] = []
        self.progress = ChangeProgress(attempt.id, self.shards[0].id, "ship")
        self.progress.bytes_total = sum(context.store.tablets.size(each).data_bytes for each in self.tablets)
        self._pacing = Pacing(self.progress, self._rate_bytes_s, self._is_paused)
        self.steps = 0
        """Rises with each batch, and while it waits for its rate."""
        self.is_ready = False
        """Whether the scan has ended, and the last round was short."""
        self.failure: AttemptFailed | None = None
        self.hurried_until = 0.0
        """Until then, it ignores its rate."""
        self._fewest_keys = inf
        """The smallest backlog since the last short round."""
        self._waiters: list[asyncio.Event] = []
        self._is_awaited = asyncio.Event()
        self._task = asyncio.get_running_loop().create_task(self._run())

    async def stop(self) -> None:
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)

    async def send_changes(self) -> None:
        """Wait until the new shards have all that was applied so far. Raises AttemptFailed. Requires: `is_ready` was
        true."""
        if self.failure is None:
            self._waiters.append(is_sent := asyncio.Event())
            self._is_awaited.set()
            await is_sent.wait()
        if self.failure is not None:
            raise self.failure

    async def pass_clock(self) -> None:
        """Raises AttemptFailed. Nodes with replicas follow each other's clocks anyway, so they shift no expiry."""
        await until_all(*(target.pass_clock(must_agree=not self._has_replicas) for target in self._targets))

    # Rounds

    async def _run(self) -> None:
        try:
            await self._context.between_groups(self._track_changes)
            await until_first(self._copy(), self._watch_backlog())
        except AttemptFailed as failure:
            self.failure = failure
        except ShardKVError as error:
            self._context.store.scrub.report(error)
            self.failure = AttemptFailed(f"Node {self._context.me().name} could not read its shards: {error.message}")
        except Exception as error:
            log.exception("copy_failed")
            self.failure = AttemptFailed(f"Internal error on node {self._context.me().name}: {error!r}.")
        finally:
            self.failure = self.failure or AttemptFailed("The copy was stopped.")
            for source in self._sources:
                source.tablet.changed = None
            for waiter in self._waiters:
                waiter.set()

    def _track_changes(self) -> None:
        store = self._context.store
        hidden = store.committed.hidden_tablets(self.tablets, create=True)
        for number, shard in zip([*hidden, *self.tablets], self.shards * 2, strict=True):
            tablet = store.catalog.tablets[number]
            tablet.changed = set()
            last_version = max([tablet.last_version, *(table.meta.max_version for table in tablet.tables())])
            self._sources.append(_CopiedShard(tablet, shard, last_version))

    async def _copy(self) -> None:
        if not self._has_replicas:
            await until_all(*(target.measure_clock() for target in self._targets))
        while True:
            await self._round()

    async def _round(self) -> None:
        started_at, waiting = monotonic(), len(self._waiters)
        self._is_awaited.clear()
        source = next((each for each in self._sources if each.frontier is not None), None)
        batches = await self._send_changed() if source is None or self._changed_keys() >= BATCH_ROWS else 0
        is_short = batches <= SHORT_ROUND_BATCHES or monotonic() - started_at <= SHORT_ROUND_S
        if is_short:
            self._fewest_keys = inf
        if source is not None:
            await self._send_page(source)
            return
        self.is_ready, self.progress.phase = is_short, "tail"
        self.progress.bytes_done = self.progress.bytes_total
        for _ in range(waiting):
            self._waiters.pop(0).set()
        if is_short:
            with suppress(TimeoutError):
                async with asyncio.timeout(REST_S):
                    await self._is_awaited.wait()

    def _changed_keys(self) -> int:
        return sum(len(source.tablet.changed or ()) for source in self._sources)

    def _outrun(self) -> AttemptFailed:
        rate = self._rate_bytes_s() * self._copiers
        remedy = f"with a higher rate than {size_text(rate)}/s" if rate else "while there are fewer writes"
        problem = (
            f"The copy cannot catch up with the writes on node {self._context.me().name}. Change the kind {remedy}."
        )
        return AttemptFailed(problem, is_final=True)

    async def _send_changed(self) -> int:
        """Send the keys that have changed since the last call, and return the number of batches."""
        changed = [(source.tablet, keys) for source in self._sources if (keys := source.take_changed())]
        count = 0
        while changed:
            self.progress.lag = sum(len(keys) for _, keys in changed)
            batch, taken = await self._context.disk.run(partial(self._read_changed, changed))
            for (_, keys), number in zip(changed, taken, strict=False):
                del keys[:number]
            changed = [each for each in changed if each[1]]
            await self._send(batch)
            count += 1
        self.progress.lag = 0
        return count

    def _read_changed(self, changed: list[tuple[Tablet, list[bytes]]]) -> tuple[_Batch, list[int]]:
        """Return the first rows, and how many keys of each tablet that has taken."""
        batch, taken, rows_left, bytes_left = _Batch(), [], BATCH_ROWS, self._batch_bytes()
        for tablet, keys in changed:
            taken.append(0)
            for key in keys:
                if rows_left <= 0 or bytes_left <= 0:
                    return batch, taken
                value, version, expiry_ms = tablet.get_row(key) or (None, tablet.last_version, NO_EXPIRY)  # K1
                if not tablet.records_of:
                    batch.keys.append(key)
                    batch.values.append(value)
                    batch.versions.append(version)
                    batch.expiries.append(expiry_ms)
                elif value is not None:
                    batch.records.append((key, value, expiry_ms))
                taken[-1] += 1
                rows_left -= 1
                bytes_left -= len(key) + len(value or b"")
        return batch, taken

    async def _send_page(self, source: _CopiedShard) -> None:
        store, tablet = self._context.store, source.tablet
        while not all(memtable.feed_order() for memtable in tablet.memtables()):
            await asyncio.sleep(0)
        options = PageOptions(limit=BATCH_ROWS, bytes_max=self._batch_bytes(), with_expiries=True, with_versions=True)
        shards = () if tablet.records_of else (source.shard,)
        read = partial(read_page, [tablet], shards, source.frontier or b"", None, options, store.time_ms)
        page = await self._context.disk.run(read)
        source.frontier = page.frontier
        is_old = [version <= source.last_version for version in page.versions or ()]
        keys, values = [*compress(page.keys, is_old)], [*compress(page.values, is_old)]
        versions, expiries = [*compress(page.versions or (), is_old)], [*compress(page.expiries or (), is_old)]
        if tablet.records_of:
            rows = zip(keys, values, expiries, strict=True)
            await self._send(_Batch(records=[row for row in rows if is_of_write_id(row[0])]))
        else:
            await self._send(batch := _Batch(keys, [*values], versions, expiries))
            self.progress.add(batch.size)
            self.progress.bytes_total = max(self.progress.bytes_total, self.progress.bytes_done)

    async def _send(self, batch: _Batch) -> None:
        await self._pacing.wait_for(batch.size)
        places = defaultdict[int, list[int]](list)
        for place, route in enumerate(self._new.routes_of(batch.keys)):
            places[route].append(place)
        parts = [(target, target.rows_of(batch, places)) for target in self._targets]
        await asyncio.sleep(0)  # a scan of deleted rows sends nothing
        if sends := [target.send(rows) for target, rows in parts if rows.shards]:
            await until_all(*sends)
        self.steps += 1
        failpoint("kind.copied")

    # Limits

    def _rate_bytes_s(self) -> int:
        """Return this node's part of the job's rate; 0: there is no limit."""
        topology = self._context.views.newest
        job = topology.jobs.get(self._job)
        rate = (job.rate_bytes_s if job else 0) or topology.settings.rate_bytes_s
        return 0 if not rate or monotonic() < self.hurried_until else max(1, rate // self._copiers)

    def _batch_bytes(self) -> int:
        paced_bytes = max(BATCH_BYTES_MIN, self._rate_bytes_s() // BATCHES_PER_S) if self._rate_bytes_s() else inf
        return int(min(BATCH_BYTES, paced_bytes, self._context.limits.frame_bytes_max // 64))

    def _is_paused(self) -> bool:
        job = self._context.views.newest.jobs.get(self._job)
        return job is not None and job.state == "paused"

    async def _watch_backlog(self) -> None:
        """Raise AttemptFailed once too many changed keys are waiting, or they have not become fewer for `stuck_ms`."""
        gained_at = monotonic()
        while True:
            await asyncio.sleep(WATCH_INTERVAL_S)
            self.steps += monotonic() < self.progress.limited_until
            keys = self.progress.lag + self._changed_keys()
            if self._is_paused():
                if keys > CHANGED_KEYS_MAX:
                    raise AttemptFailed("Too many keys were written while the job was paused.")
                self._fewest_keys = inf
            if not keys or keys < self._fewest_keys:
                self._fewest_keys, gained_at = keys or inf, monotonic()
            if keys > CHANGED_KEYS_MAX or monotonic() - gained_at > _stuck_s(self._context):
                raise self._outrun()


def _stuck_s(context: NodeContext) -> float:
    return context.views.newest.settings.stuck_ms / 1000
