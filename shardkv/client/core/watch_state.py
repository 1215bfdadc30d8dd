"""`WatchState`: what `Watch` and `AsyncWatch` have in common."""

from collections.abc import Callable

from shardkv.client.core.partial import Missing
from shardkv.client.core.watch import WatchPlan
from shardkv.errors import ClientClosed, DeadlineExceeded
from shardkv.wire.watch import WatchPart

FIRST_ANSWERS_S = 2.0
"""How long a start from a cursor waits for the first answer of each node, so that `poll(0)` has their events."""


class WatchState:
    """The common part of `Watch` and `AsyncWatch`."""

    def __init__(self, plan: WatchPlan) -> None:
        self._plan = plan
        self._closed = False
        self._is_awaited = False
        """Whether the program has last seen `is_caught_up` as false, and so may be polling until that changes."""
        self._handled = 0
        """The last round of catching up whose events the reader has taken, and has come back from."""
        self._waiters: dict[Callable[[], None], int] = {}
        """What wakes each call of `wait_caught_up`, with its round."""

    @property
    def cursor(self) -> str:
        """The position after the last event that was taken, as a string. It also moves while there are no events.

        Pass it as `cursor` to a `watch` of the same keys, by any client, to get exactly the events after that one.
        """
        return self._plan.cursor

    @property
    def missing(self) -> list[Missing]:
        """The shards that the last attempt could not read, each with the reason. Their events follow later.

        That includes all shards while no router answers, and those for which a server has refused the watch.
        """
        return self._plan.missing

    @property
    def is_caught_up(self) -> bool:
        """Whether all initial rows were taken, and every write that was acknowledged before the last `catch_up`.

        It is false while a shard is `missing`.
        """
        is_caught_up = self._plan.is_caught_up
        self._is_awaited = not is_caught_up
        return is_caught_up

    def _strike_off(self, parts: list[WatchPart]) -> None:
        """Count these parts as caught up, although they are not at the head. Only `backup follow` knows that (F13)."""
        self._plan.strike_off(parts)

    def _has_news(self) -> Callable[[], bool]:
        """Return the condition that ends a poll which starts now: there are events, or the watch has caught up.

        The return of a missing shard is news only for a program that waits for it (W28).
        """
        plan = self._plan
        number, is_awaited = plan.taken_round, self._is_awaited and not plan.is_caught_up
        return lambda: plan.has_events or plan.taken_round > number or (is_awaited and plan.is_caught_up)

    def _release_waiters(self) -> None:
        """Note that the reader has handled all that it took, and wake those who wait for that, or wait in vain."""
        has_ended = self._closed or (self._plan.error is not None and not self._plan.has_events)
        if not self._closed:
            self._handled = self._plan.taken_round
        for wake, number in self._waiters.copy().items():
            if number <= self._handled or has_ended:
                wake()

    def _require_handled(self, number: int, timeout_s: float) -> None:
        """Raise the reason why a wait for this round has ended without it, if it has."""
        if number <= self._handled:
            return
        if self._closed:
            raise closed_watch_error()
        if self._plan.error is not None:
            raise self._plan.error
        message = f"The watch did not catch up within {timeout_s:g} s."
        if missing := self.missing:
            raise DeadlineExceeded(f"{message} {missing[0].error.message}", hint="Try again later.")
        raise DeadlineExceeded(message, hint="Another thread or task must read the watch in the meantime.")

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._plan}{': closed' if self._closed else ''}>"


def closed_watch_error() -> ClientClosed:
    return ClientClosed("This watch was closed.", hint="Start a new one from its cursor.")
