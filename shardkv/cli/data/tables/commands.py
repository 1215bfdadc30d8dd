"""The commands of `shardkv table`."""

import os
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from itertools import compress
from typing import Any

import click
import msgspec

from shardkv.base.units import counted
from shardkv.base.units import table as aligned
from shardkv.cli.data.export import compressed, has_content, is_stdout, is_stream, open_output, refuse_other_format
from shardkv.cli.data.export_snapshot import export_source, snapshot_option
from shardkv.cli.data.importing.command import FileOrUrl, accepting_options, choosing_options, reading_options
from shardkv.cli.data.outages import despite_overload, patient_pages, patiently
from shardkv.cli.data.tables.catalog import named_migrations, stored_table, table_names
from shardkv.cli.data.tables.saving import one_line, write_csv, write_lines
from shardkv.cli.data.workers import worker_options
from shardkv.cli.key_arguments import TEXT_KEY, key_options
from shardkv.cli.options import (
    ClientOptions,
    ListingGroup,
    announce,
    as_json,
    in_shell,
    json_option,
    printable,
    show,
    wants_json,
    with_target,
)
from shardkv.cli.progress import ProgressBar, RowProgress, cancel_slow_message
from shardkv.cli.terminal import echo
from shardkv.errors import InvalidArgument, InvalidRecord, UnsupportedFormat
from shardkv.importing.cells import KINDS, value_of
from shardkv.importing.reader import FORMATS, format_of_name
from shardkv.tables.definition import IndexDefinition, KeyField, describe, encode_definition
from shardkv.tables.table import schema_of
from shardkv.tables.untyped import UntypedTable
lazy from shardkv.cli.data.importing.files import show_counts, shown, store_files
lazy from shardkv.client.blocking.client import Client
lazy from shardkv.client.blocking.snapshot import Snapshot
lazy from shardkv.importing.records import CellOptions, RecordRules, known_fields
lazy from shardkv.tables.reports import TableProgress

FAILED = 1
SKIP_MIGRATION = "first mark it as finished: call migrate(name=NAME) without a function."

_values = click.argument("values", metavar="[VALUE]...", type=TEXT_KEY, nargs=-1)
_format = click.option(
    "--format", type=click.Choice(["jsonl", "csv", "tsv"]), help="File format.  [default: by the name of FILE]"
)


@click.group(cls=ListingGroup)
def table() -> None:
    """List, query, verify, import and export tables, without the application's types. Without a command, it lists them.

    \b
    Example:
      shardkv table
      shardkv table get orders ann 7
      shardkv table query orders --index by_state open
    """


@table.command("list", short_help="List the tables with their keys and indexes.")
@json_option()
@with_target
def list_tables(target: ClientOptions) -> None:
    """List the tables of a keyspace with their formats, keys and indexes.

    \b
    Example:
      shardkv table list --json
    """
    found: list[dict[str, Any]] = []
    with target.client() as db:
        for name in table_names(db):
            try:
                definition = stored_table(db, name).definition
            except (InvalidArgument, UnsupportedFormat) as error:
                echo(f"Warning: {error}", err=True)
                continue
            key = [field.name for field in definition.key]
            found.append({"name": name, "format": definition.format, "key": key, "indexes": [*definition.indexes]})
    rows = [(each["name"], str(each["format"]), ", ".join(each["key"]), ", ".join(each["indexes"])) for each in found]
    show({"tables": found}, aligned(("TABLE", "FORMAT", "KEY", "INDEXES"), rows) if rows else "There are no tables.")


@table.command("show", short_help="Show the definition of a table.")
@click.argument("name")
@json_option("Print the definition as it is stored.")
@with_target
def show_table(target: ClientOptions, name: str) -> None:
    """Show the key, the indexes and the known fields of a table. A field whose kind ends in `?` may be null.

    \b
    Example:
      shardkv table show orders
    """
    with target.client() as db:
        definition = stored_table(db, name).definition
    lines = [f"Table {name}, format {definition.format}, key {describe(definition.key, tag=definition.tag)}"]
    if indexes := [(index, _state_of(each), each.describe()) for index, each in definition.indexes.items()]:
        lines += ["", aligned(("INDEX", "STATE", "FIELDS"), indexes)]
    fields = [
        (field, each.kind + "?" * each.nullable, "yes" if each.required else "")
        for field, each in known_fields(definition, {}).items()
    ]
    lines += ["", aligned(("FIELD", "KIND", "REQUIRED"), fields)]
    show(msgspec.json.decode(encode_definition(definition)), "\n".join(lines))


def _state_of(index: IndexDefinition) -> str:
    return index.state + ", upgrading" * (index.layout in ("both", "moved"))


@table.command("get", short_help="Print one record.")
@click.argument("name")
@_values
@key_options
@json_option("Print the record on one line, instead of indented.")
@with_target
def get_record(target: ClientOptions, name: str, values: tuple[str, ...]) -> int:
    """Print the record whose key has these values, as JSON. Exits with 1 if there is none.

    \b
    Example:
      shardkv table get orders ann 7
    """
    with target.client() as db:
        stored = stored_table(db, name)
        record = db.table(stored).get(*_parsed(values, stored.definition.key))
    if record is None:
        echo("There is no such record.", err=True)
        return FAILED
    echo((one_line(record) if wants_json() else msgspec.json.format(record)).decode(), json=True)
    return 0


@table.command("query", short_help="Print the records that match values of the key or of an index.")
@click.argument("name")
@_values
@click.option("--index", metavar="NAME", help="Query this index instead of the key.")
@click.option("--start", type=TEXT_KEY, metavar="VALUE", help="Only records whose next field is at least this.")
@click.option("--stop", type=TEXT_KEY, metavar="VALUE", help="Only records whose next field is less than this.")
@click.option("--prefix", type=TEXT_KEY, metavar="TEXT", help="Only records whose next field starts with this.")
@click.option("--null", metavar="WORD", help="A VALUE that equals this word stands for null.")
@click.option("--reverse", is_flag=True, help="Start with the last record.")
@click.option("--limit", type=click.IntRange(min=1), help="Print at most this many records.  [default: all]")
@click.option("--count", "counts", is_flag=True, help="Print only the number of matches.")
@key_options
@json_option("Print the number of --count as a JSON object. Records are always JSON.")
@with_target
def query(
    target: ClientOptions,
    /,
    name: str,
    values: tuple[str, ...],
    *,
    index: str | None,
    null: str | None,
    reverse: bool,
    limit: int | None,
    counts: bool,
    **bounds: Any,
) -> int:
    """Print the records with these values in the leading fields of the key or of an index, as JSON lines.

    Write dates as 2027-01-31, and times as 2027-01-31T09:00:00Z. It warns of a record that is not a JSON object, and
    then exits with 1.

    \b
    Example:
      shardkv table query orders ann --reverse --limit 5
      shardkv table query orders --index by_state open --start 2027-01-01
      shardkv table query orders --index invoice --null none none --count
    """
    if counts and (reverse or limit):
        raise click.UsageError("--count counts all matches; omit --reverse and --limit.")
    invalid: list[InvalidRecord] = []
    with target.client() as db:
        stored = stored_table(db, name)
        reader = db.table(stored) if index is None else db.table(stored).index(index)
        fields = stored.definition.key if index is None else stored.definition.indexes[index].fields
        if len(values) > len(fields):
            names = ", ".join(field.describe() for field in fields)
            raise click.UsageError(
                f"This query takes at most {counted(len(fields), 'value')} ({names}), but got {len(values)}."
            )
        if len(values) == len(fields) and any(bound is not None for bound in bounds.values()):
            raise click.UsageError(
                "--start, --stop and --prefix apply to the field after the values, and none is left."
            )
        leading = _parsed(values, fields, null)
        for bound in ("start", "stop"):
            if bounds[bound] is not None:
                [bounds[bound]] = _parsed([bounds[bound]], fields[len(values) :])
        if counts:
            count = reader.count(*leading, **bounds)
            show({"count": count}, count)
            return 0
        for record in reader.scan(*leading, **bounds, reverse=reverse, limit=limit, on_invalid=invalid.append):
            cancel_slow_message()
            echo(one_line(record).decode(), json=True)
    for error in invalid:
        echo(f"Warning: {error.message}", err=True)
    return FAILED if invalid else 0


def _parsed(texts: Sequence[str], fields: Sequence[KeyField], null: str | None = None) -> list[Any]:
    """Convert arguments. Those beyond the fields stay as they are, for the table to refuse."""
    values: list[Any] = [*texts]
    for place, (text, field) in enumerate(zip(texts, fields, strict=False)):
        try:
            values[place] = None if text == null else value_of(text, field.kind)
        except ValueError as error:
            raise InvalidArgument(f"The field {field.describe()} must be {error}, not {text!r:.60}.") from None
    return values


@table.command("verify", short_help="Compare the indexes of a table with its records.")
@click.argument("name")
@click.option("--repair", is_flag=True, help="Write missing entries, and delete wrong ones. Records never change.")
@json_option()
@with_target
def verify(target: ClientOptions, name: str, *, repair: bool) -> int:
    """Compare the indexes of a table with its records, while programs write. Exits with 1 if a problem remains.

    Only `verify` in the application also finds the records that its type rejects, or reads differently.

    \b
    Example:
      shardkv table verify orders --repair
    """

    def on_step(step: TableProgress) -> None:
        cancel_slow_message()
        bar.update(step.done, f"{step.done:,} {step.phase}", total=step.total)

    if repair:
        announce(target, f"Repairing the table {name} in")
    with target.client() as db, ProgressBar("Verifying", None) as bar:
        report = db.table(stored_table(db, name)).verify(repair=repair, progress=on_step)
    problems = [each._asdict() | {"key": printable(each.key)} for each in report.problems]
    lines = [f"{each['kind']}: {each['key']}: {each['message']}" for each in problems]
    lines += [f"The index {index} is being changed, and was not checked." for index in report.unchecked]
    repaired = f", and repaired {report.repaired:,}" if repair else ""
    lines.append(f"Checked {counted(report.records, 'record')}. Found {counted(report.found, 'problem')}{repaired}.")
    show(vars(report) | {"ok": report.ok, "problems": problems}, "\n".join(lines))
    return 0 if report.ok else FAILED


def _kinds(ctx: click.Context, param: click.Parameter, given: tuple[str, ...]) -> dict[str, str]:
    kinds = {}
    for text in given:
        name, _, kind = text.rpartition("=")
        if not name or kind.removesuffix("?") not in KINDS:
            raise click.BadParameter(f"Pass FIELD=KIND with one of {', '.join(KINDS)}, not {text!r}.")
        kinds[name] = kind
    return kinds


@table.command("import", short_help="Put the records of Parquet, CSV or JSON files into a table.")
@click.argument("name")
@click.argument("files", metavar="FILE...", nargs=-1, required=True, type=FileOrUrl(exists=True, allow_dash=True))
@click.option("--format", type=click.Choice(FORMATS), help="File format.  [default: detected]")
@worker_options
@click.option("--resume", is_flag=True, help="Continue an import that has stopped.")
@click.option(
    "--type",
    "types",
    metavar="FIELD=KIND",
    multiple=True,
    callback=_kinds,
    help=f"The kind of a field: {', '.join(KINDS)}. Add `?` if it may be null. Repeatable.",
)
@choosing_options
@click.option(
    "--null", metavar="TEXT", multiple=True, help="Read this cell, such as NA, as a missing value. Repeatable."
)
@click.option("--base64", metavar="COLUMN", multiple=True, help="Store this binary column as base64. Repeatable.")
@click.option("--decimal-comma", is_flag=True, help="Read 1,5 in a cell as one and a half.")
@click.option("--quoted-empty", is_flag=True, help='Read "" as an empty text instead of null, as PostgreSQL does.')
@click.option(
    "--spreadsheet/--no-spreadsheet", default=None, help="Remove or keep the apostrophe that marks a text such as '=1."
)
@reading_options
@accepting_options
@json_option("Print the number of records as a JSON object.")
@with_target
def import_records(
    target: ClientOptions,
    /,
    name: str,
    files: tuple[str, ...],
    *,
    types: dict[str, str],
    null: tuple[str, ...],
    base64: tuple[str, ...],
    decimal_comma: bool,
    quoted_empty: bool,
    spreadsheet: bool | None,
    **given: Any,
) -> None:
    """Put the records of FILE into an existing table, and update its indexes. Pass `-` to read standard input.

    FILE is any file, folder or s3:// URL that `import` reads, such as an export. Each row replaces the whole
    record with its key. Values must have the kinds that `shardkv table show` lists; validators do not run.
    An empty cell is null if the field allows that, else an empty text, else the field's default, as for an enum.
    Booleans and times may be written as PostgreSQL's COPY does.

    The application creates the table with its first write or with `migrate()`, and should call `verify()` after an
    import. Named migrations run again after an import into a new or dropped table.

    A row that does not fit, or a repeated key, fails it. Stored records stay.

    \b
    Example:
      shardkv table import orders orders.csv
      shardkv table import cities cities.csv --ignore comment --type 'area=number?'
    \f
    # Marked texts

    `table export` puts an apostrophe before each text that a spreadsheet would run, as in `'=1+1`. To import such a
    file, pass --spreadsheet, which removes these marks from the header and the cells. If another program has written
    the file and means its apostrophes, pass --no-spreadsheet. With neither, the import stops at the first cell that
    looks marked. Run it again with one of them, and add --resume if the error offers that. Other apostrophes, as in
    `'tis`, always stay.

    # Columns and folders

    In Parquet and Arrow, a map fills a dict. A time at midnight without a zone fills a date, in any format.

    A folder such as `region=us/` supplies the field of that name, if the file has no column for it. That includes the
    folders above FILE. If the value of a folder above FILE does not fit, the field gets its default, with a warning.

    A name in --columns may be that of a column or of its field: `first_name` selects the column `First Name`. If it is
    neither, the import stops before it replaces a record.

    With `--null NA`, the cell NA in a CSV or TSV file is null if the field allows that, else the field's default.
    A text field keeps a quoted "NA", which is how R and PostgreSQL write that text.

    # Binary columns

    A binary column fills a `bytes` field as it is. It fills a `str` as text if the first 1,000 rows of every file are
    UTF-8, or the first 4 MiB if that is less. Otherwise all its values become base64, with a warning. If only a later
    value is not UTF-8, the import stops. Repeat it with `--base64 COLUMN`, or `--base64 COLUMN.FIELD` for one field of
    a struct. If the column is part of the key, first delete the records that were stored under its text.

    # Doubtful values

    The import stops at a list, mapping or nested record that fits none of the types that have written to the table,
    because programs could not read it. If your program has a new type, pass `--type FIELD=json`.

    It warns you of the first line of each field whose time is rounded to microseconds. A null in Parquet takes the
    default of a field that cannot be null.

    Parquet and Arrow also warn of numbers that lose digits in a float.
    """
    if not all(isinstance(file, str) for file in files):
        raise click.UsageError("A Redis has no records for a table. Name files, folders or s3:// URLs.")
    if "-" in files and in_shell():
        raise InvalidArgument("The shell reads standard input itself.", hint="Import a file.")
    cells = CellOptions(
        types=types,
        decimal_comma=decimal_comma,
        quoted_empty=quoted_empty,
        spreadsheet=spreadsheet,
        null=null,
        base64=base64,
    )
    with target.client() as db:
        stored = despite_overload(lambda: stored_table(db, name))
        announce(target, f"Importing {shown(files)} into the table {name} of")
        despite_overload(lambda: _warn_of_migrations(db, stored))
        result, _ = store_files(target, db, files, RecordRules(name, stored.definition, cells), **given)
    show_counts(result, f"Imported {counted(result.imported, 'record')}.", always="repeated")


def _warn_of_migrations(db: Client[bytes], stored: UntypedTable) -> None:
    """A file does not show which migrations its records have passed."""
    migrations = named_migrations(db, stored.name)
    if unfinished := [name for name, is_finished in migrations.items() if not is_finished]:
        echo(
            f"Warning: the unfinished migrations {', '.join(unfinished)} will also run on imported records, even if "
            "these have passed them.",
            err=True,
        )


@table.command("export", short_help="Write the records of a table to a CSV or JSON lines file.")
@click.argument("name")
@click.argument("file", type=click.Path(dir_okay=False, readable=False, writable=True, allow_dash=True))
@_format
@click.option(
    "--spreadsheet/--no-spreadsheet",
    default=None,
    help="In CSV and TSV, mark the texts that a spreadsheet would run.  [default: spreadsheet]",
)
@snapshot_option
@json_option("Print the number of records as a JSON object.")
@with_target
def export_records(
    target: ClientOptions,
    /,
    name: str,
    file: str,
    *,
    spreadsheet: bool | None,
    snapshot: bool | None,
    **given: str | None,
) -> int:
    """Write the records of a table to FILE in key order, by default as JSON lines. Pass `-` for standard output.

    The export shows one moment, and only you can read the file.

    JSON lines are exact. In CSV, null, a missing field and an empty text all become an empty cell. Neither has the
    TTLs, the definition or the finished migrations; `shardkv export --prefix NAME:` does. A FILE that ends in .gz is
    compressed. It skips a record that is not a JSON object with a warning, and then exits with 1.

    \b
    Example:
      shardkv table export orders orders.csv
      shardkv table export orders - | head
    \f
    # Spreadsheets

    The file is UTF-8 without a byte order mark, so choose that encoding when you open it in a spreadsheet.

    A spreadsheet runs a cell that starts with `=`, `+`, `-` or `@`. So in CSV and TSV, such a text or name of a column
    gets an apostrophe in front, and so does one that already looks marked. Negative numbers stay numbers.
    `table import --spreadsheet` restores the texts exactly. For a program that needs them unmarked, pass
    --no-spreadsheet. Without a --format or a name that implies one, --spreadsheet chooses CSV.

    The snapshot and the file follow the rules of `shardkv export`.
    """
    form = given["format"] or format_of_name(file) or ("csv" if spreadsheet else "jsonl")
    if spreadsheet and form == "jsonl":
        raise click.UsageError("--spreadsheet writes CSV or TSV. Name the file accordingly, or pass --format csv.")
    if form == "jsonl" and not given["format"]:
        refuse_other_format(file, "For Parquet, run `shardkv export --format parquet --table NAME FOLDER`.")
    inexact = 0
    with target.client() as db, ExitStack() as stack:
        despite_overload(db.ping)
        source = stack.enter_context(export_source(db, os.fsencode(f"{name}:"), snapshot=snapshot))
        stored = patiently(lambda: stored_table(source, name))
        migrations = patiently(lambda: named_migrations(source, name))
        with open_output(file) as out, RowProgress("Exporting", None, visible=not is_stream(file)) as bar:
            records = _ExportedRecords(source, stored, bar)
            with compressed(out, file) as packed:
                if form == "jsonl":
                    write_lines(records, packed)
                else:
                    delimiter = "," if form == "csv" else "\t"
                    history = stored.definition.history
                    inexact = write_csv(records, packed, history, delimiter, spreadsheet=spreadsheet is not False)
            if not records.count and not is_stream(file) and has_content(file):
                message = f"The table {name} is empty. {file} is not, and was not overwritten."
                raise InvalidArgument(message, hint="Check the name and --keyspace, or delete the file.")
    for warning in _export_warnings(records.expiring, inexact, [*migrations]):
        echo(f"Warning: {warning}", err=True)
    if wants_json():
        click.echo(as_json({"exported": records.count}), err=is_stdout(file))
    else:
        echo(f"Exported {counted(records.count, 'record')}.", err=True)
    return FAILED if records.skipped else 0


def _export_warnings(expiring: int, inexact: int, migrations: list[str]) -> Iterator[str]:
    if expiring:
        yield f"the file lacks the TTLs of {counted(expiring, 'record')}."
    if inexact:
        yield (
            f"an import of this file can change {counted(inexact, 'record')}, because a missing field and an "
            "empty text look like null. Export JSON lines to keep them apart."
        )
    if migrations:
        yield (
            f"the file does not record the migrations {', '.join(migrations)}. After an import into a new or dropped "
            f"table, they run again. To skip one there, {SKIP_MIGRATION}"
        )


class _ExportedRecords:
    """Iterates over the JSON of all records in pages, and counts them."""

    def __init__(self, db: Client[bytes] | Snapshot[bytes], stored: UntypedTable, bar: RowProgress) -> None:
        self._db = db
        self._schema = schema_of(stored)
        self._bar = bar
        self.count = 0
        self.expiring = 0
        self.skipped = 0

    def __iter__(self) -> Iterator[list[bytes]]:
        start, stop = self._schema.keys.records
        for page in patient_pages(self._db, start=start, stop=stop):
            self._bar.show(0, self.count)
            is_record = list(map(self._is_record, page.keys, page.values, strict=True))
            if records := list(compress(page.values, is_record)):
                self.count += len(records)
                self.expiring += sum(map(bool, compress(page.ttls_ms, is_record)))
                yield records

    def _is_record(self, key: bytes, data: bytes) -> bool:
        if (record_id := self._schema.id_in(key)) is None:
            return False
        try:
            self._schema.decode(data, record_id)
        except InvalidRecord as error:
            echo(f"Warning: {error.message}", err=True)
            self.skipped += 1
            return False
        return True
