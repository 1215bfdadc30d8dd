"""How long imports and exports retry. An outage ends them after a time, but an overload never does."""

from collections.abc import Callable

from shardkv.base.outages import OutagePolicy
from shardkv.base.retrying import retry, wait_or_raise
from shardkv.client.core.partitions import waiting_text
from shardkv.errors import Overloaded, ShardKVError
from shardkv.importing.tasks import Note

SWITCH_FACTOR = 10
"""A switch of sites may take this many times as long as an outage, before it is cancelled."""


class ImportRetryPolicy:
    """An `OutagePolicy` that warns of each outage, and of the first overload. By default, it waits only for that."""

    def __init__(self, warn: Note, outage_s: float = 0) -> None:
        self._warn = warn
        self._policy = OutagePolicy(outage_s, switch_limit_s=SWITCH_FACTOR * outage_s)
        self._reported_end: float | None = None
        self._was_overloaded = False

    def call[T](self, attempt: Callable[[], T]) -> T:
        self.reset()
        return retry(attempt, self._policy, self._report)

    def reset(self) -> None:
        self._policy.reset()

    def pause_or_raise(self, error: ShardKVError) -> None:
        wait_or_raise(self._policy, error, self._report)

    def _report(self, error: ShardKVError) -> None:
        if isinstance(error, Overloaded):
            if not self._was_overloaded:
                self._warn(f"{error.message} Slowing down until the cluster has room.")
            self._was_overloaded = True
        elif self._reported_end != self._policy.gives_up_at:
            self._reported_end = self._policy.gives_up_at
            self._warn(waiting_text(error, self._policy.limit_for(error)))
