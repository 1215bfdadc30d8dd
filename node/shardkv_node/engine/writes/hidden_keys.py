"""The keys of a hidden tablet. Users cannot read its rows; replicas, moves and splits carry them with the shard.

    write ids      session(16)                 the result of the session's last write; expires     dedupe.py
                   session(16) "v"             the value that it popped; expires
    transactions   00*8 "p" slot(2)            a prepare record                     the node's record_format.py
                   00*8 "c" slot(2)            a commit record
                   00*8 "n" 0000               a number above all slots in use
    watches        ff*16 letter rest           letter: any but "v" and "x"                         history.py
    deleted ranges ff*16 "x" msgpack           `DeletedRange`              split_merge/deleted_ranges.py

Length and letter tell the kinds apart, whatever bytes a session has. Slots are big-endian. These keys are on disk:
never change them.
"""

import msgspec

POPPED_SUFFIX = b"v"

PREPARED, RECORD = b"p", b"c"
SLOTS_MAX = 1 << 16
SLOT_COUNT_KEY = bytes(8) + b"n" + bytes(2)
PREPARED_MS_POSITION = 7
"""The position of `prepared_ms` among the fields of a prepare record."""

WATCH_PREFIX = b"\xff" * 16
DELETED_RANGES, DELETED_RANGES_END = WATCH_PREFIX + b"x", WATCH_PREFIX + b"y"
"""Every release carries these rows along, as it does those of watches."""


def slot_key(letter: bytes, slot: int) -> bytes:
    """Return the key of a slot for a PREPARED or a RECORD."""
    return bytes(8) + letter + slot.to_bytes(2, "big")


def is_of_transaction(key: bytes) -> bool:
    return len(key) == len(SLOT_COUNT_KEY)


def shifted_prepare_record(key: bytes, value: bytes, by_ms: int) -> bytes:
    """Return a row of a transaction for a store whose clock is `by_ms` ahead. Prepared TTLs depend on their time."""
    if not value or not key.startswith(bytes(8) + PREPARED):
        return value
    fields = msgspec.msgpack.decode(value)
    if len(fields) > PREPARED_MS_POSITION:
        fields[PREPARED_MS_POSITION] += by_ms
    return msgspec.msgpack.encode(fields)


class DeletedRange(msgspec.Struct, array_like=True, frozen=True):
    """A deleted range in a shard with a loss: format 1. Add fields only at the end, with a default."""

    loss_term: int
    """The term of the latest loss before the delete."""
    keys: tuple[bytes, bytes | None]
    hash_tokens: tuple[int, int | None]
    """The hash tokens of the shard. A range shard has all, and limits `keys` instead."""


def deleted_range_key(deleted: DeletedRange) -> bytes:
    return DELETED_RANGES + msgspec.msgpack.encode(deleted)


def parse_deleted_range(key: bytes) -> DeletedRange:
    return msgspec.msgpack.decode(key[len(DELETED_RANGES) :], type=DeletedRange)


def is_of_write_id(key: bytes) -> bool:
    return not (is_of_transaction(key) or is_of_watch(key))


def is_of_watch(key: bytes) -> bool:
    return key.startswith(WATCH_PREFIX) and key[len(WATCH_PREFIX) :] not in (b"", POPPED_SUFFIX)
