"""Commands for ranges of keys: scan, range, count and delete-range.

Invariant: delete-range deletes nothing without a confirmation or --yes. Without --all it needs START and STOP, or a
prefix.
"""

import os
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

import click

from shardkv.base.units import counted, key_option, printable_value
from shardkv.cli.key_arguments import key_options
from shardkv.cli.options import (
    KEY,
    ClientOptions,
    WordsCommand,
    as_line,
    as_lines,
    confirm,
    json_option,
    printable,
    show,
    wants_json,
    with_target,
    yes_option,
)
from shardkv.cli.progress import ByteProgress, cancel_slow_message
from shardkv.cli.terminal import echo, escaped_bytes
from shardkv.errors import DeadlineExceeded, InvalidRange, OutcomeUnknown
from shardkv.wire.checks import check_bounded, to_bounds
from shardkv.wire.spans import Span
lazy from shardkv.cli.data.outages import patiently
lazy from shardkv.client.blocking.client import Client
lazy from shardkv.client.core.partial import Missing
lazy from shardkv.client.core.scan import Scan, decode_cursor
lazy from shardkv.key_owners import check_delete, repair_all
lazy from shardkv.layers.owners import KeyOwner

STEPS_PER_S = 10
"""With --rate, the keys of a second are deleted in this many steps, so that other calls see an even load."""


@click.command(cls=WordsCommand)
@click.argument("start", type=KEY, default=b"")
@click.argument("stop", type=KEY, required=False)
@click.option("--prefix", type=KEY, help="Only keys that begin with this.")
@click.option("--limit", type=click.IntRange(min=0), help="Maximum number of rows.")
@click.option("--reverse", is_flag=True, help="List keys in descending order.")
@click.option("--keys-only", is_flag=True, help="Print keys only.")
@click.option("--cursor", help="Resume from a cursor of --show-cursor. Without a range, in that of the cursor.")
@click.option("--show-cursor", is_flag=True, help="Print the cursor for the next page to stderr.")
@click.option("--partial", is_flag=True, help="Skip unavailable shards, name them on stderr, and exit with 1.")
@key_options
@json_option("Print one JSON object per row.")
@with_target
def scan(
    target: ClientOptions,
    /,
    start: bytes,
    stop: bytes | None,
    *,
    show_cursor: bool,
    partial: bool,
    **options: Any,
) -> int:
    """List the keys from START up to, but not including, STOP in key order. Each line is a key, a tab and a value.

    Unprintable bytes are escaped. To pass such a key to a command, add --escaped. --json preserves all bytes, as
    base64 in "key_b64" and "value_b64".

    \b
    Example:
      shardkv scan user:1000 user:2000
      shardkv scan --prefix city:IS: --limit 5 --json
      shardkv scan --reverse --keys-only --limit 1
      shardkv scan --limit 100 --show-cursor
    \f
    # Keys with escapes

    In a printed key, `\\xff` is a byte, and `\\n`, `\\r`, `\\t`, `\\u0085` and `\\U000e0001` are characters. If a key
    needs an escape or contains the text of one, each of its backslashes is printed as `\\\\`. No two keys look alike.

    Every command refuses a key, bound or prefix that contains one of these escapes, unless you choose a reading.
    With --escaped, it names the key that is printed that way: `shardkv get --escaped 'id:\\x00\\x10'`. With --literal,
    the backslashes are part of the key: `shardkv get --literal 'C:\\temp'`. Use single quotes, since bash, zsh and
    fish interpret backslashes themselves.

    Any other argument, such as `App\\Models`, is the key itself. Values are always taken as they are.
    """
    if stop is not None and stop < start:
        raise InvalidRange(
            f"START {printable(start)} is after STOP {printable(stop)}.",
            hint="Put the lower key first. --reverse lists keys in descending order.",
        )
    _note_pattern(start, stop)
    options["on_shard_error"] = "partial" if partial else "fail"
    if options["cursor"] is not None and not start and stop is None and options["prefix"] is None:
        rest = decode_cursor(options["cursor"], keyspace=target.keyspace)
        if not rest.continues(start, stop):
            start, stop, options["prefix"] = rest.start, rest.stop, b""
    with target.client() as db:
        rows = db.scan(start, stop, **options)
        _print_rows(rows)
    if show_cursor:
        click.echo(f"cursor: {rows.cursor or 'none, this was the last page'}", err=True)
    for shard in rows.missing:
        click.echo(_missing_line(shard), err=True)
    return 1 if rows.missing else 0


def _note_pattern(start: bytes, stop: bytes | None) -> None:
    if stop is None and start.endswith(b"*"):
        prefix = key_option("--prefix", start.rstrip(b"*"))
        echo(f"Note: START is not a pattern, so all later keys follow. Did you mean {prefix}?", err=True)


@click.command("range", cls=WordsCommand)
@click.argument("start", type=KEY)
@click.argument("last", type=KEY)
@click.option("--limit", type=click.IntRange(min=0), help="Maximum number of rows.")
@click.option("--reverse", is_flag=True, help="List keys in descending order.")
@key_options
@json_option("Print one JSON object per row.")
@with_target
def list_range(target: ClientOptions, /, start: bytes, last: bytes, **options: Any) -> None:
    """List the keys from START to LAST, both included. Each line is a key, a tab and a value.

    \b
    Example:
      shardkv range user:1000 user:1999
    """
    with target.client() as db:
        _print_rows(db.get_range(start, last, **options))


def _print_rows(rows: Scan[Any]) -> None:
    """Print each page with one write, also under PYTHONUNBUFFERED."""
    out, lines = sys.stdout.buffer, _json_lines if wants_json() else _text_lines
    needs_escapes = wants_json() and out.isatty()
    sys.stdout.flush()
    for page in rows._whole_pages():
        if not page.keys:
            continue
        cancel_slow_message()
        text = lines(page.keys, page.values and page.values[: len(page.keys)])
        unwritten = memoryview(escaped_bytes(text, json=True) if needs_escapes else text)
        while unwritten:  # without a buffer, a signal can cut a write short
            unwritten = unwritten[out.write(unwritten) :]
    out.flush()


def _json_lines(keys: list[bytes], values: list[bytes] | None) -> bytes:
    if values is None:
        return b"".join([as_line(key, None) for key in keys])
    return as_lines(keys, values, [None] * len(keys))


def _text_lines(keys: list[bytes], values: list[bytes] | None) -> bytes:
    if not _are_printable(keys) or b"\\" in b"".join(keys):
        keys = [printable(key).encode() for key in keys]
    if values is not None and not _are_printable(values):
        values = [printable_value(value).encode() for value in values]
    lines = keys if values is None else map(b"\t".join, zip(keys, values, strict=True))
    return b"\n".join([*lines, b""])


def _are_printable(column: list[bytes]) -> bool:
    return b" ".join(column).decode(errors="surrogateescape").isprintable()


def _missing_line(missing: Missing) -> str:
    """Describe an unavailable shard on one line."""
    stop = "the end" if missing.stop is None else printable(missing.stop)
    keys = f"keys from {printable(missing.start) or 'the first'} to {stop}"
    tokens = "" if missing.tokens is None else f" with tokens {missing.tokens[0]:#x} to {missing.tokens[1]:#x}"
    return f"missing: shard {missing.shard}, {keys}{tokens}: {missing.error.message}"


@click.command(cls=WordsCommand)
@click.argument("start", type=KEY, default=b"")
@click.argument("stop", type=KEY, required=False)
@click.option("--prefix", type=KEY, help="Only keys that begin with this.")
@key_options
@json_option()
@with_target
def count(target: ClientOptions, start: bytes, stop: bytes | None, *, prefix: bytes | None) -> None:
    """Count the keys from START up to, but not including, STOP. Counts all keys if you pass neither.

    The nodes do the counting; no keys are transferred.

    \b
    Example:
      shardkv count
      shardkv count --prefix user: --timeout 60
    """
    _note_pattern(start, stop)
    with target.client() as db:
        number = db.count(start, stop, prefix=prefix)
    show({"count": number}, number)


@click.command(cls=WordsCommand)
@click.argument("start", type=KEY, required=False)
@click.argument("stop", type=KEY, required=False)
@click.option("--prefix", type=KEY, help="Only keys that begin with this.")
@click.option("--limit", type=click.IntRange(min=1), help="Delete only this many keys, the first ones.")
@click.option("--all", "delete_all", is_flag=True, help="Delete every key, or with START every key from there on.")
@click.option("--rate", type=click.IntRange(min=1), metavar="KEYS", help="Delete at most this many keys per second.")
# Not `quiet_option`: its short form -q is a key here.
@click.option("--quiet", is_flag=True, help="Print only questions and errors, and what --json asks for.")
@key_options
@yes_option
@json_option()
@with_target
def delete_range(
    target: ClientOptions,
    start: bytes | None,
    stop: bytes | None,
    *,
    prefix: bytes | None,
    limit: int | None,
    delete_all: bool,
    rate: int | None,
    quiet: bool,
    yes: bool,
) -> None:
    """Delete the keys from START up to, but not including, STOP, or the keys that begin with --prefix.

    Asks for confirmation unless you pass --yes. The deletion is not atomic. It gives up after --timeout seconds without
    progress; run the command again to continue. It shows its progress on stderr.

    Records of a table go with their index entries. It refuses any other part of a table, queue or log.

    \b
    Example:
      shardkv delete-range user:1000 user:2000
      shardkv delete-range --prefix session: --yes
      shardkv delete-range event: event:2026-03-01 --rate 20000 --yes
    """
    low = start or b""
    check_named_bounds(low, stop, prefix, open_wanted=delete_all)
    with target.client() as db:
        first, end = to_bounds(low, stop, prefix, db._limits)
        span: Span = first, None if end is None else max(first, end)
        if limit is not None:
            span = _first_keys(db, span, limit)
        owners = check_delete(db._raw, span, repairs=True)
        total = 0 if yes else min(db.count(low, stop, prefix=prefix), limit or sys.maxsize)
        what = "Deleting keys" if yes else f"This would delete {counted(total, 'key')}"
        if not (yes and quiet):
            confirm(f"{what}{bounds_text(low, stop, prefix)} in {target}.", yes=yes)
        step_keys = None if rate is None else max(1, min(rate // STEPS_PER_S, sys.maxsize))

        def start_call() -> Iterator[int]:
            return db._delete_range_in_steps(*span, prefix=None, limit=limit, all=True, step_keys=step_keys)

        with _DeleteProgress(total, quiet=quiet) as progress:
            _delete(start_call, progress, rate, may_restart=limit is None)
            done = f"Deleted {counted(progress.deleted, 'key')}"
            patiently(lambda: repair_all(db._raw, owners, span, progress.show_repair, done))
    show({"deleted": progress.deleted}, None if quiet else f"Deleted {counted(progress.deleted, 'key')}.")


def _first_keys(db: Client[bytes], span: Span, limit: int) -> Span:
    """Return the range that ends with the last key to delete. A hash keyspace would otherwise delete any of them."""
    last = deque(enumerate(db.scan(*span, limit=limit, keys_only=True), 1), maxlen=1)
    return (span[0], last[0][1] + b"\0") if last and last[0][0] == limit else span


def check_named_bounds(start: bytes, stop: bytes | None, prefix: bytes | None, *, open_wanted: bool) -> None:
    """Call `check_bounded`, so that its messages name the options of a command."""
    stop_text = None if stop is None else os.fsdecode(stop)
    say_prefix = key_option("--prefix", start).replace("{", "{{").replace("}", "}}")
    check_bounded(
        os.fsdecode(start), stop_text, prefix, open_wanted=open_wanted, say_prefix=say_prefix, say_all="--all"
    )


def bounds_text(start: bytes, stop: bytes | None, prefix: bytes | None) -> str:
    """Describe the range."""
    bounds = [f"from {printable(start)}"] if start else []
    bounds += [f"up to {printable(stop)}"] if stop is not None else []
    bounds += [f"that begin with {printable(prefix)}"] if prefix else []
    return f" {' '.join(bounds)}" if bounds else " (all of them)"


class _DeleteProgress(ByteProgress):
    """The deleted keys and their rate. `total`: 0 if the keys were not counted."""

    def __init__(self, total: int, *, quiet: bool) -> None:
        super().__init__("Deleting", quiet=quiet)
        self.deleted = 0
        self._keys_total = total
        self._started_at = time.monotonic()

    def add(self, deleted: int) -> None:
        """Count the keys of a step."""
        self.deleted += deleted
        rate = self.deleted / max(time.monotonic() - self._started_at, 1e-3)
        self.show_text(self.deleted, self._keys_total, f"{counted(self.deleted, 'key')}, {rate:,.0f}/s")

    def show_repair(self, owner: KeyOwner, keys: int) -> None:
        self.show_text(keys, 0, f"{counted(keys, 'key')} of {owner.name}", label="Checking indexes")


def _delete(
    start_call: Callable[[], Iterator[int]], progress: _DeleteProgress, rate: int | None, *, may_restart: bool
) -> None:
    """Delete the range. After a timeout, it starts another call if the last one has deleted any keys."""
    while True:
        before = progress.deleted
        try:
            for deleted in start_call() if rate is None else _paced(start_call(), rate):
                progress.add(deleted)
            return
        except (DeadlineExceeded, OutcomeUnknown) as error:
            if not (may_restart and error.detail.get("deleted")):
                if before:
                    progress.print(f"Deleted {counted(before, 'key')} before this error:")
                raise
            progress.deleted = before + error.detail["deleted"]


def _paced(steps: Iterator[int], rate: int) -> Iterator[int]:
    """Give each step the time that its keys take at this rate. The time that a slow step loses is not made up."""
    started_at = time.monotonic()
    for deleted in steps:
        yield deleted
        time.sleep(max(0.0, started_at + deleted / rate - time.monotonic()))
        started_at = time.monotonic()
