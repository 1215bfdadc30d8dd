"""The check that a new period locks a prepare record as its first period did (T7).

A client notices a lock that is missing only if it writes just that key in the moment after a failover. And few
participants meet one, so each participant is also restored on the side as soon as it is stored.
"""

from copy import copy
from types import SimpleNamespace

from shardkv_node.transactions.participants import Participants
from tests.simulation.world import scheduler


def check_restored_locks():
    """Requires a story without accepted losses, which can take keys away from a participant."""
    store, restore = Participants._store, Participants.restore
    first_locks = {}

    def noting_store(participants, request, locked, ticket):
        first_locks[ticket] = _covered_by(locked.lock)
        outcome = store(participants, request, locked, ticket)
        stored = participants._shards.state_of(locked.period).participants[ticket].stored
        expect_lock(stored, rehearse(participants, locked.period, stored))
        return outcome

    def rehearse(participants, period, stored):
        locks, stand_in = [], copy(participants)
        stand_in._claims = SimpleNamespace(restore=locks.append)
        stand_in._hold = lambda state, participant: None
        with scheduler.stopped_clock():
            restore(stand_in, SimpleNamespace(period=period, slots=SimpleNamespace(prepared={0: copy(stored)})))
        return locks[0]

    def expect_lock(stored, lock):
        if missing := first_locks[stored.ticket] - (_covered_by(lock) if lock else set()):
            scheduler.found(f"The lock of a restored participant lacks {sorted(missing, key=str)}.")

    def checked_restore(participants, state):
        restore(participants, state)
        for stored in state.slots.prepared.values():
            participant = state.participants.get(stored.ticket)
            expect_lock(stored, participant.lock if participant and participant.lock.is_granted else None)

    Participants._store = noting_store
    Participants.restore = checked_restore


def _covered_by(lock):
    return {
        *(("shared", key) for key in lock.shared | lock.exclusive),
        *(("exclusive", key) for key in lock.exclusive),
        *(("alive", key) for key in lock.alive),
        *(("range", start, stop) for start, stop in lock.ranges),
    }
