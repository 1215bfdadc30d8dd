"""`import_files`: stores the parts of an input with ordinary writes, each in a task that is safe to repeat."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from itertools import compress
from typing import TYPE_CHECKING, Any

import msgspec

from shardkv.errors import InvalidArgument, KeyTooLarge, ShardKVError, ValueTooLarge
from shardkv.importing.finished_parts import FinishedParts
from shardkv.importing.parts import InputPart, RowRules, TextPart
from shardkv.importing.reader import ReadOptions
from shardkv.importing.repeated_keys import KeyLog, RepeatedKeys, Repeats
from shardkv.importing.sources import open_source
from shardkv.importing.storing import store_columns, with_progress
from shardkv.importing.tasks import ImportMeter, ImportProgress, TaskMap, run_tasks
from shardkv.units import counted

if TYPE_CHECKING:
    from shardkv.client.blocking.client import Client
    from shardkv.client.core.locator import Locator


class ImportResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `import_files` and `write_arrow`."""

    imported: int
    """Stored rows, including the `repeated` ones and those of the run that was resumed."""
    expired: int
    """Rows that were skipped because their expiry had passed."""
    repeated: int
    """Rows of this run that replaced another of its rows."""
    unchecked: int
    """Rows that the check for repeated keys has left out."""
    notes: list[str]
    """Warnings, and what was skipped."""


def import_files(
    db: Client[Any],
    source: str | os.PathLike[str] | Sequence[str | os.PathLike[str]],
    *,
    map: TaskMap | None = None,
    progress_file: str | os.PathLike[str] | None = None,
    resume: bool = False,
    check_all_keys: bool = False,
    on_progress: Callable[[ImportProgress], object] | None = None,
    **options: Any,
) -> ImportResult:
    """Store the rows of files, folders and `s3://` URLs, like `shardkv import`. The client's codec is not used.

    `options`: `key`, `prefix`, `ttl`, and the command's options for text, such as `encoding`. `map`: that of an
    executor or a Dask client, whose workers log in by SHARDKV_USER and SHARDKV_PASSWORD. `resume`: skip the parts that
    `progress_file` lists as finished.

    Raises InvalidArgument, with the file and row, for what cannot be stored exactly. Rows stored until then stay.
    """
    if resume and progress_file is None:
        raise InvalidArgument("`resume` needs the `progress_file` of the earlier run.")
    rules = RowRules(ReadOptions(**options), db._limits)
    meter = ImportMeter(on_progress)
    db.ping()
    found = open_source(source, rules, map, meter, resume=resume)
    record = FinishedParts(progress_file if found.can_resume else None, meter.note)
    ids = [part.id for part in found.parts]
    in_order = found.map is None and not found.has_unique_keys
    earlier = record.start(rules.options, db.keyspace, ids, resume=resume, in_order=in_order)
    counts = list(earlier.values())
    parts = [part for part in found.parts if part.id not in earlier]
    if counts:
        meter.note(f"Resuming after {counted(sum(rows for rows, _ in counts), 'row')}.")

    size = sum(part.size for part in parts)
    meter.start("importing", size)
    with closing(RepeatedKeys(check_all=check_all_keys)) as keys:
        space = 0 if found.has_unique_keys else keys.space_bytes
        task = _StoreTask(db._locator, rules, space, len(parts), size, meter if found.map is None else None)
        try:
            for number, stored in run_tasks(found.map, task, parts):
                part = parts[number]
                record.add(part.id, stored.keys.rows, stored.expired)
                counts.append((stored.keys.rows, stored.expired))
                keys.take(stored.keys, f"{part.name}, {part.unit}")
                meter.advance(part.size, stored.keys.rows, stored.notes)
        except ShardKVError as error:
            raise with_progress(error, _stop_message(record, counts)) from error
        except KeyboardInterrupt:
            raise KeyboardInterrupt(_stop_message(record, counts)) from None
        repeats = Repeats(0, 0, []) if found.has_unique_keys else keys.report(in_order=found.map is None)
    record.delete()
    for line in repeats.warning:
        meter.note(line)
    return ImportResult(
        imported=sum(rows for rows, _ in counts),
        expired=sum(expired for _, expired in counts),
        repeated=repeats.count,
        unchecked=repeats.unchecked,
        notes=meter.notes,
    )


def _stop_message(record: FinishedParts, counts: list[tuple[int, int]]) -> str:
    if not counts:
        record.delete()
        return "Any rows that were stored until then stay."
    hint = "" if record.path is None else " To continue, run the same command with --resume."
    return f"Stored at least {counted(sum(rows for rows, _ in counts), 'row')}.{hint}"


@dataclass
class _StoredPart:
    keys: KeyLog
    expired: int = 0
    notes: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class _StoreTask:
    locator: Locator
    rules: RowRules
    space_bytes: float
    """For the logs of all parts together, which is also all that the tasks send back."""
    parts: int
    size: int
    meter: ImportMeter | None
    """None on a worker."""

    def __call__(self, part: InputPart) -> _StoredPart:
        from shardkv.client.blocking.locating import client_at

        db = client_at(self.locator)
        # Half of the space is divided evenly, because files differ in how well they are compressed.
        share = (1 / self.parts + (part.size + 1) / (self.size + self.parts)) / 2
        result = _StoredPart(KeyLog(self.space_bytes * share))
        warn = result.notes.append if self.meter is None else self.meter.note
        ttl = self.rules.options.ttl
        exact = not isinstance(part, TextPart)  # programs rely on the expiries of text following the caller's clock
        for batch in part.batches(self.rules, result.notes, None if self.meter is None else self.meter.within_task):
            try:
                stored = store_columns(db, batch.keys, batch.values, batch.expiries, warn, ttl, exact=exact)
            except (KeyTooLarge, ValueTooLarge) as error:  # the cluster has lower limits than the client
                sizes = list(map(len, batch.keys if isinstance(error, KeyTooLarge) else batch.values))
                raise part.bad(batch.lines[sizes.index(max(sizes))], error.message.rstrip(".")) from error
            result.expired += stored.count(False)
            result.keys.add(list(compress(batch.keys, stored)), list(compress(batch.lines, stored)))
        result.keys.flush()
        return result
