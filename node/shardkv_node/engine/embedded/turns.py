"""`TransactionTurns`: lets a transaction that keeps conflicting hold back the writes of other threads.

Invariants: transactions and writes pass in the order of their arrival; a turn lasts, and a write waits, at most
`TURN_S`; the thread that has the turn never waits for it. Every method requires the mutex.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from dataclasses import dataclass
from math import inf

from shardkv_node.engine.embedded.fast_path import StoreGate

TURN_S = 2.0


@dataclass(slots=True, eq=False)
class Turn:
    """A place in the queue."""

    thread: int
    wakeup: threading.Condition
    ends_at: float = inf


class TransactionTurns:
    """The queue of one engine. It is empty unless a transaction has a turn or waits for one."""

    def __init__(self, gate: StoreGate) -> None:
        self.queue: deque[Turn] = deque()
        self._gate = gate

    def wait_to_write(self) -> None:
        """Wait for the turns ahead. The caller then queues its write without releasing the mutex."""
        if turn := self.take(TURN_S):
            self.leave(turn)

    def take(self, timeout_s: float) -> Turn | None:
        """Wait for a turn, and return it. None: the timeout has passed, or this thread already has one."""
        turn, deadline = (
            Turn(threading.get_ident(), threading.Condition(self._gate.mutex)),
            time.monotonic() + timeout_s,
        )
        if self.queue and self.queue[0].thread == turn.thread:
            return None
        self.queue.append(turn)
        try:
            while (first := self.queue[0]) is not turn:
                now = time.monotonic()
                if now >= first.ends_at:
                    self.leave(first)
                elif now >= deadline:
                    return None
                else:
                    self._gate.wait(turn.wakeup, min(first.ends_at, deadline, now + TURN_S) - now)
            turn.ends_at = time.monotonic() + TURN_S
            return turn
        finally:
            if turn.ends_at == inf:
                self.leave(turn)

    def leave(self, turn: Turn) -> None:
        """End a turn, unless it has run out."""
        if turn in self.queue:
            self.queue.remove(turn)
            if self.queue:
                self.queue[0].wakeup.notify()
