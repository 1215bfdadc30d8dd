"""Stores the records of an import in their table, with their index entries, expiries and migrations.

Invariant: a stored record is read, merged with its row, and written in one transaction.
"""

import time
from collections.abc import Iterable
from itertools import compress, repeat
from math import inf
from typing import Any

import msgspec

from shardkv.base.units import TTL_MS_MAX
from shardkv.errors import (
    BatchTooLarge,
    InvalidArgument,
    KeyTooLarge,
    ShardKVError,
    TransactionConflict,
    UniqueViolation,
    ValueTooLarge,
)
from shardkv.importing import storing
from shardkv.importing.blocks import decode_columns
from shardkv.importing.parts import InputPart
from shardkv.importing.reader import ImportBatch
from shardkv.importing.records import LOAD_RECORDS, RecordRules, TableBatch, known_fields
from shardkv.importing.retry_policy import ImportRetryPolicy
from shardkv.importing.tasks import Note
from shardkv.layers.blocking import RawTransaction
from shardkv.tables.blocking.inserts import count_new, expects_new, try_insert
from shardkv.tables.blocking.writes import RecordPut, plain_puts, put_records
from shardkv.tables.definition import MigrationProgress
from shardkv.tables.ownership import named_migrations
from shardkv.tables.table import schema_of
lazy from shardkv.client.blocking.client import Client

IGNORE_MIGRATIONS = "To import the records as they are, pass --ignore-migrations."


class RecordLoader:
    """Puts the batches of one part into a table."""

    def __init__(self, db: Client[Any], rules: RecordRules, part: InputPart, warn: Note) -> None:
        table = rules.table()
        self._store = db.table(table)._store
        self._schema = schema_of(table)
        self._part = part
        self._retry_policy = ImportRetryPolicy(warn, storing.RETRY_S)
        self._step = LOAD_RECORDS
        """The records that fit into a transaction."""
        self._synonyms: dict[str, set[str]] = {}
        """The names under which a record may have a renamed field, by each of them."""
        for name, field in known_fields(rules.definition, {}).items():
            for each in (name, *field.aliases) if field.aliases else ():
                self._synonyms.setdefault(each, set()).update((name, *field.aliases))

    def store(self, batch: ImportBatch) -> list[bool]:
        """Like `store_columns`. An error gets the number of its records that are stored as `loaded`."""
        assert isinstance(batch, TableBatch)
        stored: list[bool] = []
        try:
            while len(stored) < len(batch.keys):
                stored += self._store_step(batch, range(len(stored), len(batch.keys))[: self._step])
        except ShardKVError as error:
            error.detail["loaded"] = stored.count(True)
            raise
        return stored

    def _store_step(self, batch: TableBatch, rows: range) -> list[bool]:
        """Returns nothing if the step must be repeated."""
        try:
            stored = self._store_rows(batch, rows)
        except ShardKVError as error:
            is_too_large = isinstance(error, BatchTooLarge | KeyTooLarge | ValueTooLarge)
            if len(rows) > 1 and (is_too_large or isinstance(error, TransactionConflict)):
                self._step = len(rows) // 2
                return []
            if is_too_large:
                why = f"the record is too large, or has too many index entries. {error.message.rstrip('.')}"
                hint = "Shorten its values and lists, or call drop_index for the index of such a list."
                raise self._part.bad(batch.lines[rows[0]], why, hint) from error
            if isinstance(error, UniqueViolation):
                error.hint = "Change one of them, in the file or in the table."
            self._retry_policy.pause_or_raise(error)
            return []
        self._retry_policy.reset()
        self._step = min(LOAD_RECORDS, self._step + self._step // 16 + 1)
        return stored

    def _store_rows(self, batch: TableBatch, rows: range) -> list[bool]:
        """Returns whether each row was stored, which it is unless it has expired."""
        store, table = self._store, self._schema
        if not batch.lacked and expects_new(store, table):
            is_live, puts = self._puts(batch, rows, {})
            if try_insert(store, table, puts):
                return is_live
        is_live, new = store.transact(self._put, batch, rows)
        count_new(store, table, new)
        return is_live

    def _put(self, tx: RawTransaction, batch: TableBatch, rows: range) -> tuple[list[bool], int]:
        old = {} if batch.is_whole else tx.get_many(batch.keys[rows.start : rows.stop])
        is_live, puts = self._puts(batch, rows, old)
        return is_live, put_records(tx, self._schema, puts)

    def _puts(
        self, batch: TableBatch, rows: range, old: dict[bytes, bytes | None]
    ) -> tuple[list[bool], list[RecordPut]]:
        """Return whether each row is unexpired, and the puts for those. `old`: the stored records."""
        part = slice(rows.start, rows.stop)
        keys, expiries = batch.keys[part], batch.expiries[part]
        is_merged = batch.lacked or {*old.values()} - {None} or len({*keys}) < len(keys)
        if not is_merged and not any(expiries):
            record_ids = map(bytes.removeprefix, keys, repeat(self._schema.keys.prefix))
            return [True] * len(rows), plain_puts(record_ids, batch.values[part], inf)
        now_ms = int(time.time() * 1000)
        is_live = [not expiry or expiry > now_ms for expiry in expiries]
        start = len(self._schema.keys.prefix)
        puts = []
        for at in compress(rows, is_live):
            key, data, expiry = batch.keys[at], batch.values[at], batch.expiries[at]
            old_data = old.get(key)
            if old_data is not None or batch.lacked:
                data = self._merged(old_data, batch, at)
            old[key] = None if batch.is_whole else data
            ttl_s = min(expiry - now_ms, TTL_MS_MAX) / 1000 if expiry else inf
            keeps_ttl = old_data is not None and not batch.has_expiry[at]
            puts.append(RecordPut(key[start:], data, ttl_s, keep_ttl=keeps_ttl, if_absent=False))
        return is_live, puts

    def _merged(self, old_data: bytes | None, batch: TableBatch, at: int) -> bytes:
        """Return the record of a row, with the stored fields that the row says nothing about."""
        given = decode_columns(batch.values[at])
        try:
            fields = {} if old_data is None else decode_columns(old_data)
        except ValueError, RecursionError:  # the row replaces a value that is no record
            fields = {}
        replaced = batch.columns.union(given)
        for name in replaced.union(*map(self._synonyms.__getitem__, replaced & self._synonyms.keys())) - given.keys():
            fields.pop(name, None)
        fields |= given
        for name in batch.lacked:
            if fields.keys().isdisjoint(self._synonyms.get(name, (name,))):
                hint = (
                    "The table has no record with this key. Correct the key, or add the field to create a record."
                    if old_data is None and not batch.is_whole
                    else "Give it a value, since the table's record type has no default for it."
                )
                raise self._part.bad(batch.lines[at], f"it has no value for the field {name}", hint)
        return msgspec.json.encode(fields)


def adopt_migrations(db: Client[bytes], rules: RecordRules, parts: Iterable[InputPart], note: Note) -> None:
    """Give an empty table the finished migrations of the exports among the parts.

    Raises InvalidArgument, without any effect, if a migration that the table has begun or finished misses records.
    """
    exports = {frozenset(part.description.migrations): part.name for part in parts if part.description}
    if len(exports) > 1:
        raise InvalidArgument(
            f"The exports {' and '.join([*exports.values()][:2])} have passed different migrations.",
            hint=f"Import the older one first, and migrate the table. {IGNORE_MIGRATIONS}",
        )
    own = named_migrations(db.scan, rules.name)
    finished = {name for name, is_finished in own.items() if is_finished}
    passed, file = next(iter(exports.items()), (frozenset(finished), ""))
    if unfinished := sorted(own.keys() - finished - passed):
        raise InvalidArgument(
            f"The table {rules.name} has not finished the migration {', '.join(unfinished)}, which would change only "
            "some of the imported records.",
            hint=f"Finish it first, by calling migrate again. {IGNORE_MIGRATIONS}",
        )
    if missed := sorted(finished - passed):
        raise InvalidArgument(
            f"The table {rules.name} has finished the migration {', '.join(missed)}, but the records of {file} have "
            "not passed it.",
            hint=f"Import them into a table that has not, migrate that, and export it. {IGNORE_MIGRATIONS}",
        )
    if not (new := sorted(passed - finished)):
        return
    schema = schema_of(rules.table())
    start, stop = schema.keys.records
    if any(map(schema.id_in, db.scan(start, stop, keys_only=True))):
        note(f"The table is not empty, so it does not take over the finished migration {', '.join(new)} of {file}.")
        return
    done = msgspec.json.encode(MigrationProgress(next=start, stop=start, finished=True))
    db.put_many(dict.fromkeys(map(schema.keys.migration, new), done))
    note(f"Marked as finished, since the records of {file} have passed it: the migration {', '.join(new)}.")
