"""`shardkv import`: stores the rows of a file or a Redis in batches, and reports what it skipped and replaced."""

from __future__ import annotations

import math
import os
import sys
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, nullcontext
from dataclasses import dataclass, field
from itertools import compress
from typing import TYPE_CHECKING, Any, BinaryIO

import click

from shardkv.cli.importing.checkpoint import Checkpoint
from shardkv.cli.importing.lines import BadRow
from shardkv.cli.importing.reader import Reader, ReadOptions
from shardkv.cli.importing.redis_source import RedisSource
from shardkv.cli.importing.redis_url import RedisUrl, is_url, parse_url
from shardkv.cli.importing.repeated_keys import RepeatedKeys
from shardkv.cli.importing.rows import Row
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
from shardkv.errors import DeadlineExceeded, InvalidArgument, OutcomeUnknown, ShardKVError, from_wire
from shardkv.units import TTL_MS_MAX, counted

if TYPE_CHECKING:
    from shardkv.client.sync import Client

BATCH_ROWS = 4_000
BATCH_BYTES = 4 * 1024 * 1024
RETRY_S = 30.0
"""How long to retry a failed batch. A crashed node restarts well within this time."""
RETRY_PAUSE_S = 0.2


def _delimiter(text: str) -> str:
    text = "\t" if text.lower() in ("tab", "\\t") else text
    if len(text) != 1 or text in '"\r\n':
        raise click.BadParameter("Pass `tab`, or one character other than a quote or a line break.")
    return text


class _FileOrUrl(click.Path):
    """An existing file, or a URL, which must not appear in the message about a missing file."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return parse_url(value) if is_url(value) and not os.path.exists(value) else super().convert(value, param, ctx)


@click.command("import", context_settings={"allow_extra_args": True})
@click.argument("file", type=_FileOrUrl(exists=True, dir_okay=False, allow_dash=True))
@click.option("--format", type=click.Choice(["jsonl", "csv", "tsv"]), help="File format.  [default: detected]")
@click.option("--key", metavar="COLUMN", help="Column to use as the key, or a template such as '{a}:{b}'.")
@click.option("--prefix", default="", show_default=False, help="Prefix to add to every key.")
@click.option("--delimiter", type=_delimiter, metavar="CHAR", help="Column separator, or `tab`.  [default: detected]")
@click.option("--encoding", metavar="NAME", help="Text encoding, such as cp1252.  [default: UTF-8 or UTF-16]")
@click.option("--quotes", type=click.Choice(["csv", "text"]), help="Whether quotes enclose cells or are ordinary text.")
@click.option(
    "--header-line", type=click.IntRange(1, 10**9), metavar="N", help="Line with the column names.  [default: detected]"
)
@click.option("--skip-spaces", is_flag=True, help="Ignore spaces at the start of a cell, as in `a, b`.")
@click.option("--keep-headers", is_flag=True, help="Import rows that equal the header; do not skip them.")
@click.option("--resume", is_flag=True, help="Resume after the last acknowledged row.")
@json_option("Print the number of rows as a JSON object.")
@with_target
def import_command(target: ClientOptions, /, file: str | RedisUrl, *, resume: bool, **given: Any) -> None:
    """Import FILE, one key per row. Pass `-` to read standard input.

    FILE holds JSON lines, a JSON array, CSV or TSV, and may be compressed with gzip.

    A row has the columns "key" and "value". It can also have "expires_at_ms", a time in milliseconds since 1970;
    expired rows are skipped. With --key, the key is built from other columns, and the value is the whole row as JSON.

    If a row cannot be stored exactly as it is, the import stops and names the row. Rows stored until then stay.

    FILE may also be the URL of a running Redis, redis://HOST:PORT/DB or rediss:// for TLS. That copies its strings with
    their TTLs, and counts the keys of other types. The password comes from the URL or from REDISCLI_AUTH.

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
        if unfit := [name for name, value in {**given, "resume": resume}.items() if value and name != "prefix"]:
            raise click.UsageError(f"--{unfit[0].replace('_', '-')} applies only to files; omit it.")
        _import_redis(target, file, os.fsencode(given["prefix"]))
        return
    name = "standard input" if file == "-" else file
    regular = file != "-" and os.path.isfile(file) and not file.startswith(("/dev/stdin", "/dev/fd/"))
    if resume and not regular:
        raise InvalidArgument(f"Cannot resume from {name}.", hint="Import a regular file, or omit --resume.")
    if file == "-" and in_shell():
        raise InvalidArgument("The shell reads standard input itself.", hint="Import a file.")
    announce(target, f"Importing {name} into")
    options = ReadOptions(**given)
    with _open(file) as stream:
        reader = Reader(stream, name, options)
        if reader.detected:
            echo(f"Detected {reader.detected}.", err=True)
        checkpoint = Checkpoint(file if regular else None, reader.lines, options, target.keyspace)
        imported = _load(target, reader, checkpoint, stream if regular else None, resume=resume)
    if wants_json():
        repeated = {"repeated": imported.repeated} if imported.repeated else {}
        click.echo(as_json({"imported": imported.rows - imported.expired, "expired": imported.expired} | repeated))
    else:
        click.echo(imported, err=True)


def _open(file: str) -> AbstractContextManager[BinaryIO]:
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
    target: ClientOptions, reader: Reader, checkpoint: Checkpoint, file: BinaryIO | None, *, resume: bool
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
                for batch in _batches(reader):
                    stored = _store(db, batch.rows, progress)
                    imported.expired += stored.count(False)
                    imported.rows += len(batch.rows)
                    keys.add([row.key for row in compress(batch.rows, stored)], list(compress(batch.lines, stored)))
                    progress.show(file.tell() if file else 0, imported.rows, rows_before=before)
                    if batch.bad is not None:
                        raise batch.bad
                    if not batch.last:  # after the last, the reader is past the end of a JSON array
                        checkpoint.save(imported.rows, progress.print)
            checkpoint.delete()
        except ShardKVError as error:
            raise _with_progress(error, checkpoint.stop_message(imported.rows)) from error
        except KeyboardInterrupt:
            raise KeyboardInterrupt(checkpoint.stop_message(imported.rows)) from None
        finally:
            cancel_slow_message()
            with message_when_slow("Checking for repeated keys ..."):
                imported.repeated, warning = keys.report()
            for line in (*reader.notes(), *warning):
                echo(line, err=True)
    return imported


def _import_redis(target: ClientOptions, url: RedisUrl, prefix: bytes) -> None:
    """Copy the strings of a Redis. One that shardkv cannot store is an error, after all others were copied."""
    announce(target, f"Importing {url} into")
    imported = Imported()
    with target.client() as db, RedisSource(url, prefix) as source:
        db.ping()
        size, notes = source.size(), source.notes()
        try:
            with RowProgress("Importing", size) as progress:
                for rows in source.batches():
                    imported.expired += _store(db, rows, progress).count(False)
                    imported.rows += len(rows)
                    progress.show(source.seen, imported.rows)
        except ShardKVError as error:
            raise _with_progress(error, f"{imported} Run the same command to start over.") from error
        except KeyboardInterrupt:
            raise KeyboardInterrupt(f"{imported} Run the same command to start over.") from None
    imported.rows += source.vanished
    imported.expired += source.vanished
    if url.database and target.keyspace == "default":
        notes.append("Redis clients find these keys in database 0, which is the keyspace default.")
    skipped = dict(source.other_types.most_common())
    if skipped:
        types = ", ".join(f"{count:,} {kind}" for kind, count in skipped.items())
        notes.append(f"Skipped {counted(source.other_types.total(), 'key')} that shardkv has no type for: {types}.")
    for note in notes:
        echo(note, err=True)
    if wants_json():
        counts = {
            "imported": imported.rows - imported.expired,
            "expired": imported.expired,
            "past_limits": source.unfit,
        }
        click.echo(as_json(counts | {"skipped": skipped}))
    else:
        click.echo(imported, err=True)
    if source.unfit:
        message = f"Could not store {counted(source.unfit, 'string')}, such as {'; '.join(source.unfit_examples)}."
        raise InvalidArgument(message, hint="All other strings were imported. Split or rename these in Redis.")


def _store(db: Client[bytes], rows: list[Row], progress: RowProgress) -> list[bool]:
    """Store one batch, and return for each row whether it was stored: expired rows are skipped.

    Retries for up to RETRY_S, then raises the last error. Storing a row twice is harmless.
    """
    end = None
    while True:
        now_ms = int(time.time() * 1000)
        is_live = [not row.expires_at_ms or row.expires_at_ms > now_ms for row in rows]
        live = list(compress(rows, is_live))
        ttls = None
        if any(row.expires_at_ms for row in live):
            ttls = [
                min(row.expires_at_ms - now_ms, TTL_MS_MAX) / 1000 if row.expires_at_ms else math.inf for row in live
            ]
        try:
            db.batch_put([row.key for row in live], [row.value for row in live], ttl=ttls)
            return is_live
        except ShardKVError as error:
            if not (error.retriable or isinstance(error, OutcomeUnknown | DeadlineExceeded)):
                raise
            now = time.monotonic()
            if end is None:
                end = now + RETRY_S
                if RETRY_S:
                    progress.print(f"{error.message} Retrying for up to {RETRY_S:g} s.")
            if now >= end:
                raise
        time.sleep(RETRY_PAUSE_S)


@dataclass(slots=True)
class Batch:
    """Rows to store in one call, and their lines. `bad`: the error if the next row is invalid."""

    rows: list[Row] = field(default_factory=list)
    lines: list[int] = field(default_factory=list)
    last: bool = False
    bad: BadRow | None = None


def _batches(reader: Reader) -> Iterator[Batch]:
    batch, size = Batch(), 0
    try:
        for row in reader:
            batch.rows.append(row)
            batch.lines.append(reader.lines.number)
            size += len(row.key) + len(row.value)
            if len(batch.rows) == BATCH_ROWS or size >= BATCH_BYTES:
                yield batch
                batch, size = Batch(), 0
    except BadRow as error:
        batch.bad = error
    batch.last = True
    yield batch


def _with_progress(error: ShardKVError, stop_message: str) -> ShardKVError:
    """Return the error with `stop_message` added to its hint.

    The hint of OutcomeUnknown is dropped: it is about a single write, and an import can simply be resumed.
    """
    hint = "" if isinstance(error, OutcomeUnknown) else f" {error.hint}"
    return from_wire(error.code, error.message, error.detail, f"{hint} {stop_message}".strip())
