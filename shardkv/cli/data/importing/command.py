"""`shardkv import`: stores the rows of a file or a Redis in batches, and reports what it skipped and replaced."""

import os
from typing import Any

import click

from shardkv.cli.brief import has_brief_input, load_modules_on_use
from shardkv.cli.data.workers import task_map, worker_options
from shardkv.cli.key_arguments import key_options
from shardkv.cli.options import (
    KEY,
    SECONDS,
    ClientOptions,
    in_shell,
    json_option,
    with_target,
    yes_option,
)
from shardkv.errors import InvalidArgument
from shardkv.importing.parts import S3
from shardkv.importing.reader import FORMATS
from shardkv.importing.redis.url import RedisUrl, is_url, parse_url
from shardkv.servers.server_command import combined
lazy from shardkv.cli.data.importing.files import import_bulk, import_rows
lazy from shardkv.cli.data.importing.redis_import import import_redis


def _delimiter(text: str) -> str:
    text = "\t" if text.lower() in ("tab", "\\t") else text
    if len(text) != 1 or text in '"\r\n':
        raise click.BadParameter("Pass `tab`, or one character other than a quote or a line break.")
    return text


reading_options = combined(
    click.option(
        "--delimiter", type=_delimiter, metavar="CHAR", help="Column separator, or `tab`.  [default: detected]"
    ),
    click.option("--encoding", metavar="NAME", help="Text encoding, such as cp1252.  [default: UTF-8 or UTF-16]"),
    click.option(
        "--quotes", type=click.Choice(["csv", "text"]), help="Whether quotes enclose cells or are ordinary text."
    ),
    click.option(
        "--header-line",
        type=click.IntRange(1, 10**9),
        metavar="N",
        help="Line with the column names.  [default: detected]",
    ),
    click.option(
        "--skip-spaces/--no-skip-spaces", default=None, help="Drop or keep spaces at the start of a cell, as in `a, b`."
    ),
    click.option("--keep-headers", is_flag=True, help="Import rows that equal the header; do not skip them."),
)
"""How to read a file of columns. `ReadOptions` takes their values."""

choosing_options = combined(
    click.option(
        "--columns",
        metavar="A,B,...",
        multiple=True,
        callback=lambda ctx, param, texts: tuple(name for text in texts for name in text.split(",")),
        help="Store only these columns.",
    ),
    click.option("--ignore", metavar="COLUMN", multiple=True, help="Skip this column. Repeatable."),
    click.option("--include", metavar="GLOB", multiple=True, help="In a folder, read only such files. Repeatable."),
    click.option("--exclude", metavar="GLOB", multiple=True, help="In a folder, skip such files. Repeatable."),
)

accepting_options = combined(
    click.option("--last-wins", is_flag=True, help="Accept rows with the same key instead of failing."),
    click.option("--check-all-keys", is_flag=True, help="With --last-wins: count the repeats among all rows."),
    click.option("--allow-partial", is_flag=True, help="Succeed even if the source may have only a part of its rows."),
    click.option("--allow-deleted", is_flag=True, help="Read files of Iceberg, Delta Lake or Hudi, with deleted rows."),
)

bulk_options = combined(
    click.option("--bulk", is_flag=True, help="Build a whole keyspace outside the cluster, and swap it in at once."),
    click.option(
        "--replace", is_flag=True, help="With --bulk: delete all data of the keyspace, at the end of the load."
    ),
    click.option(
        "--build-dir", metavar="DIR", help="With --bulk: a folder that all workers share.  [default: the current one]"
    ),
    click.option(
        "--partition",
        type=click.Choice(["hash", "range"]),
        help="With --bulk: how keys are spread over shards.  [default: the keyspace's, else hash]",
    ),
    click.option(
        "--shards", type=int, metavar="N", help="With --bulk: number of shards.  [default: by the size of the data]"
    ),
    click.option(
        "--split-at",
        type=KEY,
        multiple=True,
        metavar="KEY",
        help="With --bulk: first key of a range shard; repeatable.",
    ),
    click.option(
        "--replicas",
        type=int,
        metavar="N",
        help="With --bulk: copies of each shard.  [default: the keyspace's, else the cluster's]",
    ),
    yes_option,
)
BULK_NAMES = ("replace", "build_dir", "partition", "shards", "split_at", "replicas", "yes")


class FileOrUrl(click.Path):
    """An existing file or folder, or a URL, which must not appear in the message about a missing file."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if not is_url(value) or os.path.exists(value):
            return super().convert(value, param, ctx)
        if not value.startswith(S3):
            return parse_url(value)
        if {"@", ":"} & set(value.removeprefix(S3).partition("/")[0]):
            self.fail("Write s3://BUCKET/PREFIX. Keys and the endpoint come from AWS_ variables or ~/.aws.", param, ctx)
        return value


@click.command("import")
@click.argument("files", metavar="FILE...", nargs=-1, required=True, type=FileOrUrl(exists=True, allow_dash=True))
@click.option("--key", metavar="COLUMN", help="Column to use as the key, or a template such as '{a}:{b.c}'.")
@click.option(
    "--prefix",
    type=KEY,
    default="",
    show_default=False,
    callback=lambda ctx, param, key: key.decode(errors="surrogateescape"),
    help="Prefix to add to every key.",
)
@click.option("--ttl", type=SECONDS, help="Expire the rows that have no expiry of their own.  [default: never]")
@worker_options
@click.option("--resume", is_flag=True, help="Continue an import that has stopped.")
@click.option("--format", type=click.Choice(FORMATS), help="File format.  [default: detected]")
@choosing_options
@reading_options
@accepting_options
@click.option("--strings-only", is_flag=True, help="Succeed even if a Redis has keys of other types.")
@key_options
@json_option("Print the number of rows as a JSON object.")
@bulk_options
@with_target
def import_command(
    target: ClientOptions, /, files: tuple[Any, ...], *, resume: bool, strings_only: bool, **given: Any
) -> None:
    """Import files, folders, s3:// URLs or a Redis, one key per row. Pass `-` to read standard input.

    A file holds Parquet, Arrow, JSON, CSV or TSV; text may be gzip, zstd, xz or bzip2. With --key, the value is the
    whole row as JSON. Otherwise, a row has the columns "key" and "value", or those that `export` writes.
    docs/cli-import.md has the rules. For --bulk, see docs/import-and-export.md.

    \b
    Example:
      shardkv import users.jsonl
      shardkv import orders.csv --key 'order:{id:08d}'
      shardkv import events/ --key '{day}:{device.id}' --jobs 8 --ttl 30d
      shardkv import s3://lake/prices --key sku --keyspace prices --bulk
      shardkv export - | shardkv --router 10.0.0.5:7400 import -
      shardkv import redis://10.0.0.9:6379/0
    \f
    # Rows

    If a row cannot be stored exactly as it is, the import stops and names its file and row. Rows stored until then
    stay, except with --bulk.

    An import waits while a flush fails or a switch of sites is in progress. After a switch, it ends, and --resume
    continues it. After `standby promote`, run it again without --resume: the new cluster may lack the last rows.

    Beside "key" and "value", a row can have "expires_at_ms", a time in milliseconds since 1970. Expired rows are
    skipped. --ttl counts from the write of each row, and with --bulk from the start of the load.

    `--key id` also finds a column called `ID`, or one with spaces around its name; the stored row keeps the file's
    spelling. `{a.b}` is the column `a.b` if there is one, and otherwise the field `b` of the object or struct `a`.

    If no column can be the key, use the number of the row, as in `--key 'log:{row!n:08d}'`. It starts at 1, and does
    not count headers and skipped lines. It needs a single file.

    A warning names a padded number that will not sort in its place because it is negative or too wide.

    --columns and --ignore choose among the columns of the top level. The key can also use those that are not stored.
    A name that no row has stops the import before its first row. To find out, the import may read all of a JSON file
    first, and keeps what it has read of a pipe in `TMPDIR`.

    The import also stops if files write the key's column differently, such as `2` and `2.0`. It compares their first
    rows before it stores any.

    # Tables, queues and logs

    The import refuses the keys of a table, queue or log that exists, since plain writes would break it. It stops before
    its first row, or for a pipe or a Redis before the first row of that owner. To find such keys, it reads files twice,
    unless a short search shows that the keyspace has no owner for them. With workers, it always reads an export twice.

    An import can create a table, queue or log, and --resume can finish it. At the end, the import completes its
    indexes, and fails if it has duplicates in a unique index, or jobs without their payloads.

    # Text files

    JSON can be objects that follow each other, on one line each or indented, or arrays of objects. Text files of one
    format may be joined, as by `cat`.

    The delimiter can be a comma, semicolon, tab, vertical bar, or the one in a `sep=` line. If two of them fit the
    header and the first rows, the import asks for --delimiter.

    Each file has its own header: the first line with the columns that you need, below at most 50 lines of titles. If a
    line above it may be a row, the import stops and asks for --header-line. Titles, empty rows and repeated headers are
    skipped and reported, except in a file with a single column, where a row that equals the header is data. A header
    that returns in another order stops the import.

    Columns with an empty or a repeated name are named by their position, as in `column_1`, or `price_3` and `price_4`.
    A row lacks an unnamed column where its cell is empty.

    A header with a space after each delimiter needs --skip-spaces or --no-skip-spaces. If a quote in a TSV file joins
    lines that also look like rows, the import stops and asks for --quotes.

    Compression and Unicode are recognized by the content. A file of `zstd --long` needs as much memory as its window,
    at most 2 GiB. A byte order mark takes precedence over --encoding.

    An 8-bit encoding cannot be detected, so pass --encoding. Save a workbook as CSV first, and unpack an archive.
    A row can have up to 24 MiB and 500,000 columns; a longer one often means a quote that is never closed.

    # Folders

    Files are read in the order of their paths. Below the folder or prefix that you name, the import skips empty files,
    names that start with `_` or `.`, and names that end in `.crc` or `_$folder$`. It also skips a README, a license or
    a description such as `manifest` or `dataset_info.json`, unless that holds rows. It warns of mixed formats, and
    refuses an incomplete export. An empty file whose name promises Parquet, Arrow or compression is refused anywhere.

    The output of an unfinished job, which has a folder `_temporary` or `.spark-staging-*`, needs --allow-partial. So
    does an Arrow stream that lacks its end.

    --include and --exclude match a file's name, or its path below the folder, as in `'*.parquet'` or `'day=03/*'`.
    A pattern that matches no file stops the import.

    The files of Iceberg, Delta Lake and Hudi also hold deleted rows, so the folder of such a table is refused. Files
    and folders inside it need --allow-deleted, and `--json` then has the field `deleted_rows_may_return`.

    With --key, a folder below it such as `day=2026-03-01/` adds a string column, unless the file has that column.
    Without --key, such a column needs --ignore.

    # Repeated keys

    If several rows have the same key, only one of them stays, so the import exits with 2. It finds that out after its
    last row, and gives the number of such rows and five of their keys. The stored rows stay, except with --bulk.

    The check needs 10 to 30 bytes of `TMPDIR` for each row. If that disk fills up, the import fails, unless all keys
    ascend. A worker holds at most 256 MiB of keys; the command reads those of a larger file again.

    --last-wins accepts repeated keys, and keeps the last row of each. With --jobs or --dask, but without --bulk, any
    of them may stay. The import still reports them, with `--json` in the field `repeated`. It then takes at most
    256 MiB of `TMPDIR`, unless you pass --check-all-keys. The field `unchecked` has the rows that it has left out.

    # Resuming

    A single text file continues after its last acknowledged row, from FILE.shardkv-progress. Other imports keep such a
    file in the current folder. They repeat each unfinished run of Parquet row groups, each unfinished Arrow file, and
    each file whose size or time has changed. With --jobs or --dask, they repeat each unfinished text file. Without,
    they continue inside it, but repeat all that follows, so that the last row of a key still wins. At the end, a
    resumed import reads all keys again to find repeated ones. With --last-wins, it counts only among the remaining
    rows. You can import from a pipe, but not resume.

    While a shard is unavailable, the import retries for 30 seconds. While the cluster is overloaded, it slows down,
    however long that lasts.

    # Redis

    This needs the extra `redis`. A URL is as for redis-py: redis://HOST:PORT/DB, rediss:// or unix://. The password
    comes from the URL or from REDISCLI_AUTH. The import copies strings with their TTLs. If there are keys of other
    types, it counts them and exits with 2, unless you pass --strings-only. It also fails if keys may be missing, as
    with a stale replica or one part of a Redis Cluster. --allow-partial accepts both.

    # Parquet and Arrow

    Arrow's files and streams (Feather) are recognized by their content. A task reads a whole text or Arrow file, or row
    groups of a Parquet file until it has 64 MiB or 500,000 rows. Parquet shows every damaged value only if it was
    written with page checksums. A type that pyarrow lacks, such as the `Int128` of Polars, makes the whole file
    unreadable, so cast that column where the file is written.

    A row can have up to 24 MiB here too. A child process decodes the file. On Linux, it may take about 500 MiB, plus
    100 times the size of the file, plus 4 MiB for each of up to 1,024 columns that it reads. A row, a page of Parquet
    or a batch of Arrow that needs more is refused.

    With `--key`, each row is stored as a JSON object, by "Types of columns" below. Decimals become strings. A
    timestamp always has nine decimals, so that it sorts in a key: `2026-03-01T08:00:00.250000000Z`, without the `Z` if
    its column has no zone. Years must be between 1 and 9999.

    Parquet's `ENUM` is text. A column of which pyarrow reads only the raw encoding, such as `INTERVAL` or `VARIANT`,
    needs a cast or --ignore. A float from 2^53 may be an id that has lost digits, so a key takes it only with a format,
    as in `{id:.0f}`.

    # Expiries

    Imports of Parquet and data frames keep expiries exactly, and so do all bulk loads. The nodes' clocks then decide
    when a key expires. A row of a text file instead gets the TTL that it has left by the command's clock, so it expires
    later by the time that its write takes.

    # Bulk loads

    - Shards get half of the size at which they would be split, and those of `--partition range` are divided by a sample
      of all keys. A replaced keyspace keeps its kind of partition and its replicas.
    - A worker sorts 128 MiB of rows at a time, whatever the size of a shard.
    - The command itself uploads one copy of the tables. The other replicas fill at the setting `refill_bytes_s`, whose
      default does not apply in a cluster without other data. Tables have the default compression until the nodes
      rewrite them.
    """
    if any(isinstance(file, RedisUrl) for file in files):
        _from_redis(target, files, given, resume=resume, strings_only=strings_only)
    else:
        _refuse({"strings_only": strings_only}, "to Redis")
        _from_files(target, files, given, resume=resume)


def _from_redis(
    target: ClientOptions, urls: tuple[RedisUrl, ...], given: dict[str, Any], *, resume: bool, strings_only: bool
) -> None:
    if len(urls) > 1:
        raise click.UsageError("A Redis cannot be combined with other sources. Import one file or URL at a time.")
    prefix = given.pop("prefix").encode(errors="surrogateescape")
    allow_partial = given.pop("allow_partial")
    _refuse(given | {"no_skip_spaces": given["skip_spaces"] is False}, "to files")
    import_redis(target, urls[0], prefix, resume=resume, allow_partial=allow_partial, strings_only=strings_only)


def _from_files(target: ClientOptions, files: tuple[str, ...], given: dict[str, Any], *, resume: bool) -> None:
    if "-" in files and in_shell():
        raise InvalidArgument("The shell reads standard input itself.", hint="Import a file.")
    if has_brief_input(files):
        load_modules_on_use(click.get_current_context())
    if given.pop("bulk"):
        del given["check_all_keys"]  # a build always does
        given["build_dir"] = given["build_dir"] or "."
        workers = task_map(target, given.pop("jobs"), given.pop("dask"))
        import_bulk(target, files, workers, resume=resume, **given)
    else:
        _refuse({name: given.pop(name) for name in BULK_NAMES}, "with --bulk")
        import_rows(target, files, resume=resume, **given)


def _refuse(unfit: dict[str, Any], where: str) -> None:
    """Raise UsageError if one of these options was passed."""
    for name, value in unfit.items():
        if value is not False and value not in (None, "", ()):
            raise click.UsageError(f"--{name.replace('_', '-')} applies only {where}; omit it.")
