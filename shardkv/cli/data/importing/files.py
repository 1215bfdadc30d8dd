"""What `import` and `table import` ask and print while they read files."""

import os
from collections.abc import Sequence
from contextlib import AbstractContextManager, ExitStack
from importlib import import_module
from typing import Any, Self

import click
import msgspec
from xxhash import xxh3_64_hexdigest

from shardkv.base.units import counted, size_text
from shardkv.cli.data.outages import despite_overload
from shardkv.cli.data.workers import Map, task_map
from shardkv.cli.options import ClientOptions, announce, as_json, confirm, wants_json
from shardkv.cli.progress import ByteProgress, RowProgress, message_when_slow
from shardkv.cli.terminal import echo, escaped
from shardkv.importing import ImportProgress
from shardkv.importing.parts import RowRules
from shardkv.importing.progress_files import FinishedParts, ImportCheckpoint, ProgressFile
from shardkv.importing.reader import ReadOptions
from shardkv.importing.run import ImportResult, store_input
from shardkv.importing.sources import PROGRESS_SUFFIX, is_lone_text, is_regular, open_lone_text, open_source
from shardkv.importing.tasks import ImportMeter
lazy from shardkv.admin import Admin
lazy from shardkv.client.blocking.client import Client
lazy from shardkv.client.core.connection_settings import to_target
lazy from shardkv.importing.records import RecordRules

Workers = AbstractContextManager[Map | None]

OPTIONAL_FIELDS = ("expired", "repeated", "unchecked", "deleted_rows_may_return")
BULK_TIMEOUT_S = 30.0
"""The default of `backup restore`, which does the cluster's part."""


class _ImportBar(ByteProgress):
    def __call__(self, progress: ImportProgress) -> None:
        if progress.note:
            self.print(escaped(progress.note))
        else:
            has_rows = progress.phase in ("importing", "reading") or (progress.phase == "checking" and progress.rows)
            rows = counted(progress.rows, "row") if has_rows else ""
            self.show_bytes(progress.done, progress.total, label=progress.phase.capitalize(), note=rows)


class RowsBar(RowProgress):
    """A bar that appears with the first progress. Until then, a user may be typing rows, or a password for a pipe."""

    def __enter__(self) -> Self:
        return self

    def __call__(self, progress: ImportProgress) -> None:
        if progress.note:
            self.print(escaped(progress.note))
        elif progress.rows or progress.done:
            if self._bar is None:
                super().__enter__()
            if progress.phase == "checking":
                self.update(progress.done, f"checking, {counted(progress.rows, 'row')}")
            else:
                self.show(progress.done, progress.rows)


def store_files(
    target: ClientOptions,
    db: Client[bytes],
    files: Sequence[str],
    table: RecordRules | None,
    *,
    jobs: int | None,
    dask: str | None,
    resume: bool,
    last_wins: bool,
    check_all_keys: bool,
    **options: Any,
) -> tuple[ImportResult, int]:
    """Return the result, and the rows of a single text file that an earlier run has stored."""
    rules = RowRules(ReadOptions(**options), db._limits, table)
    workers = task_map(target, jobs, dask)
    is_alone = not dask and is_lone_text(files, rules.options)
    despite_overload(db.ping)
    with ExitStack() as stack:
        if is_alone:
            if jobs not in (None, 1):
                echo("One process reads the whole of a text file. To use more, split it into several files.", err=True)
            size = os.path.getsize(files[0]) if is_regular(files[0]) else None
            meter = ImportMeter(stack.enter_context(RowsBar("Importing", size)))
            found = open_lone_text(files[0], rules, meter, resume=resume)
        else:
            map_tasks = stack.enter_context(workers)
            meter = ImportMeter(stack.enter_context(_ImportBar("Checking")))
            found = open_source(files, rules, map_tasks, meter, resume=resume)
        record: ProgressFile
        if is_alone and table is None:
            record = ImportCheckpoint(files[0] + PROGRESS_SUFFIX if found.can_resume else None, meter.note)
        else:
            # The input may be in S3 or read-only, so the progress is kept in the current folder.
            which = ascii([f"{table.name} of {target}" if table else str(target), *map(os.path.abspath, files)])
            name = f"import-{xxh3_64_hexdigest(which.encode())}{PROGRESS_SUFFIX}"
            record = FinishedParts(name if found.can_resume else None, meter.note)
        result = store_input(
            db,
            found,
            rules,
            record,
            meter,
            resume=resume,
            last_wins=last_wins,
            check_all_keys=check_all_keys,
            while_checking=_checking,
        )
    return result, record.rows_before


def _checking() -> AbstractContextManager[None]:
    return message_when_slow("Checking for repeated keys ...")


def import_rows(target: ClientOptions, files: Sequence[str], **options: Any) -> None:
    """`options`: those of `store_files`."""
    announce(target, f"Importing {shown(files)} into")
    with target.client() as db:
        result, before = store_files(target, db, files, None, **options)
    now = result.imported + result.expired - before
    runs = f": {before:,} in the earlier run, {now:,} in this one" if before else ""
    show_counts(result, f"Imported {counted(result.imported, 'row')}{runs}.")


def import_bulk(target: ClientOptions, files: Sequence[str], workers: Workers, *, yes: bool, **options: Any) -> None:
    """`options`: the arguments of `bulk_load`."""
    announce(target, f"Loading {shown(files)} into")
    timeout_s = (
        to_target(target.router).option("timeout", click.get_current_context().params["timeout"]) or BULK_TIMEOUT_S
    )
    with Admin(target.router, timeout=timeout_s) as admin:
        despite_overload(admin.settings)
        if options.get("replace"):
            outside = ", also those outside --prefix" if options["prefix"] else ""
            confirm(
                f"This replaces {target}. All its rows, tables and queues will be deleted{outside}, and so will "
                "whatever is written to it during the load.",
                yes=yes,
            )
        bulk_load = import_module("shardkv_node.bulk").bulk_load  # by name, like the node's commands
        with workers as map_tasks, _ImportBar("Checking") as bar:
            result = bulk_load(admin, files, target.keyspace, map=map_tasks, on_progress=bar, **options)
    shape = (
        f"{size_text(result.bytes)} in {counted(result.shards, 'shard')}, with {counted(result.replicas, 'replica')}"
    )
    show_counts(result, f"Loaded {counted(result.imported, 'row')}: {shape}.")


def show_counts(result: msgspec.Struct, text: str, *, always: str = "expired") -> None:
    """Print the result of an import. Except for `always`, the OPTIONAL_FIELDS appear only if they apply."""
    fields = msgspec.structs.asdict(result)
    if wants_json():
        omitted = {"notes", *(name for name in OPTIONAL_FIELDS if name != always and not fields.get(name))}
        click.echo(as_json({name: value for name, value in fields.items() if name not in omitted}))
    else:
        expired = f" Skipped {counted(fields['expired'], 'expired row')}." if fields["expired"] else ""
        click.echo(text + expired, err=True)


def shown(files: Sequence[str]) -> str:
    first = "standard input" if files[0] == "-" else files[0]
    return first if len(files) == 1 else f"{first} and {len(files) - 1:,} more"
