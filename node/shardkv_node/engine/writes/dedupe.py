"""Dedupe records: the results of writes with a write id, kept so that a retried write is not applied twice.

A write id is (session, number). A *session* is a sequence of writes by one caller, sent one after another. It is
identified by 16 unique bytes, and its numbers increase. So only the latest record of each session is needed:

    number below the recorded one   the caller has moved on: the write is refused and never applied
    the recorded number             rows whose keys are in the record were applied or permanently refused, and get the
                                    recorded result; the others are applied now, and the record then covers all of them
    higher number, or no record     a new write

So it does not matter how a write is split up, how often its parts arrive, or which shards have its keys by then. Only
equal keys within a write must stay together.

The records of a tablet are the rows of a second tablet, its *hidden tablet*: session -> record (msgpack), with an
expiry. They are logged in the same group as their writes, so after a crash both exist or neither. They are flushed,
compacted, expired, moved and copied to both halves of a split like other rows. When two tablets are
merged, `united` combines their records of the same session. Each session has one row.

The value that a pop returned may be large, so it has a second row, under session + "v". That row expires as soon as the
call can no longer be retried. It is a record too, so that merges treat it like others.

A refusal is recorded only for a write that may have been sent before (`WriteRequest.again`): another copy may still be
in flight, and must not be applied after the caller has received the refusal. Otherwise, a retry is checked again.

A step of a range delete finds other keys each time, so its result cannot be repeated. Instead each attempt has a higher
number (`WriteRequest.is_attempt`). A retry records only that number, even if it deletes nothing: earlier attempts that
are still in flight are then refused. Attempts without `again` have nothing to supersede, and leave no record.
"""

import itertools
from collections.abc import Iterable, Mapping, Sequence
from itertools import compress
from typing import Any

import msgspec
from xxhash import xxh3_64_digest

from shardkv.base.units import format_number
from shardkv.errors import InvalidArgument, KeyspaceFull, OutcomeUnknown, ReadOnly, ShardKVError, from_wire
from shardkv.topology.tokens import hash_token
from shardkv_node.engine.log.entries import RowsEntry, WriteId
from shardkv_node.engine.memtable.cells import EXPIRING_HEADER_BYTES
from shardkv_node.engine.rows.columns import PUT_EXPIRING, pack_u64
from shardkv_node.engine.writes.hidden_keys import POPPED_SUFFIX
lazy from shardkv_node.engine.tablets.tablet import Tablet
lazy from shardkv_node.engine.writes.write_request import PlainWrites, WriteRequest

RETENTION_MS = 25 * 3600 * 1000
"""How long a record is kept. This exceeds the maximum timeout of a request (server.DEADLINE_MS_MAX)."""
_HASH_BYTES = 8

_Bound = bytes | int | None


class DedupeRecord(msgspec.Struct, array_like=True, gc=False):
    """The result of a write. Stored on disk: add fields only at the end, with a default."""

    number: int
    version: int
    """0 if the write was refused."""
    operations: int
    existed: int | bytes | None = None
    """Whether the keys existed: one value for all, or one byte each. None: not requested."""
    total: int | None = None
    """The result of a write with `add`."""
    keys: bytes = b""
    """The xxh3-64 of each key in the record. Empty in records of an earlier version: then it has all keys in
    `covers`."""
    refusal: tuple[str, str, dict[str, Any], str] | None = None
    """Code, message, detail and hint of the error."""
    covers: list[tuple[_Bound, _Bound]] | None = None
    """Only in records of an earlier version, after a merge: half-open ranges of keys or hash tokens."""
    otherwise: int | None = None
    """Only in records of an earlier version: whether keys that are not in `keys` existed."""
    versions: list[int] | None = None
    """The version of each of `keys` if parts of the write have different ones. None: all have `version`."""
    popped: bytes | None = None
    """The value that a pop returned. A retry returns it again."""
    popped_until_ms: int = 0
    """When the separate row that stores `popped` expires. 0: there is no such row."""

    def hashes(self) -> list[bytes]:
        return [self.keys[low : low + _HASH_BYTES] for low in range(0, len(self.keys), _HASH_BYTES)]

    def existed_of_each(self) -> bytes:
        """Return whether each of `keys`, which may contain duplicates, existed."""
        existed = self.existed or 0
        return existed if isinstance(existed, bytes) else bytes([existed]) * (len(self.keys) // _HASH_BYTES)

    def version_of_each(self) -> list[int]:
        """Return the version of each of `keys`."""
        return self.versions or [self.version] * (len(self.keys) // _HASH_BYTES)


class _Numbered(msgspec.Struct, array_like=True, gc=False):
    """The first field of a `DedupeRecord`; the others are not decoded."""

    number: int


Records = dict[bytes, DedupeRecord]
"""The new records of a group, by session."""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(DedupeRecord).decode
_number_of = msgspec.msgpack.Decoder(_Numbered).decode


def find(token: WriteId, tablet: Tablet, new_records: Records) -> DedupeRecord | None:
    """Return the record that applies to a write with this id, or None if the write is new.

    `new_records`: new records of earlier writes in the group.
    """
    session, number = token
    record = new_records.get(session) or _stored(tablet.records, session)
    if record is None or number > record.number:
        return None
    if record.popped_until_ms and record.popped is None:
        _load_popped(record, _stored(tablet.records, session + POPPED_SUFFIX))
    return record


def _load_popped(record: DedupeRecord, value_row: DedupeRecord | None) -> None:
    """Complete the record of a pop with its value. If that has expired, a retry is refused."""
    if value_row is not None and value_row.number == record.number:
        record.popped = value_row.popped
    else:
        message = "A pop was retried after its deadline. It had deleted the key, and the value is no longer kept."
        record.refusal = (OutcomeUnknown.code, message, {}, "Use a deadline that covers all retries.")


def stale_write_error(number: int, record: DedupeRecord) -> InvalidArgument | None:
    """Return the error for a write whose session has already sent a later one, or None."""
    if number == record.number:
        return None
    return InvalidArgument(
        f"A write has number {number} of its session, whose newest is {record.number}. It was not applied now.",
        hint="Send the writes of a session one by one, each after the previous one was answered or abandoned.",
    )


def known_rows(record: DedupeRecord, keys: Sequence[bytes]) -> list[bool]:
    """Return, for each key of a retried write, whether it is in the record."""
    if record.covers is not None:
        return [_is_covered(record.covers, key) for key in keys]
    if not record.keys:
        return [True] * len(keys)
    known = set(record.hashes())
    return [xxh3_64_digest(key) in known for key in keys]


def _is_covered(covers: Sequence[tuple[_Bound, _Bound]], key: bytes) -> bool:
    by_token = any(isinstance(bound, int) for interval in covers for bound in interval)
    point: Any = hash_token(key) if by_token else key
    return any((low is None or low <= point) and (high is None or point < high) for low, high in covers)


def _stored(records: Tablet | None, session: bytes) -> DedupeRecord | None:
    """Return the stored record of the session. It may have expired, which does no harm."""
    if records is None:
        return None
    cell = records.active.get(session)
    if cell is not None:
        return _decode(cell[EXPIRING_HEADER_BYTES:])
    value = records.get(session)
    return None if value is None else _decode(value)


def refusal_in(record: DedupeRecord) -> ShardKVError | None:
    """Return the error that a retry gets again if the write was refused."""
    return None if record.refusal is None else from_wire(*record.refusal)


def versions_in(record: DedupeRecord, keys: Sequence[bytes]) -> list[int]:
    """Return the version that each of these keys got."""
    known = dict(zip(record.hashes(), record.versions or (), strict=False))
    return [known.get(xxh3_64_digest(key), record.version) for key in keys]


def repeat(write: WriteRequest, record: DedupeRecord) -> None:
    """Give a retried write its original result. Requires: the record has all of its keys."""
    write.version = record.version
    if record.versions is not None:
        write.versions = versions_in(record, write.keys)
    if record.total is not None and write.add is not None:
        write.values = [format_number(record.total)]
    if write.pops:
        write.popped = record.popped
    if record.existed is not None:
        known: dict[bytes, list[int]] = {}
        for key, existed in zip(record.hashes(), record.existed_of_each(), strict=True):
            known.setdefault(key, []).append(existed)
        default = record.otherwise if record.otherwise is not None else record.existed
        other = [default if isinstance(default, int) else 0]
        found = [known.get(xxh3_64_digest(key), other) for key in write.keys]
        write.existed = [bool(of_key.pop(0) if len(of_key) > 1 else of_key[0]) for of_key in found]


def record_of(write: WriteRequest, number: int, version: int, before: DedupeRecord | None = None) -> DedupeRecord:
    """Create the record of a write with this version. `before`: the record of its other rows, which were applied
    earlier.

    Requires: `existed` and the values are final.
    """
    keys = b"".join(map(xxh3_64_digest, write.sent_keys or write.keys))
    record = DedupeRecord(number, version, len(write.keys), keys=keys, popped=write.popped)
    if write.popped is not None:
        record.popped_until_ms = write.retried_until_ms
    if write.existed is not None:
        existed = bytes(write.existed)
        record.existed = existed[0] if existed.count(existed[0]) == len(existed) else existed
    if write.add is not None:
        record.total = int(write.values[0])
    return record if before is None else _merge_records(before, record)


def attempt_of(number: int) -> DedupeRecord:
    """Create the record that refuses all attempts with a lower number."""
    return DedupeRecord(number, 0, 0)


def refusal_of(
    write: WriteRequest, number: int, error: ShardKVError, before: DedupeRecord | None = None
) -> DedupeRecord:
    """Create the record of a permanently refused write. `before`: the record of its other rows."""
    refusal = (error.code, error.message, error.detail, error.hint)
    record = DedupeRecord(number, 0, len(write.keys), keys=b"".join(map(xxh3_64_digest, write.keys)), refusal=refusal)
    return record if before is None else _merge_records(before, record)


def rows_of(new_records: Records, tablet: int, version: int, now_ms: int) -> RowsEntry:
    """Return the rows that store these records in a hidden tablet."""
    end_ms, rows = now_ms + RETENTION_MS, dict(new_records)
    popped_ends = []
    for session, record in new_records.items():
        if record.popped_until_ms and record.popped is not None:
            rows[session] = msgspec.structs.replace(record, popped=None)
            rows[session + POPPED_SUFFIX] = DedupeRecord(record.number, 0, 1, keys=record.keys, popped=record.popped)
            popped_ends.append(record.popped_until_ms)
    expiries = pack_u64([end_ms] * len(new_records) + popped_ends) if popped_ends else end_ms
    return RowsEntry(tablet, version, list(rows), PUT_EXPIRING, expiries, list(map(_encode, rows.values())))


def plain_records(
    writes: PlainWrites, tablets: Mapping[int, Tablet], end_ms: int, seen: set[tuple[int, bytes]]
) -> RowsEntry | None:
    """Return the records of plain writes, one row for each tablet of each write. None: one may be a retry.

    `seen`: (tablet, session) of all earlier writes in the group.
    """
    owners: list[int] = []
    sessions: list[bytes] = []
    versions: list[int] = []
    records: list[bytes] = []
    ids, write_numbers, write_versions = writes.sessions or (), writes.numbers, writes.versions
    for at, number, digests in hashed_parts(writes):
        session, write_number, version = ids[at], write_numbers[at], write_versions[at]
        hidden_tablet = tablets[number].records
        if hidden_tablet is None or (number, session) in seen:
            return None
        seen.add((number, session))
        cell = hidden_tablet.active.get(session)
        before = hidden_tablet.get(session) if cell is None else cell[EXPIRING_HEADER_BYTES:]
        if before is not None and write_number <= _number_of(before).number:
            return None
        owners.append(hidden_tablet.number)
        sessions.append(session)
        versions.append(version)
        records.append(_encode((write_number, version, len(digests) // _HASH_BYTES, None, None, digests)))
    same_tablet = owners.count(owners[0]) == len(owners)
    column = versions[0] if versions[0] == versions[-1] else pack_u64(versions)
    return RowsEntry(owners[0] if same_tablet else owners, column, sessions, PUT_EXPIRING, end_ms, records)


def hashed_parts(writes: PlainWrites) -> Iterable[tuple[int, int, bytes]]:
    """Return (place of the write, tablet, joined hashes of its keys there) for each tablet of each write."""
    if writes.sizes is None:
        return zip(itertools.count(), writes.tablets, map(xxh3_64_digest, writes.keys))
    hash_at = list(map(xxh3_64_digest, writes.keys)).__getitem__
    return [(at, tablet, b"".join(map(hash_at, rows))) for at, tablet, rows in writes.parts()]


def united(records: Sequence[bytes]) -> bytes:
    """Combine the stored records of a session from the merged tablets, one or two, into one."""
    found = [_replace_unbounded(_decode(record)) for record in records]
    newest = max(found, key=lambda record: record.number)
    same = [record for record in found if record.number == newest.number]
    return _encode(same[0] if len(same) == 1 else _merge_records(*same))


def _replace_unbounded(record: DedupeRecord) -> DedupeRecord:
    """Replace a record of an earlier version that stands for all keys of its tablet: after a merge, that would include
    keys of the other tablet."""
    if record.keys or record.covers is not None or record.refusal is not None:
        return record
    return _unknown_outcome(record)


def _unknown_outcome(record: DedupeRecord) -> DedupeRecord:
    """Return a record that answers a retry with `OutcomeUnknown`, to replace one that cannot be merged."""
    error = OutcomeUnknown(
        "A part of the write was recorded by an earlier version, and its shard was merged since.",
        hint="Read the keys before writing them again.",
    )
    return DedupeRecord(record.number, 0, record.operations, refusal=(error.code, error.message, {}, error.hint))


def _merge_records(one: DedupeRecord, other: DedupeRecord) -> DedupeRecord:
    """Merge the records of two parts of a write. If one was refused, so is the whole, as its caller was informed.

    Keys that are in both are taken from `one`: the halves of a split start with the same records.
    """
    if one.covers is not None or other.covers is not None:
        return _unknown_outcome(one)
    refusal = one.refusal or other.refusal
    if refusal and refusal[0] in (KeyspaceFull.code, ReadOnly.code) and (one.version or other.version):
        # Each part of a plain batch has its own result, but a record holds only one.
        message = "A part of the write was applied, and the keyspace was full or read-only for another part."
        refusal = (OutcomeUnknown.code, message, {}, "Read the keys before writing them again.")
    version = 0 if refusal else max(one.version, other.version)
    known, hashes = set(one.hashes()), other.hashes()
    is_new = [key not in known for key in hashes]
    merged = DedupeRecord(one.number, version, one.operations + sum(is_new), refusal=refusal)
    merged.total = one.total if one.total is not None else other.total
    merged.popped = one.popped if one.popped is not None else other.popped
    merged.popped_until_ms = max(one.popped_until_ms, other.popped_until_ms)
    if one.keys and other.keys:
        merged.keys = one.keys + b"".join(compress(hashes, is_new))
        versions = [*one.version_of_each(), *compress(other.version_of_each(), is_new)]
        if not refusal and versions.count(version) < len(versions):
            merged.versions = versions
    if one.existed is not None or other.existed is not None:
        merged.existed = (one.existed_of_each() + bytes(compress(other.existed_of_each(), is_new))) or 0
    return merged
