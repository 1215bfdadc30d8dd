"""`PositionCalls`: a client's requests to the queues of locks. Without I/O.

A queue only makes a lock fair. So after a failure, as without a router, the client takes its
locks without asking for a while, and they depend on nothing but their keys.
"""

from shardkv.client.core.calls import ClientCall
from shardkv.wire.lock_turns import LockTurn
from shardkv.wire.messages import Op, decode_any

POSITION_TIMEOUT_S = 1.0
REST_S = 5.0


class PositionCalls:
    """The requests of one client. Times are monotonic."""

    def __init__(self) -> None:
        self._rests_until = 0.0

    def new(self, key: bytes, waiter: bytes, waited_s: float | None, now: float) -> ClientCall | None:
        """Return the call that asks for a position, or leaves with `waited_s` None. None: do not ask now."""
        if now < self._rests_until:
            return None
        waited_ms = None if waited_s is None else round(waited_s * 1000)
        return ClientCall(Op.LOCK_TURN, LockTurn(key, waiter, waited_ms), decode_any)

    def on_failure(self, now: float) -> None:
        self._rests_until = now + REST_S
