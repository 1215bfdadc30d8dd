"""`shardkv queue`: list queues, put, inspect and cancel jobs, and handle dead letters."""

from collections.abc import Callable, Iterator
from typing import Any

import click
import msgspec

from shardkv.base.units import counted, printable_value, table
from shardkv.cli.admin_options import time_text
from shardkv.cli.data.job_texts import (
    job_as_fields,
    job_as_row,
    job_in_full,
    letter_as_fields,
    letter_as_row,
    letter_in_full,
    payload_as_fields,
)
from shardkv.cli.data.queue_worker import work
from shardkv.cli.json_output import current_output
from shardkv.cli.key_arguments import TEXT_KEY, key_options
from shardkv.cli.options import (
    SECONDS,
    VALUE,
    ClientOptions,
    ListingGroup,
    announce,
    as_json,
    confirm,
    json_option,
    show,
    wants_json,
    with_target,
    yes_option,
)
from shardkv.cli.progress import RowProgress, cancel_slow_message
from shardkv.cli.terminal import echo
from shardkv.errors import InvalidArgument
from shardkv.queues.arguments import to_id
from shardkv.queues.format import PRIORITY_MAX
lazy from shardkv.queues.blocking.queue import Queue
lazy from shardkv.queues.reports import DeadLetter, JobState

NOT_FOUND = 1
LETTERS_PER_PAGE = 4
"""Dead letters that `show` loads at a time. Each payload may have 16 MiB."""

_ids = click.argument("ids", metavar="[ID]...", nargs=-1)
_all = click.option("--all", "takes_all", is_flag=True, help="All dead letters of the queue.")


@click.group(cls=ListingGroup)
def queue() -> None:
    """List queues, put, inspect and cancel jobs, handle dead letters, and run a worker. By default, list the queues.

    \b
    Example:
      shardkv queue
      shardkv queue put mail hello
      shardkv queue show mail
      shardkv queue retry mail --all
    """


queue.add_command(work)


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
            printable_value(each.name.encode()),
            *(f"{number:,}" for number in (each.ready, each.delayed, each.running, each.dead)),
            time_text(each.oldest_wait or None),
        )
        for each in queues
    ]
    text = table(("QUEUE", "READY", "DELAYED", "RUNNING", "DEAD", "OLDEST WAIT"), rows)
    show({"queues": [each._asdict() for each in queues]}, text if rows else "No queue has jobs.")


@queue.command("put", short_help="Add a job.")
@click.argument("name")
@click.argument("payload", type=VALUE)
@click.option(
    "--kind",
    type=click.Choice(["text", "json", "bytes"]),
    default="text",
    help="What the worker gets: a string, the parsed JSON value, or bytes.",
)
@click.option("--delay", type=SECONDS, default=0, metavar="SECONDS", help="Make the job ready after this many seconds.")
@click.option("--priority", type=click.IntRange(0, PRIORITY_MAX), default=0, help="Higher ones are taken first.")
@click.option(
    "--unique", type=TEXT_KEY, metavar="KEY", help="If a job with this key waits or runs, print its id and add none."
)
@key_options
@json_option("Print the id as a JSON object.")
@with_target
def put(
    target: ClientOptions, name: str, payload: bytes, *, kind: str, delay: float, priority: int, unique: str | None
) -> None:
    """Add a job, and print its id. If PAYLOAD is `-`, it is read from standard input.

    \b
    Example:
      shardkv queue put mail hello --delay 60
      shardkv queue put mail '{"to": "ann"}' --kind json --unique ann
      shardkv queue put thumbnails - --kind bytes < photo.jpg
    """
    value = _parse_payload(payload, kind)
    with target.client() as db:
        id = db.queue(name).put(value, delay=delay, priority=priority, unique=unique)
    show({"id": id}, id)


@queue.command("jobs", short_help="List the jobs in one state.")
@click.argument("name")
@click.option(
    "--state", type=click.Choice(["ready", "delayed", "running", "dead"]), default="ready", help="Which jobs to list."
)
@click.option("--limit", type=click.IntRange(min=1), default=100, help="List at most this many.")
@click.option("--after", metavar="CURSOR", help="Continue a listing, with the cursor from its end.")
@json_option()
@with_target
def list_jobs(target: ClientOptions, name: str, *, state: JobState, limit: int, after: str | None) -> None:
    """List the jobs of a queue that are in one state, without their payloads.

    SINCE is when a job became ready, will become ready, or died.

    \b
    Example:
      shardkv queue jobs mail --state delayed --limit 10
    """
    with target.client() as db:
        found = db.queue(name).jobs(state, limit=limit + 1, after=after)
    jobs = found[:limit]
    cursor = jobs[-1].cursor if len(found) > limit else None
    text = table(("ID", "SINCE", "PRIORITY", "ATTEMPTS", "UNIQUE", "ERROR"), [job_as_row(job) for job in jobs])
    if not jobs:
        text = f"The queue {name!r} has no {'more ' * bool(after)}{state} jobs."
    elif cursor:
        text += f"\nThere are more: pass --after {cursor}"
    show({"jobs": [job_as_fields(job) for job in jobs], "next": cursor}, text)


@queue.command("find", short_help="Show a job in any state.")
@click.argument("name")
@click.argument("id")
@json_option()
@with_target
def find(target: ClientOptions, name: str, id: str) -> int:
    """Show the job with this id, in any state, with its whole payload.

    Exits with 1 if there is none, such as after the job was finished or cancelled.

    \b
    Example:
      shardkv queue find mail 066517289880003f9a01c2d7
    """
    with target.client() as db:
        job = db.queue(name).find(id)
    if job is None:
        current_output().is_answer = True
        show({"job": None})
        echo(f"The queue {name!r} has no job {id}.", err=True)
        return NOT_FOUND
    assert job._payload is not None
    if wants_json():
        show({"job": job_as_fields(job) | payload_as_fields(job._payload)})
    else:
        echo(job_in_full(job, job._payload))
    return 0


@queue.command("cancel", short_help="Delete jobs by their ids.")
@click.argument("name")
@click.argument("ids", metavar="ID...", nargs=-1, required=True)
@click.option(
    "--running", is_flag=True, help="Delete running jobs too. Their workers continue, but cannot finish them."
)
@json_option()
@with_target
def cancel(target: ClientOptions, name: str, ids: tuple[str, ...], *, running: bool) -> int:
    """Delete the jobs with these ids, unless they are running.

    Exits with 1 if one of them was not cancelled.

    \b
    Example:
      shardkv queue cancel mail 066517289880003f9a01c2d7
    """
    wanted = _checked_ids(ids)
    kept: list[str] = []
    missing: list[str] = []
    with target.client() as db:
        jobs = db.queue(name)
        announce(target, f"Cancelling {counted(len(wanted), 'job')} of the queue {name!r} in")
        for id in wanted:
            if jobs.cancel(id, running=running):
                continue
            if running or jobs.find(id) is None:
                missing.append(id)
            else:
                kept.append(id)
    count = len(wanted) - len(kept) - len(missing)
    show({"cancelled": count, "running": kept, "not_found": missing}, f"Cancelled {counted(count, 'job')}.")
    for id in kept:
        echo(f"The job {id} is running. Pass --running to cancel it anyway.", err=True)
    for id in missing:
        echo(f"The queue {name!r} has no job {id}.", err=True)
    return NOT_FOUND if kept or missing else 0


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
        letters = _LetterPages(db.queue(name), _checked_ids(ids), limit=limit, after=after)
        if wants_json():
            _print_as_json(letters)
        elif ids:
            for letter in letters:
                echo("\n" * (letters.count > 1) + letter_in_full(letter))
        elif rows := [letter_as_row(letter) for letter in letters]:
            echo(table(("ID", "DIED", "ATTEMPTS", "PAYLOAD", "ERROR"), rows))
    if not letters.count and not wants_json():
        echo(f"The queue {name!r} has no {'such ' * bool(ids)}dead letters.")
    if letters.next_after and not wants_json():
        echo(f"There are more: pass --after {letters.next_after}")
    return _exit_code(ids, letters.count)


class _LetterPages:
    """The dead letters of `show`, loaded a few at a time. Iterate once, and keep none."""

    def __init__(self, jobs: Queue[Any], ids: list[str], *, limit: int, after: str | None) -> None:
        self._jobs = jobs
        self._ids = ids
        self._limit = limit
        self._after = after
        self.count = 0
        """The letters that were yielded so far."""
        self.next_after: str | None = None
        """After the iteration: the id of its last letter, if more follow."""

    def __iter__(self) -> Iterator[DeadLetter]:
        for page in self._pages_by_id() if self._ids else self._pages_in_order():
            cancel_slow_message()
            for letter in page:
                self.count += 1
                yield letter

    def _pages_by_id(self) -> Iterator[list[DeadLetter]]:
        for start in range(0, len(self._ids), LETTERS_PER_PAGE):
            yield self._jobs.dead_letters(self._ids[start : start + LETTERS_PER_PAGE])

    def _pages_in_order(self) -> Iterator[list[DeadLetter]]:
        after = self._after
        while self.count < self._limit:
            page = self._jobs.dead_letters(limit=min(LETTERS_PER_PAGE, self._limit - self.count), after=after)
            if not page:
                return
            after = page[-1].id
            yield page
        if self._jobs.dead_letters(limit=1, after=after):
            self.next_after = after


def _print_as_json(letters: _LetterPages) -> None:
    """Print one JSON object in pieces, since all payloads together may not fit into memory."""
    opening = '{"dead_letters":['  # printed late, so that a failure of the first request prints nothing
    for letter in letters:
        echo((opening if letters.count == 1 else ",") + as_json(letter_as_fields(letter)), json=True, nl=False)
    echo(("" if letters.count else opening) + f'],"next":{as_json(letters.next_after)}}}')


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


@queue.command("purge-dead", short_help="Delete dead letters.")
@click.argument("name")
@_ids
@_all
@yes_option
@json_option()
@with_target
def purge_dead(target: ClientOptions, name: str, ids: tuple[str, ...], *, takes_all: bool, yes: bool) -> int:
    """Delete dead letters. All other jobs stay.

    Exits with 1 if one of the ids is no dead letter.

    \b
    Example:
      shardkv queue purge-dead mail --all --yes
    """
    _require_choice(ids, takes_all=takes_all)
    with target.client() as db:
        jobs = db.queue(name)
        which = counted(len(set(ids)), "dead letter") if ids else "all dead letters"
        confirm(f"This deletes {which} of the queue {name!r} in {target}.", yes=yes)
        count = _with_progress("Purging", jobs.purge_dead, ids)
    show({"purged": count}, f"Purged {counted(count, 'dead letter')}.")
    return _exit_code(ids, count)


@queue.command("purge-waiting", short_help="Delete the ready and delayed jobs.")
@click.argument("name")
@yes_option
@json_option()
@with_target
def purge_waiting(target: ClientOptions, name: str, *, yes: bool) -> None:
    """Delete all ready and delayed jobs. Dead letters stay, and so do jobs that a worker has taken.

    \b
    Example:
      shardkv queue purge-waiting mail --yes
    """
    with target.client() as db:
        jobs = db.queue(name)
        confirm(f"This deletes all ready and delayed jobs of the queue {name!r} in {target}.", yes=yes)
        with RowProgress("Purging", None) as progress:
            count = jobs.purge_waiting(on_progress=lambda done: progress.show(0, done))
    show({"purged": count}, f"Purged {counted(count, 'waiting job')}.")


def _parse_payload(data: bytes, kind: str) -> object:
    if kind == "bytes":
        return data
    try:
        return msgspec.json.decode(data) if kind == "json" else data.decode()
    except UnicodeDecodeError:
        raise InvalidArgument("The payload is not UTF-8.", hint="Pass --kind bytes for binary data.") from None
    except (msgspec.DecodeError, RecursionError) as error:
        raise InvalidArgument(
            f"Cannot parse the payload: {error}.", hint="Pass one JSON value, or leave out --kind json."
        ) from None


def _checked_ids(ids: tuple[str, ...]) -> list[str]:
    """Return each id once. A malformed one raises InvalidArgument here, before anything is changed or printed."""
    return [to_id(id).decode() for id in dict.fromkeys(ids)]


def _require_choice(ids: tuple[str, ...], *, takes_all: bool) -> None:
    if takes_all == bool(ids):
        raise click.UsageError("Pass either --all, or ids from `shardkv queue show NAME`.")


def _with_progress(label: str, change: Callable[..., int], ids: tuple[str, ...]) -> int:
    with RowProgress(label, None) as progress:
        return change(ids or None, on_progress=lambda count: progress.show(0, count))


def _exit_code(ids: tuple[str, ...], found: int) -> int:
    if (missing := len(set(ids)) - found) <= 0:
        return 0
    cancel_slow_message()
    echo(f"Found no dead letter for {counted(missing, 'id')}.", err=True)
    return NOT_FOUND
