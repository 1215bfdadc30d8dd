"""`TableOwner`: the keys that a table owns, and the repair of its indexes after a tool has written some of them.

Invariant: a table owns keys only while its definition exists.
"""

import re
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from functools import cached_property
from itertools import batched
from math import inf
from typing import Self

from shardkv.errors import InvalidRecord, UniqueViolation, UnsupportedFormat
from shardkv.layers.blocking import RawStore, RawTransaction
from shardkv.layers.owners import ALL_KEYS, KeyOwner, OnRepairing, listed
from shardkv.limits import MIB
from shardkv.tables.checks import check_record
from shardkv.tables.definition import TableDefinition, TableKeys, parse_definition, parse_migration
from shardkv.tables.reports import TableProblem, TableReport
from shardkv.tables.schema import NAME, TableSchema
from shardkv.wire.spans import Span, contains, overlap
lazy from shardkv.tables.blocking.audit import check_entries, check_records, definition_in
lazy from shardkv.tables.blocking.definitions import read_copy, replace_transforms
lazy from shardkv.tables.blocking.pending_validations import delete_unused_pending
lazy from shardkv.tables.blocking.steps import STEP_KEYS, end_of, transact_in_parts
lazy from shardkv.tables.untyped import UntypedTable

_PREFIX = NAME.pattern.encode() + b"+:"
_BESIDE_RECORDS = rb"!(?:definition\Z|(?:fence|progress|builder|migration)\.|note~)"
_DEFINITION_START = b'{"format":'
"""Any other value under the key of a definition belongs to another program."""
PAGE_KEYS = 2000
PAGE_BYTES = 4 * MIB

type _Row = tuple[bytes, bytes, float]
"""A key, its value, and its TTL."""


class TableOwner(KeyOwner):
    KIND = "table"
    SPACE = ALL_KEYS
    PREFIX = re.compile(_PREFIX)
    KEY = re.compile(rb"%s(?=%s|.*#\}?\Z)" % (_PREFIX, _BESIDE_RECORDS), re.DOTALL)
    SAME_OWNER = re.compile(rb"[\w./-]{0,100}+.", re.DOTALL)
    HOW_TO_DELETE = "To delete an index, call drop_index."

    def __init__(self, name: str, definition: TableDefinition | None) -> None:
        """`definition`: None only for `at_risk`."""
        self._keys = TableKeys(name)
        self._definition = definition
        super().__init__(name, self._keys.prefix, [self._keys.entries, self._keys.records])

    @classmethod
    def existing(cls, db: RawStore, prefixes: Collection[bytes]) -> list[Self]:
        names = {TableKeys(name).definition: name for name in (prefix[:-1].decode() for prefix in prefixes)}
        rows = db.get_many(names).items()
        stored = {key: data for key, data in rows if data is not None and data.startswith(_DEFINITION_START)}
        return [cls(names[key], parse_definition(data, key)) for key, data in stored.items()]

    @classmethod
    def at_risk(cls, db: RawStore | None, prefix: bytes, span: Span) -> KeyOwner | None:
        if found := [] if db is None else cls.existing(db, [prefix]):
            return found[0]
        absent = cls(prefix[:-1].decode(), None)
        return absent if absent._has_definition_in(span) else None

    def _has_definition_in(self, span: Span) -> bool:
        return contains(span, (self._keys.definition, self._keys.definition + b"\0"))

    @cached_property
    def _table(self) -> TableSchema[bytes]:
        assert self._definition is not None
        return UntypedTable(self.name, self._definition)._schema

    def owns(self, key: bytes) -> bool:
        return super().owns(key) if key.startswith(self._keys.entries[0]) else self._table.id_in(key) is not None

    def can_repair(self, span: Span) -> bool:
        return overlap(span, self._keys.entries) is None

    @property
    def needs_repair(self) -> bool:
        return self._definition is not None and bool(self._definition.maintained())

    def repair(self, db: RawStore, span: Span, on_progress: OnRepairing) -> None:
        """Plain reads find the keys that may be wrong, and transactions decide about those.

        Only the values of the entries say which records they name, so this scans all of them.
        """
        records = overlap(span, self._keys.records)
        report, done = TableReport(), 0
        for rows in _pages(db, records) if records else ():
            own = [row for row in rows if self.owns(row[0])]
            for problems in _in_steps(db, self._add_entries, self._doubtful_records(db, own)):
                report._add(problem for problem in problems if not problem.is_repaired)
            report.records += len(own)
            on_progress(self, done := done + len(rows))
        if report.records and self.can_repair(span):
            self._forget_transforms(db)
        start, stop = self._keys.records if records is None or not self.can_repair(span) else records
        for rows in _pages(db, self._keys.entries):
            own = [row for row in rows if start <= self.prefix + row[1] < stop and self._keys.index_of(row[0])]
            stale, short_lived = self._doubtful_entries(db, own)
            _in_steps(db, lambda tx, keys: check_entries(tx, self._table, keys), stale)
            _in_steps(db, self._add_entries, short_lived)
            on_progress(self, done := done + len(rows))
        if report.found:
            has_duplicates = any(problem.kind == "duplicate" for problem in report.problems)
            raise (UniqueViolation if has_duplicates else InvalidRecord)(
                listed([problem.message for problem in report.problems], report.found),
                detail={"table": self.name, "key": report.problems[0].key},
                hint=f"Change or delete those records. Then run `shardkv table verify {self.name} --repair`.",
            )

    def _doubtful_records(self, db: RawStore, rows: list[_Row]) -> list[bytes]:
        """Return the keys of the records that expire, are invalid, or lack an entry."""
        indexes, size, limit = self._table.declared.maintained(), len(self.prefix), db._layers.key_bytes_max
        checked = {key: check_record(self._table, indexes, key[size:], data, limit) for key, data, _ in rows}
        holders = db.get_many([entry for entries, _ in checked.values() for entry in entries])
        return [
            key
            for key, _, ttl_s in rows
            if ttl_s < inf or checked[key][1] or any(holders[entry] != key[size:] for entry in checked[key][0])
        ]

    def _doubtful_entries(self, db: RawStore, rows: list[_Row]) -> tuple[list[bytes], list[bytes]]:
        """Return the entries that match no record, and the records that may outlive one of theirs."""
        indexes, size = self._table.declared.indexes, len(self.prefix)
        stored = db.get_many(self._table.records_among({self.prefix + record_id for _, record_id, _ in rows}))
        wanted = {key[size:]: self._keys.entries_if_any(indexes, key[size:], data) for key, data in stored.items()}
        stale = [entry for entry, record_id, _ in rows if entry not in wanted.get(record_id, ())]
        return stale, sorted({self.prefix + own for _, own, ttl_s in rows if ttl_s < inf and wanted.get(own)})

    def _add_entries(self, tx: RawTransaction, keys: list[bytes]) -> list[TableProblem]:
        definition = definition_in(tx, self._table)
        return [] if definition is None else check_records(tx, self._table, definition.maintained(), keys, repair=True)

    def _forget_transforms(self, db: RawStore) -> None:
        """Plain writes leave no pending validations, so programs with validators must compare all records again."""
        known = read_copy(db, self._table).definition.history.readings
        while marks := known.keys() & (copy := read_copy(db, self._table)).definition.history.readings.keys():
            replace_transforms(db, self._table, copy, dict.fromkeys(marks))
        if known:
            delete_unused_pending(db, self._table)


def named_migrations(scan: Callable[..., Iterable[tuple[bytes, bytes]]], name: str) -> dict[str, bool]:
    """Return the named migrations of a table, each with whether it is finished."""
    keys = TableKeys(name)
    rows = dict(scan(prefix=keys.migration("")))
    finished = dict.fromkeys(keys.named_migrations([*rows]), False)
    for migration in finished:
        key = keys.migration(migration)
        with suppress(UnsupportedFormat):  # `migrate` reports it
            finished[migration] = parse_migration(rows[key], key).finished
    return finished


def _pages(db: RawStore, span: Span) -> Iterator[list[_Row]]:
    """Yield the rows of a range, up to the last one that it has now."""
    page: list[_Row] = []
    size = 0
    for row in db.scan(span[0], end_of(db, *span), with_ttl=True):
        page.append(row)
        size += len(row[1])
        if len(page) == PAGE_KEYS or size > PAGE_BYTES:
            yield page
            page, size = [], 0
    if page:
        yield page


def _in_steps[R](db: RawStore, step: Callable[[RawTransaction, list[bytes]], R], keys: list[bytes]) -> list[R]:
    return [each for some in batched(keys, STEP_KEYS, strict=False) for each in transact_in_parts(db, step, [*some])]
