"""`Participants`: a shard's side of the transactions whose home is another shard: PREPARE, FINISH and ASK.

Invariant: the keys of a prepare record are locked, in every period (T7). The record leaves only by FINISH, or when its
home has said that the attempt can no longer commit (T13).
"""

import asyncio
import os
from collections.abc import Sequence
from functools import partial, reduce
from itertools import compress
from time import monotonic

from shardkv.errors import OutcomeUnknown, ShardKVError
from shardkv.limits import MIB
from shardkv.topology.bounds import own_rows
from shardkv.transport.loop import Tasks, tick_of
from shardkv.transport.serving.admission.load_limits import overloaded
from shardkv.wire.checks import PUT
from shardkv.wire.frames import encode, route_of
from shardkv.wire.messages import Op
from shardkv.wire.rows import mask_of
from shardkv.wire.transactions import Ask, CommitTime, Finish, Growth, Prepare, Prepared
from shardkv_node.engine.writes.hidden_keys import PREPARED, slot_key
from shardkv_node.engine.writes.write_request import WriteRequest
from shardkv_node.ownership import ServingPeriod
from shardkv_node.runtime.failpoints import failpoint
from shardkv_node.runtime.node_context import NodeContext
from shardkv_node.transactions.locking import LockedParticipant, Locker, write_of
from shardkv_node.transactions.peers import Peers, timeout_after
from shardkv_node.transactions.record_format import PrepareRecord, WriteSet
from shardkv_node.transactions.shards import Outcome, PreparedParticipant, Shards, ShardState
from shardkv_node.writes.claims.queue import Claim, Purpose
from shardkv_node.writes.loss_tombstones import tombstone_rows

TICKET_BYTES = 8
STORED_BYTES_MAX = 64 * MIB
"""Limit for the prepare records of a node, so that the reserve of a full disk has room to apply them (T12)."""
ASK_AFTER_S = 0.5
ASK_INTERVAL_S = 0.25
UNDECIDED_S = 5.0
"""A participant is in doubt after this time, even if its home answers that the attempt is running (T28)."""
_OVERDUE = b"", 0, 1
"""In place of a row that has expired since its prepare record was stored."""


class Participants:
    """The participants that one node holds."""

    def __init__(self, context: NodeContext, shards: Shards, locker: Locker, peers: Peers, tasks: Tasks) -> None:
        self._context = context
        self._claims = context.committer.claims
        self._shards = shards
        self._locker = locker
        self._peers = peers
        self._tasks = tasks
        self._bytes = 0
        self._timer: asyncio.TimerHandle | None = None

    def restore(self, state: ShardState) -> None:
        """Lock the keys of the prepare records that were stored when a period began (T7)."""
        for slot, stored in state.slots.prepared.items():
            stored.changes = self._own_changes(state.period, stored.changes)
            lock = Claim(Purpose.LOCK, state.period.tablet, {*stored.shared}, {*stored.changes.keys}, stored.ranges)
            for key in stored.expiring:
                lock.shared.add(key)  # the prepare records of 0.3.0 omit it there
                lock.keep_alive(key, self._context.store.tablets.find(lock.tablet).get_head(key) or _OVERDUE)
            self._claims.restore(lock)
            self._hold(state, PreparedParticipant(stored, slot, len(encode(stored)), lock))

    def _own_changes(self, period: ServingPeriod, changes: WriteSet) -> WriteSet:
        """Omit the keys of other shards. `cluster recover` can make a shard out of a tablet of its parent."""
        shard = self._context.views.newest.shards.get(period.shard)
        own = own_rows([shard], [changes.keys]).get(0) if changes.keys else None
        if own is None:
            return changes
        mask = mask_of(own, len(changes.keys))
        keys, values = [*compress(changes.keys, mask)], [*compress(changes.values, mask)]
        return WriteSet(keys, bytes(compress(changes.kinds, mask)), values, [*compress(changes.ttl_ms, mask)])

    # PREPARE

    async def prepare(self, request: Prepare) -> Prepared:
        """Lock and check all participants, and store their prepare records: none if one is refused, or T39 applies."""
        periods = [self._context.ownership.period_at(participant.route) for participant in request.parts]
        locked: list[LockedParticipant] = []
        growth = None
        try:
            for period, participant in zip(periods, request.parts, strict=True):
                locked.append(await self._locker.lock_to_commit(period, participant, request.owner))
                if request.unwatched:
                    self._shards.require_unwatched(period, participant.keys)
            for each in locked:
                if each.bad_sum is not None:
                    raise each.bad_sum
            if self._context.committer.sized:
                total = reduce(Growth.plus, map(self._locker.growth_of, locked), Growth())
                growth = total.bytes, total.deletes
            tickets, outcomes = [], []
            must_store = not request.only_checks or any(map(self._needs_row, locked))
            while locked and must_store:
                tickets.append(ticket := os.urandom(TICKET_BYTES))
                outcomes.append(self._store(request, locked[0], ticket))
                del locked[0]
        finally:
            for each in locked:
                self._claims.release(each.lock)
        if not must_store:
            await self._shards.confirm(periods)
        await _all_applied(outcomes)
        failpoint("part.prepared")
        return Prepared(tickets, growth)

    def _needs_row(self, locked: LockedParticipant) -> bool:
        """Return whether to store a prepare record (T39). It also keeps rows alive (T3), and syncs what was read."""
        context = self._context
        is_synced = context.store.options.durability == "always" or locked.period.tablet in context.committer.replicated
        return bool(locked.changes.keys or locked.tombstones or locked.lock.alive) or not is_synced

    def _store(self, request: Prepare, locked: LockedParticipant, ticket: bytes) -> Outcome:
        """Write a prepare record. From now on, its lock lasts as long as it does."""
        lock, state = locked.lock, self._shards.state_of(locked.period)
        shared, expiring = sorted(lock.shared - lock.exclusive), [*lock.alive]
        stored = PrepareRecord(
            ticket, request.attempt, request.home_key, shared, [*lock.ranges], expiring, locked.changes
        )
        stored.prepared_ms, stored.tombstones = self._context.store.time_ms(), [*locked.tombstones]
        slot, rows = state.slots.take(PREPARED, stored)
        size = len(rows[slot_key(PREPARED, slot)] or b"")
        if self._bytes and self._bytes + size > STORED_BYTES_MAX:
            state.slots.free(PREPARED, slot)
            message = f"This node holds {self._bytes} bytes of unfinished transactions."
            raise overloaded(message, retry_after_s=ASK_INTERVAL_S)
        self._hold(state, participant := PreparedParticipant(stored, slot, size, lock))

        def on_stored(outcome: Outcome) -> None:
            if outcome.cancelled() or isinstance(outcome.result(), OutcomeUnknown):
                return
            if outcome.result() is None:
                state.slots.note_stored(rows)
            else:
                self._drop(state, participant)

        outcome = self._shards.submit(state.period, WriteRequest(lock.tablet, [], PUT, [], hidden=rows, sync=True))
        outcome.add_done_callback(on_stored)
        return outcome

    def _hold(self, state: ShardState, participant: PreparedParticipant) -> None:
        state.participants[participant.stored.ticket] = participant
        self._bytes += participant.size
        participant.lock.is_stored = True
        participant.lock.on_end.append(partial(self._count_out, participant.size))
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(ASK_INTERVAL_S, self._ask_about_old_participants)

    def _count_out(self, size: int) -> None:
        self._bytes -= size

    def _drop(self, state: ShardState, participant: PreparedParticipant) -> None:
        if state.participants.pop(participant.stored.ticket, None) is not None:
            state.slots.free(PREPARED, participant.slot)
            self._claims.release(participant.lock)

    # FINISH

    async def finish(self, request: Finish) -> None:
        """Commit or abort participants. If this raises an error, some of them may be left."""
        outcomes, absent, refusal = list[Outcome](), list[ServingPeriod](), None
        for route, ticket in request.tickets:
            try:
                period = self._context.ownership.period_at(route)
                state = self._shards.states.get(period)
                participants = [] if state is None else _participants_of(state, request.attempt, ticket)
                if state is not None:
                    outcomes += [
                        self._end(state, participant, request.time, applies=ticket is not None)
                        for participant in participants
                    ]
                if ticket is not None and not participants:
                    absent.append(period)
            except ShardKVError as error:
                refusal = error
        if absent:
            await self._shards.confirm(absent)
        await _all_applied(outcomes)
        if refusal is not None:
            raise refusal
        if outcomes and request.tickets[0][1] is not None:
            failpoint("part.finished")

    def _end(
        self, state: ShardState, participant: PreparedParticipant, time: CommitTime | None = None, *, applies: bool
    ) -> Outcome:
        """Delete a prepare record, with or without applying it, unless that is in progress."""
        if participant.ending is not None:
            return participant.ending
        changes = participant.stored.changes if applies else WriteSet([], b"", [], [])
        prepared_ms = participant.stored.prepared_ms
        committed_ms = time.on_clock_of_participant(prepared_ms) if time is not None and prepared_ms else None
        write = write_of(self._context.store, state.period.tablet, changes, committed_ms)
        write.hidden = {slot_key(PREPARED, participant.slot): None}
        write.sync, write.uses_reserve = bool(write.keys), True
        if applies and participant.stored.tombstones:  # T56
            write.hidden = {**write.hidden, **tombstone_rows(participant.stored.tombstones)}
            write.sync = True
        lingers = applies and not self._is_awaited(write.tablet)
        participant.ending = self._shards.submit(state.period, write, lingers=lingers)
        participant.lock.is_ending = True

        def on_ended(outcome: Outcome) -> None:
            if outcome.cancelled() or isinstance(outcome.result(), OutcomeUnknown):
                return
            if outcome.result() is None:
                self._drop(state, participant)
            else:
                participant.ending, participant.lock.is_ending = None, False
                self._claims.reconsider(participant.lock)

        participant.ending.add_done_callback(on_ended)
        return participant.ending

    def _is_awaited(self, tablet: int) -> bool:
        """Return whether a request or a watch may be waiting for the rows of a participant (T21)."""
        return self._claims.queues[tablet].has_had_waiters or tablet in self._context.store.writer.history.recorded

    # ASK

    def _ask_about_old_participants(self) -> None:
        loop = asyncio.get_running_loop()
        # On a busy node every participant lasts longer, and asking about them all would slow it down further.
        oldest = monotonic() - ASK_AFTER_S - tick_of(loop).slack_s
        has_participants = False
        for state in self._shards.states.values():
            for participant in state.participants.values():
                has_participants = True
                if participant.lock.granted_at <= oldest and not participant.is_asking and participant.ending is None:
                    participant.is_asking = True
                    self._tasks.start(self._ask(state, participant))
        self._timer = loop.call_later(ASK_INTERVAL_S, self._ask_about_old_participants) if has_participants else None

    async def _ask(self, state: ShardState, participant: PreparedParticipant) -> None:
        age_s, answer = monotonic() - participant.lock.granted_at, None
        try:
            token = self._shards.view_of(state.period).token_of(participant.stored.home_key)
            home = self._shards.shard_at(state.period, token)
            request = Ask(route_of(home.id, home.epoch), participant.stored.attempt)
            answer = await self._peers.call(home.node, Op.ASK, request, timeout_after(age_s))
            if answer is False and participant.stored.ticket in state.participants:
                self._end(state, participant, applies=False)
        except ShardKVError:
            pass  # it asks again
        finally:
            participant.is_asking = False
        self._claims.set_doubt(participant.lock, is_in_doubt=not isinstance(answer, bool) or age_s > UNDECIDED_S)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()


def _participants_of(state: ShardState, attempt: bytes, ticket: bytes | None) -> list[PreparedParticipant]:
    """Return the participant with a ticket (T11), or without one, all participants of an attempt."""
    if ticket is None:
        return [participant for participant in state.participants.values() if participant.stored.attempt == attempt]
    return [state.participants[ticket]] if ticket in state.participants else []


async def _all_applied(outcomes: Sequence[Outcome]) -> None:
    for outcome in outcomes:
        if (error := await outcome) is not None:
            raise error
