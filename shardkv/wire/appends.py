"""The keys of a log, to which transactions append (T48). Pure.

    entry      PREFIX VERSION NUMBER
    VERSION    that of its commit: 16 hex digits
    NUMBER     counts the entries of that commit from 0: 4 hex digits

A version is known only when the commit is sequenced. Until then, an entry has a *stand-in*: its key with the highest
version, such as `log:ffffffffffffffff0000`. That is as long as the key, and sorts after all entries.
"""

from shardkv.errors import InvalidArgument, ShardKVError

ENTRIES_MAX = 1 << 16
"""For one commit."""
_NUMBER_BYTES = 4
_HIGHEST_VERSION = b"f" * 16
_SUFFIX_BYTES = len(_HIGHEST_VERSION) + _NUMBER_BYTES
_BLOCKED_ENDS = ("sorts after the next entry of the log", "is split after its last entry")
"""Parts of the two refusals of T52. Clients recognize them, so never reword them."""


def stand_in(prefix: bytes, number: int) -> bytes:
    return b"%s%s%04x" % (prefix, _HIGHEST_VERSION, number)


def is_stand_in(key: bytes) -> bool:
    return key[-_SUFFIX_BYTES:-_NUMBER_BYTES] == _HIGHEST_VERSION


def log_of(key: bytes) -> bytes:
    """Return the prefix of an entry or a stand-in."""
    return key[:-_SUFFIX_BYTES]


def under(prefix: bytes, key: bytes) -> bytes:
    """Return an entry or a stand-in with another prefix."""
    return prefix + key[-_SUFFIX_BYTES:]


def start_of_version(prefix: bytes, version: int) -> bytes:
    """Return a bound below the entries of this version, and above all earlier ones."""
    return b"%s%016x" % (prefix, version)


def stamped(key: bytes, version: int) -> bytes:
    """Return the key that replaces a stand-in."""
    return start_of_version(log_of(key), version) + key[-_NUMBER_BYTES:]


def key_in_the_way(prefix: bytes, key: bytes) -> InvalidArgument:
    """Return the error for a key that a new entry would sort before (T52)."""
    return InvalidArgument(
        f"The key {key[:80]!r} sorts after the next entry of the log {prefix[:40]!r}. Nothing was written.",
        detail={"key": key},
        hint="That key may be an entry of another log, or an imported one. Continue under a new prefix that ends with "
        "a separator, such as a colon. A client's `log(name)` avoids both problems.",
    )


def is_blocked_end(error: ShardKVError) -> bool:
    """Return whether an append was refused because a key or the start of a shard lies where its entry belongs."""
    return isinstance(error, InvalidArgument) and any(part in error.message for part in _BLOCKED_ENDS)
