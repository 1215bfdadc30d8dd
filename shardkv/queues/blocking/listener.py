"""Generated from queues/aio/listener.py by `python -m tests.make_client`: change that file."""

import logging
import threading
import time
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Sequence
from typing import Any, Protocol, cast

from shardkv.errors import AuthError, ClientClosed, CursorExpired, ShardKVError, StoreClosed
from shardkv.layers.blocking import RawClient, RawStore
from shardkv.queues.blocking.background import spawn
from shardkv.queues.blocking.taker import QueueTaker
from shardkv.queues.format import prefix_of
from shardkv.wire.spans import common_prefix

FEW_QUEUES = 4
"""Up to this many queues are watched and polled separately."""
IDLE_CHECK_S = 5.0
WATCH_KEEP_S = 10
WATCH_TIMEOUT_S = 2.0
POLL_INTERVAL_S = 0.25
"""While a client has no watch."""
POLLS_BEFORE_WATCH = 20
ENGINE_POLL_INTERVAL_S = 0.05

log = logging.getLogger("shardkv.queues")


class QueueWaitGroup(Protocol):
    """Workers that wait for the same queues."""

    def is_waiting(self) -> bool:
        """Return whether they wait, or have done so recently."""

    def wake(self) -> None:
        """Let them find out that a listener has stopped."""


class QueueListeners:
    """The listeners of one client in one process and event loop."""

    def __init__(self, db: RawStore) -> None:
        self.db = db
        self.mutex = threading.Lock()
        """Guards this object and its listeners. It is never held during a request."""
        self.running: list[QueueListener] = []
        self.may_be_wide = True
        """False once it is known that the user may read only single queues."""

    def serve(self, group: QueueWaitGroup, takers: Sequence[QueueTaker]) -> list[QueueListener]:
        """Have listeners report to these takers while the group waits. Returns them."""
        with self.mutex:
            earlier = set(self.running)
            served = self._assign(takers)
            for listener, own in served.items():
                listener.add(group, own)
        for listener in served.keys() - earlier:
            spawn(listener.run, "shardkv-queue-watch")
        for listener, own in served.items():
            listener.survey(own)
        return list(served)

    def _assign(self, takers: Sequence[QueueTaker]) -> dict[QueueListener, list[QueueTaker]]:
        by_prefix = {listener.prefix: listener for listener in self.running}
        prefixes = [taker.store.keys.waiting for taker in takers]
        if self.may_be_wide and len({*by_prefix, *prefixes}) > FEW_QUEUES and not by_prefix.keys() >= set(prefixes):
            # If it stands for one queue, it also includes the others, so that the next queue probably fits.
            common = common_prefix(prefixes if len(takers) > FEW_QUEUES else [*by_prefix, *prefixes])
            prefixes = [next(filter(common.startswith, by_prefix), common)] * len(takers)
        served = defaultdict(list)
        for prefix, taker in zip(prefixes, takers, strict=True):
            if prefix not in by_prefix:
                by_prefix[prefix] = QueueListener(self, prefix, is_wide=prefix != taker.store.keys.waiting)
                self.running.append(by_prefix[prefix])
            served[by_prefix[prefix]].append(taker)
        return served


class QueueListener:
    def __init__(self, listeners: QueueListeners, prefix: bytes, *, is_wide: bool) -> None:
        self.prefix = prefix
        self._listeners = listeners
        self._is_wide = is_wide
        self._groups: dict[QueueWaitGroup, Sequence[QueueTaker]] = {}
        self._takers: dict[bytes, QueueTaker] = {}
        """The takers of all groups, by the prefix of their queue."""

    def add(self, group: QueueWaitGroup, takers: Sequence[QueueTaker]) -> None:
        """Requires the mutex."""
        self._groups[group] = takers
        self._takers |= {taker.store.keys.prefix: taker for taker in takers}

    def serves(self, group: QueueWaitGroup) -> bool:
        """Return whether it reports to this group. If that is waiting, it continues to do so, or wakes it."""
        with self._listeners.mutex:
            return group in self._groups

    def run(self) -> None:
        try:
            while self._is_needed():
                if self._listeners.db._layers.is_embedded:
                    self._poll(ENGINE_POLL_INTERVAL_S)
                elif not self._watch():
                    for _ in range(POLLS_BEFORE_WATCH):
                        self._poll(POLL_INTERVAL_S)
        except AuthError:
            self._listeners.may_be_wide = False
        except ClientClosed, StoreClosed:
            pass
        finally:
            with self._listeners.mutex:
                groups = self._groups
                self._keep({})
            for group in groups:  # they start other listeners, and their next look gets any lasting error
                group.wake()

    def _is_needed(self) -> bool:
        """Drop the groups that no longer wait. Once it returns false, no group is added."""
        with self._listeners.mutex:
            waiting = {group: takers for group, takers in self._groups.items() if group.is_waiting()}
            if len(waiting) < len(self._groups):
                self._keep(waiting)
            return bool(waiting)

    def _keep(self, groups: dict[QueueWaitGroup, Sequence[QueueTaker]]) -> None:
        self._groups = groups
        self._takers = {taker.store.keys.prefix: taker for takers in groups.values() for taker in takers}
        if not groups and self in self._listeners.running:
            self._listeners.running.remove(self)

    def _poll(self, after_s: float) -> None:
        time.sleep(after_s)
        with self._listeners.mutex:
            takers = list(self._takers.values())
        self.survey(takers)

    def survey(self, takers: Sequence[QueueTaker]) -> None:
        """Make idle workers look at those of these queues that may have jobs."""
        try:
            found = self._with_keys(takers) if self._is_wide else takers
        except BaseException as error:
            for taker in takers:
                taker.on_unknown_news()
            if not isinstance(error, ShardKVError):  # otherwise the looks raise it, if it concerns them
                raise
            return
        for taker in found:
            taker.on_unknown_news()

    def _with_keys(self, takers: Sequence[QueueTaker]) -> list[QueueTaker]:
        """Return the takers whose queues have any key. One scan passes all empty queues before the next key."""
        by_prefix = {taker.store.keys.prefix: taker for taker in takers}
        prefixes = sorted(by_prefix)
        found = []
        at = 0
        while at < len(prefixes):
            scan = self._listeners.db.scan(prefixes[at], prefix=self.prefix, limit=1, keys_only=True)
            if not (keys := list(scan)):
                break
            if (taker := by_prefix.get(prefix_of(keys[0]))) is not None:
                found.append(taker)
            at = bisect_left(prefixes, keys[0] + b"\0")
        return found

    def _watch(self) -> bool:
        """Report the news of one watch, while it is needed. Returns false if the cluster refuses a watch."""
        client = cast(RawClient, self._listeners.db)
        try:
            watch = client.watch(prefix=self.prefix, keys_only=True, keep=WATCH_KEEP_S, timeout=WATCH_TIMEOUT_S)
            with watch:
                self._poll(0)
                while self._is_needed():
                    self._on_events(watch.poll(IDLE_CHECK_S))
        except CursorExpired:
            pass
        except ClientClosed:
            raise
        except ShardKVError as problem:
            if self._is_wide and isinstance(problem, AuthError):
                raise
            log.warning("queue_not_watched keys=%r reason=%s", self.prefix, problem)
            return False
        return True

    def _on_events(self, events: Sequence[Any]) -> None:
        changes: dict[QueueTaker, dict[bytes, bool]] = defaultdict(dict)
        for event in events:
            taker = self._takers.get(prefix_of(event.key))
            if taker is not None and event.key.startswith(taker.store.keys.waiting):
                changes[taker][event.key] = event.kind == "put"
        for taker, is_waiting in changes.items():
            taker.on_changes(is_waiting)
