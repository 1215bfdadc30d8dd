"""`SizeAdmission`: which writes to a keyspace with a limit must wait (Z6), and which are refused (Z7), on one node.

The maximum can be exceeded by two *margins*. One is what the nodes add before they hear of each other. The other is
what a keyspace that evicts may be behind; once writes are refused, it is a reserve for those that move rows.

Invariants: a write that waits has had no effect, and no later write to its keys passes it. It waits at most WAIT_S.
"""

import asyncio
from collections.abc import Callable, Iterable
from functools import partial
from itertools import compress
from math import inf
from typing import NamedTuple

from shardkv.base.units import size_text
from shardkv.errors import KeyspaceFull, Overloaded, ShardFenced, ShardKVError, StorageError
from shardkv.topology.documents import SizeLimit
from shardkv.transport.loop import Alarm
from shardkv.transport.serving.admission.load_limits import overloaded
from shardkv.wire.transactions import Growth
from shardkv_node.engine.rows.columns import DELETE, expand_kinds, expand_u64
from shardkv_node.engine.writes.write_request import WriteRequest
from shardkv_node.sizes.live_bytes import is_fleeting
from shardkv_node.sizes.quota_exempt_rows import is_definition, is_lease
from shardkv_node.sizes.shard import ShardSize
from shardkv_node.writes.committer import Committer
from shardkv_node.writes.queued_write import QueuedWrite

MARGIN = 1 / 20
"""The margin, as a share of the maximum size."""
RESERVE_BYTES_MIN = 16 * 1024
"""So that the jobs of a queue can change their state in a keyspace of any size."""
WAIT_S = 1.0
RETRY_AFTER_S = 0.05


class _HeldWrite(NamedTuple):
    until: float
    item: QueuedWrite


class SizeAdmission:
    """`total`: the size of the keyspace, as far as this node knows."""

    def __init__(self, keyspace: str, limit: SizeLimit, committer: Committer) -> None:
        self._keyspace = keyspace
        self.limit = limit
        self._committer = committer
        self._loop = asyncio.get_running_loop()
        self.total = 0
        self.spared_bytes = 0
        """The part of `total` that is never evicted, as of the last exchange."""
        self.step_bytes = 0
        """What this node may add between two exchanges."""
        self.grown_bytes = 0
        """What it has added since the last one. Deletes give no credit, since other nodes may use that room."""
        self.is_unsure = False
        """Whether writes wait because `total` lacks a shard that is about to be counted."""
        self._reserve_used = 0
        self._refused_bytes = 0
        """The growth of the last refused write, until a write adds bytes on any node."""
        self._waiting: list[_HeldWrite] = []
        self._waiting_keys: set[bytes] = set()
        self._alarm = Alarm(self._refuse_late)
        self._opened = asyncio.Event()
        self._waiting_commits = 0
        self._exchanges = 0
        """How many have begun."""

    @property
    def is_closed(self) -> bool:
        """Whether writes must wait for the next exchange."""
        return self.is_unsure or self.grown_bytes > self.step_bytes

    @property
    def kept_bytes(self) -> int:
        """The part of `total` that only its owners can free."""
        return self.spared_bytes if self.limit.evicts else self.total

    @property
    def is_full(self) -> bool:
        """Whether no byte fits, or the last write that needed room was refused, and would be again."""
        return self.may_refuse(max(1, self._refused_bytes))

    @property
    def has_waiters(self) -> bool:
        return bool(self._waiting or self._waiting_commits)

    def note_growth(self, size: int) -> None:
        """Note what a group adds to the shards of this node."""
        self.total += size
        if size > 0:
            self._refused_bytes = 0
        self.charge(size)

    def charge(self, size: int) -> None:
        """Take bytes from what this node may add."""
        self.grown_bytes = max(0, self.grown_bytes + size)
        self._use_reserve(size)

    def set_total(self, total: int) -> None:
        """What has left other shards, or has expired, refills the reserve too."""
        freed = max(0, self.total - total)
        if total > self.total:
            self._refused_bytes = 0
        self.total = total
        self._use_reserve(-freed)

    def _use_reserve(self, size: int) -> None:
        self._reserve_used = max(0, self._reserve_used + size) if self.kept_bytes > self.limit.max_bytes else 0

    # Refusals

    def may_refuse(self, size: int) -> bool:
        """Return whether writes with this many bytes need a closer look."""
        return size + self.kept_bytes > self.limit.max_bytes

    def refusal(self, growth: Growth, admitted_bytes: int = 0) -> KeyspaceFull | None:
        """Judge a write. `admitted_bytes`: the growth of the writes before it that `total` does not have yet."""
        max_bytes = self.limit.max_bytes
        if self.limit.evicts:  # the writes before it can be evicted, as far as this node knows
            admitted_bytes = 0
        if growth.bytes <= 0 or self.kept_bytes + admitted_bytes + growth.bytes <= max_bytes:
            return None
        reserve_bytes = max(self.step_bytes, RESERVE_BYTES_MIN) - self._reserve_used - admitted_bytes
        if growth.deletes and growth.bytes <= reserve_bytes:
            return None
        if growth.bytes <= max_bytes:  # a larger one would not fit into the empty keyspace either
            self._refused_bytes = growth.bytes
        return self._full(growth)

    def _full(self, growth: Growth) -> KeyspaceFull:
        name, max_bytes = self._keyspace, self.limit.max_bytes
        held, step = size_text(self.total), "Delete keys"
        if self.limit.evicts and growth.bytes > max_bytes:
            step = "Write less at once"
        elif self.limit.evicts:
            held = f"{size_text(self.spared_bytes)} of locks, queues, tables and logs, which are never evicted"
            step = "Move those to another keyspace"
        return KeyspaceFull(
            f"Keyspace {name!r} has no room for {size_text(growth.bytes)} more: it holds {held}, and "
            f"its maximum size is {size_text(max_bytes)}.",
            detail={"keyspace": name, "max_bytes": max_bytes, "used_bytes": self.total},
            hint=f"{step}, or raise the limit with `shardkv keyspace set {name} --max-size SIZE`.",
        )

    # Waiting

    def must_wait(self, write: WriteRequest) -> bool:
        if self._waiting_keys and not self._waiting_keys.isdisjoint(write.touched_keys):
            return True
        return self.is_closed and not write.deletes_only

    def hold(self, item: QueuedWrite) -> None:
        now = self._loop.time()
        wait_s = WAIT_S if item.deadline is None else min(WAIT_S, (item.deadline - now) / 2)
        self._waiting.append(_HeldWrite(now + wait_s, item))
        self._waiting_keys.update(item.write.touched_keys)
        self._alarm.set(item.deadline or inf)

    async def wait_until_open(self, deadline: float | None) -> None:
        """Let a commit wait for a new exchange, before it takes a lock. Raises Overloaded."""
        exchanges = self._exchanges
        self._waiting_commits += 1
        try:
            async with asyncio.timeout_at(min(self._loop.time() + WAIT_S, deadline or inf)):
                while self._exchanges == exchanges:
                    await self._opened.wait()
        except TimeoutError:
            raise self._overloaded() from None
        finally:
            self._waiting_commits -= 1

    def begin_exchange(self) -> None:
        """Note that the sizes of the next `review` are newer than all writes that wait now (Z9)."""
        self._exchanges += 1
        for waiter in self._waiting:
            waiter.item.has_fresh_sizes = True

    def review(self) -> None:
        """Submit the waiting writes again if they may continue, or else refuse those whose time is over."""
        if not self.is_closed:
            self.release()
        elif self._waiting:
            self._refuse_late()

    def _refuse_late(self) -> None:
        """Refuse the writes whose time is over. The alarm does that if an exchange outlasts a deadline."""
        now = self._loop.time()
        self._refuse(lambda waiter: waiter.until <= now, self._overloaded())
        self._alarm.set(min((waiter.item.deadline or inf for waiter in self._waiting), default=inf))

    def release(self) -> None:
        opened, self._opened = self._opened, asyncio.Event()
        opened.set()
        if self._waiting:
            self._committer.submit_first([waiter.item for waiter in self._waiting])
            self._waiting = []
            self._waiting_keys = set()

    def end_period(self, tablet: int) -> None:
        """Refuse the waiting writes to a tablet. They must not outlast the period in which they were accepted."""
        error = ShardFenced("The node stopped serving the shard while the write waited.")
        self._refuse(lambda waiter: tablet in waiter.item.write.tablets, error)

    def _refuse(self, is_chosen: Callable[[_HeldWrite], bool], error: ShardKVError) -> None:
        refused = [*filter(is_chosen, self._waiting)]
        if refused:
            self._waiting = [waiter for waiter in self._waiting if not is_chosen(waiter)]
            self._waiting_keys = {key for waiter in self._waiting for key in waiter.item.write.touched_keys}
        for waiter in refused:
            self._loop.call_soon(partial(waiter.item.write.fail, error))

    def _overloaded(self) -> Overloaded:
        message = f"Keyspace {self._keyspace!r} is written faster than its keys are counted or evicted."
        return overloaded(message, retry_after_s=RETRY_AFTER_S)


def growth_of(shard: ShardSize, keys: Iterable[bytes], kinds: Iterable[int], values: Iterable[bytes]) -> Growth:
    """Return what these puts and deletes would add to the applied rows of a shard, apart from a longer definition."""
    rows = zip(keys, kinds, values, strict=True)
    sizes = {key: 0 if kind == DELETE else len(key) + len(value) for key, kind, value in rows}
    growth = Growth()
    try:
        for key, size in sizes.items():
            old_size = shard.size_of(key)
            if is_definition(key, size):
                growth.bytes += min(0, size - old_size) if old_size else size
                growth.deletes = True  # a table that has lost its definition or fences stores them before it deletes
            else:
                growth.bytes += size - old_size
                growth.deletes |= old_size > 0 and not size
    except StorageError:  # a damaged table must not keep its keys from being replaced
        return Growth()
    return growth


def growth_of_write(shard: ShardSize, write: WriteRequest, now_ms: int) -> Growth:
    """Return the same for a write that is not sequenced yet, without what never needs room.

    That is: more digits of a counter, rows that expire at once, and the leases of jobs.
    """
    if write.deletes_only or write.keeps_value:
        return Growth()
    count = len(write.keys)
    kinds = expand_kinds(write.kinds, count)
    existing = {key for key, version in write.conditions if version}
    if existing:  # a take puts the job under a new key
        existing.update(key for key, kind in zip(write.keys, kinds, strict=True) if kind != DELETE)
    needs_quota = [
        not (is_fleeting(expiry_ms, now_ms) or (expiry_ms and not value and is_lease(key, existing)))
        for key, value, expiry_ms in zip(write.keys, write.values, expand_u64(write.expiries, count), strict=True)
    ]
    growth = growth_of(
        shard,
        compress(write.keys, needs_quota),
        compress(kinds, needs_quota),
        compress(write.values, needs_quota),
    )
    return Growth() if write.add is not None and growth.bytes < write.size else growth
