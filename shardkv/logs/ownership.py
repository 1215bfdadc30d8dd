"""`LogOwner`: the keys that a log owns, and their repair after a tool has written them."""

import re
from collections.abc import Collection
from contextlib import suppress
from typing import Self
from urllib.parse import unquote

from shardkv.errors import ConditionFailed
from shardkv.layers.blocking import RawStore
from shardkv.layers.owners import KeyOwner, OnRepairing, starting_with
from shardkv.logs.format import LogKeys
from shardkv.wire.spans import Span

_ALL_LOGS = b"log.1:{"
_GENERATION = re.compile(r"[0-9a-f]{8}")


class LogOwner(KeyOwner):
    KIND = "log"
    SPACE = starting_with(_ALL_LOGS)
    PREFIX = KEY = SAME_OWNER = re.compile(re.escape(_ALL_LOGS) + rb"[^}]++\}:")
    HOW_TO_DELETE = "To delete its oldest entries, call trim, which tells its readers."

    def __init__(self, prefix: bytes) -> None:
        escaped = prefix[len(_ALL_LOGS) : -len(b"}:")]
        super().__init__("" if escaped == b"%" else unquote(escaped), prefix, [starting_with(prefix)])

    @classmethod
    def existing(cls, db: RawStore, prefixes: Collection[bytes]) -> list[Self]:
        found = db.scan_many([*map(starting_with, prefixes)], limit=1, keys_only=True)
        return [cls(prefix) for prefix in prefixes if found[starting_with(prefix)]]

    @classmethod
    def at_risk(cls, db: RawStore | None, prefix: bytes, span: Span) -> KeyOwner | None:
        return cls(prefix)

    def repair(self, db: RawStore, span: Span, on_progress: OnRepairing) -> None:
        """Appends follow the last entry only if its generation exists, and the one that ends the first."""
        keys = LogKeys(self.name)
        for last in db.scan(keys.entries, keys.entries_stop, limit=1, reverse=True, keys_only=True):
            found = _GENERATION.match(keys.position_in(last))
            number = int(found[0], 16) if found else 0
            for each in {1, number} if number else ():
                with suppress(ConditionFailed):
                    db.put(keys.generation(each), b"", if_absent=True)
            on_progress(self, 1)
