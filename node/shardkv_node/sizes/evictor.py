"""`Evictor`: deletes the keys of one shard that were not used recently.

Its *hand* moves through the keys in a circle, as in the CLOCK algorithm, but only while the shard owes bytes. It takes
the rows whose stamps are among the oldest of a sample (recency.py), apart from the unevictable ones
(unevictable_rows.py).
"""

import asyncio
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from itertools import compress, repeat
from operator import and_

from shardkv.errors import ShardFenced
from shardkv.wire.sizes import EvictionOrder
from shardkv_node.engine.rows.columns import DELETE, VERSION_MAX
from shardkv_node.engine.writes.write_request import WriteRequest
from shardkv_node.runtime.node_context import NodeContext
from shardkv_node.sizes.recency import EvictionCandidates, LastReads
from shardkv_node.sizes.shard import ShardSize
from shardkv_node.sizes.unevictable_rows import RowKind
from shardkv_node.writes.claims.queue import Claim, Purpose
from shardkv_node.writes.queued_write import QueuedWrite

WRITE_KEYS_MAX = 2000
"""The most keys of one eviction. It takes a few milliseconds."""
OLDEST_KEPT_MS = 1000
"""For how long it reports the same oldest rows, unless it evicts. Sorting its sample costs more than an exchange."""
REST_MS = 60_000
"""For how long a shard evicts nothing after a storage error. Each new attempt may delay the keyspace's writes."""

Turn = Callable[[], AbstractAsyncContextManager[None]]
"""Runs one step of a scan, within the node's budget."""


@dataclass(slots=True, eq=False)
class Eviction(WriteRequest):
    """A write that has no keys, and is refused, unless `Evictor.fill` completes it while its group is formed (Z1)."""


class Evictor:
    """The evictions of one shard during one period."""

    def __init__(self, context: NodeContext, shard: ShardSize, reads: LastReads) -> None:
        self._store = context.store
        self._committer = context.committer
        self._disk = context.disk
        self._shard = shard
        self._reads = reads
        self._hand = b""
        self._stamp_max = 0
        """Rows that were used later stay."""
        self._ordered_bytes = 0
        self._target_bytes = 0
        self._oldest: EvictionCandidates | None = None
        self._oldest_until_ms = 0
        self._rests_until_ms = 0

    @property
    def owed_bytes(self) -> int:
        """What it has yet to evict. Deletes and expiries count too, once the shard is at the size that was ordered."""
        return max(0, min(self._ordered_bytes, self._shard.live.total - self._target_bytes))

    def take_order(self, order: EvictionOrder) -> None:
        """Orders do not add up: several nodes may have seen the same excess."""
        if self._store.time_ms() < self._rests_until_ms:
            return
        if min(order.bytes, self._shard.live.total - order.target_bytes) > self.owed_bytes:
            self._ordered_bytes = order.bytes
            self._target_bytes = order.target_bytes

    def cancel(self) -> None:
        self._ordered_bytes = 0

    def rest(self) -> None:
        """Leave the evictions to the other shards for a while, since this one has met damage."""
        self.cancel()
        self._rests_until_ms = self._store.time_ms() + REST_MS

    def oldest(self) -> tuple[int, int]:
        """Return the size of the rows that it would evict next, and for how many ms they have not been used."""
        shard, now_ms = self._shard, self._store.time_ms()
        if now_ms < self._rests_until_ms:
            return 0, 0
        if self._oldest is None or now_ms >= self._oldest_until_ms:
            self._oldest = shard.sample.oldest(self._reads, now_ms)
            self._oldest_until_ms = now_ms + OLDEST_KEPT_MS
        oldest = self._oldest
        evictable_bytes = shard.live.total - shard.spared_bytes
        if oldest is None:
            return evictable_bytes, 0
        return round(oldest.share * evictable_bytes), shard.timeline.idle_ms(oldest.stamp, now_ms)

    async def evict_some(self, turn: Turn) -> int:
        """Evict up to WRITE_KEYS_MAX keys, and return their number. Raises ShardKVError."""
        await self._find_candidates(turn)
        done = asyncio.Event()
        write = Eviction(self._shard.period.tablet, [], DELETE, [], done=lambda _: done.set())
        write.refusal = nothing_to_do = ShardFenced("No key may be evicted now.")
        self._committer.submit(QueuedWrite(write, is_claimed=True))  # `fill` omits the keys that others have claimed
        await done.wait()
        self._oldest = None
        if write.error is not None and write.error is not nothing_to_do:
            raise write.error
        return len(write.keys)

    async def _find_candidates(self, turn: Turn) -> None:
        """Move the hand until there are enough candidates, or it has seen all keys."""
        shard, laps = self._shard, 0
        oldest = shard.sample.oldest(self._reads, self._store.time_ms())
        self._stamp_max = VERSION_MAX if oldest is None else oldest.stamp
        found_bytes = sum(row[0] for row in shard.candidates.values())
        while found_bytes < self.owed_bytes and len(shard.candidates) < WRITE_KEYS_MAX and laps < 2:
            laps += await self._disk.run(self._move_hand, turn)
            found_bytes = sum(row[0] for row in shard.candidates.values())

    def _move_hand(self) -> bool:
        """Add the old rows of one page to the candidates. Returns whether that was the last page."""
        shard = self._shard
        scanned = shard.scan(self._hand)
        if scanned is None:
            return False
        page, all_sizes, kinds = scanned
        assert page.versions is not None and page.expiries is not None
        lowest_unevictable = RowKind.TOKEN if shard.spares_tokens else RowKind.UNEVICTABLE  # Z13
        is_old = [
            *map(and_, map(self._stamp_max.__ge__, page.versions), map(lowest_unevictable.__gt__, kinds), strict=False)
        ]
        keys = [*compress(page.keys, is_old)]
        sizes = compress(all_sizes, is_old)
        rows = zip(keys, zip(sizes, compress(page.expiries, is_old), compress(kinds, is_old), strict=True), strict=True)
        shard.candidates.update(compress(rows, map(self._stamp_max.__ge__, self._reads.stamps(keys, repeat(0)))))
        for key in shard.last_rows.keys() & keys:  # their write is in flight
            shard.candidates.pop(key, None)
        self._hand = page.frontier or b""
        if page.frontier is None:
            shard.sample.widen()
        return page.frontier is None

    def fill(self, write: Eviction) -> None:
        """Give an eviction its keys. Requires: it is the first write of its group, which is sequenced next."""
        candidates, owed_bytes = self._shard.candidates, self.owed_bytes
        queue = self._committer.claims.queues.get(write.tablet)
        claims = [] if queue is None else queue.obstacles_to_writes()
        if any(claim.purpose is Purpose.BARRIER for claim in claims):  # it ends in a moment
            return
        keys, freed_bytes = list[bytes](), 0
        for key, read_at in zip([*candidates], self._reads.stamps(candidates, repeat(0)), strict=True):
            if freed_bytes >= owed_bytes:
                break
            if read_at > self._stamp_max or (claims and self._is_claimed(key, claims)):  # Z5
                del candidates[key]
            else:
                keys.append(key)
                freed_bytes += candidates[key][0]
        if keys:
            self._ordered_bytes = owed_bytes - freed_bytes
            write.keys = keys
            write.values = [b""] * len(keys)
            write.refusal = None

    def _is_claimed(self, key: bytes, claims: list[Claim]) -> bool:
        """A claim also counts as a use, so that the hand finds other keys."""
        is_claimed = any(map(Claim(Purpose.WRITE, self._shard.period.tablet, exclusive={key}).clash, claims))
        if is_claimed:
            self._reads.note([key], self._store.groups.last_version + 1)
        return is_claimed
