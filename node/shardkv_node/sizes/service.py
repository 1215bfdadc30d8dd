"""`SizeService`: the keyspaces with a limit on one node.

Invariant: `Committer.sized` has exactly the served tablets of usable keyspaces with a limit, by the newest view. While
it is empty, no read or write calls this package, and it has no timer.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import cache, partial
from itertools import repeat

from shardkv.errors import mark_final
from shardkv.topology.documents import KeyspaceDocument
from shardkv.topology.view import Topology
from shardkv.transport.serving.server_connection import OpenRequest
from shardkv.wire.frames import Call
from shardkv.wire.sizes import ExchangedSizes, ExchangeSizes
from shardkv.wire.transactions import Growth
from shardkv_node.engine.log.entries import RowsEntry
from shardkv_node.engine.rows.columns import DELETE, expand_kinds, expand_u64
from shardkv_node.engine.writes.write_request import WriteRequest
from shardkv_node.ownership import ServingPeriod
from shardkv_node.replication.links import peer_name
from shardkv_node.runtime.node_context import NodeContext
from shardkv_node.sizes.admission import growth_of, growth_of_write
from shardkv_node.sizes.evictor import Eviction
from shardkv_node.sizes.keyspace import KeyspaceSize, ServedShard, SizeContext
from shardkv_node.sizes.recency import LastReads
from shardkv_node.sizes.shard import ABSENT, Row, row_of
from shardkv_node.transactions.peers import Peers
from shardkv_node.writes.queued_write import QueuedWrite

REST_MIN_S = 0.002
"""Shorter rests are added up, since timers are not more precise."""
REST_MAX_S = 0.25
"""A step that took longer has met a pause of the node, which its rest must not repeat."""


class SizeService:
    """The `Sizes` of a node's committer. Create it before the node serves a shard, and call `follow` for each view."""

    def __init__(self, context: NodeContext, peers: Peers) -> None:
        self._context = context
        self._loop = asyncio.get_running_loop()
        self._reads = cache(LastReads)
        self._shared = SizeContext(context, peers, self._turn, self._reads, self._on_evicted)
        self._topology = Topology()
        self.limited: dict[str, KeyspaceDocument] = {}
        """All keyspaces with a limit, also those that are not usable."""
        self._keyspaces: dict[str, KeyspaceSize] = {}
        self._served: dict[int, tuple[KeyspaceSize, ServedShard]] = {}
        """By tablet."""
        self._sized = context.committer.sized
        self._turns = asyncio.Lock()
        self._rest_s = 0.0
        self.evictions = Counter[str]()
        """Keys evicted since the start of the node, by keyspace."""
        context.committer.sizes = self
        context.ownership.on_begin.append(self._on_begin)
        context.ownership.on_end.append(self._on_end)

    def close(self) -> None:
        for name in [*self._keyspaces]:
            self._forget(name)

    # The topology

    def follow(self) -> None:
        topology, before = self._context.views.newest, self._topology
        self._topology = topology
        for name in sorted(topology.keyspace_documents.changed_since(before.keyspace_documents)):
            document = topology.keyspace_documents.get(name)
            known = self.limited.pop(name, None)
            if document is not None and document.limit is not None:
                self.limited[name] = document
            if document is not None and document.evicts:
                self.evictions[name] += 0  # a metric must exist before its first increase
            if document is None:
                self.evictions.pop(name, None)
            is_limited = name in self.limited and name in topology.keyspaces
            if known is not None and (not is_limited or known.first_id != self.limited[name].first_id):
                self._forget(name)
            for shard in topology.keyspaces[name].shards if is_limited else ():
                period = self._context.ownership.period_of(shard.id)
                if period is not None and period.tablet not in self._served:
                    self._on_begin(period)
        for name, keyspace in self._keyspaces.items():
            keyspace.update(self.limited[name])

    def _on_begin(self, period: ServingPeriod) -> None:
        topology = self._context.views.newest
        shard = topology.shards.get(period.shard) if self.limited else None
        if (
            shard is None
            or shard.dropped
            or shard.keyspace not in self.limited
            or shard.keyspace not in topology.keyspaces
        ):
            return
        document = self.limited[shard.keyspace]
        if shard.keyspace not in self._keyspaces:
            self._keyspaces[shard.keyspace] = KeyspaceSize(self._shared, document)
        keyspace = self._keyspaces[shard.keyspace]
        self._served[period.tablet] = keyspace, keyspace.add(period)
        self._sized.add(period.tablet)
        keyspace.update(document)

    def _on_end(self, period: ServingPeriod) -> None:
        if period.tablet in self._served:
            keyspace, _ = self._served.pop(period.tablet)
            self._sized.remove(period.tablet)
            keyspace.remove(period.shard)
            if not keyspace.shards:
                self._forget(keyspace.document.name)

    def _forget(self, name: str) -> None:
        if (keyspace := self._keyspaces.pop(name, None)) is not None:
            for shard in keyspace.shards.values():
                del self._served[shard.size.period.tablet]
                self._sized.remove(shard.size.period.tablet)
            keyspace.close()

    # Reads and writes

    def note_reads(self, tablets: Sequence[int], keys: Sequence[bytes]) -> None:
        served = self._served.get(tablets[0]) if tablets else None  # the rows of a frame are of one keyspace
        if served is not None and served[0].admission.limit.evicts:
            self._reads().note(keys, self._context.store.groups.last_version + 1)

    def admit(self, items: list[QueuedWrite]) -> list[QueuedWrite]:
        if all(self._sized.isdisjoint(item.write.tablets) for item in items):
            return items
        evictions: list[QueuedWrite] = []
        others: list[QueuedWrite] = []
        admitted = Counter[KeyspaceSize]()
        for batch in items:
            write = batch.write
            keyspaces = {self._served[tablet][0] for tablet in self._sized.intersection(write.tablets)}
            if isinstance(write, Eviction):
                self._fill(write)
                evictions.append(batch)
            elif batch.is_claimed or not keyspaces:  # it was judged before it waited, or is a step of a commit
                others.append(batch)
            elif not self._needs_checks(keyspaces, admitted, size := write.size):
                admitted.update(dict.fromkeys(keyspaces, size))
                others.append(batch)
            else:
                others += [item for item in batch.apart() if self._admit_one(item, admitted)]
        return evictions + others  # so that a key which this group writes stays

    def _fill(self, write: Eviction) -> None:
        served = self._served.get(write.tablet)
        if served is not None and served[1].evictor is not None:  # Z1
            served[1].evictor.fill(write)

    def _needs_checks(self, keyspaces: set[KeyspaceSize], admitted: Counter[KeyspaceSize], size: int) -> bool:
        for keyspace in keyspaces:
            admission = keyspace.admission
            if admission.is_closed or admission.has_waiters or admission.may_refuse(admitted[keyspace] + size):
                return True
        return False

    def _admit_one(self, item: QueuedWrite, admitted: Counter[KeyspaceSize]) -> bool:
        """Return whether a single write stays in its group, where it may be refused."""
        write = item.write
        assert isinstance(write, WriteRequest)
        if write.tablet not in self._served:
            return True
        keyspace, shard = self._served[write.tablet]
        admission = keyspace.admission
        if admission.must_wait(write):
            keyspace.hold(item)
            return False
        if not admission.may_refuse(admitted[keyspace] + write.size):
            admitted[keyspace] += write.size
            return True
        growth = growth_of_write(shard.size, write, self._context.store.time_ms())
        if (refusal := admission.refusal(growth, admitted[keyspace])) is None:
            admitted[keyspace] += max(0, growth.bytes)  # its condition may fail
        elif not item.has_fresh_sizes:  # Z9
            keyspace.hold(item)
            return False
        else:
            write.refusal = refusal  # a retry still gets its earlier result (Z7)
            if write.again:  # Z10
                mark_final(refusal)
        return True

    def on_sequenced(self, entries: Sequence[RowsEntry]) -> None:
        by_tablet = defaultdict[int, dict[bytes, Row]](dict)
        sized = self._sized
        for rows in entries:
            tablets, count = rows.tablets, len(rows.keys)
            if tablets not in sized if isinstance(tablets, int) else sized.isdisjoint(tablets):
                continue
            owners = repeat(tablets, count) if isinstance(tablets, int) else tablets
            columns = rows.keys, expand_kinds(rows.kinds, count), rows.values, expand_u64(rows.expiries, count)
            for tablet, key, kind, value, expiry_ms in zip(owners, *columns, strict=True):
                by_tablet[tablet][key] = ABSENT if kind == DELETE else row_of(key, value, expiry_ms)
        for tablet, written in by_tablet.items():
            if tablet in sized:
                keyspace, shard = self._served[tablet]
                keyspace.on_rows(shard, written)

    # Transactions

    async def wait_for_quota(self, tablet: int, size: int, deadline: float | None) -> None:
        keyspace, _ = self._served[tablet]
        if keyspace.admission.is_closed or keyspace.admission.may_refuse(size):  # Z6, Z9
            keyspace.hurry()
            await keyspace.admission.wait_until_open(deadline)

    def growth_of(self, tablet: int, keys: Sequence[bytes], kinds: bytes, values: Sequence[bytes]) -> Growth:
        return growth_of(self._served[tablet][1].size, keys, kinds, values)

    def admit_commit(self, tablet: int, own: Growth, others: Growth) -> None:
        keyspace, _ = self._served[tablet]
        if (refusal := keyspace.admission.refusal(own.plus(others))) is not None:
            raise refusal
        keyspace.admission.charge(max(0, others.bytes))  # their nodes cannot let a FINISH wait

    # Upkeep

    @asynccontextmanager
    async def _turn(self) -> AsyncIterator[None]:
        """Run one step of a scan. The steps take half of the node's time, or more while writes wait for them."""
        async with self._turns:
            rest_s = self._rest_s if self._rest_s >= REST_MIN_S else 0
            self._rest_s -= rest_s
            is_awaited = any(keyspace.admission.has_waiters for keyspace in self._keyspaces.values())
            await asyncio.sleep(0 if is_awaited else rest_s)
            started_at = self._loop.time()
            try:
                yield
            finally:
                self._rest_s += min(self._loop.time() - started_at, REST_MAX_S)

    def _on_evicted(self, keyspace: str, count: int) -> None:
        self.evictions[keyspace] += count

    def answer(self, opened: OpenRequest, call: Call) -> None:
        """Answer EXCHANGE_SIZES."""
        sender, request = peer_name(opened.connection), ExchangeSizes.decode(call.payload)
        keyspace = self._keyspaces.get(request.keyspace)
        if keyspace is None:
            opened.reply(ExchangedSizes([]))
        else:
            keyspace.answer(sender, request, partial(opened.connection.reply, call.id))

    def full_keyspaces(self) -> list[str]:
        return [name for name, keyspace in self._keyspaces.items() if keyspace.admission.is_full]

    def live_bytes(self, tablet: int) -> int | None:
        """Return the size of a served shard. None: its keyspace has no limit, or it is not counted yet."""
        size = self._served[tablet][1].size if tablet in self._served else None
        return size.live.total if size is not None and size.is_counted else None
