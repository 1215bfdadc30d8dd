"""`Reservations`: lets a transaction that keeps conflicting hold back the writes of other threads.

Invariants: transactions and writes pass in the order of their arrival; a reservation lasts, and a write waits,
at most `RESERVATION_S`; the thread that has the reservation never waits for it. Every method requires the mutex.
"""

import threading
import time
from collections import deque
from dataclasses import dataclass
from math import inf

from shardkv_node.engine.embedded.fast_path import StoreGate

RESERVATION_S = 2.0


@dataclass(slots=True, eq=False)
class Reservation:
    """A place in the queue."""

    thread: int
    wakeup: threading.Condition
    ends_at: float = inf


class Reservations:
    """The queue of one engine. It is empty unless a transaction has a reservation or waits for one."""

    def __init__(self, gate: StoreGate) -> None:
        self.queue: deque[Reservation] = deque()
        self._gate = gate

    def wait_to_write(self) -> None:
        """Wait for the reservations ahead. The caller then queues its write without releasing the mutex."""
        if reservation := self.take(RESERVATION_S):
            self.leave(reservation)

    def take(self, timeout_s: float) -> Reservation | None:
        """Wait for a reservation, and return it. None: the timeout has passed, or this thread already has one."""
        reservation = Reservation(threading.get_ident(), threading.Condition(self._gate.mutex))
        deadline = time.monotonic() + timeout_s
        if self.queue and self.queue[0].thread == reservation.thread:
            return None
        self.queue.append(reservation)
        try:
            while (first := self.queue[0]) is not reservation:
                now = time.monotonic()
                if now >= first.ends_at:
                    self.leave(first)
                elif now >= deadline:
                    return None
                else:
                    self._gate.wait(reservation.wakeup, min(first.ends_at, deadline, now + RESERVATION_S) - now)
            reservation.ends_at = time.monotonic() + RESERVATION_S
            return reservation
        finally:
            if reservation.ends_at == inf:
                self.leave(reservation)

    def leave(self, reservation: Reservation) -> None:
        """End a reservation, unless it has run out."""
        if reservation in self.queue:
            self.queue.remove(reservation)
            if self.queue:
                self.queue[0].wakeup.notify()
