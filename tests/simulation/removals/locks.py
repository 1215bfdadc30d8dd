"""The rules of the queues of locks, each as the arguments of a `Removal`."""

from shardkv.locks.queues import LockQueues
from shardkv.locks.waiting import LockWaiter

TURNS, FREEZE = "workers_take_turns_at_a_lock", "waiters_for_a_lock_freeze"

LOCK_REMOVALS = {
    "lock/turn": (TURNS, "passed over", (LockWaiter._take, "self._position <= 1 or is_last", "True")),
    "lock/leave": (TURNS, "A turn came only", (LockWaiter._end, "if self._is_queued:", "if False:")),
    "lock/grace": (FREEZE, "hold up", (LockQueues.ask, "now - queue.free_since >= GRACE_S", "False")),
}
