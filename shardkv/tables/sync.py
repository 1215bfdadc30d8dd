"""`TableClient`. Made of the asyncio files beside it by `python -m tests.make_client`: change those."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from math import ceil, inf
from typing import TYPE_CHECKING, Any, Generic, Literal, NamedTuple, cast
from weakref import WeakSet

import msgspec
from msgspec.structs import replace

from shardkv.errors import ConditionFailed, InvalidArgument, UniqueViolation
from shardkv.layers.sync import RawClient, RawReader, RawStore, RawTransaction
from shardkv.layers.views import view_of
from shardkv.tables.definition import IndexDefinition, IndexState, TableDefinition, parse_definition
from shardkv.tables.keys import KeyPart
from shardkv.tables.queries import TablePage, TableQuery, plan_query
from shardkv.tables.records import Record
from shardkv.tables.reports import OnProgress, TableProblem, TableProgress, TableReport
from shardkv.tables.table import Table, check_name
from shardkv.units import DEFAULT_TIMEOUT_S, TTL_MS_MAX, Ttl, ms_to_seconds, to_seconds, to_ttl_ms
from shardkv.wire.checks import check_limit, next_prefix

RECHECK_S = 2.0
"""Age at which a copy is read again."""
TRUSTED_S = RECHECK_S + DEFAULT_TIMEOUT_S
"""A commit that may be applied later than this after the copy was read requires that the definition is unchanged."""
WAIT_S = 10.0
"""Default wait after a change of the definition. It exceeds TRUSTED_S by the time that a request may be in transit."""

log = logging.getLogger("shardkv.tables")


class DefinitionCopy(NamedTuple):
    definition: TableDefinition
    version: int
    """0: it is not stored yet."""
    read_at: float
    """Monotonic time before the request that read it."""
    accepted: WeakSet[Table[Any]]
    """The declarations that were compared with it."""


def copy_in(store: RawStore, table: Table[Any]) -> DefinitionCopy | None:
    """Return the copy that a client or an engine has, however old."""
    return store._layer_state.get(("table", table.name))


def keep_copy(store: RawStore, table: Table[Any], copy: DefinitionCopy) -> DefinitionCopy:
    """Compare a new copy with the declaration, and keep it. Raises InvalidArgument for another key."""
    if table not in copy.accepted:
        table._require_key(copy.definition)
        copy.accepted.add(table)
    store._layer_state["table", table.name] = copy
    return copy


def current_copy(store: RawStore, table: Table[Any]) -> DefinitionCopy:
    """Return a copy that is younger than RECHECK_S."""
    copy = copy_in(store, table)
    if copy is None or table not in copy.accepted or store._is_embedded or time.monotonic() - copy.read_at >= RECHECK_S:
        return read_copy(store, table)
    return copy


def read_copy(store: RawStore, table: Table[Any]) -> DefinitionCopy:
    """Read the definition. If there is none, return the one that the first write would store."""
    key, earlier, now = table._keys.definition, copy_in(store, table), time.monotonic()
    row = store.get(key, with_version=True)
    if row is None:
        has_records = bool(list(store.scan(*table._keys.records, limit=1, keys_only=True)))
        row = store.get(key, with_version=True) if has_records else None  # the first write may have come between
    if row is None:
        definition = _without_definition(table, earlier) if has_records else table._declared
        return keep_copy(store, table, DefinitionCopy(definition, 0, now, WeakSet()))
    if earlier is not None and earlier.version == row[1]:
        return keep_copy(store, table, earlier._replace(read_at=now))
    return keep_copy(store, table, DefinitionCopy(parse_definition(row[0], key), row[1], now, WeakSet()))


def _without_definition(table: Table[Any], earlier: DefinitionCopy | None) -> TableDefinition:
    """Return the definition for records that have lost theirs.

    After all keys of a table were deleted, a program writes by its copy for a moment, so that copy still fits. Without
    one, nothing shows that the indexes are complete.
    """
    if earlier is not None and table in earlier.accepted:
        return earlier.definition
    indexes = {name: replace(index, state="building") for name, index in table._declared.indexes.items()}
    return replace(table._declared, indexes=indexes)


def stored_copy(store: RawStore, table: Table[Any]) -> DefinitionCopy:
    """Read the definition, and store it if there is none."""
    while not (copy := read_copy(store, table)).version:
        with suppress(ConditionFailed):
            store.put(table._keys.definition, msgspec.json.encode(copy.definition), if_absent=True)
    return copy


def definition_for_writes(tx: RawTransaction, table: Table[Any]) -> TableDefinition:
    """Return the definition by which an attempt writes. If that is too old at the commit, it must be unchanged."""
    store = tx._store
    copy: DefinitionCopy | None = tx._layer_state.get(("table", table.name))
    if copy is None:
        copy = None if tx._is_retry else current_copy(store, table)
        if copy is None or not copy.version:
            copy = stored_copy(store, table)
        tx._layer_state["table", table.name] = used = copy

        def required_version() -> int | None:
            latest_age_s = time.monotonic() + tx._timeout_s - used.read_at
            return used.version if store._is_embedded or latest_age_s > TRUSTED_S else None

        tx._late_conditions[table._keys.definition] = required_version
    elif table not in copy.accepted:
        table._require_key(copy.definition)
    _warn_of_unenforced(store, table, copy.definition)
    return copy.definition


def _warn_of_unenforced(store: RawStore, table: Table[Any], stored: TableDefinition) -> None:
    """Log, once for each client, that a program relies on a unique index that writes do not check."""
    for name, index in table._declared.indexes.items():
        if index.unique and not (name in stored.indexes and stored.indexes[name].is_like(index)):
            warned = store._layer_state.setdefault("table warnings", set())
            if (table.name, name) not in warned:
                warned.add((table.name, name))
                log.warning("The unique index %s of the table %s is not enforced: see add_index.", name, table.name)


GRACE_S_MIN = 1.0
GRACE_S_MAX = 600.0
GRACE_SHARE = 0.1
"""An entry outlives its record by this share of the TTL. Each shard starts a TTL when it applies its part of a commit,
and a failure can delay the part with the record. The share bounds how many entries readers have to skip."""


class RecordPut(NamedTuple):
    """A checked put. It is created once, before the attempts."""

    record_id: bytes
    data: bytes
    ttl_s: float
    """`math.inf`: it never expires."""
    keep_ttl: bool
    if_absent: bool


def plan_put(
    table: Table[Record], record: Record, ttl: Ttl | None, *, keep_ttl: bool = False, if_absent: bool = False
) -> RecordPut:
    """Raises InvalidArgument."""
    if keep_ttl and ttl is not None:
        raise InvalidArgument("A put takes ttl or keep_ttl, not both.")
    data = table._codec.encode(record)
    return RecordPut(table._id_of(record), data, ms_to_seconds(to_ttl_ms(ttl)), keep_ttl, if_absent)


def entry_ttl(record_ttl_s: float) -> float | None:
    """Return the TTL for the entries of a record."""
    grace_s = min(max(GRACE_S_MIN, GRACE_SHARE * record_ttl_s), GRACE_S_MAX)
    return None if record_ttl_s == inf else min(record_ttl_s + grace_s, TTL_MS_MAX / 1000)


def _turn(tx: RawTransaction) -> Any:
    """Return what keeps the tasks of one transaction from reading an entry that another is about to write."""
    return tx._layer_state.setdefault("table writes", threading.Lock())


def put_records(tx: RawTransaction, table: Table[Any], puts: Sequence[RecordPut]) -> None:
    """Write records, in order. Raises UniqueViolation, ConditionFailed, InvalidArgument."""
    with _turn(tx):
        keys, indexes = table._keys, (definition_for_writes(tx, table)).maintained()
        entries = [keys.entries_for(indexes, put.record_id, put.data) for put in puts]
        needed = [keys.prefix + put.record_id for put in puts if indexes or put.if_absent]
        needed += [entry for each in entries for name, entry in each.items() if indexes[name].unique]
        tx.get_many(needed)  # in one request; the transaction keeps the rows
        for put, new in zip(puts, entries, strict=True):
            _put_record(tx, table, indexes, put, new)


def _put_record(
    tx: RawTransaction,
    table: Table[Any],
    indexes: dict[str, IndexDefinition],
    put: RecordPut,
    new: dict[str, bytes],
) -> None:
    key = table._keys.prefix + put.record_id
    old_data = tx.get(key) if indexes or put.if_absent else None
    if put.if_absent and old_data is not None:
        raise ConditionFailed(
            f"The table {table.name} already has the record {shown_key(table, put.record_id)}.", detail={"key": key}
        )
    for name, entry in new.items():
        if indexes[name].unique and (holder := other_holder(tx, table, indexes, entry, put.record_id)):
            raise unique_violation(table, name, put.record_id, holder)
    old = table._keys.entries_if_any(indexes, put.record_id, old_data)
    outdated = _own_entries(tx, table, indexes, old - set(new.values()), put.record_id)
    old_ttl_s = inf if old_data is None else tx.ttl(key) or inf
    ttl_s = old_ttl_s if put.keep_ttl else put.ttl_s

    # If a limit refuses one of these writes, the earlier ones leave at most entries that readers skip.
    for entry in new.values():
        if entry not in old:
            tx.put(entry, put.record_id, ttl=entry_ttl(ttl_s))
    tx.put(key, put.data, ttl=None if put.keep_ttl else ttl_s, keep_ttl=put.keep_ttl)
    has_same_expiry = put.keep_ttl or ttl_s == old_ttl_s == inf
    for name, entry in new.items():
        if entry in old and not (has_same_expiry and indexes[name].state == "ready"):
            tx.put(entry, put.record_id, ttl=entry_ttl(ttl_s))
    tx.delete(*outdated)


def delete_record(tx: RawTransaction, table: Table[Any], record_id: bytes) -> bool:
    """Delete a record, and return whether it existed."""
    with _turn(tx):
        key = table._keys.prefix + record_id
        indexes = (definition_for_writes(tx, table)).maintained()
        data = tx.get(key)
        if data is not None:
            entries = table._keys.entries_if_any(indexes, record_id, data)
            tx.delete(key, *_own_entries(tx, table, indexes, entries, record_id))
        return data is not None


def _own_entries(
    tx: RawTransaction,
    table: Table[Any],
    indexes: dict[str, IndexDefinition],
    entries: set[bytes],
    record_id: bytes,
) -> list[bytes]:
    """Leave out the unique entries that name another record, as they do while an index is added to duplicates."""
    ordered = sorted(entries)
    holders = tx.get_many([entry for entry in ordered if indexes[table._keys.index_of(entry) or ""].unique])
    return [entry for entry in ordered if holders.get(entry, record_id) == record_id]


def other_holder(
    tx: RawTransaction, table: Table[Any], indexes: dict[str, IndexDefinition], entry: bytes, record_id: bytes
) -> bytes | None:
    """Return the id of another record that an entry names, if that record exists and still has the entry's values."""
    holder = tx.get(entry)
    if holder is None or holder == record_id:
        return None
    data = tx.get(table._keys.prefix + holder)
    return holder if entry in table._keys.entries_if_any(indexes, holder, data) else None


def shown_key(table: Table[Any], record_id: bytes) -> str:
    """Return the key of a record for a message."""
    with suppress(InvalidArgument):
        return f"{table._decode_key(record_id)!r:.200}"
    return f"{record_id!r:.200}"


def unique_violation(table: Table[Any], index: str, record_id: bytes, holder: bytes) -> UniqueViolation:
    return UniqueViolation(
        f"The records {shown_key(table, record_id)} and {shown_key(table, holder)} of the table {table.name} cannot "
        f"have the same values in the unique index {index}.",
        detail={"table": table.name, "index": index, "key": table._keys.prefix + holder},
    )


STEP_KEYS = 200
"""Keys that one transaction checks. Writers of these keys wait for it after a conflict."""
TTL_TOLERANCE_S = 10.0
"""A record and its entry are read at different moments."""


class TableUpkeep:
    """One call of `add_index`, `drop_index` or `verify`."""

    def __init__(self, store: RawStore, table: Table[Any], progress: OnProgress | None) -> None:
        self._store = store
        self._table = table
        self._keys = table._keys
        self._progress = progress

    def add_index(self, name: str, wait: Ttl | None) -> None:
        self._table._index(name)
        wait_s = self._to_wait_s(wait)
        stored_copy(self._store, self._table)
        index = self._store.transact(self._start_adding, name)
        if index.state == "building":
            position = self._store.get(self._keys.progress(name))
            if position is None:
                self._wait(wait_s)
            resume_at = self._keys.prefix + (position or b"") + b"\0"
            for keys in self._steps("records", *self._keys.records, resume_at=resume_at):
                self._store.transact(self._fill, name, index, keys)
            for keys in self._steps("entries", *self._entries_of(name)):  # written during the wait, then outdated
                self._store.transact(partial(self._check_entries, repair=True), keys)
            self._store.transact(self._finish_adding, name, index)
        read_copy(self._store, self._table)

    def drop_index(self, name: str, wait: Ttl | None) -> bool:
        check_name(name, "an index")
        wait_s = self._to_wait_s(wait)
        copy = read_copy(self._store, self._table)
        index = copy.definition.indexes.get(name)
        if index is None or not copy.version:
            return False
        for state in ("hidden", "dropping"):  # first the readers stop, then the writers
            if self._store.transact(self._advance_dropping, name, index, state):
                self._wait(wait_s)
        for keys in self._steps("entries", *self._entries_of(name)):
            if not self._store.transact(self._delete_entries, name, index, keys):
                break
        self._store.transact(self._finish_dropping, name, index)
        read_copy(self._store, self._table)
        return True

    def verify(self, *, repair: bool) -> TableReport:
        copy = (stored_copy if repair else read_copy)(self._store, self._table)
        report = TableReport(
            unchecked=[name for name, each in copy.definition.indexes.items() if each.state != "ready"]
        )
        for keys in self._steps("records", *self._keys.records):
            report._add(self._store.transact(partial(self._check_records, repair=repair), keys))
            report.records += len(keys)
        for keys in self._steps("entries", *self._keys.entries):
            report._add(self._store.transact(partial(self._check_entries, repair=repair), keys))
        return report

    # Changes of the definition

    def _definition(self, tx: RawTransaction) -> TableDefinition:
        data = tx.get(self._keys.definition)
        if data is None:
            return replace(self._table._declared, indexes={})
        return parse_definition(data, self._keys.definition)

    def _same_index(self, tx: RawTransaction, name: str, index: IndexDefinition) -> IndexDefinition | None:
        """Return the stored state of an index, or None if it has been dropped."""
        stored = (self._definition(tx)).indexes.get(name)
        return stored if stored is not None and stored.added == index.added else None

    def _store_index(self, tx: RawTransaction, name: str, index: IndexDefinition | None) -> None:
        definition = self._definition(tx)
        tx.put(self._keys.definition, msgspec.json.encode(definition.with_index(name, index)))
        tx.delete(self._keys.progress(name))

    def _start_adding(self, tx: RawTransaction, name: str) -> IndexDefinition:
        definition = self._definition(tx)
        index = definition.indexes.get(name)
        if index is None:
            index = replace(self._table._index(name), state="building", added=definition.revision + 1)
            self._store_index(tx, name, index)
        self._is_building(tx, name, index)
        self._table._require_like(name, index)
        return index

    def _is_building(self, tx: RawTransaction, name: str, index: IndexDefinition) -> bool:
        """Return False if another call has finished the index. Raises InvalidArgument if one drops it."""
        stored = self._same_index(tx, name, index)
        if stored is None or stored.state not in ("building", "ready"):
            raise InvalidArgument(
                f"The index {name} of the table {self._table.name} is being dropped.",
                hint=f"Call drop_index({name!r}) to finish that, and then add it again.",
            )
        return stored.state == "building"

    def _fill(self, tx: RawTransaction, name: str, index: IndexDefinition, keys: list[bytes]) -> None:
        if not self._is_building(tx, name, index):
            return
        for problem in self._check_records(tx, keys, repair=True, only=name):
            if not problem.is_repaired:
                error = UniqueViolation if problem.kind == "duplicate" else InvalidArgument
                raise error(
                    problem.message,
                    detail={"table": self._table.name, "index": name, "key": problem.key},
                    hint="Change or delete that record and call add_index again, or call drop_index.",
                )
        tx.put(self._keys.progress(name), keys[-1].removeprefix(self._keys.prefix))

    def _finish_adding(self, tx: RawTransaction, name: str, index: IndexDefinition) -> None:
        if self._is_building(tx, name, index):
            self._store_index(tx, name, replace(index, state="ready"))

    def _advance_dropping(self, tx: RawTransaction, name: str, index: IndexDefinition, state: IndexState) -> bool:
        """Move an index to `state`, unless it is further. Returns whether it is in that state now."""
        stored = self._same_index(tx, name, index)
        if stored is None or stored.state in (state, "dropping"):
            return stored is not None and stored.state == state
        self._store_index(tx, name, replace(stored, state=state))
        return True

    def _delete_entries(self, tx: RawTransaction, name: str, index: IndexDefinition, keys: list[bytes]) -> bool:
        is_stored = self._same_index(tx, name, index) is not None
        if is_stored:
            tx.delete(*keys)
        return is_stored

    def _finish_dropping(self, tx: RawTransaction, name: str, index: IndexDefinition) -> None:
        if self._same_index(tx, name, index) is not None:
            self._store_index(tx, name, None)

    # Checks

    def _check_records(
        self, tx: RawTransaction, keys: list[bytes], *, repair: bool, only: str | None = None
    ) -> list[TableProblem]:
        """Check that these records have their entries in the index `only`; by default in all that are ready."""
        indexes = {
            name: index
            for name, index in (self._definition(tx)).indexes.items()
            if (index.state == "ready" if only is None else name == only)
        }
        problems, wanted = list[TableProblem](), dict[bytes, dict[str, bytes]]()
        for key, data in (tx.get_many(keys)).items():
            try:
                if data is not None:
                    wanted[key] = self._entries_of_valid(indexes, key, data)
            except InvalidArgument as error:
                problems.append(TableProblem("invalid", key, error.message))
        holders = tx.get_many([entry for entries in wanted.values() for entry in entries.values()])
        tx.get_many([self._keys.prefix + holder for holder in holders.values() if holder is not None])
        for key, entries in wanted.items():
            for name, entry in entries.items():
                if problem := self._check_entry_of(tx, key, name, indexes[name], entry, repair=repair):
                    problems.append(problem)
        return problems

    def _entries_of_valid(self, indexes: dict[str, IndexDefinition], key: bytes, data: bytes) -> dict[str, bytes]:
        """Return the entries for a record. Raises InvalidArgument if it is not valid."""
        record_id = key.removeprefix(self._keys.prefix)
        record = self._table._codec.decode(data, key)
        try:
            if self._table._id_of(record) != record_id:
                raise InvalidArgument("Its key fields do not match its key.")
            return self._keys.entries_for(indexes, record_id, data)
        except InvalidArgument as error:
            raise InvalidArgument(f"The record {key!r:.200} is not valid. {error.message}") from None

    def _check_entry_of(
        self, tx: RawTransaction, key: bytes, name: str, index: IndexDefinition, entry: bytes, *, repair: bool
    ) -> TableProblem | None:
        record_id = key.removeprefix(self._keys.prefix)
        if holder := other_holder(tx, self._table, {name: index}, entry, record_id):
            return TableProblem("duplicate", key, unique_violation(self._table, name, record_id, holder).message)
        record_ttl_s, entry_ttl_s = tx.ttl(key) or inf, tx.ttl(entry) or inf
        if tx.get(entry) != record_id:
            problem = TableProblem("missing", entry, f"The index {name} lacks the record {key!r:.200}.", repair)
        elif not record_ttl_s - TTL_TOLERANCE_S <= entry_ttl_s <= record_ttl_s + GRACE_S_MAX + TTL_TOLERANCE_S:
            problem = TableProblem("ttl", entry, f"The entry of {key!r:.200} in {name} has another TTL.", repair)
        else:
            return None
        if repair:
            tx.put(entry, record_id, ttl=entry_ttl(record_ttl_s))
        return problem

    def _check_entries(self, tx: RawTransaction, keys: list[bytes], *, repair: bool) -> list[TableProblem]:
        """Check that these entries name matching records."""
        definition = self._definition(tx)
        if not tx.get(self._keys.definition):
            return []  # nothing says which entries are right
        indexes = definition.maintained()
        ignored = {None, *(definition.indexes.keys() - indexes.keys())}
        found = tx.get_many([key for key in keys if self._keys.index_of(key) not in ignored])
        holders = {entry: holder for entry, holder in found.items() if holder is not None}
        records = tx.get_many([self._keys.prefix + holder for holder in holders.values()])
        problems = []
        for entry, holder in holders.items():
            name, data = self._keys.index_of(entry) or "", records[self._keys.prefix + holder]
            if name in indexes and entry in self._keys.entries_if_any({name: indexes[name]}, holder, data):
                continue
            if (tx.ttl(entry) or inf) <= GRACE_S_MAX + TTL_TOLERANCE_S:
                continue  # its record may have expired
            problems.append(TableProblem("stale", entry, f"An entry in {name} names no matching record.", repair))
            if repair:
                tx.delete(entry)
        return problems

    # Steps and progress

    def _entries_of(self, name: str) -> tuple[bytes, bytes]:
        prefix = self._keys.index_prefix(name)
        return prefix, next_prefix(prefix) or b""

    def _steps(
        self, phase: Literal["records", "entries"], start: bytes, stop: bytes, *, resume_at: bytes = b""
    ) -> Iterator[list[bytes]]:
        """Yield the keys of a range, in steps. They are read outside the transactions, so inserts do not conflict.

        It ends at the key that is the last one now. Otherwise, it would follow a writer of ascending keys forever.
        """
        last = list(self._store.scan(start, stop, limit=1, reverse=True, keys_only=True))
        stop = last[0] + b"\0" if last else start
        position = min(max(start, resume_at), stop)
        done = total = 0
        if self._progress is not None:
            done = self._store.count(start, position)
            total = done + self._store.count(position, stop)
            self._progress(TableProgress(phase, done, total))
        while keys := list(self._store.scan(position, stop, limit=STEP_KEYS, keys_only=True)):
            yield keys
            position = keys[-1] + b"\0"
            done += len(keys)
            if self._progress is not None:
                self._progress(TableProgress(phase, done, total))

    def _to_wait_s(self, wait: Ttl | None) -> float:
        if wait is None:
            return 0 if self._store._is_embedded else WAIT_S
        seconds = to_seconds(wait)
        if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not 0 <= seconds < inf:
            raise InvalidArgument(f"`wait` must be a number of seconds >= 0, got {wait!r}.")
        return seconds

    def _wait(self, seconds: float) -> None:
        """Wait until no program acts on an earlier definition."""
        read_copy(self._store, self._table)
        for second in range(ceil(seconds)):
            if self._progress is not None:
                self._progress(TableProgress("waiting", second, ceil(seconds)))
            time.sleep(min(1, seconds - second))


if TYPE_CHECKING:
    from shardkv.client.blocking_watch import Watch

FIRST_BATCH_ROWS = 100
"""Of a scan without a limit. The program may stop early, and in a transaction every fetched row counts as read."""
BATCH_ROWS_MAX = 1000


class TableReader(Generic[Record]):
    """The records of a table, in the order of its key or of an index."""

    def __init__(self, table: Table[Record], reader: RawReader, store: RawStore, index: str | None = None) -> None:
        if not isinstance(table, Table):
            raise InvalidArgument(
                f"Expected a Table, got {table!r:.60}.", hint="Declare one with Table(name, record_type, key=...)."
            )
        self._table = table
        self._reader = reader
        self._store = store
        self._index = index

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._table.name}{f', index {self._index}' if self._index else ''}>"

    def scan(
        self,
        *values: KeyPart,
        start: KeyPart = None,
        stop: KeyPart = None,
        reverse: bool = False,
        limit: int | None = None,
    ) -> Iterator[Record]:
        """Iterate over the records that have `values` in the leading fields, in the order of the remaining fields.

        `start`, `stop`: only records whose next field is in [start, stop), and is not None. `reverse`: start with the
        last record. `limit`: at most this many records.
        """
        query = plan_query(self._table, self._index, values, start, stop, reverse=reverse)
        return self._records(query, check_limit(limit))

    def page(
        self,
        *values: KeyPart,
        start: KeyPart = None,
        stop: KeyPart = None,
        reverse: bool = False,
        limit: int = 20,
        after: str | None = None,
    ) -> TablePage[Record]:
        """Return the first `limit` records of `scan` that follow the token `after`, and the token for the next page.

        `after` may come from a browser: it never leads outside the query that the other arguments give. Raises
        InvalidArgument if it is damaged, or belongs to other `values`, another direction, index or table.
        """
        if isinstance(limit, bool) or not isinstance(limit, int) or limit < 1:
            raise InvalidArgument(f"The limit of a page must be an integer >= 1, got {limit!r:.40}.")
        query = plan_query(self._table, self._index, values, start, stop, reverse=reverse)
        rest: TableQuery | None = query.after_token(after)
        rows: list[tuple[bytes, Record]] = []
        count = limit + 1  # one more shows whether there is a next page
        while rest is not None and len(rows) <= limit:
            batch, rest = self._batch(rest, count)
            rows += batch
            count = max(limit + 1 - len(rows), min(4 * count, BATCH_ROWS_MAX))  # many records may have expired
        token = query.token(rows[limit - 1][0]) if len(rows) > limit else None
        return TablePage([record for _, record in rows[:limit]], token)

    def _records(self, query: TableQuery | None, limit: int | None) -> Iterator[Record]:
        count = limit or FIRST_BATCH_ROWS
        while query is not None and limit != 0:
            rows, query = self._batch(query, count)
            for _, record in rows[:limit]:
                yield record
            limit = None if limit is None else max(0, limit - len(rows))
            count = min(4 * count, BATCH_ROWS_MAX)

    def _batch(self, query: TableQuery, count: int) -> tuple[list[tuple[bytes, Record]], TableQuery | None]:
        """Read up to `count` keys. Returns those that have a matching record, and the rest of the query, if any."""
        self._require_readable()
        if query.is_empty:
            return [], None
        count = min(count, BATCH_ROWS_MAX)
        rows = list(self._reader.scan(query.start, query.stop, limit=count, reverse=query.reverse))
        rest = query.after(rows[-1][0]) if len(rows) == count else None
        if self._index is None:
            return [(key, self._table._codec.decode(data, key)) for key, data in rows], rest
        return self._named_by(self._index, rows), rest

    def _named_by(self, index: str, entries: list[tuple[bytes, bytes]]) -> list[tuple[bytes, Record]]:
        """Return each entry with its record, unless that has changed or expired since."""
        table, prefix = self._table, self._table._keys.prefix
        stored = self._reader.get_many([prefix + record_id for _, record_id in entries])
        rows = []
        for entry, record_id in entries:
            key = prefix + record_id
            if (data := stored[key]) is not None:
                record = table._codec.decode(data, key)
                if table._entry_of(index, record, record_id) == entry:
                    rows.append((entry, record))
        return rows

    def _require_readable(self) -> None:
        if self._index is None:  # the key of a table never changes, so any copy will do
            copy = copy_in(self._store, self._table)
            if copy is None or self._table not in copy.accepted or not copy.version:
                current_copy(self._store, self._table)
            return
        copy = current_copy(self._store, self._table)
        try:
            self._table._require_ready(self._index, copy.definition)
        except InvalidArgument:  # another program may just have finished it
            self._table._require_ready(self._index, (read_copy(self._store, self._table)).definition)


class TableIndex(TableReader[Record]):
    """The records of a table in the order of an index; those with equal values in the order of their keys."""

    def get(self, *values: KeyPart) -> Record | None:
        """Return the record that has these values in a unique index, or None."""
        name, table = self._index or "", self._table
        if not table._index(name).unique or len(values) != len(table._index_names[name]) or None in values:
            raise InvalidArgument(
                f"get needs a unique index, and a value other than None for each field; {name} has the fields "
                f"({', '.join(table._index_names[name])}).",
                hint="Use scan or page for a query that several records can match.",
            )
        entry = plan_query(table, name, values, None, None, reverse=False).prefix
        self._require_readable()
        tried = None
        while (record_id := self._reader.get(entry)) not in (None, tried):  # the values may move between records
            for _, record in self._named_by(name, [(entry, record_id or b"")]):
                return record
            tried = record_id
        return None


class TableRecords(TableReader[Record]):
    """The reads of a table."""

    def get(self, *key: KeyPart) -> Record | None:
        """Return the record with these values in the fields of its key, or None."""
        table = self._table
        packed = table._keys.prefix + table._id(key)
        self._require_readable()
        data = self._reader.get(packed)
        return None if data is None else table._codec.decode(data, packed)

    def index(self, name: str) -> TableIndex[Record]:
        """Return an index that the `Table` declares. Its reads raise InvalidArgument until it has been added."""
        self._table._index(name)
        return TableIndex(self._table, self._reader, self._store, name)


class TransactionTable(TableRecords[Record]):
    """A table in a transaction. Its reads see the transaction's writes.

    A put or delete reads first, so with asyncio it must be awaited, unlike `tx.put`.
    """

    _accessor = "table"

    def __init__(self, table: Table[Record], tx: RawTransaction) -> None:
        super().__init__(table, tx, tx._store)
        self._tx = tx

    def put(self, record: Record, *, ttl: Ttl | None = None, keep_ttl: bool = False, if_absent: bool = False) -> None:
        """Store a record and its index entries at the commit. Takes and raises what `put` of a client's table does."""
        put = plan_put(self._table, record, ttl, keep_ttl=keep_ttl, if_absent=if_absent)
        put_records(self._tx, self._table, [put])

    def delete(self, *key: KeyPart) -> bool:
        """Delete a record and its index entries at the commit; return whether it exists."""
        return delete_record(self._tx, self._table, self._table._id(key))


class TableStore(TableRecords[Record]):
    """A table of a client or an engine. Each write is one transaction."""

    def __init__(self, table: Table[Record], store: RawStore) -> None:
        super().__init__(table, store, store)

    def put(self, record: Record, *, ttl: Ttl | None = None, keep_ttl: bool = False, if_absent: bool = False) -> None:
        """Store a record, in place of the one with the same key, and update the indexes.

        `ttl`: expire the record and its index entries after this many seconds; by default it never expires, even if it
        had a TTL before. `keep_ttl`: keep its expiry. `if_absent`: raise ConditionFailed if the record exists.

        Raises InvalidArgument for a field with a wrong value, and UniqueViolation. Nothing was written then.
        """
        put = plan_put(self._table, record, ttl, keep_ttl=keep_ttl, if_absent=if_absent)
        self._store.transact(put_records, self._table, [put])

    def put_many(self, records: Iterable[Record], *, ttl: Ttl | None = None) -> None:
        """Store all records or none. They and their index entries must fit into one transaction of 10,000 keys."""
        if isinstance(records, self._table.record_type) or not isinstance(records, Iterable):
            raise InvalidArgument(f"Expected a list of records, got one {type(records).__name__}.")
        puts = [plan_put(self._table, record, ttl) for record in records]
        self._store.transact(put_records, self._table, puts)

    def delete(self, *key: KeyPart) -> bool:
        """Delete a record and its index entries; return whether it existed."""
        return self._store.transact(delete_record, self._table, self._table._id(key))

    def add_index(self, name: str, *, progress: OnProgress | None = None, wait: Ttl | None = None) -> None:
        """Build an index that the `Table` declares, while other programs write. Returns at once if it is ready.

        `progress`: called with a `TableProgress` after each step. `wait`: the seconds in which all programs learn of
        the index; by default 10, and 0 on an engine. After an interruption, call it again to resume.

        Raises UniqueViolation or InvalidArgument for a record that does not fit into the index.
        """
        TableUpkeep(self._store, self._table, progress).add_index(name, wait)

    def drop_index(self, name: str, *, progress: OnProgress | None = None, wait: Ttl | None = None) -> bool:
        """Delete a stored index, declared or not, and return whether it existed. It waits twice; see `add_index`."""
        return TableUpkeep(self._store, self._table, progress).drop_index(name, wait)

    def verify(self, *, repair: bool = False, progress: OnProgress | None = None) -> TableReport:
        """Compare the indexes with the records, while other programs write.

        `repair`: write missing entries and delete wrong ones. Records are never changed.
        """
        return TableUpkeep(self._store, self._table, progress).verify(repair=repair)


class TableClient(TableStore[Record]):
    """A table of a client."""

    def watch(
        self,
        *values: KeyPart,
        initial: bool = False,
        cursor: str | None = None,
        keep: Ttl | None = None,
        timeout: float | None = None,
    ) -> Watch[tuple[Any, ...], Record]:
        """Watch the records that have `values` in the leading fields of their key; by default all.

        The `key` of an event is the tuple of the key fields, and the `value` of a put is the record. The other
        arguments are those of the client's `watch`. A `cursor` of other records raises InvalidArgument.
        """
        table = self._table
        query = plan_query(table, None, values, None, None, reverse=False)
        client: RawClient = view_of(self._store, _decode=table._decode_key, _decode_value=table._codec.decode)
        options: dict[str, Any] = {} if keep is None else {"keep": keep}
        watch = client.watch(
            start=query.start, stop=query.stop, initial=initial, cursor=cursor, timeout=timeout, **options
        )
        return cast("Watch[tuple[Any, ...], Record]", watch)
