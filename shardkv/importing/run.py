"""`import_files`: stores the parts of an input with ordinary writes, each in a task that is safe to repeat."""

import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import compress
from typing import Any, NamedTuple

import msgspec

from shardkv.base.units import counted
from shardkv.errors import InvalidArgument, KeyTooLarge, ShardKVError, StorageError, ValueTooLarge
from shardkv.importing.key_check import KeyCheck, KeyLogs
from shardkv.importing.layer_guard import LayerGuard, look_ahead, repair_imported
from shardkv.importing.loop import run_parts
from shardkv.importing.parts import InputPart, RowRules
from shardkv.importing.progress_files import RESUME_HINT, FinishedParts, ProgressFile
from shardkv.importing.reader import ImportBatch, ReadOptions
from shardkv.importing.repeated_keys import KeyLog
from shardkv.importing.retry_policy import ImportRetryPolicy
from shardkv.importing.sources import ImportInput, open_source
from shardkv.importing.storing import check_site, has_lost_site, store_columns, with_progress
from shardkv.importing.tasks import ImportMeter, ImportProgress, Note, TaskMap
from shardkv.limits import are_provisional
from shardkv.public import public
lazy from shardkv.client.blocking.client import Client
lazy from shardkv.client.blocking.client_cache import client_at
lazy from shardkv.client.core.locator import Locator
lazy from shardkv.importing.record_loader import RecordLoader, adopt_migrations


@public("shardkv.importing")
class ImportResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `import_files` and `write_arrow`."""

    imported: int
    """Stored rows, including the `repeated` ones and those of the run that was resumed."""
    expired: int
    """Rows that were skipped because their expiry had passed."""
    repeated: int
    """With `last_wins`: the rows that replaced another of this run."""
    unchecked: int
    """With `last_wins`: the rows that `repeated` has left out. `check_all_keys` counts all."""
    notes: list[str]
    """Warnings, and what was skipped."""
    deleted_rows_may_return: bool = False
    """Whether the input is inside a table of Iceberg, Delta Lake or Hudi."""


def import_files(
    db: Client[Any],
    source: str | os.PathLike[str] | Sequence[str | os.PathLike[str]],
    *,
    map: TaskMap | None = None,
    progress_file: str | os.PathLike[str] | None = None,
    resume: bool = False,
    last_wins: bool = False,
    check_all_keys: bool = False,
    on_progress: Callable[[ImportProgress], object] | None = None,
    **options: Any,
) -> ImportResult:
    """Store the rows of files, folders and `s3://` URLs, like `shardkv import`. The client's codec is not used.

    `options`: `key`, `prefix`, `ttl`, the lists `columns`, `ignore`, `include` and `exclude`, `allow_partial`,
    `allow_deleted`, and the command's options for text, such as `encoding`. `map`: that of an executor or a Dask
    client, whose workers log in by SHARDKV_USER and SHARDKV_PASSWORD. `resume`: skip what `progress_file` lists as
    stored. `last_wins`: accept rows with the same key; with `map`, any of them may stay.

    Raises InvalidArgument, with the file and row, for what cannot be stored exactly. Rows stored until then stay.
    Without `last_wins`, it also raises that after the last row if a key was repeated. It refuses the rows of a table,
    queue or log that exists, before it stores any row.
    """
    if resume and progress_file is None:
        raise InvalidArgument("`resume` needs the `progress_file` of the earlier run.")
    rules = RowRules(ReadOptions(**options), db._limits)
    meter = ImportMeter(on_progress)
    ImportRetryPolicy(meter.note).call(db.ping)
    found = open_source(source, rules, map, meter, resume=resume)
    record = FinishedParts(progress_file if found.can_resume else None, meter.note)
    return store_input(
        db, found, rules, record, meter, resume=resume, last_wins=last_wins, check_all_keys=check_all_keys
    )


def store_input(
    db: Client[Any],
    found: ImportInput,
    rules: RowRules,
    record: ProgressFile,
    meter: ImportMeter,
    *,
    resume: bool,
    last_wins: bool = False,
    check_all_keys: bool = False,
    while_checking: Callable[[], AbstractContextManager[object]] = nullcontext,
) -> ImportResult:
    """Store the parts in the keyspace of `db`, or in the table of `rules`."""
    if rules.table is not None and not rules.table.ignore_migrations:
        ImportRetryPolicy(meter.note).call(partial(adopt_migrations, db, rules.table, found.parts, meter.note))
    begun = record.start_owners(db.keyspace, resume=resume)
    ahead = set() if rules.table else look_ahead(db, found, rules, begun, meter)
    parts = record.start(found, rules, db.keyspace, resume=resume)
    # One process records an owner only when it gets there, so that a program can still create the later ones.
    planned = set() if found.map is None else ahead - begun
    record.add_owners(db.keyspace, planned)
    guard = LayerGuard(db, begun | planned, partial(record.add_owners, db.keyspace))
    meter.start("importing", sum(part.size for part in parts))
    is_resumed = bool(record.rows.total())
    check = KeyCheck(found, parts, rules, last_wins=last_wins, check_all=check_all_keys, is_resumed=is_resumed)
    with closing(check):
        caller = _ImportCaller(db, record, guard) if found.map is None else None
        destination = _PartWriter(db._locator, rules, check.new_log, caller)
        started_at = time.monotonic()
        try:
            for part, (log, expired) in run_parts(parts, rules, destination, found.map, meter):
                check_site(db, started_at)
                if caller is None:
                    check.take(part, log)
                    record.rows[part.id] += log.rows
                    record.expired[part.id] += expired
                record.finish(part)
            repair_imported(db, guard.new, meter)
        except (ShardKVError, KeyboardInterrupt) as error:
            message = record.stop()
            if isinstance(error, KeyboardInterrupt):
                raise KeyboardInterrupt(message) from None
            if rules.table is not None and caller is not None:
                stored = counted(record.rows.total() + error.detail.get("loaded", 0), "record")
                way = RESUME_HINT if record.path else " You can import the whole file again."
                message = f"Stored until then: {stored}.{way}"
            if has_lost_site(error):
                record.delete()
                message = "That cluster may lack the last rows, so repeat the whole import there."
            raise with_progress(error, message) from error
        try:
            with while_checking():
                repeats = check.finish(record.rows.total(), meter.note)
        except StorageError as error:
            raise with_progress(error, record.stop()) from error
        except InvalidArgument:
            record.delete()
            raise
        record.delete()
    return ImportResult(
        imported=record.rows.total(),
        expired=record.expired.total(),
        repeated=repeats.count,
        unchecked=repeats.unchecked,
        notes=meter.notes,
        deleted_rows_may_return=found.is_in_table,
    )


class _ImportCaller(NamedTuple):
    """What a task shares with its caller if both are in one process. It then records each batch."""

    db: "Client[Any]"  # noqa: UP037
    record: ProgressFile
    guard: LayerGuard


@dataclass(frozen=True)
class _PartWriter:
    """The `Destination` for a keyspace or a table. Its receipt has the stored keys, and the number of expired rows."""

    locator: Locator
    rules: RowRules
    new_log: KeyLogs
    caller: _ImportCaller | None

    def __call__(self, part: InputPart, batches: Iterator[ImportBatch], warn: Note) -> tuple[KeyLog, int]:
        caller = self.caller
        db = caller.db if caller else client_at(self.locator)
        if are_provisional(db._limits):
            ImportRetryPolicy(warn).call(db.ping)
        table = self.rules.table
        store = RecordLoader(db, table, part, warn).store if table else partial(self._put, db, part, warn)
        log = self.new_log(part)
        expired, started_at = 0, time.monotonic()
        for batch in batches:
            stored = store(batch) if batch.keys else []
            check_site(db, started_at)
            rows = stored.count(True)
            expired += len(stored) - rows
            log.add(list(compress(batch.keys, stored)), list(compress(batch.lines, stored)))
            if caller:
                caller.record.rows[part.id] += rows
                caller.record.expired[part.id] += len(stored) - rows
                if batch.position is not None:
                    caller.record.reach(part, batch.position)
        log.flush()
        return log, expired

    def _put(self, db: Client[Any], part: InputPart, warn: Note, batch: ImportBatch) -> list[bool]:
        ttl = self.rules.options.ttl
        if self.caller is not None:  # for workers, `look_ahead` has done that
            self.caller.guard.admit(part, batch, warn)
        try:
            return store_columns(db, batch.keys, batch.values, batch.expiries, warn, ttl, exact=part.has_exact_expiries)
        except (KeyTooLarge, ValueTooLarge) as error:  # the cluster has lower limits than the client
            sizes = list(map(len, batch.keys if isinstance(error, KeyTooLarge) else batch.values))
            raise part.bad(batch.lines[sizes.index(max(sizes))], error.message.rstrip(".")) from error
