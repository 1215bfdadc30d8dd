"""The keys of jobs and index entries. Changes move them, so an export without a snapshot can miss or double them."""

from __future__ import annotations

import re
from collections.abc import Sequence

from shardkv.queues.format import ALL_QUEUES

MOVING_KEY = re.compile(
    rb"(?P<queue>%s[^}]+\}:(?:wait|run|lease|dead|payload):)|[^!]+:![^:]+:.*#" % re.escape(ALL_QUEUES)
)
QUEUES, INDEXES = "queues", "indexes"
"""The kinds. Exports of Parquet store these names."""
_WORDS = {INDEXES: "entries of table indexes", QUEUES: "jobs of queues"}


def kind_of(found: re.Match[bytes]) -> str:
    return QUEUES if found["queue"] else INDEXES


def moving_kinds(keys: Sequence[bytes]) -> set[str]:
    """Return the kinds of the moving keys among these."""
    joined = b"".join(keys)
    if ALL_QUEUES not in joined and b":!" not in joined:  # far cheaper than a match for each key
        return set()
    return {*map(kind_of, filter(None, map(MOVING_KEY.match, keys)))}


def moving_warning(kinds: set[str]) -> str:
    what = " and ".join(words for kind, words in _WORDS.items() if kind in kinds)
    return (
        f"Warning: this export has {what}. If they were in use, it may have some twice or miss some. "
        "Pass --snapshot to export one moment."
    )
