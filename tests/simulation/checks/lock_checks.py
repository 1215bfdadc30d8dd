"""The check that a new period locks a stored part as its first period did (T7).

A client notices a lock that is missing only if it writes just that key in the moment after a failover.
"""

from shardkv_node.transactions.parts import Parts
from tests.simulation.world import scheduler


def check_restored_locks():
    """Requires a story without accepted losses, which can take keys away from a part."""
    store, restore = Parts._store, Parts.restore
    first_locks = {}

    def noting_store(parts, request, locked, ticket):
        first_locks[ticket] = _covered_by(locked.lock)
        return store(parts, request, locked, ticket)

    def checked_restore(parts, state):
        restore(parts, state)
        for stored in state.slots.parts.values():
            part = state.parts.get(stored.ticket)
            restored = _covered_by(part.lock) if part and part.lock.is_granted else set()
            if missing := first_locks[stored.ticket] - restored:
                scheduler.found(f"The lock of a restored part lacks {sorted(missing, key=str)}.")

    Parts._store = noting_store
    Parts.restore = checked_restore


def _covered_by(lock):
    return {
        *(("shared", key) for key in lock.shared | lock.exclusive),
        *(("exclusive", key) for key in lock.exclusive),
        *(("alive", key) for key in lock.alive),
        *(("range", start, stop) for start, stop in lock.ranges),
    }
