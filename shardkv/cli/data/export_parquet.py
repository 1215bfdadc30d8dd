"""`shardkv export --format parquet`: chooses the snapshot and the processes for `Dataset.to_parquet`."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress

import pyarrow as pa
import pyarrow.parquet as pq

from shardkv.cli.data.outages import patient_snapshot, patiently
from shardkv.cli.data.tables.catalog import stored_table
from shardkv.cli.data.workers import task_map
from shardkv.cli.options import ClientOptions
from shardkv.cli.progress import ByteProgress
from shardkv.cli.terminal import echo
from shardkv.client.blocking.client import Client
from shardkv.client.core.partitions import KeyPartition, is_outage
from shardkv.client.core.snapshot_calls import close_call
from shardkv.contrib.arrow.dataset import Dataset
from shardkv.contrib.arrow.exporting import ExportProgress, read_plan, require_empty
from shardkv.contrib.arrow.folders import Folder, locate
from shardkv.errors import InvalidArgument, ShardKVError, SnapshotLost, TryAgain
from shardkv.units import counted
from shardkv.wire.checks import to_bounds

KEEP_S = 3600
"""For how long an interrupted export can continue with its snapshot."""
COLUMN = re.compile(r"\s*([^:,]+?)\s*:\s*(?:decimal\((\d{1,2}), ?(\d{1,2})\)|([\w\[\]]+))\s*(?:,|$)")
TYPES = {"int": pa.int64(), "float": pa.float64(), "date": pa.date32(), "timestamp": pa.timestamp("us", "UTC")}
"""Besides Arrow's own names."""


def parse_schema(text: str) -> pa.Schema:
    """Read "NAME:TYPE,...", or the schema of a Parquet file. Raises InvalidArgument."""
    fields, position = [], 0
    try:
        if text.endswith(".parquet"):
            system, path = locate(text)
            return pq.read_schema(path, filesystem=system).remove_metadata()
        while position < len(text):
            if (column := COLUMN.match(text, position)) is None:
                raise ValueError(f"{text[position:][:40]!r} does not start with NAME:TYPE")
            name, digits, scale, kind = column.groups()
            if kind is None:
                fields.append((name, pa.decimal128(int(digits), int(scale))))
            else:
                fields.append((name, TYPES[kind] if kind in TYPES else pa.type_for_alias(kind)))
            position = column.end()
        return pa.schema(fields)
    except (OSError, ValueError) as error:
        raise InvalidArgument(
            f"Cannot read --schema: {str(error).rstrip('.')}.",
            hint="Name a Parquet file, or write for example _key:string,count:int,at:timestamp,price:decimal(9,2).",
        ) from None


def export_parquet(
    target: ClientOptions,
    db: Client[bytes],
    place: str,
    *,
    prefix: bytes | None,
    snapshot: bool,
    resume: bool,
    jobs: int | None,
    dask: str | None,
    schema: str | None,
    table: str | None,
    null: tuple[str, ...],
    file_size: int | None,
) -> int:
    """Return the number of rows."""
    folder, size = Folder(place), "128M" if file_size is None else file_size
    stored = None
    if table is not None:
        stored = patiently(lambda: stored_table(db, table))
        prefix = f"{table}:".encode()
    dataset = Dataset([], None if schema is None else parse_schema(schema), table=stored, nulls=null)
    if not resume:
        require_empty(folder)

    def write(partitions: list[KeyPartition]) -> int:
        dataset.partitions = partitions
        with task_map(target, jobs, dask) as map_tasks, ByteProgress("Exporting") as bar:

            def show(state: ExportProgress) -> None:
                bar.show_bytes(state.bytes_done, state.bytes_total, note=counted(state.rows, "row"))

            return dataset.to_parquet(place, map=map_tasks or map, resume=resume, progress=show)

    try:
        if not snapshot:
            return write(patiently(lambda: db.partitions(prefix=prefix, size=size)))
        earlier = _earlier_partitions(db, folder, prefix) if resume else []
        if earlier:
            try:
                return _write_snapshot(db, earlier, write, folder)
            except SnapshotLost as error:
                echo(error.message, err=True)
        taken = patient_snapshot(db, prefix, KEEP_S)
        try:
            partitions = patiently(lambda: taken.partitions(size=size))
        except BaseException:
            taken.close()
            raise
        if earlier:
            _close_snapshot(db, earlier)
        return _write_snapshot(db, partitions, write, folder)
    except SnapshotLost as error:
        error.hint = "Repeat the command with --resume, which starts over if the snapshot has ended."
        raise
    except TryAgain as error:
        error.hint = f"{error.hint} To continue, repeat the command with --resume.".strip()
        raise


def _earlier_partitions(db: Client[bytes], folder: Folder, prefix: bytes | None) -> list[KeyPartition]:
    """Return the partitions of an interrupted export, if it has a snapshot of this prefix."""
    plan = read_plan(folder)
    if plan is None or plan.snapshot is None:
        return []
    is_same = (plan.snapshot.name.start, plan.snapshot.name.stop) == to_bounds(b"", None, prefix, db._limits)
    return [*plan.files(db._locator).values()] if is_same else []


def _write_snapshot(
    db: Client[bytes], partitions: list[KeyPartition], write: Callable[[list[KeyPartition]], int], folder: Folder
) -> int:
    """Write the partitions, and close their snapshot unless a later --resume can use it."""
    shared = partitions[0]._snapshot
    is_useful = False
    try:
        return write(partitions)
    except BaseException as error:
        has_ended = isinstance(error, SnapshotLost) and not is_outage(error)
        # A row that does not fit would be the same in the next attempt.
        is_useful = not (has_ended or "key" in getattr(error, "detail", ()))
        with suppress(InvalidArgument):  # the folder may be out of reach for now
            is_useful = is_useful and getattr(read_plan(folder), "snapshot", None) == shared
        raise
    finally:
        if is_useful:
            echo("The snapshot stays open for an hour, so that --resume can continue with it.", err=True)
        else:
            _close_snapshot(db, partitions)


def _close_snapshot(db: Client[bytes], partitions: list[KeyPartition]) -> None:
    shared = partitions[0]._snapshot
    assert shared is not None
    with suppress(ShardKVError):
        db._run_one(close_call(shared.name), None)
