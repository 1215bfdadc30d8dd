"""The keys that a range shard keeps together when it is split early or for load. The node knows them by their form.

A *group* is the keys with one prefix: a `{tag}`, which includes queues, topics and named logs; the entries of a log; or
a table. Any other key is a group of its own. A bound that is a prefix of a group cuts none.
"""

import re
from collections.abc import Callable

from shardkv.topology.tokens import tag_range
from shardkv.wire.appends import is_stand_in, log_of
from shardkv_node.engine.rows.columns import make_version

_ENTRY_END = re.compile(rb"([0-9a-f]{16})[0-9a-f]{4}")
_TABLE = re.compile(rb"[\w./-]{1,100}+:")
_FIRST_VERSION = make_version(1, 0)


def group_of(key: bytes, last_version: int) -> bytes:
    """Return the prefix of the tag or log of a key, or else the key. `last_version`: the newest one of the store."""
    if is_stand_in(key) or _is_entry(key, last_version):  # T54
        key = log_of(key)
    tag = tag_range(key)
    return key if tag is None else tag[0]


def _is_entry(key: bytes, last_version: int) -> bool:
    """Many ids end with hex digits too, but hardly ever with a version that was issued."""
    found = _ENTRY_END.fullmatch(key, len(log_of(key)))
    return found is not None and _FIRST_VERSION <= int(found[1], 16) <= last_version


def table_of(key: bytes, exists: Callable[[bytes], bool]) -> bytes | None:
    """Return the prefix of the table that a key belongs to, if its definition `exists`. See TABLES.md."""
    name = _TABLE.match(key)
    return name[0] if name is not None and exists(name[0] + b"!definition") else None
