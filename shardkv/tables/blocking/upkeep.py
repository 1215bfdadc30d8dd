"""Generated from tables/aio/upkeep.py by `python -m tests.make_client`: change that file."""

from __future__ import annotations

import time
from collections.abc import Iterator
from functools import partial
from math import ceil, inf
from typing import Any, Literal

import msgspec
from msgspec.structs import replace

from shardkv.errors import InvalidArgument, TableMismatch, UniqueViolation
from shardkv.layers.blocking import RawStore, RawTransaction
from shardkv.tables.blocking.agreement import compare_records, require_agreement
from shardkv.tables.blocking.definitions import WAIT_S, read_copy, stored_copy
from shardkv.tables.blocking.steps import steps_through
from shardkv.tables.blocking.writes import GRACE_S_MAX, entry_ttl, other_holder, unique_violation
from shardkv.tables.checks import FIX_AND_RESUME, check_record
from shardkv.tables.definition import IndexDefinition, IndexState, TableDefinition, parse_definition
from shardkv.tables.reports import OnProgress, TableProblem, TableProgress, TableReport
from shardkv.tables.schema import TableSchema, check_name
from shardkv.units import Ttl, to_seconds
from shardkv.wire.checks import next_prefix

STEP_KEYS = 200
"""Keys that one transaction checks. Writers of these keys wait for it after a conflict."""
TTL_TOLERANCE_S = 10.0
"""A record and its entry are read at different moments."""


class TableUpkeep:
    """One call of `add_index`, `drop_index`, `verify` or `drop`."""

    def __init__(self, store: RawStore, table: TableSchema[Any], progress: OnProgress | None) -> None:
        self._store = store
        self._table = table
        self._keys = table.keys
        self._progress = progress

    def add_index(self, name: str, wait: Ttl | None) -> None:
        self._table.index(name)
        wait_s = self._to_wait_s(wait)
        if name not in (stored_copy(self._store, self._table)).definition.indexes:
            # Before the index is stored, because from then on it refuses the puts that it would miss.
            compare_records(self._store, self._table, name, self._table.index(name))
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
        copy = read_copy(self._store, self._table)
        if name in copy.definition.indexes:
            require_agreement(self._store, self._table, name, copy)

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

    def drop(self) -> int:
        """Delete the records before their entries, so that the indexes stay right if this is interrupted."""
        stored_copy(self._store, self._table)
        deleted = 0
        for keys in self._steps("records", *self._keys.records):
            deleted += self._store.transact(self._delete_records, keys)
        bookkeeping = [self._keys.definition]
        for keys in self._steps("entries", *self._keys.entries):
            self._store.transact(self._delete_unused_entries, keys)
            bookkeeping += filter(self._keys.is_progress, keys)
        if not self._has_records():  # those that were written in the meantime keep their definition
            self._store.transact(self._delete_keys, bookkeeping)
        read_copy(self._store, self._table)
        return deleted

    # Dropping the table

    def _delete_records(self, tx: RawTransaction, keys: list[bytes]) -> int:
        own = [key for key, data in (tx.get_many(keys)).items() if data and self._table.is_own(key, data)]
        tx.delete(*own)
        return len(own)

    def _delete_unused_entries(self, tx: RawTransaction, keys: list[bytes]) -> None:
        tx.delete(*self._unused_entries(tx, self._definition(tx), keys))

    def _delete_keys(self, tx: RawTransaction, keys: list[bytes]) -> None:
        tx.delete(*keys)

    def _has_records(self) -> bool:
        for keys in steps_through(self._store, self._keys.records, STEP_KEYS, "records", None):
            rows = self._store.get_many(self._table.records_among(keys))
            if any(data and self._table.is_own(key, data) for key, data in rows.items()):
                return True
        return False

    # Changes of the definition

    def _definition(self, tx: RawTransaction) -> TableDefinition:
        data = tx.get(self._keys.definition)
        if data is None:
            return replace(self._table.declared, indexes={})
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
            index = replace(self._table.index(name), state="building", added=definition.revision + 1)
            self._store_index(tx, name, index)
        self._is_building(tx, name, index)
        self._table.require_like(name, index)
        return index

    def _is_building(self, tx: RawTransaction, name: str, index: IndexDefinition) -> bool:
        """Return False if another call has finished the index. Raises InvalidArgument if one drops it."""
        stored = self._same_index(tx, name, index)
        if stored is None or stored.state not in ("building", "ready"):
            raise TableMismatch(
                f"The index {name} of the table {self._table.name} is being dropped.",
                hint=f"Call drop_index({name!r}) to finish that, and then add it again.",
            )
        return stored.state == "building"

    def _fill(self, tx: RawTransaction, name: str, index: IndexDefinition, keys: list[bytes]) -> None:
        if not self._is_building(tx, name, index):
            return
        for problem in self._check_records(tx, keys, repair=True, only=name):
            if problem.kind == "duplicate":
                detail = {"table": self._table.name, "index": name, "key": problem.key}
                raise UniqueViolation(problem.message, detail=detail, hint=FIX_AND_RESUME)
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
            tx.delete(*[key for key in keys if self._keys.index_of(key) == name])
        return is_stored

    def _finish_dropping(self, tx: RawTransaction, name: str, index: IndexDefinition) -> None:
        if self._same_index(tx, name, index) is not None:
            self._store_index(tx, name, None)

    # Checks

    def _check_records(
        self, tx: RawTransaction, keys: list[bytes], *, repair: bool, only: str | None = None
    ) -> list[TableProblem]:
        """Check that these records have their entries in the index `only`; by default in all that are ready.

        With `only`, it raises the error for a record that the index cannot have as the program reads it.
        """
        indexes = {
            name: index
            for name, index in (self._definition(tx)).indexes.items()
            if (index.state == "ready" if only is None else name == only)
        }
        problems, wanted = list[TableProblem](), dict[bytes, dict[str, bytes]]()
        for key, data in (tx.get_many(keys)).items():
            if data is None:
                continue
            record_id = key.removeprefix(self._keys.prefix)
            wanted[key], faults = check_record(self._table, indexes, record_id, data, self._store._layers.key_bytes_max)
            for fault in faults:
                if only is not None and fault.spoils_index:
                    fault.error.detail["index"] = only
                    raise fault.error
            problems += [TableProblem(fault.kind, key, str(fault.error)) for fault in faults[:1]]
        holders = tx.get_many([entry for entries in wanted.values() for entry in entries.values()])
        tx.get_many([self._keys.prefix + holder for holder in holders.values() if holder is not None])
        for key, entries in wanted.items():
            for name, entry in entries.items():
                if problem := self._check_entry_of(tx, key, name, indexes[name], entry, repair=repair):
                    problems.append(problem)
        return problems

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
        dropping = definition.indexes.keys() - definition.maintained().keys()
        problems = []
        for entry in self._unused_entries(tx, definition, keys):
            name = self._keys.index_of(entry)
            if name in dropping:
                continue
            if (tx.ttl(entry) or inf) <= GRACE_S_MAX + TTL_TOLERANCE_S:
                continue  # its record may have expired
            problems.append(TableProblem("stale", entry, f"An entry in {name} names no matching record.", repair))
            if repair:
                tx.delete(entry)
        return problems

    def _unused_entries(self, tx: RawTransaction, definition: TableDefinition, keys: list[bytes]) -> list[bytes]:
        """Return the entries among these keys that name no matching record."""
        found = tx.get_many([key for key in keys if self._keys.index_of(key) is not None])
        holders = {entry: self._keys.prefix + holder for entry, holder in found.items() if holder is not None}
        records = tx.get_many(self._table.records_among(holders.values()))
        unused = []
        for entry, key in holders.items():
            name = self._keys.index_of(entry) or ""
            if name in definition.indexes:
                record_id = key.removeprefix(self._keys.prefix)
                wanted = self._keys.entries_if_any({name: definition.indexes[name]}, record_id, records.get(key))
                if entry not in wanted:
                    unused.append(entry)
            elif key in records:  # its value is an id, so it is left from an index, and no key of another program
                unused.append(entry)
        return unused

    # Steps and progress

    def _entries_of(self, name: str) -> tuple[bytes, bytes]:
        prefix = self._keys.index_prefix(name)
        return prefix, next_prefix(prefix) or b""

    def _steps(
        self, phase: Literal["records", "entries"], start: bytes, stop: bytes, *, resume_at: bytes = b""
    ) -> Iterator[list[bytes]]:
        """Yield the keys of a range in steps, without those that cannot be records if it goes through records."""
        for keys in steps_through(self._store, (start, stop), STEP_KEYS, phase, self._progress, resume_at):
            if own := self._table.records_among(keys) if phase == "records" else keys:
                yield own

    def _to_wait_s(self, wait: Ttl | None) -> float:
        if wait is None:
            return 0 if self._store._layers.is_embedded else WAIT_S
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
