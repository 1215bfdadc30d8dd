"""Generated from queues/aio/sources.py by `python -m tests.make_client`: change that file."""

import time
from collections.abc import Callable
from typing import Any
from weakref import WeakValueDictionary

from shardkv.queues.arguments import WantedJobs
from shardkv.queues.blocking.background import Wakeup, current_owner
from shardkv.queues.blocking.job import QueueJob
from shardkv.queues.blocking.listener import FEW_QUEUES
from shardkv.queues.blocking.taker import QueueTaker
from shardkv.queues.blocking.waiting import QueueLine
lazy from shardkv.queues.blocking.queue import Queue


class _SharedLines(WeakValueDictionary[frozenset[QueueTaker], QueueLine]):
    """The lines of a client's workers, by the takers of their queues."""


class QueueSources[Payload = Any]:
    """A set of queues, and the line of the workers that wait for it."""

    def __init__(self, queues: list[Queue[Payload]]) -> None:
        self.queues = frozenset(queues)
        self.owner = current_owner()
        self._by_taker = {queue._workers().taker: queue for queue in reversed(queues)}
        lines = queues[0]._store.db._layers.state(_SharedLines)
        takers = frozenset(self._by_taker)
        self.line = lines.get(takers) or lines.setdefault(
            takers, QueueLine({taker: queue._workers().listeners for taker, queue in self._by_taker.items()})
        )

    def take_due(self, queues: list[Queue[Payload]], wanted: WantedJobs) -> list[QueueJob[Payload]]:
        """Ask the queues that may have jobs now, in the order of `queues`."""
        due = {self._by_taker[taker] for taker in self.line.due()}
        for queue in filter(due.__contains__, queues) if len(due) > 1 else due:
            if jobs := queue._take_now(wanted):
                return jobs
        return []


def _sources_of[Payload](queues: list[Queue[Payload]]) -> QueueSources[Payload]:
    """Return the sources for a list. Those of a long one are kept, since creating them costs time for each queue."""
    known = queues[0]._known_sources
    if known is not None and known.owner == current_owner() and known.queues == frozenset(queues):
        return known
    sources = QueueSources(queues)
    if len(queues) > FEW_QUEUES:
        for queue in queues:
            queue._known_sources = sources
    return sources


def take_first[Payload](
    queues: list[Queue[Payload]],
    wanted: WantedJobs,
    wakeup: Wakeup | None = None,
    is_stopped: Callable[[], bool] = bool,
    *,
    trusts_watch: bool = False,
) -> list[QueueJob[Payload]]:
    """Take jobs, or return none after the wait. To end that early, make `is_stopped` true, and then set `wakeup`.

    It polls each queue if there are few, or if the caller does not wait. Otherwise, a watch reports which to poll.
    `trusts_watch`: it does so for few queues too. That saves empty takes, but a new job may be noticed a little later.
    """
    asks_each = len(queues) <= FEW_QUEUES and not trusts_watch
    deadline = time.monotonic() + wanted.wait_s
    if asks_each or not wanted.wait_s:
        for queue in queues:
            if jobs := queue._take_now(wanted):
                return jobs
        if not wanted.wait_s:
            return []

    wakeup = wakeup or Wakeup()
    sources = _sources_of(queues)
    line = sources.line
    is_first_round = not asks_each
    try:
        line.join(wakeup)
        while True:
            wakeup.clear()
            line.listen()
            if is_stopped():
                return []
            is_turn = is_first_round or line.turn_at(wakeup) <= time.monotonic()
            if is_turn and (jobs := sources.take_due(queues, wanted)):
                return jobs
            if time.monotonic() >= deadline:
                return []
            is_first_round = False
            wakeup.wait(min(deadline, line.turn_at(wakeup)) - time.monotonic())
    finally:
        line.leave(wakeup)
