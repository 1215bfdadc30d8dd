"""Reads the rows of reservations, and keeps those with a TTL from expiring until the reservations end (T23, T3)."""

import asyncio
from collections.abc import Callable, Sequence

from shardkv.limits import for_redis_transactions
from shardkv.wire.frames import LARGE_BYTES
from shardkv.wire.transactions import ClaimedRows, ReadWriteSet, check_key_count
from shardkv_node.ownership import ServingPeriod
from shardkv_node.runtime.node_context import NodeContext
from shardkv_node.transactions.locking import LookupStep, fetch_rows, pages_in
from shardkv_node.writes.claims.queue import Claim, Row
from shardkv_node.writes.claims.table import conflict_of

ReservedParticipant = tuple[ServingPeriod, ReadWriteSet, Claim]


class ReservedRead:
    """One read of reservations. `value_bytes`: the most bytes of values to return.

    `take_memory`: takes memory for values of this size. Without any, they are left out, and the caller reads them
    itself. If this read waited instead, its reservations would run out.
    """

    def __init__(self, context: NodeContext, value_bytes: int, take_memory: Callable[[int], bool]) -> None:
        self._context = context
        self._store = context.store
        self._claims = context.committer.claims
        self._take_memory = take_memory
        self._bytes = 0
        self._bytes_max = min(value_bytes, context.limits.values_bytes_max)
        self.rows = ClaimedRows(is_held=True, keys=[], values=[], versions=[], ttls=[])

    async def add(self, participants: Sequence[ReservedParticipant], deadline: float | None) -> None:
        """Read the participants. The rows count only if their reservations are still granted afterwards.

        Raises TransactionConflict if an earlier call keeps one of the rows from expiring, once that has ended.
        """
        for period, participant, reservation in participants:
            reservation.alive.clear()  # if the read is repeated, its rows are those of the new moment
            keys = await self._keys_of(period, participant)
            await fetch_rows(self._context, period, keys, needs_values=True)
            step = LookupStep()
            for key in keys:
                period.require_open()
                if step.ends_with(self._read(reservation, key)):
                    await asyncio.sleep(0)
            check_key_count(len(self.rows.keys), for_redis_transactions(self._context.limits))
        for _, participant, reservation in participants:
            await self._require_expired(participant, reservation, deadline)

    async def _keys_of(self, period: ServingPeriod, participant: ReadWriteSet) -> list[bytes]:
        """Return the keys of a participant, and those in its ranges."""
        in_ranges: list[bytes] = []
        for span in participant.ranges:
            async for page in pages_in(self._context, period, span):
                in_ranges += page.keys
                check_key_count(len(in_ranges), self._context.limits)
        return [*dict.fromkeys(participant.read_keys + in_ranges)]

    def _read(self, reservation: Claim, key: bytes) -> Row | None:
        row = self._store.tablets.find(reservation.tablet).get_row(key)
        if row is None:
            return None
        value, version, expiry_ms = row
        if expiry_ms:
            reservation.keep_alive(key, row)
        size = self._bytes + len(value)
        fits = size <= self._bytes_max and (size <= LARGE_BYTES or self._take_memory(size))
        if fits:
            self._bytes = size
        self.rows.keys.append(key)
        self.rows.values.append(value if fits else None)
        self.rows.versions.append(version)
        self.rows.ttls.append(max(1, expiry_ms - self._store.time_ms()) if expiry_ms else 0)
        return row

    async def _require_expired(self, participant: ReadWriteSet, reservation: Claim, deadline: float | None) -> None:
        """Make sure that no other claim still needs a row that this read has found expired (T26).

        After a wait, the other shards have stopped their clocks too long ago. So the caller starts again.
        """
        holders = self._claims.holders_of_absent_rows(reservation, {*participant.read_keys}, participant.ranges)
        if earlier := self._claims.end_later_calls(holders, reservation.called_at):
            error = conflict_of(reservation)
            self._claims.release(reservation)
            await self._claims.new_wait(deadline).for_lock(earlier[0])
            raise error
