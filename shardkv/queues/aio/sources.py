"""`take_first`: takes jobs from the first of some queues that has any, and waits until one has."""

import time
from collections.abc import Callable
from typing import Any
from weakref import WeakValueDictionary

from shardkv.queues.aio.background import AsyncWakeup, current_owner
from shardkv.queues.aio.job import AsyncQueueJob
from shardkv.queues.aio.listener import FEW_QUEUES
from shardkv.queues.aio.taker import AsyncQueueTaker
from shardkv.queues.aio.waiting import AsyncQueueLine
from shardkv.queues.arguments import WantedJobs
lazy from shardkv.queues.aio.queue import AsyncQueue


class _SharedLines(WeakValueDictionary[frozenset[AsyncQueueTaker], AsyncQueueLine]):
    """The lines of a client's workers, by the takers of their queues."""


class AsyncQueueSources[Payload = Any]:
    """A set of queues, and the line of the workers that wait for it."""

    def __init__(self, queues: list[AsyncQueue[Payload]]) -> None:
        self.queues = frozenset(queues)
        self.owner = current_owner()
        self._by_taker = {queue._workers().taker: queue for queue in reversed(queues)}
        lines = queues[0]._store.db._layers.state(_SharedLines)
        takers = frozenset(self._by_taker)
        self.line = lines.get(takers) or lines.setdefault(
            takers, AsyncQueueLine({taker: queue._workers().listeners for taker, queue in self._by_taker.items()})
        )

    async def take_due(self, queues: list[AsyncQueue[Payload]], wanted: WantedJobs) -> list[AsyncQueueJob[Payload]]:
        """Ask the queues that may have jobs now, in the order of `queues`."""
        due = {self._by_taker[taker] for taker in self.line.due()}
        for queue in filter(due.__contains__, queues) if len(due) > 1 else due:
            if jobs := await queue._take_now(wanted):
                return jobs
        return []


def _sources_of[Payload](queues: list[AsyncQueue[Payload]]) -> AsyncQueueSources[Payload]:
    """Return the sources for a list. Those of a long one are kept, since creating them costs time for each queue."""
    known = queues[0]._known_sources
    if known is not None and known.owner == current_owner() and known.queues == frozenset(queues):
        return known
    sources = AsyncQueueSources(queues)
    if len(queues) > FEW_QUEUES:
        for queue in queues:
            queue._known_sources = sources
    return sources


async def take_first[Payload](
    queues: list[AsyncQueue[Payload]],
    wanted: WantedJobs,
    wakeup: AsyncWakeup | None = None,
    is_stopped: Callable[[], bool] = bool,
    *,
    trusts_watch: bool = False,
) -> list[AsyncQueueJob[Payload]]:
    """Take jobs, or return none after the wait. To end that early, make `is_stopped` true, and then set `wakeup`.

    It polls each queue if there are few, or if the caller does not wait. Otherwise, a watch reports which to poll.
    `trusts_watch`: it does so for few queues too. That saves empty takes, but a new job may be noticed a little later.
    """
    asks_each = len(queues) <= FEW_QUEUES and not trusts_watch
    deadline = time.monotonic() + wanted.wait_s
    if asks_each or not wanted.wait_s:
        for queue in queues:
            if jobs := await queue._take_now(wanted):
                return jobs
        if not wanted.wait_s:
            return []

    wakeup = wakeup or AsyncWakeup()
    sources = _sources_of(queues)
    line = sources.line
    is_first_round = not asks_each
    try:
        line.join(wakeup)
        while True:
            wakeup.clear()
            await line.listen()
            if is_stopped():
                return []
            is_turn = is_first_round or line.turn_at(wakeup) <= time.monotonic()
            if is_turn and (jobs := await sources.take_due(queues, wanted)):
                return jobs
            if time.monotonic() >= deadline:
                return []
            is_first_round = False
            await wakeup.wait(min(deadline, line.turn_at(wakeup)) - time.monotonic())
    finally:
        line.leave(wakeup)
