"""`KeyspaceSize`: a keyspace with a limit, on a node that serves some of its shards.

Shards have no fixed shares, since the keys of a range keyspace or of one `{tag}` may all be in one. Instead the
primaries *exchange* the sizes of their shards: when a node has used half of what it may add (Z6), before it refuses
a write (Z9), and each second if anything has changed. A node that then finds the total above the maximum orders the
shards with the oldest keys to evict.

Invariant: the total has no guess. It has the last size that was reported for each shard, and nothing for others.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from math import inf

import msgspec

from shardkv.errors import ShardKVError, StorageError
from shardkv.topology.documents import KeyspaceDocument, ShardDocument
from shardkv.transport.loop import Tasks
from shardkv.wire.messages import Op
from shardkv.wire.sizes import EvictionOrder, ExchangedSizes, ExchangeSizes, ShardUse
from shardkv_node.ownership import ServingPeriod
from shardkv_node.runtime.node_context import NodeContext, called_back
from shardkv_node.sizes.admission import MARGIN, SizeAdmission
from shardkv_node.sizes.evictor import Evictor, Turn
from shardkv_node.sizes.recency import LastReads
from shardkv_node.sizes.shard import Row, ShardSize
from shardkv_node.transactions.peers import Answer, Peers
from shardkv_node.writes.claims.table import LockWait
from shardkv_node.writes.queued_write import QueuedWrite

log = logging.getLogger(__name__)

INTERVAL_S = 1.0
PAUSE_S = 0.002
"""Minimum time between two exchanges."""
CLOSED_INTERVAL_S = 0.02
"""Time between exchanges while writes wait."""
PATIENCE_S = 0.25
"""How long an exchange waits for a node. Later ones do not wait for it until it has answered in time."""
COMMITS_WAIT_S = 0.1
"""How long an exchange waits for the transactions in progress on a node. It must stay well below PATIENCE_S."""
CALL_TIMEOUT_S = 10.0
UNSURE_S = 0.5
"""How long a keyspace that refuses lets writes wait for the count of a shard. That is enough for all but large ones."""
EVICTED_SHARE = 1 / 50
"""The share of the maximum by which an eviction goes below it, so that many keys share its cost."""
TOKEN_SHARE = 1 / 10
"""The share of the maximum, divided among the shards, up to which rows that may be locks of redis-py are spared."""
RETRY_S = 0.05
DAMAGE_RETRY_S = 5.0


@dataclass(frozen=True)
class SizeContext:
    """What all keyspaces of a node share."""

    context: NodeContext
    peers: Peers
    turn: Turn
    reads: Callable[[], LastReads]
    on_evicted: Callable[[str, int], None]


class ServedShard:
    """A shard of the keyspace that this node serves."""

    def __init__(self, size: ShardSize) -> None:
        self.size = size
        self.evictor: Evictor | None = None
        """Set while it may evict."""
        self.has_work = asyncio.Event()
        self.tasks = Tasks()


class KeyspaceSize:
    """The size of one keyspace. It lasts from the first served shard until the last, or until the limit is removed."""

    def __init__(self, shared: SizeContext, document: KeyspaceDocument) -> None:
        assert document.limit is not None
        self._shared = shared
        self._views = shared.context.views
        self._store = shared.context.store
        self._node = shared.context.me().name
        self._loop = asyncio.get_running_loop()
        self.document = document
        self.admission = SizeAdmission(document.name, document.limit, shared.context.committer)
        self.shards: dict[int, ServedShard] = {}
        """By id."""
        self._heard: dict[int, ShardUse] = {}
        """By id: the last news of other shards, and of its own from their previous period."""
        self._owed_bytes = 0
        self._ceiling = inf
        """The total when this node last got a new step. While it does not grow, a lowered maximum stops no writes."""
        self._unsure_until = 0.0
        self._calls: dict[str, Answer] = {}
        """By node: the call that it has not answered yet."""
        self._silent: set[str] = set()
        self._told: dict[str, dict[int, int]] = {}
        """By node: the sizes of this node's shards that it has confirmed. Any other is called within a second."""
        self._is_due = asyncio.Event()
        self._tasks = Tasks()
        self._tasks.start(self._keep_exchanging())

    # Changes of the topology

    def add(self, period: ServingPeriod) -> ServedShard:
        shard = self.shards[period.shard] = ServedShard(ShardSize(self._shared.context, period))
        shard.tasks.start(self._keep_up(shard))
        if not self.admission.limit.evicts:
            self.admission.is_unsure = True
            self._unsure_until = self._loop.time() + UNSURE_S
        self._is_due.set()
        return shard

    def remove(self, number: int) -> None:
        self._heard[number] = _only_sizes(self._use_of(number))
        shard = self.shards.pop(number)
        shard.tasks.cancel()
        self.admission.end_period(shard.size.period.tablet)

    def update(self, document: KeyspaceDocument) -> None:
        """Follow a document that has a limit, and a view that may be the first confirmed one (Z2)."""
        assert document.limit is not None
        if document.size_changes != self.document.size_changes or document.limit != self.admission.limit:
            self.admission.limit = document.limit
            self._ceiling = inf
            self._told = {}
            for shard in self.shards.values():
                shard.evictor = None
                shard.size.candidates.clear()
            self._is_due.set()
        self.document = document
        is_confirmed = self._views.complete_revision >= self._views.newest.revision
        for shard in self.shards.values() if document.limit.evicts and is_confirmed else ():
            if shard.evictor is None:
                shard.evictor = Evictor(self._shared.context, shard.size, self._shared.reads())
                self._is_due.set()

    def close(self) -> None:
        self._tasks.cancel()
        for shard in self.shards.values():
            shard.tasks.cancel()
        self.admission.begin_exchange()  # no other one will come
        self.admission.release()

    # Writes

    def on_rows(self, shard: ServedShard, rows: dict[bytes, Row]) -> None:
        """Count what a group writes in one shard."""
        try:
            self.admission.note_growth(shard.size.write(rows))
        except StorageError as error:
            self._store.scrub.report(error)
            shard.size.start_over()
            shard.has_work.set()
        if 2 * self.admission.grown_bytes > self.admission.step_bytes:
            self._is_due.set()

    def hold(self, item: QueuedWrite) -> None:
        """Let a write wait for an exchange."""
        self.admission.hold(item)
        self.hurry()

    def hurry(self) -> None:
        """Exchange sizes now, since a write waits for that."""
        self._is_due.set()

    # Counting and evicting

    async def _keep_up(self, shard: ServedShard) -> None:
        size, committer = shard.size, self._shared.context.committer
        await called_back(partial(committer.barrier, tablet=size.period.tablet))  # earlier writes were not counted
        while True:
            shard.has_work.clear()
            try:
                if not size.is_counted:
                    await self._count(size)
                elif shard.evictor is not None and shard.evictor.owed_bytes:
                    await self._evict(shard.evictor)
                else:
                    await shard.has_work.wait()
            except ShardKVError as error:
                log.info("size_upkeep_delayed shard=%d reason=%r", size.period.shard, error.message)
                self._store.scrub.report(error)
                await asyncio.sleep(DAMAGE_RETRY_S if isinstance(error, StorageError) else RETRY_S)

    async def _count(self, size: ShardSize) -> None:
        try:
            while not size.is_counted:
                await self._shared.context.disk.run(size.count_step, self._shared.turn)
        except StorageError:
            size.is_damaged = True
            raise
        finally:
            self._is_due.set()

    async def _evict(self, evictor: Evictor) -> None:
        try:
            count = await evictor.evict_some(self._shared.turn)
        except StorageError as error:
            if not error.retriable:  # a full disk passes, and concerns the other shards too
                evictor.rest()
                self._is_due.set()
            raise
        self._shared.on_evicted(self.document.name, count)
        if evictor.owed_bytes and not count:  # other shards may have keys that are not claimed
            await asyncio.sleep(RETRY_S)
            evictor.cancel()
            self._is_due.set()
        elif not evictor.owed_bytes and self.admission.total > (1 + MARGIN) * self.admission.limit.max_bytes:
            self._is_due.set()  # the next orders must not wait for further writes

    # The exchange

    @property
    def _all_shards(self) -> list[ShardDocument]:
        view = self._views.newest.keyspaces.get(self.document.name)
        return [] if view is None else view.shards

    def _use_of(self, number: int) -> ShardUse:
        """Return the size of any shard, without what it could evict."""
        heard, shard = self._heard.get(number) or ShardUse(number, 0), self.shards.get(number)
        if shard is None:
            return heard
        size = shard.size
        size.expire()
        size.token_bytes_max = int(TOKEN_SHARE * self.admission.limit.max_bytes / max(1, len(self._all_shards)))
        if not size.is_counted:
            use = ShardUse(number, max(size.live.total, heard.bytes), is_counting=not size.is_damaged)
            use.spared_bytes = max(size.spared_bytes, heard.spared_bytes)
            return use
        owed_bytes = 0 if shard.evictor is None else shard.evictor.owed_bytes
        return ShardUse(number, size.live.total, owed_bytes=owed_bytes, spared_bytes=size.spared_bytes)

    def _own_uses(self) -> list[ShardUse]:
        uses = [*map(self._use_of, self.shards)]
        if self.admission.total > (1 - 2 * MARGIN) * self.admission.limit.max_bytes:
            for use, shard in zip(uses, self.shards.values(), strict=True):
                if shard.evictor is not None and shard.size.is_counted and not use.owed_bytes:
                    use.oldest_bytes, use.idle_ms = shard.evictor.oldest()
        return uses

    def add_up(self) -> list[ShardUse]:
        """Compute the total again, and return the size of each shard."""
        shards = self._all_shards
        uses = [self._use_of(shard.id) for shard in shards]
        for place, shard in enumerate(shards):
            if shard.node in self._silent and shard.id not in self.shards:
                uses[place] = _only_sizes(uses[place])
        admission = self.admission
        admission.spared_bytes = sum(use.spared_bytes for use in uses)
        admission.set_total(sum(use.bytes for use in uses))
        admission.step_bytes = int(MARGIN * admission.limit.max_bytes / max(1, len({each.node for each in shards})))
        self._owed_bytes = sum(use.owed_bytes for use in uses)
        return uses

    def answer(self, sender: str, request: ExchangeSizes, reply: Callable[[ExchangedSizes], None]) -> None:
        self._hear(sender, request.uses)
        if request.size_changes == self.document.size_changes:
            self._take_orders(request.orders)
        self.add_up()
        if request.has_waiters and (commits := self._commits_in_progress()):
            asyncio.gather(*commits).add_done_callback(lambda _: reply(ExchangedSizes(self._own_uses())))
        else:
            reply(ExchangedSizes(self._own_uses()))

    def _commits_in_progress(self) -> list[asyncio.Future[None]]:
        """Z9: a transaction is acknowledged before all participants have applied it, and they may free space."""
        limit = self.admission.limit
        if limit.evicts and 2 * self.admission.spared_bytes < limit.max_bytes:  # its writes wait for evictions instead
            return []
        claims = self._shared.context.committer.claims
        tablets = [shard.size.period.tablet for shard in self.shards.values()]
        locks = [lock for tablet in tablets if tablet in claims.queues for lock in claims.queues[tablet].locks()]
        wait = LockWait(claims, COMMITS_WAIT_S)
        return [wait.for_lock(lock) for lock in locks if lock.is_stored and lock.exclusive and not lock.is_in_doubt]

    def _hear(self, sender: str, uses: Iterable[ShardUse]) -> None:
        """Note the sizes of the shards whose primary is the sender. A deposed one may not know of that yet."""
        for number, use in self._heard.items():  # one that it omits is not served just now
            if self._is_led_by(number, sender):
                self._heard[number] = _only_sizes(use)
        for use in uses:
            if self._is_led_by(use.shard, sender):
                if use.is_counting and use.shard in self._heard:
                    use.bytes = max(use.bytes, self._heard[use.shard].bytes)
                    use.spared_bytes = max(use.spared_bytes, self._heard[use.shard].spared_bytes)
                self._heard[use.shard] = use

    def _is_led_by(self, number: int, node: str) -> bool:
        shard = self._views.newest.shards.get(number)
        return shard is not None and shard.node == node

    def _take_orders(self, orders: Iterable[EvictionOrder]) -> None:
        for order in orders:
            shard = self.shards.get(order.shard)
            if shard is not None and shard.evictor is not None:
                shard.evictor.take_order(order)
                shard.has_work.set()

    async def _keep_exchanging(self) -> None:
        while True:
            is_closed = self.admission.is_closed
            with suppress(TimeoutError):
                async with asyncio.timeout(CLOSED_INTERVAL_S if is_closed else INTERVAL_S):
                    await self._is_due.wait()
            is_due = is_closed or self._is_due.is_set()
            self._is_due.clear()
            self.admission.begin_exchange()
            commits = self._commits_in_progress() if self.admission.has_waiters else []
            await self._exchange(with_all=is_due)
            await asyncio.gather(*commits)
            self._decide(has_asked_all=is_due)
            await asyncio.sleep(PAUSE_S)

    async def _exchange(self, *, with_all: bool) -> None:
        """`with_all`: also with the nodes that know the sizes of this one."""
        self.add_up()
        nodes = {shard.node for shard in self._all_shards} - {self._node}
        self._silent &= nodes
        sizes = {number: self._use_of(number).bytes for number in self.shards}
        called = [node for node in sorted(nodes) if with_all or self._told.get(node) != sizes]
        if not called:
            return
        request = ExchangeSizes(self.document.name, self.document.size_changes, self._own_uses(), [])
        request.has_waiters = self.admission.has_waiters
        self._call(called, request)
        if awaited := [call for node, call in self._calls.items() if node not in self._silent]:
            await asyncio.wait(awaited, timeout=PATIENCE_S)
        self._silent.update(self._calls)

    def _call(self, nodes: Iterable[str], request: ExchangeSizes) -> None:
        sizes = {use.shard: use.bytes for use in request.uses}
        for node in nodes:
            if node not in self._calls:
                call = self._calls[node] = self._shared.peers.call(node, Op.EXCHANGE_SIZES, request, CALL_TIMEOUT_S)
                call.add_done_callback(partial(self._on_answer, node, sizes, self._loop.time()))

    def _on_answer(self, node: str, sizes: dict[int, int], sent_at: float, call: Answer) -> None:
        del self._calls[node]
        if isinstance(call.result(), ShardKVError):
            self._silent.add(node)
            return
        uses = msgspec.convert(call.result(), ExchangedSizes).uses
        if any(use.shard in self._heard and use.bytes != self._heard[use.shard].bytes for use in uses):
            self._told.pop(node, None)  # Z11: so the next exchange asks again
        else:
            self._told[node] = sizes
        self._hear(node, uses)
        self.add_up()  # its exchange may have stopped waiting for it
        if self._loop.time() - sent_at < PATIENCE_S:
            self._silent.discard(node)

    def _decide(self, *, has_asked_all: bool) -> None:
        """Order evictions, and give this node its next step if the total allows it (Z6)."""
        uses, admission = self.add_up(), self.admission
        self._heard = {use.shard: self._heard[use.shard] for use in uses if use.shard in self._heard}
        limit = admission.limit
        may_evict = limit.evicts and not self._shared.context.committer.read_only
        if may_evict and admission.total - self._owed_bytes > limit.max_bytes:
            if has_asked_all:
                self._order_evictions(uses)
            else:
                self._is_due.set()  # Z12
        if self._loop.time() >= self._unsure_until or not any(use.is_counting for use in uses):
            admission.is_unsure = False
        allowed_bytes = max(limit.max_bytes, admission.spared_bytes) + MARGIN * limit.max_bytes  # Z14
        is_behind = limit.evicts and admission.total > max(self._ceiling, allowed_bytes)
        if not is_behind and not any(use.is_counting for use in uses):
            admission.grown_bytes = 0
            self._ceiling = admission.total
        admission.review()

    def _order_evictions(self, uses: list[ShardUse]) -> None:
        own = {use.shard: use for use in self._own_uses()}
        excess = self.admission.total - self._owed_bytes - int((1 - EVICTED_SHARE) * self.admission.limit.max_bytes)
        orders = eviction_orders([own.get(use.shard, use) for use in uses], excess)
        self._take_orders(orders)
        if nodes := {self._views.newest.shards[order.shard].node for order in orders} - {self._node}:
            request = ExchangeSizes(self.document.name, self.document.size_changes, self._own_uses(), orders)
            self._call(sorted(nodes), request)


def _only_sizes(use: ShardUse) -> ShardUse:
    """Return what stays true of a shard that sends no news."""
    return ShardUse(use.shard, use.bytes, spared_bytes=use.spared_bytes)


def eviction_orders(uses: Iterable[ShardUse], excess_bytes: int) -> list[EvictionOrder]:
    """Take the excess from the shards whose oldest keys are oldest. What is left is for a later exchange."""
    orders = []
    for use in sorted(uses, key=lambda use: (-use.idle_ms, -use.bytes)):
        if (taken := min(excess_bytes, use.oldest_bytes)) > 0:
            orders.append(EvictionOrder(use.shard, taken, target_bytes=use.bytes - taken))
            excess_bytes -= taken
    return orders
