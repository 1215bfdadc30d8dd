"""`shardkv export`: writes the rows of a keyspace as JSON lines. export_parquet.py has the other format.

Invariants: a regular file changes only once the export is complete, and only its owner can read it. An empty
export does not replace a file that is not empty. Pipes and devices are written directly.
"""

import os
import shutil
import stat
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import IO, Any

import click

from shardkv.base.data_directory import open_private, sync_directory
from shardkv.base.extras import require_extras
from shardkv.base.system import sync_file
from shardkv.base.units import counted
from shardkv.cli.data.export_names import choose_format, compressed, has_content
from shardkv.cli.data.export_snapshot import export_source, snapshot_option
from shardkv.cli.data.outages import despite_overload, patient_pages
from shardkv.cli.data.workers import worker_options
from shardkv.cli.ending_signals import unwinding_on_signals
from shardkv.cli.key_arguments import key_options
from shardkv.cli.options import (
    KEY,
    ClientOptions,
    as_json,
    as_lines,
    json_option,
    size,
    wants_json,
    with_target,
    yes_option,
)
from shardkv.cli.progress import RowProgress
from shardkv.cli.terminal import echo, escaped_bytes
from shardkv.errors import InvalidArgument, ShardKVError
lazy from shardkv.cli.data.export_parquet import ParquetCommand, ParquetOptions
lazy from shardkv.client.blocking.client import Client
lazy from shardkv.client.blocking.snapshot import Snapshot

DESCRIPTORS = ("/dev/stdout", "/dev/stderr", "/dev/fd/", "/proc/self/fd/")
"""Names of files that the shell has opened. Replacing such a file would undo a `>>`."""


@click.command()
@click.option("--prefix", type=KEY, help="Only keys that begin with this.")
@snapshot_option
@click.option("--format", "form", type=click.Choice(["jsonl", "parquet"]), help="File format.  [default: by FILE]")
@worker_options
@click.option("--resume", is_flag=True, help="Parquet: continue an interrupted export.")
@key_options
@yes_option
@click.option("--schema", metavar="NAME:TYPE,...", help="Parquet: write these JSON fields as columns; or `infer`.")
@click.option("--types", metavar="NAME:TYPE,...", help="Parquet: change or add columns of --table or --schema.")
@click.option("--sample", type=click.IntRange(1), metavar="ROWS", help="With --schema infer.  [default: 10000]")
@click.option("--table", metavar="NAME", help="Parquet: write the records of this table as columns.")
@click.option("--null", multiple=True, metavar="TEXT", help="Parquet: read this text as a missing number or time.")
@click.option("--file-size", type=size, help="Parquet: keys and values in each file.  [default: 128M]")
@click.option("--allow-loss", is_flag=True, help="Parquet: accept columns that lose TTLs, digits or a field.")
@click.argument("file", type=click.Path(readable=False, writable=True, allow_dash=True))
@json_option("Print the number of rows as a JSON object.")
@with_target
def export(
    target: ClientOptions,
    /,
    file: str,
    *,
    prefix: bytes | None,
    snapshot: bool | None,
    form: str | None,
    **parquet: Any,
) -> None:
    """Export one keyspace, so that `import` restores its keys, values and expiries.

    FILE gets JSON lines, in key order; `-` is standard output. With --format parquet, or a name that ends in
    .parquet, FILE is a new folder or s3://BUCKET/PREFIX.

    The export shows one moment, and only you can read its files.

    \b
    Examples:
      shardkv export --keyspace shop shop.jsonl.gz
      shardkv export --prefix city:IS: - | head
      shardkv export --format parquet --jobs 8 s3://lake/shop
      shardkv export --format parquet --schema _key:string,cents:int orders
    \f
    # Parquet

    docs/import-and-export.md describes the folder, its columns and --resume.

    --schema takes the types string, binary, bool, int, float, date, timestamp (microseconds in UTC), time, duration and
    decimal(DIGITS,SCALE), and Arrow's names such as `int16` or `timestamp[ns]`. For other types, pass a file whose name
    ends in `.parquet`, and which has the wanted schema. `--schema infer` takes it from a sample, and prints it.

    Columns that would lose something fail the export, unless you pass --allow-loss: numbers that lose digits as floats,
    a column that no row has, and TTLs if the schema has `_key` or is that of a --table, but lacks `_expires_at_ms`.
    `--schema infer` and --table add that column themselves.

    # Types of columns

    These also hold for an import with --key, and for a `Dataset`.

    | column | field of the JSON value |
    |---|---|
    | integer, float, boolean | itself, or its text, such as `"12"` |
    | NaN, infinity | `"NaN"`, `"Infinity"`, `"-Infinity"` |
    | string, UUID | a string |
    | timestamp, date | ISO text. A time without a zone counts as UTC |
    | time of day | ISO text without a zone |
    | duration | ISO text such as `"PT5400S"`, or `"1 day 01:30:00"`; no months |
    | decimal | a string or a number |
    | binary | base64, or PostgreSQL's `\\x00ff` |
    | list; struct; map | an array; an object; an array of pairs |
    | dictionary | as its values |
    | union | not supported |

    Outside lists and structs, numbers and booleans can also be texts such as `"03"`, `".5"`, `"t"` and `"no"`. No
    number is rounded to an integer, and spot checks find numbers that lose digits as `float64`.

    Four columns describe the row itself: `_key` and `_value`, as binary or string, and `_version` and `_expires_at_ms`,
    as `int64`. The expiry is in milliseconds since 1970, and null for a key without a TTL.

    # The snapshot of an export

    An export reads from a snapshot, which needs only the right to read, and also works on a standby. With replicas, it
    survives the loss of one node. It stays open while the reader of a pipe pauses.

    A full disk refuses or ends a snapshot, and so does the restart of a node that has the only copy. The export then
    fails. With --no-snapshot it continues in these cases, but reads each row at another time. It may then have half a
    transaction, and double or miss the jobs of queues and the index entries of tables that are in use.

    # Outages

    While a shard is unavailable, the export says so and retries for two minutes. While the cluster is overloaded, it
    slows down, however long that lasts.

    # JSON lines

    Binary data is written as base64, in "key_b64" and "value_b64". The row of a key with a TTL has "expires_at_ms", a
    time in milliseconds since 1970. A FILE that ends in .gz, .zst, .xz or .bz2 is compressed.

    `import` restores the same keys and values, byte for byte. Expiry times are accurate to within the duration of a
    request, and keys that have expired since the export are skipped.

    FILE is written as follows:

    - A name that suggests another format or compression, such as `.csv`, `.arrow` or `.zip`, is refused.

    - The file belongs to you and has the mode 0600, also if it existed. To share it, run `chmod` afterward.

    - An existing file changes only once all rows are read. Ctrl-C and SIGTERM leave it as it was.

    - An empty export never replaces data.

    - Links are followed. The file is replaced atomically. If it has several hard links or its folder is read-only, it
    is overwritten in place instead.

    - Pipes and devices receive the rows directly. `-` is standard output.

    On a terminal, commands show control characters in keys and values as escapes, such as `\\x1b`. In a file or a pipe,
    `get`, `pop`, `export` and `scan --json` preserve every byte.

    # Resuming an export

    For Parquet, --resume keeps the finished files, the --file-size, and whether the export uses a snapshot. An
    interrupted export leaves its snapshot open for an hour, and `--resume` continues with it.

    A folder never mixes two moments. If the snapshot has ended or the keyspace was replaced, the export must start
    over. It asks before it deletes finished files; without a terminal, that needs --yes.
    """
    advice = "Only a table can be written as CSV: `shardkv table export NAME FILE`."
    form = choose_format(file, form, ("jsonl", "parquet"), advice)
    _check_options(file, form, prefix, parquet)
    with unwinding_on_signals(), target.client() as db:
        if form == "parquet":
            rows = _export_parquet(target, db, file, prefix, parquet, snapshot=snapshot)
        else:
            rows = _export_lines(db, file, prefix, snapshot=snapshot)
        _report(file, rows)
        _name_other_keyspaces(db)


def _check_options(file: str, form: str, prefix: bytes | None, parquet: dict[str, Any]) -> None:
    if form == "parquet":
        if is_stream(file) and not os.path.isdir(file):
            raise click.UsageError("--format parquet writes a folder, not a stream.")
        if parquet["table"] is not None and prefix is not None:
            raise click.UsageError("--table and --prefix both select keys; pass only one of them.")
        if parquet["null"] and parquet["schema"] is parquet["table"] is None:
            raise click.UsageError("--null needs --schema.")
        return
    for name, value in parquet.items():
        if value is not False and value not in (None, ()):
            raise click.UsageError(f"--{name.replace('_', '-')} needs --format parquet.")
    if file != "-" and os.path.isdir(file):
        raise click.UsageError(f"{file!r} is a directory. Name a file, or pass --format parquet.")
    if file.startswith("s3://"):
        raise click.UsageError("An export to S3 needs --format parquet.")


def _export_parquet(
    target: ClientOptions,
    db: Client[bytes],
    place: str,
    prefix: bytes | None,
    given: dict[str, Any],
    *,
    snapshot: bool | None,
) -> int:
    """Return the number of rows."""
    require_extras(["arrow"])
    despite_overload(db.ping)
    return ParquetCommand(target, db, place, prefix, ParquetOptions(**given)).run(snapshot=snapshot).rows


def _export_lines(db: Client[bytes], file: str, prefix: bytes | None, *, snapshot: bool | None) -> int:
    """Return the number of rows."""
    with open_output(file) as out:
        despite_overload(db.ping)
        # The bar could disturb the output of a terminal, or of the next command in a pipe.
        to_file = stat.S_ISREG(os.fstat(out.fileno()).st_mode)
        with (
            export_source(db, prefix, snapshot=snapshot) as source,
            compressed(out, file) as packed,
            RowProgress("Exporting", None, visible=to_file) as progress,
        ):
            rows = 0
            for keys, values, expiries in expiring_pages(source, None if source is db else time.time(), prefix=prefix):
                lines = as_lines(keys, values, [expiry / 1000 or None for expiry in expiries])
                rows += len(keys)
                progress.show(0, rows)
                packed.write(escaped_bytes(lines, json=True) if packed.isatty() else lines)
        if not rows and not is_stream(file) and has_content(file):
            raise InvalidArgument(
                f"Nothing to export. {file} is not empty and was not overwritten.",
                hint="Check --prefix and --keyspace, or delete the file.",
            )
    return rows


def expiring_pages(
    source: Client[bytes] | Snapshot[bytes], taken_at: float | None, **bounds: Any
) -> Iterator[tuple[list[bytes], list[bytes], list[int]]]:
    """Yield keys, values, and expiries in milliseconds since 1970, or 0. `taken_at`: the time of any snapshot."""
    for keys, values, ttls_ms in patient_pages(source, **bounds):
        now_ms = int((taken_at or time.time()) * 1000)
        yield keys, values, [ttl_ms and ttl_ms + now_ms for ttl_ms in ttls_ms] if any(ttls_ms) else [0] * len(keys)


def _report(file: str, rows: int) -> None:
    if wants_json():
        click.echo(as_json({"exported": rows}), err=is_stdout(file))
    else:
        click.echo(f"Exported {counted(rows, 'row')}.", err=True)


def _name_other_keyspaces(db: Client[bytes]) -> None:
    try:
        keyspaces = db.status().get("keyspaces", {})
    except ShardKVError as error:
        echo(f"Only keyspace {db.keyspace} was exported. Cannot list the others: {error.message}", err=True)
        return
    if others := sorted(name for name, each in keyspaces.items() if name != db.keyspace and "is_internal" not in each):
        echo(
            f"Left out {counted(len(others), 'keyspace')}: {', '.join(others)}. Export each with --keyspace.", err=True
        )


def is_stdout(file: str) -> bool:
    """Whether this is standard output, under any name, such as a link to /dev/stdout."""
    with suppress(OSError):
        return file == "-" or os.path.samestat(os.stat(file), os.fstat(1))
    return False


def is_stream(file: str) -> bool:
    return is_stdout(file) or file.startswith(DESCRIPTORS) or (os.path.exists(file) and not os.path.isfile(file))


@contextmanager
def open_output(file: str) -> Iterator[IO[bytes]]:
    """Open the target of an export. Raises InvalidArgument if it cannot be written."""
    try:
        if file == "-":
            sys.stdout.flush()
            yield sys.stdout.buffer
            sys.stdout.buffer.flush()
        else:
            with open(file, "ab") if is_stream(file) else _staged(Path(os.path.realpath(file))) as out:
                yield out
    except OSError as error:
        if file == "-" and isinstance(error, BrokenPipeError):  # as in `export - | head`
            raise
        raise InvalidArgument(
            f"Cannot write {file}: {error.strerror}.", hint="The export failed. Choose another file."
        ) from error


def _staged(path: Path) -> AbstractContextManager[IO[bytes]]:
    """Return a temporary file whose contents become those of `path` at the end of the block."""
    try:
        old = path.stat()
    except FileNotFoundError:
        return _renamed(path)
    if not os.access(path.parent, os.W_OK):
        return _copied(path, None)
    return _copied(path, path.parent) if old.st_nlink > 1 else _renamed(path)


@contextmanager
def _renamed(path: Path) -> Iterator[IO[bytes]]:
    temporary = path.with_name(f"{path.name[:50]}.{os.urandom(4).hex()}.tmp")
    with open(temporary, "xb", opener=open_private) as out:
        try:
            yield out
            out.flush()
            sync_file(out.fileno())
            out.close()
            os.replace(temporary, path)
        finally:
            with suppress(OSError):
                temporary.unlink()
    with suppress(PermissionError):  # a folder that the user may write but not read
        sync_directory(path.parent)


@contextmanager
def _copied(path: Path, folder: Path | None) -> Iterator[IO[bytes]]:
    """Overwrite the file in place: a rename would miss its other hard links, and needs a writable folder."""
    with tempfile.TemporaryFile(dir=folder) as staged:
        yield staged
        staged.seek(0)
        with open(path, "ab") as out:
            os.fchown(out.fileno(), os.geteuid(), -1)
            os.fchmod(out.fileno(), 0o600)
            out.truncate(0)
            shutil.copyfileobj(staged, out)
            out.flush()
            sync_file(out.fileno())
