"""Generated from queues/aio/waiting.py by `python -m tests.make_client`: change that file."""

import math
import threading
import time
from collections import defaultdict
from collections.abc import Mapping

from shardkv.queues.blocking.background import Wakeup
from shardkv.queues.blocking.listener import QueueListener, QueueListeners
from shardkv.queues.blocking.taker import QueueTaker

LINGER_S = 5.0
"""How long the listeners outlive the last wait, so that a loop of short waits needs one watch."""


class QueueLine:
    def __init__(self, takers: Mapping[QueueTaker, QueueListeners]) -> None:
        """`takers`: each with the listeners of its client."""
        self._takers: dict[QueueListeners, list[QueueTaker]] = defaultdict(list)
        self._listeners: list[QueueListener] = []
        self._mutex = threading.Lock()
        self._wakeups: list[Wakeup] = []
        self._left_at = -math.inf
        self._wake_at: dict[QueueTaker, float] = {}
        """Only of the takers that have such a time."""
        for taker, listeners in takers.items():
            self._takers[listeners].append(taker)
            taker.add_follower(self, QueueLine._on_news)

    def join(self, wakeup: Wakeup) -> None:
        with self._mutex:
            self._wakeups.append(wakeup)

    def leave(self, wakeup: Wakeup) -> None:
        with self._mutex:
            self._left_at = time.monotonic()
            if wakeup in self._wakeups:
                self._wakeups.remove(wakeup)
            self._wake_first()

    def is_waiting(self) -> bool:
        return bool(self._wakeups) or time.monotonic() < self._left_at + LINGER_S

    def wake(self) -> None:
        with self._mutex:
            self._wake_first()

    def listen(self) -> None:
        """Make sure that the takers get their news. Requires: the caller has joined."""
        if self._listeners and all(listener.serves(self) for listener in self._listeners):
            return
        serving = []
        for listeners, takers in self._takers.items():
            serving += listeners.serve(self, takers)
        self._listeners = serving

    def due(self) -> set[QueueTaker]:
        """Return the takers whose queues may have a job now."""
        now = time.monotonic()
        with self._mutex:
            return {taker for taker, wake_at in self._wake_at.items() if wake_at <= now}

    def turn_at(self, wakeup: Wakeup) -> float:
        """Return when this worker should look."""
        with self._mutex:
            return min(self._wake_at.values(), default=math.inf) if self._wakeups[0] is wakeup else math.inf

    def _on_news(self, taker: QueueTaker) -> None:
        with self._mutex:
            earlier = self._wake_at.pop(taker, math.inf)
            wake_at = taker.wake_at
            if wake_at < math.inf:
                self._wake_at[taker] = wake_at
            if wake_at < earlier:
                self._wake_first()

    def _wake_first(self) -> None:
        for wakeup in self._wakeups[:1]:
            wakeup.set()
