"""`Patience`: how long imports and exports retry. An outage ends them after a time, but an overload never does."""

import random
import time
from collections.abc import Callable

from shardkv.client.core.partitions import waiting_text
from shardkv.client.core.retries import retry_after_s
from shardkv.errors import Overloaded, ReadOnly, ShardKVError, will_pass
from shardkv.importing.tasks import Note

RETRY_PAUSE_S = 0.2
SWITCH_FACTOR = 10
"""A switch of sites may take this many times as long as an outage, before it is cancelled."""


class Patience:
    """`outage_s`: how long to retry the errors that `will_pass`. By default, it waits only for an overload."""

    def __init__(self, warn: Note, outage_s: float = 0) -> None:
        self._warn = warn
        self._outage_s = outage_s
        self._give_up_at: float | None = None
        self._was_overloaded = False

    def call[T](self, attempt: Callable[[], T]) -> T:
        self.reset()
        while True:
            try:
                return attempt()
            except ShardKVError as error:
                self.pause_or_raise(error)

    def reset(self) -> None:
        """Count the next error as the start of a new outage."""
        self._give_up_at = None

    def pause_or_raise(self, error: ShardKVError) -> None:
        if isinstance(error, Overloaded):
            self.reset()
            if not self._was_overloaded:
                self._warn(f"{error.message} Slowing down until the cluster has room.")
            self._was_overloaded = True
        elif not (self._outage_s and will_pass(error)):
            raise error
        elif self._give_up_at is None:
            outage_s = self._outage_s * (SWITCH_FACTOR if isinstance(error, ReadOnly) else 1)
            self._give_up_at = time.monotonic() + outage_s
            self._warn(waiting_text(error, outage_s))
        elif time.monotonic() >= self._give_up_at:
            raise error
        # The jitter keeps the workers from returning together.
        time.sleep(max(RETRY_PAUSE_S, retry_after_s([error]) * random.uniform(1, 1.5)))
