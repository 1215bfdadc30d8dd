"""`shardkv queue`: list queues, and show, retry and purge their dead letters."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import click

from shardkv.cli.admin_options import time_text
from shardkv.cli.options import (
    ClientOptions,
    ListingGroup,
    announce,
    as_fields,
    confirm,
    json_option,
    printable,
    show,
    with_target,
    yes_option,
)
from shardkv.cli.progress import RowProgress, cancel_slow_message
from shardkv.cli.terminal import echo
from shardkv.units import counted, table

if TYPE_CHECKING:
    from shardkv.queues.reports import DeadLetter

NOT_FOUND = 1
CELL_LENGTH_MAX = 60

_ids = click.argument("ids", metavar="[ID]...", nargs=-1)
_all = click.option("--all", "takes_all", is_flag=True, help="All dead letters of the queue.")


@click.group(cls=ListingGroup)
def queue() -> None:
    """List queues, and show, retry and purge their dead letters. Without a command, it lists the queues.

    \b
    Example:
      shardkv queue
      shardkv queue show mail
      shardkv queue retry mail --all
    """


@queue.command("list", short_help="List the queues with their jobs.")
@click.argument("names", metavar="[NAME]...", nargs=-1)
@json_option()
@with_target
def list_queues(target: ClientOptions, names: tuple[str, ...]) -> None:
    """List the queues with their ready, delayed, running and dead jobs, and the longest wait of a ready one.

    A queue without jobs is listed only if you name it.

    \b
    Example:
      shardkv queue list mail --json
    """
    with target.client() as db:
        queues = [db.queue(name).counts() for name in names or db.queue_names()]
    rows = [
        (
            printable(each.name.encode()),
            *(f"{number:,}" for number in (each.ready, each.delayed, each.running, each.dead)),
            time_text(each.oldest_wait or None),
        )
        for each in queues
    ]
    text = table(("QUEUE", "READY", "DELAYED", "RUNNING", "DEAD", "OLDEST WAIT"), rows)
    show({"queues": [each._asdict() for each in queues]}, text if rows else "No queue has jobs.")


@queue.command("show", short_help="Show the dead letters of a queue.")
@click.argument("name")
@_ids
@click.option("--limit", type=click.IntRange(min=1), default=100, help="Show at most this many, the oldest first.")
@click.option("--after", metavar="ID", help="Continue after this dead letter.")
@json_option()
@with_target
def show_dead(target: ClientOptions, name: str, ids: tuple[str, ...], limit: int, after: str | None) -> int:
    """Show the dead letters of a queue. With ids, show their whole payloads and errors.

    Exits with 1 if one of the ids is no dead letter.

    \b
    Example:
      shardkv queue show mail --limit 10
    """
    with target.client() as db:
        found = db.queue(name).dead_letters(ids or None, limit=limit + 1, after=after)
    letters = found if ids else found[:limit]
    next_after = letters[-1].id if len(letters) < len(found) else None
    if not letters:
        text = f"The queue {name!r} has no {'such ' * bool(ids)}dead letters."
    elif ids:
        text = "\n\n".join(map(_in_full, letters))
    else:
        text = table(("ID", "DIED", "ATTEMPTS", "PAYLOAD", "ERROR"), [_as_row(each) for each in letters])
        text += f"\nThere are more: pass --after {next_after}" if next_after else ""
    show({"dead_letters": [_as_fields(each) for each in letters], "next": next_after}, text)
    return _exit_code(ids, len(letters))


@queue.command("retry", short_help="Make dead letters ready again.")
@click.argument("name")
@_ids
@_all
@json_option()
@with_target
def retry(target: ClientOptions, name: str, ids: tuple[str, ...], *, takes_all: bool) -> int:
    """Make dead letters ready again. Their attempts start over.

    Exits with 1 if one of the ids is no dead letter.

    \b
    Example:
      shardkv queue retry mail --all
    """
    _require_choice(ids, takes_all=takes_all)
    with target.client() as db:
        announce(target, f"Retrying dead letters of the queue {name!r} in")
        count = _with_progress("Retrying", db.queue(name).retry_dead, ids)
    show({"retried": count}, f"Retried {counted(count, 'dead letter')}.")
    return _exit_code(ids, count)


@queue.command("purge", short_help="Delete dead letters.")
@click.argument("name")
@_ids
@_all
@yes_option
@json_option()
@with_target
def purge(target: ClientOptions, name: str, ids: tuple[str, ...], *, takes_all: bool, yes: bool) -> int:
    """Delete dead letters. All other jobs stay.

    Exits with 1 if one of the ids is no dead letter.

    \b
    Example:
      shardkv queue purge mail --all --yes
    """
    _require_choice(ids, takes_all=takes_all)
    with target.client() as db:
        jobs = db.queue(name)
        which = counted(len(set(ids)), "dead letter") if ids else "all dead letters"
        confirm(f"This deletes {which} of the queue {name!r} in {target}.", yes=yes)
        count = _with_progress("Purging", jobs.purge_dead, ids)
    show({"purged": count}, f"Purged {counted(count, 'dead letter')}.")
    return _exit_code(ids, count)


def _require_choice(ids: tuple[str, ...], *, takes_all: bool) -> None:
    if takes_all == bool(ids):
        raise click.UsageError("Pass either --all, or ids from `shardkv queue show`.")


def _with_progress(label: str, change: Callable[..., int], ids: tuple[str, ...]) -> int:
    with RowProgress(label, None) as progress:
        return change(ids or None, on_progress=lambda count: progress.show(0, count))


def _exit_code(ids: tuple[str, ...], found: int) -> int:
    if (missing := len(set(ids)) - found) <= 0:
        return 0
    cancel_slow_message()
    echo(f"Found no dead letter for {counted(missing, 'id')}.", err=True)
    return NOT_FOUND


def _died_at(letter: DeadLetter) -> str:
    return datetime.fromtimestamp(letter.died_at, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def _as_fields(letter: DeadLetter) -> dict[str, Any]:
    """The payload is its stored text, since only the program may know its codec."""
    kind, data = letter._payload.kind, letter._payload.data
    fields = {"id": letter.id, "died_at": _died_at(letter), "attempts": letter.attempts, "error": letter.error}
    value = {} if data is None else as_fields(b"", data)
    payload = {name.replace("value", "payload"): text for name, text in value.items() if name != "key"}
    return fields | {"payload_kind": kind} | payload


def _as_row(letter: DeadLetter) -> tuple[str, ...]:
    def cell(data: bytes) -> str:
        text = printable(data[: 4 * CELL_LENGTH_MAX + 1])
        return text if len(text) <= CELL_LENGTH_MAX else text[: CELL_LENGTH_MAX - 3] + "..."

    first_line = letter.error.partition("\n")[0].encode()
    return letter.id, _died_at(letter), str(letter.attempts), cell(letter._payload.data or b""), cell(first_line)


def _in_full(letter: DeadLetter) -> str:
    return "\n".join(
        [
            f"id        {letter.id}",
            f"died      {_died_at(letter)}",
            f"attempts  {letter.attempts}",
            f"payload   {printable(letter._payload.data or b'')}",
            "error     " + "\n          ".join(printable(line.encode()) for line in letter.error.split("\n")),
        ]
    )
