"""`ParquetExport`: writes partitions to a folder, in the format of manifest.py.

Invariants: all parts of a complete export belong to one plan, and a plan has at most one snapshot. A resumed export
uses the partitions of its plan, since new ones would have other bounds. The plan names no cluster, so a folder cannot
direct a login elsewhere. No finished part is deleted without the caller's consent.
"""

import hashlib
import logging
import os
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import compress
from typing import Annotated, Any, NamedTuple

import msgspec
import pyarrow as pa
import pyarrow.parquet as pq
from msgspec.structs import replace

from shardkv.base.units import counted
from shardkv.client.core.locator import Locator
from shardkv.client.core.partitions import KeyPartition, SharedSnapshot
from shardkv.contrib.arrow.column_warnings import warn_of_columns
from shardkv.contrib.arrow.field_names import WholeSchema
from shardkv.contrib.arrow.reading import PageConverter
from shardkv.contrib.arrow.table_columns import TableRows
from shardkv.contrib.arrow.table_files import EXACT_COLUMN, UnfitColumn, with_exact_fields, write_batches
from shardkv.errors import InvalidArgument
from shardkv.importing.arrow.folders import STAGED, Folder
from shardkv.importing.arrow.manifest import (
    DOUBTS_KEY,
    EXACT,
    EXPIRY,
    FORMAT,
    FORMAT_KEY,
    KEY,
    MANIFEST,
    PLAN,
    ExportedFile,
    ExportManifest,
    check_format,
    read_manifest,
)
from shardkv.importing.blocks import decode_columns
from shardkv.importing.descriptions import ExportDescription
from shardkv.tables.definition import TableDefinition
from shardkv.tables.untyped import UntypedTable
from shardkv.wire.partitions import RangePart

PART = re.compile(r"part-\d+-[0-9a-f]{12}\.parquet")
PLAN_HEAD_BYTES = 64
"""The start of a plan, which has its id."""

TaskMap = Callable[[Callable[[Any], Any], list[Any]], Iterable[Any]]
ReaderArguments = tuple[pa.Schema, tuple[str, ...], TableRows | None, WholeSchema]

log = logging.getLogger("shardkv.export")


class ExportProgress(NamedTuple):
    rows: int
    bytes_done: int
    bytes_total: int
    """`bytes_done` and `bytes_total` are estimates of keys and values, before compression."""


class Exactness(NamedTuple):
    """What the export of a command promises beyond its columns."""

    refuses_ttls: bool = False
    """Whether an import would read the files, and make expiring rows permanent."""
    description: ExportDescription | None = None
    table: tuple[str, TableDefinition] | None = None
    """`description` and `table` are set for a table whose records must come back exactly."""

    def batches(self, converter: PageConverter, partition: KeyPartition) -> Iterator[pa.RecordBatch]:
        table = self.table and UntypedTable(*self.table)
        for page, origin_ms in converter.pages(partition, with_ttls=self.refuses_ttls):
            if self.refuses_ttls and (key := next(compress(page.keys, page.ttls or ()), None)):
                raise InvalidArgument(
                    f"The row with the key {key[:200]!r} expires, but the schema has no column for that.",
                    hint=f"Export to a new folder with --types {EXPIRY}:int, or add --allow-loss --resume.",
                )
            batch = converter.batch_of(page, origin_ms)
            if table:
                rows = [*map(decode_columns, page.values or ())]
                names = [field.name for field in table.definition.key]
                if not all(name in row for name in names for row in rows):
                    page = replace(
                        page, values=[*map(table.with_key_fields, page.keys, page.values or (), strict=True)]
                    )
                    batch, rows = converter.batch_of(page, origin_ms), [*map(decode_columns, page.values or ())]
                try:
                    batch = with_exact_fields(batch, rows)
                except UnfitColumn as error:
                    problem = f"The column {error.args[0]!r} has a value that an import could not read."
                    raise InvalidArgument(problem, hint="Give it the type string, with --types.") from None
            yield batch


class ExportPlan(msgspec.Struct, frozen=True):
    shardkv_export: int
    id: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{12}\Z")]
    selection: str
    origin: str
    snapshot: SharedSnapshot | None
    parts: Annotated[list[RangePart], msgspec.Meta(min_length=1)]
    file_size: int | None = None
    """The size by which a command has divided the range. None: a program has chosen the partitions."""

    def files(self, locator: Locator) -> dict[str, KeyPartition]:
        return {
            f"part-{number:06}-{self.id}.parquet": KeyPartition(locator, part, self.origin, self.snapshot)
            for number, part in enumerate(self.parts)
        }


def read_plan(folder: Folder) -> ExportPlan | None:
    """Return the plan of an incomplete export. Raises InvalidArgument."""
    if PLAN not in folder.sizes():
        return None
    try:
        check_format(data := folder.read(PLAN), folder)
        return msgspec.json.decode(data, type=ExportPlan)
    except (msgspec.DecodeError, UnicodeError) as error:
        raise InvalidArgument(f"{PLAN} in {folder} is damaged: {error}.", hint="Export to a new folder.") from None


def require_empty(folder: Folder) -> None:
    names = [name for name in folder.sizes() if not STAGED.fullmatch(name)]
    if PLAN in names:
        hint = "Continue it with --resume (in Python: resume=True), or choose another folder."
        raise InvalidArgument(f"{folder} has an incomplete export.", hint=hint)
    if names:
        raise InvalidArgument(f"{folder} is not empty.", hint="Choose a new or empty folder.")


class ParquetExport:
    def __init__(
        self,
        folder: Folder,
        partitions: Sequence[KeyPartition],
        columns: ReaderArguments,
        file_size: int | None,
        exactness: Exactness,
    ) -> None:
        if len({(each._origin, each._snapshot and each._snapshot.name.id) for each in partitions}) != 1:
            raise InvalidArgument("An export needs partitions, all of one keyspace and at most one snapshot.")
        first, parts = partitions[0], [each._part for each in partitions]
        self._folder = folder
        self._columns = columns
        self._exactness = exactness
        self._locator = first._locator
        schema, nulls, table, _ = columns
        fields = [(field.name, str(field.type), field.nullable) for field in schema]
        source = first._locator.keyspace, bool(first._snapshot), _coverage(parts), table and table.key_pattern.pattern
        selection = hashlib.sha256(msgspec.json.encode([source, fields, sorted(nulls)])).hexdigest()
        self._plan = ExportPlan(
            FORMAT, os.urandom(6).hex(), selection, first._origin, first._snapshot, parts, file_size
        )

    def start(self, *, resume: bool, before_discard: Callable[[str], object]) -> ExportManifest | None:
        """Prepare the folder for `run`, or return the manifest of an export that is already complete.

        `before_discard`: gets the reason why finished files must be deleted, and raises to keep them.
        """
        stored = (read_plan(self._folder) or read_manifest(self._folder)) if resume else None
        if stored is None:
            require_empty(self._folder)
        elif stored.selection != self._plan.selection:
            raise InvalidArgument(
                f"The export in {self._folder} differs in its keyspace, range or schema, or in the use of a snapshot.",
                hint="Resume it with the same arguments, or choose another folder.",
            )
        if isinstance(stored, ExportManifest):
            log.warning("The export in %s was already complete. For the present rows, use a new folder.", self._folder)
            return stored
        self._start(stored, before_discard)
        return None

    def run(self, map: TaskMap, *, progress: Callable[[ExportProgress], object] | None) -> ExportManifest:
        files = self._plan.files(self._locator)
        state = ExportProgress(0, 0, sum(part.size for part in self._plan.parts))
        written: dict[str, ExportedFile] = {}
        # The random argument keeps Dask from answering with the failures of an earlier run.
        task = partial(_write_part, self._folder, self._plan.id, self._columns, self._exactness, os.urandom(8))
        if progress is not None:
            progress(state)
        for result in map(task, _alternating(files)):
            file = result if isinstance(result, ExportedFile) else result.result()  # Dask's map returns futures
            written[file.name] = file
            done = state.bytes_done + files[file.name].estimated_bytes
            state = ExportProgress(state.rows + file.rows, done, state.bytes_total)
            if progress is not None:
                progress(state)
        return self._finish(written)

    def _start(self, stored: ExportPlan | None, before_discard: Callable[[str], object]) -> None:
        self._folder.create()
        if stored is not None and (stored.origin, stored.snapshot) == (self._plan.origin, self._plan.snapshot):
            self._plan = stored
        else:
            if stored is not None:
                if stored.origin.partition("/")[0] != self._plan.origin.partition("/")[0]:
                    message = f"The export in {self._folder} is of another cluster."
                    raise InvalidArgument(message, hint="Resume it with that cluster, or choose another folder.")
                source = "an earlier snapshot" if stored.snapshot else "a keyspace that was replaced"
                if finished := self._folder.sizes().keys() & stored.files(self._locator):
                    before_discard(
                        f"The export in {self._folder} is of {source}, so it must start over. "
                        f"That deletes {counted(len(finished), 'finished file')}."
                    )
                self._folder.delete(MANIFEST)
            with self._folder.writing(PLAN) as out:
                out.write(msgspec.json.encode(self._plan))
        self._delete_leftovers()

    def _delete_leftovers(self) -> None:
        """Delete what killed tasks have left, and the parts of earlier plans."""
        _require_plan(self._folder, self._plan.id)
        for name in self._folder.sizes():
            if STAGED.fullmatch(name) or (PART.fullmatch(name) and self._plan.id not in name):
                self._folder.delete(name)

    def _finish(self, written: dict[str, ExportedFile]) -> ExportManifest:
        self._delete_leftovers()
        plan, sizes, files = self._plan, self._folder.sizes(), []
        for name in plan.files(self._locator):
            file = written.get(name)
            if file is None or file.bytes != sizes.get(name):  # a task that ran twice may have found other rows
                file = _finished(self._folder, name)
            if file is None:
                raise InvalidArgument(f"{name} is missing in {self._folder}.", hint="Resume the export.")
            files.append(file)
        if empty := [set(file.empty) for file in files if file.rows]:  # as an error, it leaves the export incomplete
            warn_of_columns(set.intersection(*empty), {name for file in files for name in file.rounded})
        rows = sum(file.rows for file in files)
        manifest = ExportManifest(FORMAT, self._locator.keyspace, bool(plan.snapshot), rows, files, plan.selection)
        with self._folder.writing(MANIFEST) as out:
            out.write(msgspec.json.format(msgspec.json.encode(manifest)) + b"\n")
        self._folder.delete(PLAN)
        self._folder.sync()
        return manifest


def _coverage(parts: Iterable[RangePart]) -> list[Any]:
    """Describe the keys of these parts, in the same way however a range was divided."""
    by_tokens: dict[Any, list[Any]] = defaultdict(list)
    for part in parts:
        by_tokens[part.tokens or (0, None)].append((part.start, part.stop))
    by_keys: dict[Any, list[Any]] = defaultdict(list)
    for tokens, ranges in by_tokens.items():
        for keys in _joined(ranges):
            by_keys[keys].append(tokens)
    return sorted(((keys, _joined(tokens)) for keys, tokens in by_keys.items()), key=repr)


def _joined(intervals: list[tuple[Any, Any]]) -> list[tuple[Any, Any]]:
    joined: list[tuple[Any, Any]] = []
    for start, stop in sorted(intervals, key=lambda interval: interval[0]):
        touches = joined and joined[-1][1] == start
        joined.append((joined.pop()[0] if touches else start, stop))
    return joined


def _alternating(files: dict[str, KeyPartition]) -> list[tuple[str, KeyPartition]]:
    """Order the tasks so that those that run together read different nodes."""
    counts, turns = Counter[str](), {}
    for name, partition in files.items():
        counts[partition.node] += 1
        turns[name] = counts[partition.node]
    return sorted(files.items(), key=lambda file: turns[file[0]])


def _write_part(
    folder: Folder,
    plan_id: str,
    columns: ReaderArguments,
    exactness: Exactness,
    run_id: bytes,
    file: tuple[str, KeyPartition],
) -> ExportedFile:
    name, partition = file
    if finished := _finished(folder, name):
        return finished
    _require_plan(folder, plan_id)
    schema = columns[0].append(EXACT_COLUMN) if exactness.table else columns[0]
    # Whole keys and values seldom repeat, and nobody filters by the order of values.
    options = {"use_dictionary": False, "write_statistics": [KEY, EXPIRY]} if schema == EXACT else {}
    converter = PageConverter(*columns)

    def suspect_columns() -> tuple[tuple[str, ...], tuple[str, ...]]:
        if exactness.table:  # the table has named the columns, and EXACT_COLUMN has all digits
            return (), ()
        return tuple(sorted(converter.column_warnings.empty)), tuple(sorted(converter.column_warnings.rounded))

    with folder.writing(name) as out:
        rows = write_batches(
            exactness.batches(converter, partition),
            out,
            schema.with_metadata({FORMAT_KEY: str(FORMAT)}),
            exactness.description,
            lambda: {DOUBTS_KEY: msgspec.json.encode(suspect_columns())} if any(suspect_columns()) else {},
            **options,
        )
        size = out.tell()
        _require_plan(folder, plan_id)  # a task that was given up must not change a finished export
    return ExportedFile(name, rows, size, *suspect_columns())


def _finished(folder: Folder, name: str) -> ExportedFile | None:
    with (
        suppress(OSError, pa.ArrowInvalid, msgspec.DecodeError),
        folder.system.open_input_file(folder.path_of(name)) as file,
    ):
        footer = pq.read_metadata(file)
        empty, rounded = msgspec.json.decode((footer.metadata or {}).get(DOUBTS_KEY, b"[[],[]]"))
        return ExportedFile(name, footer.num_rows, file.size(), tuple(empty), tuple(rounded))
    return None


def _require_plan(folder: Folder, plan_id: str) -> None:
    path = folder.path_of(PLAN)
    with folder.attempt_to("read"), suppress(FileNotFoundError), folder.system.open_input_file(path) as file:
        if plan_id.encode() in file.read(PLAN_HEAD_BYTES):
            return
    raise InvalidArgument(
        f"This process does not find the plan of its export in {folder}.",
        hint="Run one export at a time. Workers on other machines need S3 or a shared file system.",
    )
