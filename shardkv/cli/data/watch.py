"""`shardkv watch`: prints the changes of keys, one line for each.

Invariant: the cursor file never gets ahead of the output, or of the last successful run of --exec. After a crash, some
lines may be delivered again.
"""

import logging
import math
import os
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import click

from shardkv.base.text_files import unicode_encoding
from shardkv.base.units import printable_value
from shardkv.cli.ending_signals import unwinding_on_signals
from shardkv.cli.json_output import current_output
from shardkv.cli.key_arguments import key_options
from shardkv.cli.options import (
    KEY,
    SECONDS,
    ClientOptions,
    WordsCommand,
    as_fields,
    as_json,
    json_option,
    printable,
    wants_json,
    with_target,
)
from shardkv.cli.progress import cancel_slow_message
from shardkv.cli.terminal import echo, escaped_bytes
from shardkv.errors import CursorExpired, InvalidArgument
lazy from shardkv.client.blocking.client import Client
lazy from shardkv.client.blocking.watch import Watch
lazy from shardkv.client.core.partial import Missing
lazy from shardkv.client.core.watch import Event
lazy from shardkv.client.core.watch_cursor import decode_watch_cursor, plan_watch
lazy from shardkv.limits import DEFAULT_LIMITS

KEEP_S_WITHOUT_FILE, KEEP_S_WITH_FILE = 60, 3600
POLL_S = 1.0
CURSOR_BYTES_MAX = 64 * 1024 * 1024


@click.command(cls=WordsCommand)
@click.argument("key", type=KEY, required=False)
@click.option("--prefix", type=KEY, help="Watch the keys that begin with this.")
@click.option("--start", type=KEY, default=b"", show_default=False, help="Watch the keys from this one on.")
@click.option("--stop", type=KEY, help="Watch the keys before this one.")
@click.option("--initial", is_flag=True, help="Print the current rows first, and then `ready`.")
@click.option("--keys-only", is_flag=True, help="Leave out the values.")
@click.option("--limit", type=click.IntRange(min=0), help="Exit after this many lines.")
@click.option(
    "--cursor-file",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Keep the position in this file, and continue from it if it exists.",
)
@click.option(
    "--keep",
    type=SECONDS,
    metavar="TIME",
    help="How far the watch may fall behind, from 10s to 7d.  [default: 1m; with --cursor-file 1h]",
)
@click.option(
    "--exec",
    "command",
    metavar="COMMAND",
    help="Run this shell command for each event, with the line as its input. Needs --cursor-file.",
)
@click.option(
    "--batch", type=click.IntRange(min=1), help="Give each run of --exec up to this many lines.  [default: 1]"
)
@key_options
@json_option("Print one JSON object per event.")
@with_target
def watch(
    target: ClientOptions,
    /,
    *,
    limit: int | None,
    cursor_file: Path | None,
    keep: float | None,
    command: str | None,
    batch: int | None,
    **keys: Any,
) -> None:
    """Print the changes of KEY, of a prefix or range, or of all keys, until Ctrl-C.

    Each line is `put`, `delete` or `expire`, a tab and the key; for a put also a tab and the value. Unprintable bytes
    are escaped. --json preserves them, and adds "version" and, for a key that expires, "ttl".

    With --cursor-file, the same command continues after the last line that it printed. It exits with 2 if the cursor
    has expired.

    A pipe loses the lines that its reader has not handled when it fails. Use --exec instead: the cursor moves only
    after COMMAND has exited with 0. If COMMAND fails, this exits with 1, and the next run starts with the same event.

    \b
    Example:
      shardkv watch config
      shardkv watch --prefix service: --initial --json
      shardkv watch --prefix order: --cursor-file orders.cursor --keep 1d --exec ./ship.sh
    \f
    # A watch during an outage

    While shards are out of reach or the watch is refused, it says so on standard error, and keeps trying.
    """
    if command is None and batch is not None:
        raise click.UsageError("--batch needs --exec.")
    if command is not None and not command.strip():
        raise click.UsageError("The command of --exec is empty.")
    if command is not None and cursor_file is None:
        raise click.UsageError("--exec needs --cursor-file, to continue with the same event after a failure.")
    deliver = _print if command is None else partial(_run, command)
    lines_max = math.inf if command is None else batch or 1
    logging.getLogger("shardkv.client.watch").addHandler(logging.NullHandler())  # `_report` says the same
    if keep is None:
        keep = KEEP_S_WITHOUT_FILE if cursor_file is None else KEEP_S_WITH_FILE
    file = _CursorFile(cursor_file)
    try:
        with unwinding_on_signals(), target.client() as db, _start(db, file, keep, **keys) as events:
            cancel_slow_message()
            _follow(events, file, deliver, left=math.inf if limit is None else limit, lines_max=lines_max)
    except CursorExpired as error:
        first = "Run it" if cursor_file is None else f"Delete {cursor_file}, and run the command"
        raise CursorExpired(error.message, hint=f"{first} again with --initial to get the current rows.") from None


def _start(
    db: Client[bytes], file: _CursorFile, keep: float, *, keys_only: bool, initial: bool, **keys: Any
) -> Watch[bytes, bytes]:
    has_range = bool(keys["start"]) or keys["stop"] is not None or keys["prefix"] is not None
    if keys["key"] is not None and has_range:
        raise click.UsageError("Pass KEY, or --prefix, --start and --stop, not both.")
    cursor = file.read()
    if cursor is None:
        return db.watch(**keys, initial=initial, keys_only=keys_only, keep=keep)
    common: dict[str, Any] = {"initial": False, "keep": keep, "keyspace": db.keyspace, "limits": DEFAULT_LIMITS}
    try:
        saved = decode_watch_cursor(cursor, db.keyspace)
    except InvalidArgument as error:
        raise file.unusable(error.message) from None
    wanted = plan_watch(**keys, cursor=None, **common)
    if (has_range or keys["key"] is not None) and (saved.start, saved.stop) != (wanted.start, wanted.stop):
        stop = "the end" if saved.stop is None else printable(saved.stop)
        raise file.unusable(
            f"It belongs to a watch of the keys from {printable(saved.start) or 'the first'} to {stop}."
        )
    return db.watch(start=saved.start, stop=saved.stop, cursor=cursor, keys_only=keys_only)


def _follow(
    events: Watch[bytes, bytes], file: _CursorFile, deliver: Callable[[bytes], None], *, left: float, lines_max: float
) -> None:
    line = _json_line if wants_json() else _line
    missing: list[Missing] = []
    sys.stdout.flush()
    file.write(events.cursor)
    while left > 0:
        limit = min(left, lines_max)
        if batch := events.poll(POLL_S, limit=None if limit == math.inf else int(limit)):
            left -= len(batch)
            deliver("".join(map(line, batch)).encode())
        if file.path is not None:
            file.write(events.cursor)
        before, missing = missing, events.missing
        _report(before=before, missing=missing)


def _print(lines: bytes) -> None:
    out = sys.stdout.buffer
    out.write(escaped_bytes(lines, json=True) if wants_json() and out.isatty() else lines)
    out.flush()


def _run(command: str, lines: bytes) -> None:
    """Pass lines to the command of --exec. Exit with 1 unless it succeeds."""
    code = subprocess.run(command, shell=True, input=lines, check=False).returncode
    if code:
        how = f"exited with {code}" if code > 0 else f"was ended by signal {-code}"
        message, hint = f"The command of --exec {how}.", "Run this again to continue with the same event."
        echo(f"Error: {message} {hint}", err=True)
        current_output().fail("command_failed", message, hint)
        raise click.exceptions.Exit(1)


def _report(*, before: list[Missing], missing: list[Missing]) -> None:
    """Say which shards are newly missing, in one line for each reason, and when all are back."""
    known = {each.shard for each in before}
    by_reason: dict[str, set[int]] = {}
    for each in missing:
        if each.shard not in known:
            by_reason.setdefault(each.error.message, set()).add(each.shard)
    for reason, shards in by_reason.items():
        which = f"shard {min(shards)}" if len(shards) == 1 else f"{len(shards)} shards"
        echo(f"Waiting for {which}: {reason}", err=True)
    if before and not missing:
        echo("All shards are back.", err=True)


def _line(event: Event[bytes, bytes]) -> str:
    key = "" if event.key is None else f"\t{printable(event.key)}"
    value = "" if event.value is None else f"\t{printable_value(event.value)}"
    return f"{event.kind}{key}{value}\n"


def _json_line(event: Event[bytes, bytes]) -> str:
    fields: dict[str, Any] = {"kind": event.kind}
    if event.kind != "ready":
        fields |= {**as_fields(event.key, event.value), "version": event.version}
    if event.ttl is not None and event.ttl < math.inf:
        fields["ttl"] = round(event.ttl, 3)
    return as_json(fields) + "\n"


class _CursorFile:
    """The file of --cursor-file, if there is one. It is replaced atomically."""

    def __init__(self, path: Path | None) -> None:
        self.path = path
        self._saved = ""

    def read(self) -> str | None:
        """Return the cursor; None: the file does not exist, or is empty."""
        if self.path is None or not self.path.exists():
            return None
        if not self.path.is_file():
            raise self.unusable("It is not a regular file.")
        try:
            with self.path.open("rb") as file:
                data = file.read(CURSOR_BYTES_MAX)
            self._saved = data.decode(unicode_encoding(data), errors="replace").strip()
        except OSError as error:
            raise self.unusable(f"{error.strerror}.") from None
        if not self._saved:
            echo(f"{self.path} is empty. Starting a new watch, without earlier changes.", err=True)
        return self._saved or None

    def write(self, cursor: str) -> None:
        if self.path is None or cursor == self._saved:
            return
        real = self.path.resolve()
        temporary = real.with_name(f"{real.name}.{os.getpid()}.tmp")
        try:
            with temporary.open("w") as file:
                file.write(cursor + "\n")
                file.flush()
                os.fsync(file.fileno())  # an empty file would start from the present
            temporary.replace(real)
        except OSError as error:
            raise InvalidArgument(
                f"Cannot write {self.path}: {error.strerror}.", hint="Pass another --cursor-file."
            ) from None
        finally:
            with suppress(OSError):
                temporary.unlink()
        self._saved = cursor

    def unusable(self, reason: str) -> InvalidArgument:
        return InvalidArgument(
            f"Cannot continue from {self.path}: {reason}",
            hint="Pass another --cursor-file, or delete it to start again.",
        )
