"""What `import` asks and prints if it runs as tasks: for several files, folders, S3, Parquet, and --bulk."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import AbstractContextManager
from importlib import import_module
from typing import Any

import click
import msgspec
from xxhash import xxh3_64_hexdigest

from shardkv.cli.data.workers import Map
from shardkv.cli.options import ClientOptions, announce, as_json, confirm, wants_json
from shardkv.cli.progress import ByteProgress
from shardkv.cli.terminal import escaped
from shardkv.importing import ImportProgress, import_files
from shardkv.importing.sources import PROGRESS_SUFFIX
from shardkv.units import counted, size_text

Workers = AbstractContextManager[Map | None]

BULK_TIMEOUT_S = 30.0
"""The default of `backup restore`, which does the cluster's part."""


class _ImportBar(ByteProgress):
    def __call__(self, progress: ImportProgress) -> None:
        if progress.note:
            self.print(escaped(progress.note))
        else:
            rows = counted(progress.rows, "row") if progress.phase in ("importing", "reading") else ""
            self.show_bytes(progress.done, progress.total, label=progress.phase.capitalize(), note=rows)


def import_parts(target: ClientOptions, files: Sequence[str], workers: Workers, **options: Any) -> None:
    """`options`: the arguments of `import_files`."""
    announce(target, f"Importing {_shown(files)} into")
    # The input may be in S3 or read-only, so the progress is kept in the current folder.
    which = ascii([str(target), *map(os.path.abspath, files)])
    progress_file = f"import-{xxh3_64_hexdigest(which.encode())}{PROGRESS_SUFFIX}"
    with target.client() as db, workers as task_map, _ImportBar("Checking") as bar:
        result = import_files(db, files, map=task_map, progress_file=progress_file, on_progress=bar, **options)
    show_counts(msgspec.structs.asdict(result), f"Imported {counted(result.imported, 'row')}.")


def import_bulk(target: ClientOptions, files: Sequence[str], workers: Workers, *, yes: bool, **options: Any) -> None:
    """`options`: the arguments of `bulk_load`."""
    from shardkv.admin import Admin

    bulk_load = import_module("shardkv_node.bulk").bulk_load  # by name, like the node's commands
    announce(target, f"Loading {_shown(files)} into")
    timeout_s = click.get_current_context().params["timeout"] or BULK_TIMEOUT_S
    with Admin(target.router, timeout=timeout_s) as admin:
        if options.get("replace"):
            outside = ", also those outside --prefix" if options["prefix"] else ""
            confirm(
                f"This replaces {target}. All its rows, tables and queues will be deleted{outside}, and so will "
                "whatever is written to it during the load.",
                yes=yes or not (sys.stdin.isatty() and sys.stderr.isatty()),
            )
        with workers as task_map, _ImportBar("Checking") as bar:
            result = bulk_load(admin, files, target.keyspace, map=task_map, on_progress=bar, **options)
    shape = (
        f"{size_text(result.bytes)} in {counted(result.shards, 'shard')}, with {counted(result.replicas, 'replica')}"
    )
    show_counts(msgspec.structs.asdict(result), f"Loaded {counted(result.imported, 'row')}: {shape}.")


def show_counts(fields: dict[str, Any], text: str) -> None:
    """Print the result of an import. The fields `repeated` and `unchecked` appear only if there are such rows."""
    if wants_json():
        omitted = {"notes", *(name for name in ("repeated", "unchecked") if not fields.get(name))}
        click.echo(as_json({name: value for name, value in fields.items() if name not in omitted}))
    else:
        expired = f" Skipped {counted(fields['expired'], 'expired row')}." if fields["expired"] else ""
        click.echo(text + expired, err=True)


def _shown(files: Sequence[str]) -> str:
    first = "standard input" if files[0] == "-" else files[0]
    return first if len(files) == 1 else f"{first} and {len(files) - 1:,} more"
