"""`shardkv export --format parquet`: chooses the snapshot and the processes for `Dataset.to_parquet`."""

import os
import re
import warnings
from contextlib import suppress
from typing import NamedTuple

import pyarrow as pa
import pyarrow.parquet as pq

from shardkv.base.outages import will_pass
from shardkv.base.units import counted
from shardkv.cli.data.export_snapshot import take_snapshot
from shardkv.cli.data.outages import patiently
from shardkv.cli.data.tables.catalog import finished_migrations, stored_table
from shardkv.cli.data.workers import task_map
from shardkv.cli.options import ClientOptions, confirm
from shardkv.cli.progress import ByteProgress
from shardkv.cli.terminal import echo
from shardkv.client.blocking.client import Client
from shardkv.client.blocking.snapshot import Snapshot
from shardkv.client.core.partitions import KeyPartition
from shardkv.contrib.arrow.column_warnings import LossWarning
from shardkv.contrib.arrow.dataset import Dataset, table_schema
from shardkv.contrib.arrow.exporting import Exactness, ExportPlan, ExportProgress, read_plan, require_empty
from shardkv.contrib.arrow.inference import INFER
from shardkv.contrib.arrow.reading import ROW_COLUMNS
from shardkv.contrib.arrow.schemas import DECIMAL, type_named
from shardkv.contrib.arrow.table_files import EXPIRY_COLUMN
from shardkv.errors import InvalidArgument, SnapshotLost, TryAgain
from shardkv.importing.arrow.folders import Folder, locate
from shardkv.importing.arrow.manifest import KEY, ExportManifest, read_manifest
from shardkv.importing.descriptions import EXACT_FIELDS, EXPIRY, ExportDescription
from shardkv.limits import MIB
from shardkv.wire.checks import to_bounds

FILE_BYTES = 128 * MIB
KEEP_S = 3600
"""For how long an interrupted export can continue with its snapshot."""
COLUMN = re.compile(rf"\s*(?P<name>[^:,]+?)\s*:\s*(?P<type>{DECIMAL}|[\w\[\]]+)\s*(?:,|$)")


def parse_schema(text: str, option: str = "--schema") -> pa.Schema:
    """Read "NAME:TYPE,...", or the schema of a Parquet file. Raises InvalidArgument."""
    fields, position = [], 0
    try:
        if text.endswith(".parquet"):
            system, path = locate(text)
            with system.open_input_file(path) as file:
                return pq.read_schema(file).remove_metadata()
        while position < len(text):
            if (column := COLUMN.match(text, position)) is None:
                raise ValueError(f"{text[position:][:40]!r} does not start with NAME:TYPE")
            fields.append((column["name"], type_named(column["type"])))
            position = column.end()
        return pa.schema(fields)
    except (OSError, ValueError) as error:
        raise InvalidArgument(
            f"Cannot read {option}: {str(error).rstrip('.')}.",
            hint="Name a Parquet file, or write for example _key:string,count:int,at:timestamp,price:decimal(9,2).",
        ) from None


class ParquetOptions(NamedTuple):
    """The options that only this format has."""

    resume: bool
    yes: bool
    jobs: int | None
    dask: str | None
    schema: str | None
    types: str | None
    sample: int | None
    table: str | None
    null: tuple[str, ...]
    file_size: int | None
    allow_loss: bool


class ParquetCommand:
    """One run of the command. Raises InvalidArgument for options that do not suit the folder."""

    def __init__(
        self, target: ClientOptions, db: Client[bytes], place: str, prefix: bytes | None, options: ParquetOptions
    ) -> None:
        self._target = target
        self._db = db
        self._folder = Folder(place)
        self._prefix = prefix if options.table is None else os.fsencode(f"{options.table}:")
        self._options = options
        self._schema = (
            options.schema if options.schema is None or options.schema == INFER else parse_schema(options.schema)
        )
        self._types = None if options.types is None else parse_schema(options.types, "--types")
        if not options.resume:
            require_empty(self._folder)
        self._earlier = read_plan(self._folder) if options.resume else None
        self._file_size = _file_size(options.file_size, self._earlier)
        self._lost: Snapshot[bytes] | None = None
        """The snapshot of the interrupted export. A node that returns may revive it, until its files are deleted."""

    def run(self, *, snapshot: bool | None) -> ExportManifest:
        """`snapshot`: None takes the mode of the export that is resumed, and else a snapshot."""
        snapshot = self._uses_snapshot(given=snapshot)
        try:
            with warnings.catch_warnings(action="always", category=UserWarning):
                warnings.showwarning = _show_warning
                if not self._options.allow_loss:
                    warnings.simplefilter("error", LossWarning)
                return self._write_one_moment() if snapshot else self._write(self._db)
        except LossWarning as loss:
            raise InvalidArgument(str(loss), hint="To accept that, add --allow-loss --resume.") from None
        except SnapshotLost as error:
            error.hint = (
                "Repeat the command with --resume, which offers to start over if the snapshot has ended. Or export to "
                "a new folder with --no-snapshot; that export may have half a transaction."
            )
            raise
        except InvalidArgument as error:
            if "key" in error.detail and (name := self._options.table):
                error.hint = f"Change the column with --types, or run `shardkv table export {name} FILE.parquet`."
            raise
        except TryAgain as error:
            error.hint = f"{error.hint} To continue, repeat the command with --resume.".strip()
            raise

    def _uses_snapshot(self, *, given: bool | None) -> bool:
        stored = self._earlier or (read_manifest(self._folder) if self._options.resume else None)
        if stored is None:
            return given is not False
        if given not in (None, bool(stored.snapshot)):
            raise InvalidArgument(
                f"The export in {self._folder} was started {'without' if given else 'with'} a snapshot.",
                hint=f"Resume it without {'--snapshot' if given else '--no-snapshot'}, or choose another folder.",
            )
        return bool(stored.snapshot)

    def _confirm_discard(self, problem: str) -> None:
        instead = "To keep them, export to a new folder; with --no-snapshot, that export can always be resumed."
        confirm(problem, yes=self._options.yes, instead=instead)

    def _write_one_moment(self) -> ExportManifest:
        earlier = self._earlier_snapshot()
        if earlier is not None:
            assert self._earlier is not None
            try:
                return self._write_snapshot(earlier, [*self._earlier.files(self._db._locator).values()])
            except SnapshotLost as error:
                echo(error.message, err=True)
        self._lost = earlier
        return self._write_snapshot(take_snapshot(self._db, self._prefix, KEEP_S))

    def _earlier_snapshot(self) -> Snapshot[bytes] | None:
        """Return the snapshot of an interrupted export, if it is of this prefix. It may have ended."""
        if self._earlier is None or self._earlier.snapshot is None:
            return None
        db, name = self._db, self._earlier.snapshot.name
        if (name.start, name.stop) != to_bounds(b"", None, self._prefix, db._limits):
            return None
        return Snapshot(
            name, db._run, db._pages, keyspace=db.keyspace, limits=db._limits, decode=bytes, decode_value=bytes
        )

    def _write_snapshot(self, snapshot: Snapshot[bytes], planned: list[KeyPartition] | None = None) -> ExportManifest:
        """Write a snapshot, and close it unless a later --resume can use it."""
        is_useful = False
        try:
            return self._write(snapshot, planned)
        except BaseException as error:
            has_ended = isinstance(error, SnapshotLost) and not will_pass(error)
            # A row that does not fit would be the same in the next attempt.
            is_useful = not (has_ended or "key" in getattr(error, "detail", ()))
            with suppress(InvalidArgument):  # the folder may be out of reach for now
                shared = getattr(read_plan(self._folder), "snapshot", None)
                is_useful = is_useful and shared is not None and shared.name == snapshot._name
            raise
        finally:
            if is_useful:
                echo("The snapshot stays open for an hour, so that --resume can continue with it.", err=True)
            else:
                snapshot.close()

    def _write(
        self, source: Client[bytes] | Snapshot[bytes], planned: list[KeyPartition] | None = None
    ) -> ExportManifest:
        options, name = self._options, self._options.table
        # The columns must be of the same moment as the rows, or a new field would be left out.
        table = None if name is None else patiently(lambda: stored_table(source, name))
        partitions = planned or patiently(lambda: source.partitions(prefix=self._prefix, size=self._file_size))
        schema, types, exactness = self._schema, self._types, Exactness()
        if table is not None and schema is None:
            migrations = patiently(lambda: finished_migrations(source, table.name, allow_loss=options.allow_loss))
            description = ExportDescription.of(table.definition, "parquet", migrations)
            exactness = Exactness(description=description, table=(table.name, table.definition))
            # A field with the name of one of the export's own columns goes into EXACT_FIELDS.
            fields = table_schema(table, types.names if types else [])
            schema = pa.schema([field for field in fields if field.name not in (*ROW_COLUMNS, EXACT_FIELDS)])
        if exactness.table or options.schema == INFER:
            types = pa.schema([*(types or ()), EXPIRY_COLUMN])
        dataset = Dataset(partitions, schema, table=table, nulls=options.null, types=types, sample=options.sample)
        names = dataset.schema.names
        if EXPIRY not in names and (KEY in names or table is not None) and not options.allow_loss:
            exactness = Exactness(refuses_ttls=True)
        if options.schema == INFER:
            echo(f"Inferred the columns {', '.join(f'{each.name}:{each.type}' for each in dataset.schema)}.", err=True)
        export = dataset._export(self._folder, self._file_size, exactness)

        def show(state: ExportProgress) -> None:
            bar.show_bytes(state.bytes_done, state.bytes_total, note=counted(state.rows, "row"))

        with task_map(self._target, options.jobs, options.dask) as map_tasks:
            complete = export.start(resume=options.resume, before_discard=self._confirm_discard)
            if self._lost is not None:
                self._lost.close()
            with ByteProgress("Exporting") as bar:
                return complete or export.run(map_tasks or map, progress=show)


def _show_warning(message: Warning | str, *place: object, **more: object) -> None:
    echo(str(message) if isinstance(message, LossWarning) else f"Warning: {message}", err=True)


def _file_size(given: int | None, earlier: ExportPlan | None) -> int:
    """A resumed export keeps the partitions of its plan, so it cannot honor another size."""
    if earlier is None:
        return FILE_BYTES if given is None else given
    if given not in (None, earlier.file_size):
        raise InvalidArgument(
            "The incomplete export was not started with this --file-size.",
            hint="Resume it without --file-size, or choose another folder.",
        )
    return earlier.file_size or FILE_BYTES
