"""Generated from tables/aio/validation_feed.py by `python -m tests.make_client`: change that file."""

import os
import threading
from contextlib import suppress
from typing import Any, cast

from shardkv.errors import ShardKVError
from shardkv.layers.blocking import RawClient, RawStore
from shardkv.tables.index_mismatches import IndexMismatches

WATCH_PENDING_MIN = 256
"""Listing fewer pending validations costs too little to be worth a watch."""
WATCH_KEEP_S = 60
WATCH_WAIT_S = 1.0
SCANS_AFTER_REFUSAL = 100
"""Until it tries again to open a watch, which the servers may be too old or too busy for."""


class TableValidationFeed:
    """The pending validations of one transform, which start with `prefix`. Threads or tasks can share it."""

    def __init__(self, known: IndexMismatches, prefix: bytes, owner: object) -> None:
        self.prefix = prefix
        self.owner = owner
        self._known = known
        self._watch: Any = None
        self._lock = threading.Lock()
        self._rounds = 0
        """How often the watch has started to catch up."""
        self._last_complete_round = 0
        self._scans_left = 0

    def fetch_new(self, store: RawStore) -> list[tuple[bytes, bytes]]:
        """Return the pending validations that were stored before this call, and still need a comparison."""
        known = self._known
        if not self._catch_up():
            if not known.compared_keys:
                return list(store.scan(prefix=self.prefix))
            watch = self._open(store)  # before the scan, so that no pending validation falls between the two
            try:
                listed = set(store.scan(prefix=self.prefix, keys_only=True))
            except BaseException:
                if watch is not None:
                    watch.close()
                raise
            known.compared_keys &= listed
            known.new_keys |= listed - known.compared_keys
            if watch is not None:
                self._watch, self._scans_left = watch, 0
        found = store.get_many(new) if (new := sorted(known.new_keys)) else {}
        known.new_keys.difference_update([key for key, value in found.items() if not value])
        return [(key, value) for key, value in found.items() if value]

    def _open(self, store: RawStore) -> Any:
        """Return a new watch, or None."""
        self._scans_left -= 1
        if self._scans_left > 0 or len(self._known.compared_keys) < WATCH_PENDING_MIN or not store._layers.can_watch:
            return None
        self._scans_left = SCANS_AFTER_REFUSAL  # also for the calls that arrive before the watch is in use
        with suppress(ShardKVError):
            client = cast(RawClient, store)
            return client.watch(prefix=self.prefix, keys_only=True, keep=WATCH_KEEP_S, timeout=WATCH_WAIT_S)
        return None

    def _catch_up(self) -> bool:
        """Take the events of all earlier writes. Returns False if there is no watch, or no longer."""
        rounds = self._rounds
        with self._lock:
            if self._watch is None:
                return False
            if self._last_complete_round > rounds:  # it began during this call, and so serves that too
                return True
            watch, self._watch = self._watch, None  # an interruption may lose events
            self._rounds += 1
            try:
                with suppress(ShardKVError):
                    if len(self._known.compared_keys) >= WATCH_PENDING_MIN // 2 and self._take_events(watch):
                        self._watch = watch
                        self._last_complete_round = self._rounds
            finally:
                if self._watch is not watch:
                    watch.close()
            return self._watch is watch

    def _take_events(self, watch: Any) -> bool:
        known = self._known
        watch.catch_up()
        while not watch.is_caught_up:
            events = watch.poll(WATCH_WAIT_S)
            for event in events:
                if event.kind != "put":
                    known.compared_keys.discard(event.key)
                    known.new_keys.discard(event.key)
                elif event.key not in known.compared_keys:
                    known.new_keys.add(event.key)
            if watch.missing or not events:
                break
        return bool(watch.is_caught_up)


class _Feeds(dict[IndexMismatches, TableValidationFeed]):
    """The feeds of a client, by what it knows of their transforms."""


def feed_of(store: RawStore, known: IndexMismatches, prefix: bytes) -> TableValidationFeed:
    """A forked child, or another event loop, gets a feed of its own."""
    owner: object = os.getpid()
    feeds = store._layers.state(_Feeds)
    feed = feeds.get(known)
    if feed is None or (feed.prefix, feed.owner) != (prefix, owner):
        feed = feeds[known] = TableValidationFeed(known, prefix, owner)
    return feed
