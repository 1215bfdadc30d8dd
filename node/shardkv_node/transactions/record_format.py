"""The hidden rows of transactions, in msgpack, and the slots that they are stored in (engine/writes/hidden_keys.py).

    prepare  [ticket, attempt, home key, shared keys, ranges, expiring keys, [keys, kinds, values, ttl_ms], prepared_ms,
              tombstones]
    record   [attempt, [first token of a shard, ticket]*, [clock_ms, prepare_ms] or nil]
    count    a number above all slots in use

A row takes the lowest free slot, so that few keys are overwritten again and again, and leave few tombstones. With the
count, a node finds all rows by lookups. A scan would make the hidden tablet sort its write ids from then on.

These structures are on disk: add fields only at the end, with a default.
"""

from heapq import heapify, heappop, heappush

import msgspec

from shardkv.errors import Corruption, Overloaded
from shardkv.wire.frames import UNDECODABLE, encode
from shardkv.wire.transactions import CommitTime, Range
from shardkv_node.engine.tablets.tablet import Tablet
from shardkv_node.engine.writes.hidden_keys import PREPARED, RECORD, SLOT_COUNT_KEY, SLOTS_MAX, slot_key

SLOTS_PER_STEP = 16
"""The count rises in steps, so that it is rarely written."""


class WriteSet(msgspec.Struct, array_like=True, gc=False):
    """What a participant writes, with its sums computed."""

    keys: list[bytes]
    kinds: bytes
    """PUT or DELETE."""
    values: list[bytes]
    ttl_ms: list[int]
    """Counted from the commit (T35). 0: none. KEEP_TTL: the row keeps its expiry."""


class PrepareRecord(msgspec.Struct, array_like=True, gc=False):
    """The promise of a shard to apply some changes if their home says so, and the locks that it holds until then."""

    ticket: bytes
    attempt: bytes
    home_key: bytes
    shared: list[bytes]
    ranges: list[Range]
    expiring: list[bytes]
    """Keys with a TTL that the participant depends on. They do not expire while it is stored (T3)."""
    changes: WriteSet
    prepared_ms: int = 0
    """The time at which it was stored; 0 from 0.4.0. A move shifts it by its position (`shifted_prepare_record`)."""
    tombstones: list[bytes] = []
    """The hidden keys that record its deleted ranges, if the shard has a loss (T56)."""


class CommitRecord(msgspec.Struct, array_like=True, gc=False):
    """The proof that an attempt has committed, kept until all other shards have applied their writes."""

    attempt: bytes
    tickets: list[tuple[int | bytes, bytes]]
    time: CommitTime | None = None


class Slots:
    """The slots of one tablet during one period. Raises StorageError if its rows cannot be read."""

    def __init__(self, tablet: Tablet) -> None:
        self._hidden = hidden = tablet.records
        count = None if hidden is None else hidden.get(SLOT_COUNT_KEY)
        self._count = 0 if count is None else self._decode(count, int)
        self._count_is_stored = True
        self._free: dict[bytes, list[int]] = {}
        self.prepared = self._load(PREPARED, PrepareRecord)
        self.records = self._load(RECORD, CommitRecord)
        """The rows that were stored when the period began, by slot."""

    def _load[T](self, letter: bytes, kind: type[T]) -> dict[int, T]:
        keys = [slot_key(letter, slot) for slot in range(self._count)]
        values = [] if self._hidden is None else self._hidden.get_many(keys)
        self._free[letter] = free = [slot for slot, value in enumerate(values) if value is None]
        heapify(free)
        return {slot: self._decode(value, kind) for slot, value in enumerate(values) if value is not None}

    def _decode[T](self, value: bytes, kind: type[T]) -> T:
        try:
            return msgspec.msgpack.decode(value, type=kind)
        except UNDECODABLE as error:
            path = f"tablet {self._hidden and self._hidden.number}"
            raise Corruption(
                "Bad row of a transaction", path=path, offset=0, expected=kind.__name__, got=error
            ) from None

    def take(self, letter: bytes, row: PrepareRecord | CommitRecord) -> tuple[int, dict[bytes, bytes | None]]:
        """Return the lowest free slot, and the hidden rows that store `row` in it. Raises Overloaded."""
        if not self._free[letter]:
            if self._count == SLOTS_MAX:
                raise Overloaded(f"A shard has {SLOTS_MAX} unfinished transactions.")
            for free in self._free.values():
                free += range(self._count, self._count + SLOTS_PER_STEP)
            self._count += SLOTS_PER_STEP
            self._count_is_stored = False
        slot = heappop(self._free[letter])
        rows: dict[bytes, bytes | None] = {slot_key(letter, slot): encode(row)}
        if not self._count_is_stored:
            rows[SLOT_COUNT_KEY] = encode(self._count)
        return slot, rows

    def note_stored(self, rows: dict[bytes, bytes | None]) -> None:
        """Note that the rows of a `take` were applied."""
        if not self._count_is_stored and rows.get(SLOT_COUNT_KEY) == encode(self._count):
            self._count_is_stored = True

    def free(self, letter: bytes, slot: int) -> None:
        heappush(self._free[letter], slot)

    def free_among(self, letter: bytes, slots: set[int]) -> set[int]:
        return slots.intersection(self._free[letter])


def has_slots(tablet: Tablet) -> bool:
    """Return whether a tablet has ever stored a prepare or commit record."""
    return tablet.records is not None and tablet.records.get(SLOT_COUNT_KEY) is not None
