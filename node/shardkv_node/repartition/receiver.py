"""`Receiver`: writes copied rows to the new shards of this node, with the versions that they had (K1).

They are ordinary writes, so they are replicated, and slowed down like any others. Each is synced before its answer.

Invariant: after a COPY_ROWS has succeeded, all its shards have its dedupe records, united with the earlier ones (K5).
"""

import asyncio
from contextlib import nullcontext
from functools import partial

from shardkv.errors import ShardUnavailable
from shardkv_node.engine.rows.columns import COPIED, NO_EXPIRY, pack_u64
from shardkv_node.engine.writes.dedupe import united
from shardkv_node.engine.writes.write_request import WriteRequest
from shardkv_node.ownership import ServingPeriod
from shardkv_node.repartition.messages import CopiedRows, CopyRows
from shardkv_node.runtime.node_context import NodeContext
from shardkv_node.shard_changes.replica_changes import CLOCK_JUMP_MS_MAX
from shardkv_node.writes.queued_write import QueuedWrite
from shardkv_node.writes.write_frames import to_reported_error

_Records = dict[bytes, tuple[bytes, int]]
"""By key in a hidden tablet: value and expiry."""


class Receiver:
    """The receiver of one node."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._uniting = asyncio.Lock()
        """Held from the read of dedupe records until their successors are written."""

    async def receive(self, request: CopyRows) -> int:
        """Write the rows, and return the expiry clock. After an error, some shards may have theirs."""
        store, copied = self._context.store, CopiedRows.decode(request.rows.verified())
        if request.clock_ms - store.time_ms() <= CLOCK_JUMP_MS_MAX:  # what has expired on the sender stays expired
            store.committed.advance_clock(request.clock_ms)
        async with self._uniting if copied.records else nullcontext():
            records = await self._context.disk.run(partial(self._united, copied)) if copied.records else {}
            await self._write(request, copied, records)
        return store.time_ms()

    def _period_at(self, route: int) -> ServingPeriod:
        period = self._context.ownership.period_at(route)
        shard = self._context.views.newest.shards.get(period.shard)
        if shard is None or not shard.starts_empty:
            raise ShardUnavailable(f"Shard {period.shard} takes no copied rows.")
        return period

    def _united(self, copied: CopiedRows) -> _Records:
        """All new shards of a node get the same records, so the first stands for the others."""
        stored = self._context.store.tablets.find(self._period_at(copied.shards[0].route).tablet).records
        records: _Records = {}
        for key, value, expiry_ms in copied.records:
            row = None if stored is None else stored.get_row(key)
            records[key] = (united([value, row[0]]), max(expiry_ms, row[2])) if row else (united([value]), expiry_ms)
        return records

    async def _write(self, request: CopyRows, copied: CopiedRows, records: _Records) -> None:
        store, committer = self._context.store, self._context.committer
        hidden = {key: value for key, (value, _) in records.items()}
        expiries = pack_u64(expiry_ms for _, expiry_ms in records.values())
        writes = [
            WriteRequest(
                self._period_at(rows.route).tablet,
                rows.keys,
                COPIED,
                rows.values,
                rows.expiries,
                token=(request.session, request.number),
                again=request.again,
                is_attempt=True,
                hidden=hidden or None,
                hidden_expiries=expiries or NO_EXPIRY,
                sync=True,
            )
            for rows in copied.shards
        ]
        if copied.version > store.groups.last_version:
            store.committed.next_version(copied.version)
        submitted = []
        try:
            for write in writes:
                is_done = asyncio.Event()
                write.done = partial(_report_done, is_done)
                committer.submit(QueuedWrite(write))
                submitted.append(is_done)
        finally:  # the lock must outlast them
            for is_done in submitted:
                await is_done.wait()
        for write in writes:
            if write.error is not None:
                raise to_reported_error(write.error)


def _report_done(is_done: asyncio.Event, write: WriteRequest) -> None:
    is_done.set()
