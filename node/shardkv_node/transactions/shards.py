"""`Shards`: the unfinished transactions of each served shard, and what all steps of the protocol need of a node.

Invariant: a `ShardState` belongs to one period. The next period starts from the stored rows alone (T7).
"""

import asyncio
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import partial

from shardkv.errors import ConditionFailed, OutcomeUnknown, ShardFenced, ShardKVError, ShardUnavailable
from shardkv.topology.documents import ShardDocument
from shardkv.topology.view import KeyspaceView
from shardkv_node.engine.writes.hidden_keys import RECORD
from shardkv_node.engine.writes.write_request import WriteRequest
from shardkv_node.ownership import ServingPeriod
from shardkv_node.runtime.node_context import NodeContext, called_back
from shardkv_node.transactions.record_format import PrepareRecord, Slots
from shardkv_node.writes.claims.queue import Claim
from shardkv_node.writes.queued_write import QueuedWrite
from shardkv_node.writes.write_frames import to_reported_error

DRAIN_POLL_INTERVAL_S = 0.002

Outcome = asyncio.Future[ShardKVError | None]
"""The end of a write: None if it was applied."""


@dataclass(slots=True, eq=False)
class PreparedParticipant:
    """A participant whose prepare record is stored, or queued for writing."""

    stored: PrepareRecord
    slot: int
    size: int
    lock: Claim
    ending: Outcome | None = None
    """The outcome of the write that applies or discards it."""
    is_asking: bool = False


class ShardState:
    """The unfinished transactions of one shard."""

    def __init__(self, period: ServingPeriod, slots: Slots) -> None:
        self.period = period
        self.slots = slots
        self.participants: dict[bytes, PreparedParticipant] = {}
        """By ticket."""
        self.running: set[bytes] = set()
        """Attempts of this home that may still commit."""
        self.committed: set[bytes] = set()
        """Attempts with a commit record, of which some shard has not confirmed its FINISH yet."""
        self.spent_slots: set[int] = set()
        """Free slots that may still hold a finished record."""


class Shards:
    """The states of a node's shards, and the `Drain` of its splits and merges."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self.states: dict[ServingPeriod, ShardState] = {}
        self._draining: set[int] = set()
        self.paused: set[int] = set()
        context.ownership.on_end.append(self._forget)

    def _forget(self, period: ServingPeriod) -> None:
        if self.states.pop(period, None) is not None:
            self._context.committer.withdraw_queued(period.tablet)  # T7: the deletion of a record has no claim

    def state_of(self, period: ServingPeriod) -> ShardState:
        """Return the state of an open period. Raises ShardFenced, StorageError."""
        state = self.states.get(period)
        if state is None:
            period.require_open()
            state = self.states[period] = ShardState(period, Slots(self._context.store.tablets.find(period.tablet)))
        return state

    def view_of(self, period: ServingPeriod) -> KeyspaceView:
        """Return the newest view of the keyspace of a shard. Raises ShardFenced if the shard is not part of it."""
        topology = self._context.views.newest
        shard = topology.shards.get(period.shard)
        view = None if shard is None else topology.keyspaces.get(shard.keyspace)
        if shard is None or view is None or view.shard_at(shard.start).id != shard.id:
            raise ShardFenced(f"Shard {period.shard} was replaced, or is not part of a keyspace.")
        return view

    def shard_at(self, period: ServingPeriod, token: int | bytes) -> ShardDocument:
        """Return the shard of a token, in the keyspace of this one. Raises ShardFenced, ShardUnavailable."""
        shard = self.view_of(period).shard_at(token)
        if token < shard.start or (shard.stop is not None and token >= shard.stop):  # type: ignore[operator]
            raise ShardUnavailable(f"The keyspace of shard {period.shard} lacks a shard.")
        return shard

    def require_unwatched(self, period: ServingPeriod, keys: list[bytes]) -> None:
        """Raise ConditionFailed if the changes of one of these keys are recorded (W32).

        Requires: they are locked. A watch that starts later cannot read them before the commit, so it misses nothing.
        """
        history = self._context.store.writer.history.recorded.get(period.tablet)
        if history is not None and any(map(history.ranges().has, keys)):
            raise ConditionFailed("A key of a shared commit is watched. Nothing was written.", detail={"watched": True})

    def submit(
        self, period: ServingPeriod, write: WriteRequest, deadline: float | None = None, *, lingers: bool = False
    ) -> Outcome:
        """Write in this period or never (T8). The result is None if the write was applied, else its error."""
        outcome: Outcome = asyncio.get_running_loop().create_future()

        def on_done(write: WriteRequest) -> None:
            error = None if write.error is None else to_reported_error(write.error)
            if error is not None and self._context.store.health.poisoned:
                error = OutcomeUnknown(f"The node failed during the write: {error.message}")
            if not outcome.done():
                outcome.set_result(error)

        write.done = on_done
        try:
            period.require_open()
            self._context.committer.submit(QueuedWrite(write, deadline, is_claimed=True, lingers=lingers))
        except ShardKVError as error:
            outcome.set_result(error if isinstance(error, ShardFenced) else to_reported_error(error))
        return outcome

    async def confirm(self, periods: Collection[ServingPeriod]) -> None:
        """Check, as the `ReadGate` does, that what was just read from these shards may be revealed. Raises ShardFenced.

        This always takes a round trip to the followers.
        """
        committer, tablets = self._context.committer, {period.tablet for period in periods}
        for tablet in tablets & committer.read_limits.keys():
            if tablet in committer.read_limits:
                await called_back(partial(committer.after_group, tablet=tablet))
        for period in periods:
            period.require_open()
        if replicated := committer.replicated & tablets:
            confirmed: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
            committer.replicas.confirm(replicated, confirmed.set_result)
            if not await asyncio.shield(confirmed):
                raise ShardFenced("The other replicas of the shard did not confirm that this node is its primary.")

    def check_invariants(self, period: ServingPeriod) -> None:
        """Assert that each prepare record of a served shard is locked (T7), and that each unfinished commit has its
        record (T11). For tests. Raises StorageError."""
        state = self.states.get(period)
        queue = self._context.committer.claims.queues.get(period.tablet, ())
        slots = Slots(self._context.store.tablets.find(period.tablet))
        if state is not None:
            recorded = {record.attempt for record in slots.records.values()}
            assert state.committed <= recorded, f"shard {period.shard} has an unfinished commit without a record"
            is_free = state.slots.free_among(RECORD, state.spent_slots) == state.spent_slots
            assert is_free, f"shard {period.shard} is about to delete a record that is in use"
        for slot, stored in slots.prepared.items():
            participant = None if state is None else state.participants.get(stored.ticket)
            assert participant is not None and participant.slot == slot, (
                f"shard {period.shard} has forgotten a prepare record"
            )
            lock = participant.lock
            assert lock.is_granted and lock in queue, f"shard {period.shard} has a prepare record without a lock"
            has_writes = lock.exclusive.issuperset(participant.stored.changes.keys)
            has_reads = (lock.shared | lock.exclusive).issuperset(stored.shared) and [*lock.ranges] == stored.ranges
            assert has_writes and has_reads, f"a lock in shard {period.shard} lacks keys of its participant"
            assert lock.alive.keys() >= {*stored.expiring}, (
                f"a row of a participant in shard {period.shard} can expire (T3)"
            )

    # Splits and merges (T14)

    def require_undrained(self, period: ServingPeriod) -> None:
        """Raise ShardFenced if a shard takes no new transactions."""
        if period.shard in self._draining:
            raise ShardFenced(f"Shard {period.shard} is about to be split or merged.")
        if period.shard in self.paused:
            raise ShardFenced(f"The keyspace of shard {period.shard} is about to change its kind.")

    async def drain(self, shards: Sequence[int]) -> None:
        """Refuse new transactions until `resume`, and wait for the end of the others. Raises ShardUnavailable."""
        self._draining.update(shards)
        limit_s = self._context.fence_limit_s(shards[0])
        try:
            async with asyncio.timeout(limit_s):
                while not all(map(self.is_quiet, shards)):
                    await asyncio.sleep(DRAIN_POLL_INTERVAL_S)
        except TimeoutError:
            self.resume(shards)
            raise ShardUnavailable(f"Its transactions did not finish within {limit_s:.3g} s.") from None

    def resume(self, shards: Sequence[int]) -> None:
        self._draining.difference_update(shards)

    def is_quiet(self, shard: int) -> bool:
        """Whether a shard has no lock, prepare record or commit record. Only a period shows what is stored."""
        period = self._context.ownership.period_of(shard)
        if period is None or not period.is_settled:
            return False
        state, queue = self.states.get(period), self._context.committer.claims.queues.get(period.tablet)
        is_locked = queue is not None and any(queue.locks())
        return not is_locked and (state is None or not (state.participants or state.running or state.committed))
