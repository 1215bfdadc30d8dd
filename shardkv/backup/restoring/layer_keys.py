"""`RestoredLayers`: looks after the tables and queues whose keys a restore puts back with ordinary writes.

A whole keyspace needs none of this: a backup has whole transactions, and workers notice that it was replaced.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress

from shardkv.base.units import key_option
from shardkv.errors import UnsupportedFormat
from shardkv.queues.format import ALL_QUEUES, QueueKeys, queue_of
from shardkv.tables.definition import TableKeys, parse_definition
from shardkv.tables.schema import NAME
from shardkv.topology.remedies import Advice
from shardkv.wire.spans import next_prefix
lazy from shardkv.client.blocking.client import Client

SEARCH_PAGES, PAGE_KEYS = 40, 500
"""Limits of the search for tables. Nothing lists them, and only keys with a common start can be skipped."""


class RestoredLayers:
    """`db`: the keyspace that gets the keys with this prefix."""

    def __init__(self, db: Client[bytes], prefix: bytes) -> None:
        self._db = db
        self._prefix = prefix
        self._tables: set[str] = set()
        """Those with indexes."""

    def on_written(self, keys: list[bytes]) -> None:
        self._find_tables(keys)
        self._wake_workers(keys)

    def find_tables(self) -> None:
        """Look for tables among keys that came back as files."""
        start = self._prefix
        for _ in range(SEARCH_PAGES):
            keys = [*self._db.scan(start, next_prefix(self._prefix), limit=PAGE_KEYS, keys_only=True)]
            self._find_tables(keys)
            if len(keys) < PAGE_KEYS:
                return
            name, colon, _ = keys[-1].partition(b":")
            start = name + b";" if colon else keys[-1] + b"\0"
            if not start.startswith(self._prefix):
                return

    def _find_tables(self, keys: Iterable[bytes]) -> None:
        starts = {key[: key.find(b":")].decode(errors="replace") for key in keys if b":" in key}
        names = {TableKeys(name).definition: name for name in sorted(starts - self._tables) if NAME.fullmatch(name)}
        for key, data in self._db.get_many([*names]).items() if names else ():
            with suppress(UnsupportedFormat):  # the key belongs to another program
                if data is not None and parse_definition(data, key).indexes:
                    self._tables.add(names[key])

    def _wake_workers(self, keys: Iterable[bytes]) -> None:
        """Idle workers watch only the waiting jobs, and look for ended leases after a delete there.

        A watch also reports the delete of a key that does not exist, so this works with the workers of every release.
        """
        names = {queue_of(key)[0] for key in keys if key.startswith(ALL_QUEUES) and b"}:run:" in key}
        if queues := [QueueKeys(name) for name in sorted(filter(None, names))]:
            self._db.delete_many([queue.waiting for queue in queues])

    def advice(self) -> Iterator[Advice]:
        """Call this after the last write."""
        self._find_tables([self._prefix])  # an interrupted run may have written all of its keys
        keyspace = f"--keyspace {self._db.keyspace}"
        for name in sorted(self._tables):
            yield Advice(
                f"The restore has put back only some keys of table {name}, so its indexes may not match its records. "
                f"Run `shardkv table verify {name} --repair {keyspace}`."
            )
        queue, bracket, rest = self._prefix.partition(b"}:")
        if queue.startswith(ALL_QUEUES) and rest:
            whole = key_option("--prefix", queue + bracket)
            yield Advice(
                "The prefix has only some keys of a queue, so its jobs may lack their payloads, or exist twice. "
                f"To put back the whole queue, repeat the command with `{whole} {keyspace}`."
            )
