"""The commands of `shardkv table`."""

import os
import time
from collections.abc import Sequence
from typing import Any

import click
import msgspec

from shardkv.base.extras import require_extras
from shardkv.base.units import counted
from shardkv.base.units import table as aligned
from shardkv.cli.brief import has_brief_input, load_modules_on_use
from shardkv.cli.data.export import is_stdout, is_stream
from shardkv.cli.data.export_names import FORMAT_NAMES, choose_format
from shardkv.cli.data.export_snapshot import export_source, snapshot_option
from shardkv.cli.data.importing.command import FileOrUrl, accepting_options, choosing_options, reading_options
from shardkv.cli.data.outages import despite_overload
from shardkv.cli.data.tables.catalog import stored_table, table_names
from shardkv.cli.data.workers import worker_options
from shardkv.cli.ending_signals import unwinding_on_signals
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
from shardkv.cli.progress import ProgressBar, cancel_slow_message
from shardkv.cli.terminal import echo
from shardkv.errors import InvalidArgument, InvalidRecord, UnsupportedFormat
from shardkv.importing.cells import KINDS, value_of
from shardkv.importing.descriptions import DELIMITER_OF
from shardkv.importing.reader import FORMATS
from shardkv.tables.definition import IndexDefinition, KeyField, describe, encode_definition
lazy from shardkv.cli.data.importing.files import show_counts, shown, store_files
lazy from shardkv.cli.data.tables.exporting import TableExport
lazy from shardkv.cli.data.tables.saving import one_line
lazy from shardkv.client.blocking.client import Client
lazy from shardkv.importing.records import CellOptions, RecordRules, known_fields
lazy from shardkv.tables.reports import TableProgress

FAILED = 1

_values = click.argument("values", metavar="[VALUE]...", type=TEXT_KEY, nargs=-1)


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
def list_tables(target: ClientOptions) -> int:
    """List the tables of a keyspace with their formats, keys and indexes. Exits with 1 if one cannot be read.

    \b
    Example:
      shardkv table list --json
    """
    found: list[dict[str, Any]] = []
    code = 0
    with target.client() as db:
        for name in table_names(db):
            try:
                definition = stored_table(db, name).definition
            except (InvalidArgument, UnsupportedFormat) as error:
                echo(f"Warning: {error}", err=True)
                code = FAILED
                continue
            key = [field.name for field in definition.key]
            found.append({"name": name, "format": definition.format, "key": key, "indexes": [*definition.indexes]})
    rows = [(each["name"], str(each["format"]), ", ".join(each["key"]), ", ".join(each["indexes"])) for each in found]
    show({"tables": found}, aligned(("TABLE", "FORMAT", "KEY", "INDEXES"), rows) if rows else "There are no tables.")
    return code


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
        if len(values) == len(fields) and any(bound is not None for bound in bounds.values()):
            raise click.UsageError(
                "--start, --stop and --prefix apply to the field after the values, and none is left."
            )
        leading = _leading(values, fields, null)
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


def _leading(texts: Sequence[str], fields: Sequence[KeyField], null: str | None = None) -> list[Any]:
    """Convert the arguments for the leading fields of the key or of an index."""
    if len(texts) > len(fields):
        names = ", ".join(field.describe() for field in fields)
        raise click.UsageError(
            f"This query takes at most {counted(len(fields), 'value')} ({names}), but got {len(texts)}."
        )
    return _parsed(texts, fields, null)


def _with_values(texts: Sequence[str], fields: Sequence[KeyField]) -> str:
    """Return the words after "records" that show which field each argument was taken for."""
    pairs = [f"{field.describe()} {text!r:.60}" for field, text in zip(fields, texts, strict=False)]
    return f" with {' and '.join(pairs)}" if pairs else ""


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
@_values
@click.option("--repair", is_flag=True, help="Write missing entries, and delete wrong ones. Records never change.")
@key_options
@json_option()
@with_target
def verify(target: ClientOptions, name: str, values: tuple[str, ...], *, repair: bool) -> int:
    """Compare the indexes of a table with its records, while programs write. Exits with 1 if a problem remains.

    With VALUEs, it checks only the records that have them in the leading fields of their key.

    Only `verify` in the application also finds the records that its type rejects, or reads differently.

    \b
    Example:
      shardkv table verify orders --repair
      shardkv table verify orders ann
    """

    def on_step(step: TableProgress) -> None:
        cancel_slow_message()
        bar.update(step.done, f"{step.done:,} {step.phase}", total=step.total)

    if repair:
        announce(target, f"Repairing the table {name} in")
    with target.client() as db, ProgressBar("Verifying", None) as bar:
        stored = stored_table(db, name)
        report = db.table(stored).verify(*_leading(values, stored.definition.key), repair=repair, progress=on_step)
    problems = [each._asdict() | {"key": printable(each.key)} for each in report.problems]
    lines = [f"{each['kind']}: {each['key']}: {each['message']}" for each in problems]
    lines += [f"The index {index} is being changed, and was not checked." for index in report.unchecked]
    repaired = f", and repaired {report.repaired:,}" if repair else ""
    checked = counted(report.records, "record") + _with_values(values, stored.definition.key)
    lines.append(f"Checked {checked}. Found {counted(report.found, 'problem')}{repaired}.")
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
@click.option("--quoted-empty/--no-quoted-empty", default=None, help='Read "" as an empty text, or as an empty cell.')
@click.option(
    "--spreadsheet/--no-spreadsheet", default=None, help="Remove or keep the apostrophe that marks a text such as '=1."
)
@click.option("--replace", is_flag=True, help="Replace whole records, instead of keeping the fields that a row lacks.")
@click.option("--allow-loss", is_flag=True, help="Round times and numbers that their fields cannot hold.")
@click.option("--ignore-migrations", is_flag=True, help="Neither check nor record which migrations have finished.")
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
    quoted_empty: bool | None,
    spreadsheet: bool | None,
    replace: bool,
    allow_loss: bool,
    ignore_migrations: bool,
    **given: Any,
) -> None:
    """Put the records of FILE into an existing table, and update its indexes. Pass `-` to read standard input.

    FILE is any file, folder or s3:// URL that `import` reads. A stored record keeps the fields that a row has no column
    for. Values must have the kinds that `shardkv table show` lists; validators do not run.

    The application creates the table with its first write or with `migrate()`, and should call `verify()` after an
    import. A row that does not fit, or a repeated key, fails it. Stored records stay.

    \b
    Example:
      shardkv table import orders orders.csv
      shardkv table import cities cities.csv --ignore comment --type 'area=number?'
    \f
    # Rows and stored records

    A row sets the fields that it has a column for; in JSON, those that it names. A new record gets the defaults for
    the others. A stored one keeps them, and its expiry unless the row has `_expires_at_ms`. With --replace, each row
    replaces the whole record and its expiry. Rows whose expiry has passed are skipped.

    An empty cell is null if the field allows that, else an empty text, else the field's default, as for an enum. A null
    in Parquet takes the default of a field that cannot be null. Booleans and times may be written as PostgreSQL's COPY
    does.

    If the header has no quotes, `""` is an empty text, as PostgreSQL writes it. Otherwise it is an empty cell, and the
    import stops if the file also has bare ones. --quoted-empty and --no-quoted-empty decide that instead.

    # Exports

    An unchanged file of `table export` needs no option, and its rows replace whole records, unless you pass --columns
    or --ignore. A text file needs its FILE.shardkv-export beside it for that. An edited file is read like any other.
    A text file that has lost lines, or has become shorter and ends inside a row of cells, needs --allow-partial.

    An empty table takes over the finished migrations of the export, so that they do not run again. Any other
    table does not: if you run one there later, it also changes the imported records. The import is refused before its
    first row if the table has finished a named migration that the export has not, or has an unfinished one. With
    --ignore-migrations, it neither checks nor records them.

    # Marked texts

    `table export` marks each text that a spreadsheet would run, as in `'=1+1` and `a;'_=1+1`. The import removes the
    marks of an unchanged export. For an edited one, a pipe, or a file of 0.11.0 or earlier, pass --spreadsheet. If
    another program has written the file and means its apostrophes, pass --no-spreadsheet. With neither, the import
    stops at the first cell that looks marked. Run it again with one of them, and add --resume if the error offers that.
    Other apostrophes, as in `'tis`, always stay.

    # Columns and folders

    In Parquet and Arrow, a map fills a dict. A time at midnight without a zone fills a date, in any format.

    A folder such as `region=us/` supplies the field of that name, if the file has no column for it. That includes the
    folders above FILE. If its value does not fit, the import stops; pass --ignore with its name.

    A name in --columns may be that of a column or of its field: `first_name` selects the column `First Name`. If it is
    neither, the import stops before it replaces a record.

    With `--null NA`, the cell NA in a CSV or TSV file is null if the field allows that, else the field's default.
    A text field keeps a quoted "NA", which is how R and PostgreSQL write that text.

    # Binary columns

    A binary column fills a `bytes` field as it is. It fills a `str` as text if the first 1,000 rows of every file are
    UTF-8, or the first 4 MiB if that is less. Otherwise, or if a later value is not UTF-8, the import stops. To store
    all its values as base64, repeat it with `--base64 COLUMN`, or `--base64 COLUMN.FIELD` for one field of a struct.
    If the column is part of the key, first delete the records that were stored under its text.

    # Doubtful values

    The import stops at a list, mapping or nested record that fits none of the types that have written to the table,
    because programs could not read it. If your program has a new type, pass `--type FIELD=json`.

    It also stops at a value that would change, or that a program may misread: a time with nanoseconds, a number of
    Parquet or Arrow that loses digits in a float, or a column whose type does not suit its field. --allow-loss stores
    such values as well as it can.
    """
    if not all(isinstance(file, str) for file in files):
        raise click.UsageError("A Redis has no records for a table. Name files, folders or s3:// URLs.")
    if "-" in files and in_shell():
        raise InvalidArgument("The shell reads standard input itself.", hint="Import a file.")
    if has_brief_input(files):
        load_modules_on_use(click.get_current_context())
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
        rules = RecordRules(name, stored.definition, cells, replace, allow_loss, ignore_migrations)
        result, _ = store_files(target, db, files, rules, **given)
    show_counts(result, f"Imported {counted(result.imported, 'record')}.", always="repeated")


@table.command("export", short_help="Write the records of a table to a CSV, JSON lines or Parquet file.")
@click.argument("name")
@_values
@click.argument("file", type=click.Path(dir_okay=False, readable=False, writable=True, allow_dash=True))
@click.option("--format", "form", type=click.Choice(FORMAT_NAMES), help="File format.  [default: by the name of FILE]")
@click.option(
    "--spreadsheet/--no-spreadsheet",
    default=None,
    help="In CSV and TSV, mark the texts that a spreadsheet would run.  [default: spreadsheet]",
)
@click.option("--allow-loss", is_flag=True, help="Skip damaged records, and accept an unfinished migration.")
@snapshot_option
@key_options
@json_option("Print the number of records as a JSON object.")
@with_target
def export_records(
    target: ClientOptions,
    /,
    name: str,
    values: tuple[str, ...],
    file: str,
    *,
    form: str | None,
    spreadsheet: bool | None,
    allow_loss: bool,
    snapshot: bool | None,
) -> int:
    """Write the records of a table to FILE in key order, by default as JSON lines. Pass `-` for standard output.

    `table import` of the file gives the same records and expiries. Beside a text file, keep FILE.shardkv-export.

    With VALUEs, it writes only the records that have them in the leading fields of their key, and fails if there is
    none. The last argument is always FILE. The export shows one moment, and only you can read the file.

    \b
    Example:
      shardkv table export orders orders.csv
      shardkv table export orders ann ann.parquet
      shardkv table export orders - | head
    \f
    # What a file has

    The name chooses the format: .jsonl, .csv, .tsv or .parquet. Text is compressed if the name continues with .gz,
    .zst, .xz or .bz2. A name that suggests anything else, or another --format, is refused. The snapshot and the file
    follow the rules of `shardkv export`. For S3 and --jobs, run `shardkv export --format parquet --table NAME FOLDER`.

    Besides its fields, a row can have two columns. `_expires_at_ms` is its expiry, in milliseconds since 1970. `_exact`
    is a JSON object with what the other cells cannot show, such as the zone of a time in Parquet. A null in it marks a
    field that the record lacks. In CSV and TSV, a bare empty cell is null, and `""` is an empty text. In Parquet, a
    column has JSON if no other type fits all its values.

    FILE.shardkv-export, or the footer of Parquet, describes the file: how its cells are written, and which named
    migrations had finished. It applies only while the file is unchanged. It does not have the table's definition.

    The export fails, and leaves an existing file as it is, if a record is not a JSON object, a named migration is
    unfinished, or FILE.shardkv-export cannot be written. --allow-loss accepts these.

    # Pipes

    A pipe is for other programs, and gets only the fields. It lacks expiries and migrations, and in CSV, null, a
    missing field and an empty text all become an empty cell. A record that is not a JSON object is skipped, and the
    command then exits with 1, unless you pass --allow-loss.

    # Spreadsheets

    The file is UTF-8 without a byte order mark, so choose that encoding when you open it in a spreadsheet.

    A spreadsheet runs a cell that starts with `=`, `+`, `-` or `@`. So in CSV and TSV, such a text or name of a column
    gets an apostrophe in front, and so does one that already looks marked. Since a spreadsheet may split the file at
    another delimiter, such a sign gets the mark `'_` after a semicolon, bar, tab or line break inside a text, and in
    TSV after a comma. Negative numbers stay numbers, except at the start of a line in a file.

    For a program that needs the texts unmarked, pass --no-spreadsheet. Without a --format or a name that implies one,
    --spreadsheet chooses CSV.
    """
    form = choose_format(file, form, FORMAT_NAMES, usual="csv" if spreadsheet else "jsonl")
    if spreadsheet and form not in DELIMITER_OF:
        raise click.UsageError("--spreadsheet writes CSV or TSV. Name the file accordingly, or pass --format csv.")
    if file.startswith("s3://"):
        raise click.UsageError(f"For S3, run `shardkv export --format parquet --table NAME {file}`.")
    if form == "parquet":
        if is_stream(file):
            raise click.UsageError("Parquet needs a regular file, not a stream.")
        require_extras(["arrow"])
    with unwinding_on_signals(), target.client() as db:
        despite_overload(db.ping)
        span = despite_overload(lambda: _span_of(db, name, values)) if values else None
        with export_source(db, os.fsencode(f"{name}:"), snapshot=snapshot) as source:
            taken_at = None if source is db else time.time()
            export = TableExport(source, taken_at, name, span, file, allow_loss=allow_loss)
            export.write(form, spreadsheet=spreadsheet is not False)
    if note := export.pipe_note():
        echo(note, err=True)
    if wants_json():
        click.echo(as_json({"exported": export.count}), err=is_stdout(file))
    else:
        where = "" if is_stream(file) else f" to the file {file}"  # without a FILE, the last VALUE is taken for it
        echo(f"Exported {counted(export.count, 'record')}{where}.", err=True)
    return FAILED if export.skipped and not allow_loss else 0


def _span_of(db: Client[bytes], name: str, texts: Sequence[str]) -> tuple[bytes, bytes]:
    """Return the range of the records with these values in the leading fields of their key.

    Raises InvalidArgument if there is none, since the name of a second table or file is taken for a value too.
    """
    stored = stored_table(db, name)
    query = db.table(stored)._key_query(_leading(texts, stored.definition.key))
    if not [*db.scan(query.start, query.stop, limit=1, keys_only=True)]:
        raise InvalidArgument(
            f"The table {name} has no record{_with_values(texts, stored.definition.key)}. Nothing was written.",
            hint="Pass one table, then any values for the leading fields of its key, and then one file.",
        )
    return query.start, query.stop
