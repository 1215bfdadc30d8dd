"""Finds the files below the arguments of an import, checks them, and divides them into parts.

Invariants: only what is below a folder is ever skipped or adds a column, never the argument itself. The order of the
parts is that of the arguments, and then of the names.
"""

import os
import posixpath
import re
import stat
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from functools import partial
from pathlib import PurePosixPath
from typing import Any, BinaryIO
from urllib.parse import unquote

from shardkv.base.units import counted
from shardkv.errors import InvalidArgument
from shardkv.importing.binary_columns import agree_on_binary_columns
from shardkv.importing.column_check import check_columns
from shardkv.importing.decoding import ARROW
from shardkv.importing.descriptions import SUFFIX
from shardkv.importing.key_notations import KeyNotations, Notations, add_notations
from shardkv.importing.lake_tables import refuse_tables_below, tables_above
from shardkv.importing.lines import BadRow, Lines
from shardkv.importing.parts import BATCH_BYTES, BATCH_ROWS, S3, InputFile, InputPart, RowRules, TextPart
from shardkv.importing.reader import TEXT_OPTIONS, ReadOptions
from shardkv.importing.rows import ROW_NUMBER, FolderColumns, KeyTemplate, listed, quoted
from shardkv.importing.tasks import ImportMeter, TaskMap, run_tasks
from shardkv.limits import MIB
lazy from shardkv.importing.arrow.inputs import arrow_parts, exported_names, frame_parts, parquet_parts
lazy from shardkv.importing.arrow.objects import list_objects

BUILD_SUFFIX = ".shardkv-load"
PROGRESS_SUFFIX = ".shardkv-progress"
SKIPPED_SUFFIXES = ("_$folder$", ".crc", BUILD_SUFFIX, PROGRESS_SUFFIX, f"{PROGRESS_SUFFIX}.tmp")
NEVER_EMPTY = (".parquet", ".parq", ".pq", ".arrow", ".feather", ".gz", ".gzip", ".zst", ".zstd", ".bz2", ".xz")
"""The suffixes of files that have bytes even if they have no rows."""
BINARY_FORMATS = ("parquet", "arrow")
HIVE_NULL = "__HIVE_DEFAULT_PARTITION__"
PROSE = re.compile(r"(?i)(readme|licen[cs]e|notice|changelog|citation)(\.txt)?|.*\.(md|rst|html|pdf|cff|ya?ml)")
DESCRIPTION = re.compile(
    r"(?i)(.*manifest|(.*[-_.])?(metadata|schema)|dataset_(infos?|dict)|state|datapackage|description)(\.json|\.txt)?"
)
"""Below a folder, files with such names are skipped unless they hold rows."""
DOCUMENT_BYTES_MAX = MIB
SEVERAL_RECORDS = re.compile(rb"(?s)\s*\{.*\n\{")
"""A larger description, or one with several objects, is data even if its first row is wrong."""
INDENTED_OBJECT = re.compile(rb"\s*\{\s*\n")
"""Alone in such a file, it is a description even if it has the key's column."""
EXPORT_MARKS = ("_manifest.json", "export-is-incomplete.parquet")
"""See importing/arrow/manifest.py, which needs pyarrow."""

Listed = tuple[str, int, int]
"""The path of a file below a folder, its size, and the time of its last change in nanoseconds."""


@dataclass(frozen=True)
class ImportInput:
    parts: list[InputPart]
    map: TaskMap | None
    can_resume: bool = False
    has_unique_keys: bool = False
    """Whether it is one export, read by its own keys."""
    is_in_table: bool = False
    """See lake_tables.py."""


@dataclass
class _FolderMarks:
    """The manifests of complete exports, and the working folders of jobs, below the arguments."""

    exports: list[str] = field(default_factory=list)
    unfinished: set[str] = field(default_factory=set)
    has_folder: bool = False
    matched: set[str] = field(default_factory=set)
    """The patterns of --include and --exclude that match a file."""


def open_source(
    source: Any, rules: RowRules, task_map: TaskMap | None, meter: ImportMeter, *, resume: bool
) -> ImportInput:
    """`source`: one or more paths or URLs, or a DataFrame. Raises InvalidArgument."""
    options = rules.options
    counts_rows = options.key is not None and KeyTemplate(options.key).counts_rows
    if isinstance(source, str | os.PathLike):
        source = [source]
    if isinstance(source, list | tuple) and all(isinstance(each, str | os.PathLike) for each in source):
        found = _open_files([os.fspath(each) for each in source], rules, task_map, meter)
    else:
        _refuse_patterns(options)
        found = ImportInput(*frame_parts(source, task_map))
    if counts_rows and len({part.name for part in found.parts}) > 1:
        raise InvalidArgument(
            f"{ROW_NUMBER} starts at 1 in each file or partition, so their rows would replace each other.",
            hint="Import one at a time, each with its own --prefix.",
        )
    if resume and not found.can_resume:
        raise InvalidArgument("Cannot resume from a pipe or a DataFrame.", hint="Import files, or omit --resume.")
    unfit = [name for name in TEXT_OPTIONS if getattr(options, name)]
    if unfit and not any(isinstance(part, TextPart) for part in found.parts):
        raise InvalidArgument(f"--{unfit[0].replace('_', '-')} applies only to text files.", hint="Omit it.")
    return found


def is_lone_text(places: Sequence[str], options: ReadOptions) -> bool:
    """Return whether the arguments of a command name just one local text file or pipe."""
    place = places[0]
    if options.include or options.exclude:  # `open_source` refuses them for a file
        return False
    if len(places) > 1 or place.startswith(S3) or (place != "-" and os.path.isdir(place)):
        return False
    if not is_regular(place):
        return True
    with InputFile(place, place).open() as stream:
        return (options.format or binary_format(stream)) not in BINARY_FORMATS


def open_lone_text(place: str, rules: RowRules, meter: ImportMeter, *, resume: bool) -> ImportInput:
    """Requires: `is_lone_text`. Raises InvalidArgument."""
    [file] = _files_of(place, ReadOptions(), meter, _FolderMarks())
    if resume and file.modified_ns is None:
        raise InvalidArgument(f"Cannot resume from {file.name}.", hint="Import a regular file, or omit --resume.")
    part = _text_part(file, rules, is_alone=True)
    check_columns([part], rules, None)
    agree_on_binary_columns([part], rules)
    return ImportInput([part], None, file.modified_ns is not None, is_in_table=_check_tables([place], rules.options))


def _check_tables(places: list[str], options: ReadOptions) -> bool:
    """Return whether a place is inside the table of a lake. Raises InvalidArgument unless that is allowed."""
    tables = tables_above(places)
    if tables and not options.allow_deleted:
        folder, lake = tables[0]
        raise InvalidArgument(
            f"{folder} is a table of {lake.name}, so deleted rows may return with its files.",
            hint=f"{lake.advice()} To accept such rows, pass --allow-deleted.",
        )
    return bool(tables)


def _open_files(places: list[str], rules: RowRules, task_map: TaskMap | None, meter: ImportMeter) -> ImportInput:
    marks = _FolderMarks()
    files = [file for place in places for file in _files_of(place, rules.options, meter, marks)]
    if not marks.has_folder:
        _refuse_patterns(rules.options)
    for option, patterns in (("--include", rules.options.include), ("--exclude", rules.options.exclude)):
        if unmatched := [pattern for pattern in patterns if pattern not in marks.matched]:
            hint = "Correct the pattern, or omit it. To match the files of a folder, append `/*`."
            raise InvalidArgument(f"No file matches {listed(unmatched)} of {option}.", hint=hint)
    is_in_table = _check_tables(places, rules.options)
    if marks.unfinished and not rules.options.allow_partial:
        raise InvalidArgument(
            f"{min(marks.unfinished)} exists, so the job that writes these files may not have finished.",
            hint="Wait for the job, or run it again. To import the files as they are, pass --allow-partial.",
        )
    pipes = [file.name for file in files if file.modified_ns is None]
    if pipes and task_map is not None:
        raise InvalidArgument(
            f"Workers cannot read {pipes[0]}.", hint="Import regular files, or omit --jobs and --dask."
        )
    seen: set[str] = set()
    for file in files:
        if file.path in seen:
            raise InvalidArgument(f"{file.name} is given twice.", hint="Name either a folder or its files, once.")
        seen.add(file.path)
    by_own_keys = rules.options.key is None and rules.table is None
    if by_own_keys:
        _refuse_folder_columns(files, rules)

    parts = _divide(files, rules, task_map, meter)
    check_columns(parts, rules, task_map)
    agree_on_binary_columns(parts, rules)
    if task_map is not None and len(parts) == 1 and isinstance(parts[0], TextPart):
        meter.note("One worker reads the whole of a text file. To use more, split it into several files.")
    is_one_export = len(places) == len(marks.exports) == 1 and not any(file.lacks_manifest for file in files)
    if rules.table is None and not is_one_export:
        _check_notations([part for part in parts if part.name not in pipes], rules, task_map)
    return ImportInput(parts, task_map, not pipes, is_one_export and by_own_keys, is_in_table)


def _refuse_patterns(options: ReadOptions) -> None:
    if options.include or options.exclude:
        raise InvalidArgument("--include and --exclude apply only below a folder.", hint="Name one, or omit them.")


def _divide(files: list[InputFile], rules: RowRules, task_map: TaskMap | None, meter: ImportMeter) -> list[InputPart]:
    meter.start("checking", sum(file.size for file in files))
    divided = {}
    for number, own in run_tasks(task_map, partial(_parts_unless_document, rules), files):
        divided[number] = own
        meter.advance(files[number].size)
    if documents := [file.name for number, file in enumerate(files) if divided[number] is None]:
        if len(documents) == len(files):
            raise InvalidArgument(f"There are no files to import, only {_some(documents)}.")
        meter.note(f"Skipped {counted(len(documents), 'description')} of the data: {_some(documents)}.")
    by_format = defaultdict[str, list[str]](list)
    for number, file in enumerate(files):
        if file.is_below_folder and (own := divided[number]):
            by_format[own[0].format].append(file.name)
    if len(by_format) > 1:
        formats = "; ".join(f"{form} in {_some(names)}" for form, names in by_format.items())
        meter.note(f"Warning: the files differ in format: {formats}. To choose, pass --include or --exclude.")
    return [part for number in sorted(divided) for part in divided[number] or ()]


def _refuse_folder_columns(files: list[InputFile], rules: RowRules) -> None:
    """Rows that have their own key and value have no room for more."""
    choice = rules.choice({})
    for file in files:
        if lost := [name for name in file.columns if choice.kept((name,))]:
            raise InvalidArgument(
                f"The folders of {file.name} add the column {listed(lost)}, which is neither a key nor a value.",
                hint=f"Pass --key to store whole rows, or --ignore {quoted(lost[0])} to leave it out.",
            )


def _check_notations(parts: list[InputPart], rules: RowRules, task_map: TaskMap | None) -> None:
    """Compare the first keys of the files now. The loop of the import compares the others."""
    files = list({part.name: part for part in reversed(parts)}.values())[::-1]
    if len(files) > 1:
        notations = KeyNotations()
        for number, own in run_tasks(task_map, partial(_first_notations, rules), files):
            notations.check(files[number].name, own)


def _first_notations(rules: RowRules, part: InputPart) -> Notations:
    notations: Notations = {}
    with suppress(BadRow):  # the import reports it, after the rows before it
        add_notations(notations, part.first_keys(rules))
    return notations


def _some(names: list[str]) -> str:
    return ", ".join(names[:3]) + f" and {len(names) - 3:,} more" * (len(names) > 3)


def _parts_unless_document(rules: RowRules, file: InputFile) -> list[InputPart] | None:
    if file.name.endswith(SUFFIX):  # also as an argument, since a shell expands `*` to it
        return None
    form = None
    if file.modified_ns is not None:
        with file.open(may_change=True) as stream:
            form = binary_format(stream)
            if form and rules.options.format in (None, form):
                return (parquet_parts if form == "parquet" else arrow_parts)(file, stream, rules)
    if form is None and file.is_below_folder and _is_document(file, rules):
        return None
    if rules.options.format in BINARY_FORMATS and file.modified_ns is not None:
        with file.open() as stream:
            start = Lines(stream, file.name, "utf-8").ahead  # it names the binary formats
        found = "damaged, or of another format" if b"\0" in start else "text"
        hint = "Omit --format. To skip files in a folder, pass --include or --exclude."
        raise InvalidArgument(f"{file.name} is {found}, but --format is {rules.options.format}.", hint=hint)
    return [_text_part(file, rules)]


def _text_part(file: InputFile, rules: RowRules, *, is_alone: bool = False) -> TextPart:
    part = TextPart(file, is_alone=is_alone)
    if rules.table is not None:
        part.find_description(allow_partial=rules.options.allow_partial)
    return part


def _is_document(file: InputFile, rules: RowRules) -> bool:
    """The name alone is not enough: metadata.json may well be data. Prose may start with an example of some."""
    name = posixpath.basename(file.name)
    if not (PROSE.fullmatch(name) or DESCRIPTION.fullmatch(name)):
        return False
    if rules.options.format in BINARY_FORMATS:
        return True
    if file.size > DOCUMENT_BYTES_MAX and not PROSE.fullmatch(name):
        return False
    with suppress(BadRow), file.open() as stream:
        reader = TextPart(file).reader_of(stream, rules)
        has_several = SEVERAL_RECORDS.match(reader.lines.ahead)
        if INDENTED_OBJECT.match(reader.lines.ahead) and not has_several:
            return True
        if PROSE.fullmatch(name):
            return next(reader.batches(BATCH_ROWS, BATCH_BYTES)).bad is not None
        return not has_several and next(reader.batches(1, BATCH_BYTES)).bad is not None
    return True


def binary_format(file: BinaryIO) -> str | None:
    """Recognize Parquet or Arrow, even if cut off. A mark alone is not enough: a CSV file may have a column PAR1."""
    with suppress(OSError):  # the reader of text reports it
        head = file.read(12)
        if re.match(ARROW, head):
            return "arrow"
        if len(head) == 12 and head.startswith(b"PAR1"):
            file.seek(-5, os.SEEK_END)
            # The first field of a page's header, or the highest byte of the footer's length
            if head[4] == 0x15 or file.read(5) == b"\0PAR1":
                return "parquet"
    return None


def _refuse_if_never_empty(name: str) -> None:
    if name.lower().endswith(NEVER_EMPTY):
        problem = f"{name} is empty, so it is damaged or still being written."
        raise InvalidArgument(problem, hint="Copy or create the file again, or delete it.")


def _matches(path: str, pattern: str) -> bool:
    return fnmatchcase(path, pattern) or fnmatchcase(posixpath.basename(path), pattern)


def _is_chosen(path: str, options: ReadOptions) -> bool:
    def matches(pattern: str) -> bool:
        return _matches(path, pattern)

    return any(map(matches, options.include or ["*"])) and not any(map(matches, options.exclude))


def _files_of(place: str, options: ReadOptions, meter: ImportMeter, marks: _FolderMarks) -> list[InputFile]:
    """Return the files of one argument, and add to `marks` what its folders have."""
    if place == "-":
        return [InputFile("standard input", place)]
    try:
        if "://" in place and not os.path.exists(place):
            root = place.rstrip("/")
            entries = list_objects(place)
        else:
            root = os.path.abspath(place)
            status = os.stat(place)
            if stat.S_ISDIR(status.st_mode):
                entries = list(_walk(root, ""))
            elif is_regular(place):
                entries = [("", status.st_size, status.st_mtime_ns)]
            else:
                return [InputFile(place, root)]
        if entries and not entries[0][0]:
            if not entries[0][1]:
                _refuse_if_never_empty(place)
                if place.startswith(S3):  # the marker of a prefix
                    raise InvalidArgument(f"{place} has no files to import.")
            return [InputFile(place, root, *entries[0][1:], columns_above=_columns_above(posixpath.dirname(root)))]
        marks.has_folder = True
        refuse_tables_below(place, [path for path, _, _ in entries])
        above = _columns_above(root)
        return [
            replace(file, columns_above=above)
            for file in _files_below(place, root, sorted(entries), options, meter, marks)
        ]
    except OSError as error:
        raise InvalidArgument(f"Cannot read {error.filename or place}: {error.strerror or error}.") from None


def is_regular(path: str) -> bool:
    """Return whether another run, or another process, would find the same file under this name."""
    return path != "-" and os.path.isfile(path) and not path.startswith(("/dev/stdin", "/dev/fd/"))


def _walk(folder: str, above: str) -> Iterator[Listed]:
    with os.scandir(folder) as scan:
        entries = list(scan)
    for entry in entries:
        if _is_skipped(entry.name, is_folder=entry.is_dir()):
            yield above + entry.name, 0, 0
        elif entry.is_dir():
            yield from _walk(entry.path, f"{above}{entry.name}/")
        else:
            status = entry.stat()
            yield above + entry.name, status.st_size, status.st_mtime_ns


def _is_skipped(name: str, *, is_folder: bool) -> bool:
    if is_folder and "=" in name:  # the name of a column may start with an underscore
        return name.startswith(".")
    return name.startswith((".", "_")) or name.endswith(SKIPPED_SUFFIXES)


def _files_below(
    place: str, root: str, entries: list[Listed], options: ReadOptions, meter: ImportMeter, marks: _FolderMarks
) -> list[InputFile]:
    kept: list[Listed] = []
    skipped: list[str] = []
    exported: set[str] = set()
    unchosen = 0
    # In S3, an empty object can mark a prefix of the same name.
    prefixes = {str(above) for path, _, _ in entries for above in PurePosixPath(path).parents}
    for path, size, modified_ns in entries:
        *folders, name = steps = path.split("/")
        for depth, step in enumerate(steps, 1):
            if step == "_temporary" or step.startswith(".spark-staging-"):
                marks.unfinished.add(posixpath.join(place, *steps[:depth]))
        is_visible = not any(_is_skipped(folder, is_folder=True) for folder in folders)
        if is_visible and name in EXPORT_MARKS and (names := _exported_names(root, folders, name)) is not None:
            marks.exports.append(path)
            exported.update("/".join([*folders, each]) for each in names)
        elif not is_visible or _is_skipped(name, is_folder=False):
            skipped.append(path)
        elif not _is_chosen(path, options):
            unchosen += 1
        elif size:
            kept.append((path, size, modified_ns))
        else:
            if path not in prefixes:
                _refuse_if_never_empty(posixpath.join(place, path))
            skipped.append(path)
    if skipped:
        meter.note(f"Skipped {counted(len(skipped), 'marker or hidden or empty file')} in {place}: {listed(skipped)}.")
    if options.include or options.exclude:
        meter.note(
            f"--include and --exclude leave {len(kept):,} of {counted(len(kept) + unchosen, 'file')} in {place}."
        )
    for pattern in (*options.include, *options.exclude):
        if any(_matches(path, pattern) for path, _, _ in entries):
            marks.matched.add(pattern)
    if not kept and (unchosen or not marks.exports):
        raise InvalidArgument(f"{place} has no files to import.")
    return [
        InputFile(
            posixpath.join(place, path),
            f"{root}/{path}",
            size,
            ns,
            _columns_in(path),
            path not in exported,
            is_below_folder=True,
        )
        for path, size, ns in kept
    ]


def _exported_names(root: str, folders: list[str], mark: str) -> list[str] | None:
    """Return the files of a complete export, or None if another program has written the mark."""
    folder = "/".join([root, *folders])
    if mark == EXPORT_MARKS[0] and not folder.startswith(S3):
        with open(f"{folder}/{mark}", "rb") as file:
            if b'"shardkv_export"' not in file.read():  # a folder of text files needs no pyarrow
                return None
    return exported_names(folder)


def _columns_above(folder: str) -> FolderColumns:
    """Return the columns in the path of a folder, the innermost last."""
    columns: FolderColumns = {}
    for name in folder.split("/"):
        with suppress(InvalidArgument):  # the user may not be able to rename it
            columns |= _columns_in(f"{name}/")
    return columns


def _columns_in(path: str) -> FolderColumns:
    """Return the columns in folders such as day=2026-03-01. They stay strings: a guess would turn 007 into 7."""
    columns: FolderColumns = {}
    for folder in path.split("/")[:-1]:
        name, equals, value = folder.partition("=")
        if name and equals:
            try:
                folder.encode()
                columns[unquote(name, errors="strict")] = (
                    None if value == HIVE_NULL else unquote(value, errors="strict")
                )
            except UnicodeError:
                raise InvalidArgument(f"The name of the folder {folder!a} is not UTF-8.", hint="Rename it.") from None
    return columns
