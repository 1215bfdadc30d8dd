"""The rows that a queue or a table must write in order to shrink, and that therefore need no quota (Z7). Pure.

    queue:{NAME}:lease:TOKEN:ID   the lease of a job, if the write shows that queue:{NAME}:run:TOKEN:ID exists
    NAME:!definition              the definition of a table, up to DEFINITION_BYTES_MAX

Each belongs to a row that did need quota, so they cannot grow a keyspace without bound. The node knows them by their
keys, which are stored formats, so that the rule needs nothing from the clients.
"""

import re
from collections.abc import Collection

DEFINITION_BYTES_MAX = 64 * 1024
"""Many times the size of a definition with a dozen indexes and a long history."""

_LEASE = re.compile(rb"(queue:\{[^}]+\}:)lease(:.+)")


def is_lease(key: bytes, existing: Collection[bytes]) -> bool:
    """Return whether a key is that of the lease of a running job among these keys."""
    found = _LEASE.fullmatch(key)
    return found is not None and found[1] + b"run" + found[2] in existing


def is_definition(key: bytes, size: int) -> bool:
    """Return whether a row of this size is the definition of a table."""
    return key.endswith(b":!definition") and 0 < size <= DEFINITION_BYTES_MAX
