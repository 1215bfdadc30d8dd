"""`shardkv import`: stores the rows of a file or a Redis in batches, and reports what it skipped and replaced."""

from __future__ import annotations

import os
import sys
from contextlib import AbstractContextManager, closing, nullcontext
from dataclasses import dataclass
from itertools import compress
from typing import Any, BinaryIO

import click

from shardkv.cli.data.importing.checkpoint import ImportCheckpoint
from shardkv.cli.data.importing.redis_import import import_redis
from shardkv.cli.data.importing.redis_url import RedisUrl, is_url, parse_url
from shardkv.cli.options import (
    ClientOptions,
    announce,
    as_json,
    in_shell,
    json_option,
    wants_json,
    with_target,
)
from shardkv.cli.progress import RowProgress, cancel_slow_message, message_when_slow
from shardkv.cli.terminal import echo
from shardkv.errors import InvalidArgument, ShardKVError
from shardkv.importing.reader import ImportReader, ReadOptions
from shardkv.importing.repeated_keys import RepeatedKeys
from shardkv.importing.storing import store_columns, with_progress
from shardkv.server.server_command import combined
from shardkv.units import counted

BATCH_ROWS = 4_000
BATCH_BYTES = 4 * 1024 * 1024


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
    click.option("--skip-spaces", is_flag=True, help="Ignore spaces at the start of a cell, as in `a, b`."),
    click.option("--keep-headers", is_flag=True, help="Import rows that equal the header; do not skip them."),
)
"""How to read a file of columns. `ReadOptions` takes their values."""


class _FileOrUrl(click.Path):
    """An existing file, or a URL, which must not appear in the message about a missing file."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return parse_url(value) if is_url(value) and not os.path.exists(value) else super().convert(value, param, ctx)


@click.command("import", context_settings={"allow_extra_args": True})
@click.argument("file", type=_FileOrUrl(exists=True, dir_okay=False, allow_dash=True))
@click.option("--format", type=click.Choice(["jsonl", "csv", "tsv"]), help="File format.  [default: detected]")
@click.option("--key", metavar="COLUMN", help="Column to use as the key, or a template such as '{a}:{b}'.")
@click.option("--prefix", default="", show_default=False, help="Prefix to add to every key.")
@reading_options
@click.option("--resume", is_flag=True, help="Resume after the last acknowledged row.")
@click.option("--allow-partial", is_flag=True, help="Succeed even if a Redis may have shown only a part of its keys.")
@json_option("Print the number of rows as a JSON object.")
@with_target
def import_command(
    target: ClientOptions, /, file: str | RedisUrl, *, resume: bool, allow_partial: bool, **given: Any
) -> None:
    """Import FILE, one key per row. Pass `-` to read standard input.

    FILE holds JSON lines, a JSON array, CSV or TSV, and may be compressed with gzip.

    A row has the columns "key" and "value". It can also have "expires_at_ms", a time in milliseconds since 1970;
    expired rows are skipped. With --key, the key is built from other columns, and the value is the whole row as JSON.

    If a row cannot be stored exactly as it is, the import stops and names the row. Rows stored until then stay.

    FILE may also be the URL of a running Redis, as for redis-py: redis://HOST:PORT/DB, rediss:// or unix://. That
    copies its strings with their TTLs, and counts the keys of other types. The password comes from the URL or from
    REDISCLI_AUTH. The command fails if keys may be missing, as with a stale replica or one part of a Redis Cluster.

    The delimiter can be a comma, semicolon, tab, vertical bar, or the one in a `sep=` line. The header is the first
    line with the columns that you need, below at most 50 lines of titles. `--key id` also finds a column called `ID`,
    or one with spaces around its name; the stored row keeps the file's spelling. Titles, empty rows and repeated
    headers are skipped and reported, except in a file with a single column, where a row that equals the header is data.
    A space after each delimiter stays in the keys and values, with a warning, unless you pass --skip-spaces.

    An 8-bit encoding cannot be detected, so pass --encoding. Save a workbook as CSV first. A row can have up to 24 MiB
    and 500,000 columns; a longer one often means a quote that is never closed.

    If several rows have the same key, the last one wins. A warning gives the number of such rows and their first five
    keys; with `--json`, that number is in the field `repeated`. This check uses a temporary file in `TMPDIR`.

    --resume continues from FILE.shardkv-progress, and reports repeated keys only among the remaining rows. You can
    import from a pipe or a read-only folder, but not resume there.

    If a quote in a TSV file joins lines that also look like rows, the import stops and asks for --quotes.

    \b
    Example:
      shardkv import users.jsonl
      shardkv import orders.csv --key 'order:{id:08d}'
      shardkv import cities.csv --key '{country}:{name}' --prefix city:
      shardkv import cities.csv --key '{country}:{name}' --prefix city: --resume
      shardkv export - | shardkv --router 10.0.0.5:7400 import -
      shardkv import redis://10.0.0.9:6379/0
    """
    if click.get_current_context().args:  # click's own message would repeat a URL, with its password
        raise click.UsageError("Got an unexpected extra argument. Import one file or URL at a time.")
    if isinstance(file, RedisUrl):
        if unfit := [name for name, value in given.items() if value and name != "prefix"]:
            raise click.UsageError(f"--{unfit[0].replace('_', '-')} applies only to files; omit it.")
        import_redis(target, file, os.fsencode(given["prefix"]), resume=resume, allow_partial=allow_partial)
        return
    if allow_partial:
        raise click.UsageError("--allow-partial applies only to Redis; omit it.")
    name = "standard input" if file == "-" else file
    regular = file != "-" and os.path.isfile(file) and not file.startswith(("/dev/stdin", "/dev/fd/"))
    if resume and not regular:
        raise InvalidArgument(f"Cannot resume from {name}.", hint="Import a regular file, or omit --resume.")
    if file == "-" and in_shell():
        raise InvalidArgument("The shell reads standard input itself.", hint="Import a file.")
    announce(target, f"Importing {name} into")
    options = ReadOptions(**given)
    with open_input(file) as stream:
        reader = ImportReader(stream, name, options)
        if reader.detected:
            echo(f"Detected {reader.detected}.", err=True)
        checkpoint = ImportCheckpoint(file if regular else None, reader.lines, options, target.keyspace)
        imported = _load(target, reader, checkpoint, stream if regular else None, resume=resume)
    if wants_json():
        repeated = {"repeated": imported.repeated} if imported.repeated else {}
        click.echo(as_json({"imported": imported.rows - imported.expired, "expired": imported.expired} | repeated))
    else:
        click.echo(imported, err=True)


def open_input(file: str) -> AbstractContextManager[BinaryIO]:
    try:
        return nullcontext(sys.stdin.buffer) if file == "-" else open(file, "rb")
    except OSError as error:
        raise InvalidArgument(f"Cannot read {file}: {error.strerror}.") from None


@dataclass(slots=True)
class Imported:
    """Number of acknowledged rows, including the `before` rows of an earlier run and the skipped `expired` ones."""

    before: int = 0
    rows: int = 0
    expired: int = 0
    repeated: int = 0

    def __str__(self) -> str:
        now = self.rows - self.before
        parts = f": {self.before:,} in the earlier run, {now:,} in this one" if self.before else ""
        expired = f" Skipped {counted(self.expired, 'expired row')}." if self.expired else ""
        return f"Imported {counted(self.rows - self.expired, 'row')}{parts}.{expired}"


def _load(
    target: ClientOptions, reader: ImportReader, checkpoint: ImportCheckpoint, file: BinaryIO | None, *, resume: bool
) -> Imported:
    """Store the rows. `file`: the input, if it is a regular file, whose position shows the progress."""
    before = checkpoint.resume() if resume else 0
    imported = Imported(before, before)
    size = os.fstat(file.fileno()).st_size if file else None
    with closing(RepeatedKeys()) as keys:
        try:
            with target.client() as db, RowProgress("Importing", size) as progress:
                db.ping()
                checkpoint.save(imported.rows, progress.print)
                for batch in reader.batches(BATCH_ROWS, BATCH_BYTES):
                    stored = store_columns(db, batch.keys, batch.values, batch.expiries, progress.print)
                    imported.expired += stored.count(False)
                    imported.rows += len(stored)
                    keys.add(list(compress(batch.keys, stored)), list(compress(batch.lines, stored)))
                    progress.show(file.tell() if file else 0, imported.rows, rows_before=before)
                    if batch.bad is not None:
                        raise batch.bad
                    if not batch.last:  # after the last, the reader is past the end of a JSON array
                        checkpoint.save(imported.rows, progress.print)
            checkpoint.delete()
        except ShardKVError as error:
            raise with_progress(error, checkpoint.stop_message(imported.rows)) from error
        except KeyboardInterrupt:
            raise KeyboardInterrupt(checkpoint.stop_message(imported.rows)) from None
        finally:
            cancel_slow_message()
            with message_when_slow("Checking for repeated keys ..."):
                imported.repeated, warning = keys.report()
            for line in (*reader.notes(), *warning):
                echo(line, err=True)
    return imported
