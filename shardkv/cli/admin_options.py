"""Shared by administration commands: opening an Admin, common options, and the output of plans and jobs.

Invariant: with --json, stdout contains one JSON object (for `watch`, one per line); all other messages go to stderr.
"""

import functools
from collections.abc import Callable, Iterator
from decimal import Decimal
from typing import Any, Concatenate

import click
lazy import msgspec

from shardkv.base.this_machine import for_sudo
from shardkv.base.units import counted, parse_size, table
from shardkv.base.units import size_text as size_text
from shardkv.base.units import time_text as time_text
from shardkv.cli.json_output import current_output
from shardkv.cli.main import NOT_FOUND, UNAVAILABLE
from shardkv.cli.options import (
    SECONDS,
    confirm,
    json_option,
    note_cluster,
    printable,
    router_address,
    router_options,
    show,
    wants_json,
)
from shardkv.cli.progress import ProgressBar, cancel_slow_message, message_when_slow
from shardkv.cli.wait_limit import TimeIsUp, with_wait_limit
from shardkv.servers.server_command import combined
lazy from shardkv.admin import Admin, Job, Plan
lazy from shardkv.client.core.connection_settings import Target
lazy from shardkv.control.state.replica_status import listed

ADDRESS = "shardkv.address"
MOVES_SHOWN = 20
MB = 1_000_000
REQUEST_TIMEOUT_S = 30.0


def parse_rate(value: str | int) -> int:
    """Convert a rate to bytes per second: a number of MB, such as 50, or a size, such as 500K."""
    if value == 0:
        return 0  # the default: use the rate of the cluster
    text = str(value)
    try:
        rate = int(Decimal(text) * MB) if text[-1:].isdecimal() else parse_size(text)
    except ArithmeticError, ValueError:
        rate = 0
    if rate < 1:
        raise click.BadParameter(
            f"{value!r} is not a rate. Use a number of MB/s greater than 0, or a size such as 500K."
        )
    return rate


job_options = combined(
    click.option(
        "--rate",
        "rate_bytes_s",
        type=parse_rate,
        default=0,
        show_default=False,
        metavar="MB/s",
        help="Maximum rate per shard, such as 50 or 500K. Default: the setting rate_bytes_s.",
    ),
    click.option("--no-wait", is_flag=True, help="Return immediately; follow with `shardkv job watch ID`."),
    json_option(),
    with_wait_limit,
)
"""Options of commands that start a job. Put them above `with_admin`."""


def with_admin[**P, R](command: Callable[Concatenate[Admin, P], R]) -> Callable[..., R]:
    """Add --router, --data-dir and --timeout. The command gets an Admin as its first argument."""

    @router_options
    @click.option("--timeout", type=SECONDS, default=REQUEST_TIMEOUT_S, help="Request timeout in seconds.")
    @click.pass_context
    @functools.wraps(command)
    def with_connection(ctx: click.Context, /, *args: Any, **options: Any) -> R:
        address = ctx.meta[ADDRESS] = router_address(ctx, options.pop("router"), options.pop("data_dir"))
        timeout_s = options.pop("timeout")
        if timeout_s is None or ctx.get_parameter_source("timeout") is click.core.ParameterSource.DEFAULT:
            timeout_s = address.option("timeout") or REQUEST_TIMEOUT_S
        with (
            Admin(address, timeout=timeout_s) as admin,
            message_when_slow(f"Waiting for the cluster at {address} ..."),
        ):
            note_cluster(address, admin._connection.connect)
            return command(admin, *args, **options)

    return with_connection


def selected_routers() -> Target:
    """Return what `router_address` has selected for the current command."""
    routers: Target = click.get_current_context().meta[ADDRESS]
    return routers


def selected_address() -> str:
    """Return the address of the cluster that the current command uses."""
    return str(selected_routers())


def require_whole_cluster(effect: str) -> None:
    """Raise UsageError if a keyspace is selected. `effect`: what the command does to the others."""
    if (keyspace := selected_routers().named_keyspace) is not None:
        raise click.UsageError(
            f"The keyspace {keyspace} is selected, but this command {effect}. To mean the whole cluster, pass --router "
            "without a keyspace, or --data-dir."
        )


# Output


def plain(value: Any) -> Any:
    """Convert a result of Admin to dicts, lists, strings and numbers for JSON. Tokens are formatted by `token_text`."""
    if isinstance(value, msgspec.Struct):
        fields = {name: getattr(value, name) for name in value.__struct_fields__}
        if {"start", "stop"} <= fields.keys():
            fields["start"], fields["stop"] = (token_text(fields[name]) for name in ("start", "stop"))
        return {name: plain(field) for name, field in fields.items()}
    if isinstance(value, dict):
        return {str(key): plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [plain(item) for item in value]
    return value.decode("utf-8", "backslashreplace") if isinstance(value, bytes) else value


def token_text(token: int | bytes | None) -> str | None:
    """Format a shard boundary: a hash as 16 hexadecimal digits, a key with unprintable bytes escaped.

    None is the end of the key space.
    """
    if token is None:
        return None
    return f"{token:016x}" if isinstance(token, int) else printable(token)


def about(seconds: float) -> str:
    """Format an estimated duration."""
    return time_text(seconds) if seconds < 1 else f"about {time_text(seconds)}"


def show_plan(plan: Plan) -> None:
    """Print the planned moves, their duration, and the data on each node before and after; nothing with --json."""
    if wants_json():
        return
    if plan.splits:  # the moves of whole shards are not those that the job will make
        count = counted(len(plan.splits), "shard")
        click.echo(f"Plan: first split {count} too large to share, and then plan the moves from the parts.")
        return
    if plan.moves:
        _show_moves(plan)
    elif not plan.unplaced:
        click.echo("Plan: nothing to move.")
    if plan.unplaced:
        click.echo(
            f"No other running node can take {listed(plan.unplaced)}: each has a copy already, or no room. "
            "The removal waits until you start or add a node, or free disk space."
        )
    if plan.survives_machine is not None:
        outlook = "all replicated shards survive" if plan.survives_machine else "some shards do not survive"
        click.echo(f"With this plan, {outlook} the loss of a machine.")


def confirm_exposure(plan: Plan, *, yes: bool, undo: str) -> None:
    """Ask if a plan gives up the protection of machines or zones. `undo`: how to take the step back."""
    lines = []
    if plan.exposed_to_machine:
        lines.append(for_sudo(f"{_exposure('machine', plan.exposed_to_machine)} To take this back, {undo}."))
    if plan.exposed:
        remedy = "To avoid this, keep the copies of each shard on nodes in three zones."
        lines.append(f"{_exposure('zone', plan.exposed)} {remedy}")
    if lines:
        confirm("\n".join(lines), yes=yes)


def _exposure(place: str, shards: list[int]) -> str:
    return (
        f"Afterward, the loss of one {place} would make {listed(shards)} unavailable, because that {place} would "
        "have most of the copies."
    )


def _show_moves(plan: Plan) -> None:
    size = plan.bytes if any(move.target for move in plan.moves) else sum(move.bytes for move in plan.moves)
    click.echo(f"Plan: {_plan_text(plan)} ({size_text(size)}) in {about(plan.eta_s)}.")
    rows = [
        (str(move.shard), move.source or "(new)", move.target or "(removed)", size_text(move.bytes))
        for move in plan.moves[:MOVES_SHOWN]
    ]
    click.echo(table(("shard", "from", "to", "size"), rows))
    if len(plan.moves) > MOVES_SHOWN:
        click.echo(f"  and {len(plan.moves) - MOVES_SHOWN} more")
    loads = [(name, size_text(plan.before[name]), size_text(plan.after.get(name, 0))) for name in sorted(plan.before)]
    loads += [(name, "-", size_text(size)) for name, size in sorted(plan.after.items()) if name not in plan.before]
    click.echo(table(("node", "now", "after"), loads))


def _plan_text(plan: Plan) -> str:
    counts = (
        ("move", sum(bool(move.source and move.target) for move in plan.moves), "shard"),
        ("add", sum(not move.source for move in plan.moves), "replica"),
        ("remove", sum(not move.target for move in plan.moves), "replica"),
    )
    return ", ".join(f"{verb} {counted(count, noun)}" for verb, count, noun in counts if count)


def job_line(job: Job) -> str:
    """Describe the state of a job in one line."""
    finished = len(job.done) + len(job.skipped)
    shards = f", {finished} of {counted(job.shards_total, 'shard')}" if job.shards_total else ""
    return f"Job {job.id} ({job.title}) is {job.state}{shards}. {for_sudo(job.problem)}".rstrip()


# Following jobs


def follow_job(admin: Admin, job: Job, *, no_wait: bool, **more: Any) -> int:
    """Follow a job until it ends, unless `no_wait` is true. Print the result and return the exit code.

    `more`: further fields for the JSON output.
    """
    if not no_wait:
        job = watch(admin, job)
    follow_hint = f"{job_line(job)} Follow it with `shardkv job watch {job.id}`."
    show(plain({**more, "job": job}), for_sudo(follow_hint) if no_wait else _result_line(job))
    return exit_code_of(job)


class JobProgress(ProgressBar):
    """The progress bar of a job. What the job waits for is printed above it; without a terminal, every new state is."""

    _last_message = ""

    def show(self, job: Job) -> None:
        """Show the current state of the job."""
        message = f"Job {job.id} ({job.title}): {job.problem or job.state}" if not job.ended else ""
        if message and message != self._last_message and (job.problem or self._bar is None):
            self.print(for_sudo(message))
        self._last_message = message or self._last_message
        total, done = job.bytes_total, job.bytes_done
        if not total:
            total, done = job.shards_total, len(job.done) + len(job.skipped)
        remaining = f", {time_text(job.eta_s)} left" if job.eta_s is not None else ""
        rate = f"{size_text(job.bytes_s)}/s{remaining}" if job.changes or job.bytes_s else ""
        self.update(done, rate, description=_progress_label(job), total=total or None)


def _progress_label(job: Job) -> str:
    finished = len(job.done) + len(job.skipped)
    shards = f" {finished}/{job.shards_total} shards" if job.shards_total else ""
    phases = sorted({change.phase for change in job.changes})
    return f"job {job.id} {job.title}{shards} {job.state}{': ' if phases else ''}{', '.join(phases)}"


def watch(admin: Admin, job: Job) -> Job:
    """Show a progress bar on stderr until the job has ended. Ctrl-C does not cancel the job."""
    cancel_slow_message()
    with JobProgress(_progress_label(job), None) as progress:
        try:
            for job in states_of(admin, job):  # noqa: B020
                progress.show(job)
        except KeyboardInterrupt as error:
            current_output().detail["job"] = job.id
            raise click.Abort() from RuntimeError(
                f"Job {job.id} continues in the background; `shardkv job cancel {job.id}` cancels it. {error}".rstrip()
            )
    return job


def states_of(admin: Admin, job: Job) -> Iterator[Job]:
    """Yield each state of a job until it has ended. Raises DeadlineExceeded at the limit of the command."""
    try:
        for job in admin.watch_job(job.id):  # noqa: B020
            yield job
    except TimeIsUp as up:
        hint = f"The job was not cancelled. Follow it with `shardkv job watch {job.id}`."
        raise up.error(job_line(job), hint=hint, detail={"job": job.id, "state": job.state}) from None


def exit_code_of(job: Job) -> int:
    """Return the exit code for a job: 0 if it is running or done, 1 if it was cancelled, 3 if it failed."""
    if job.ended and job.state != "done":
        hint = "Fix the cause, and repeat the command." if job.state == "failed" else ""
        current_output().fail(f"job_{job.state}", job_line(job), hint, {"job": job.id})
    return {"cancelled": NOT_FOUND, "failed": UNAVAILABLE}.get(job.state, 0)


def _result_line(job: Job) -> str:
    duration = time_text((job.ended_ms - (job.started_ms or job.created_ms)) / 1000)
    if job.state != "done":
        return job_line(job)
    if job.title == "drop":
        return f"Job {job.id} (drop) finished in {duration}: the range is gone from {counted(len(job.done), 'shard')}."
    if job.title == "partition":
        result = (
            f"{job.asked['repartition']} is a {job.asked['partition']} keyspace of {counted(len(job.done), 'shard')}"
        )
        return f"Job {job.id} (partition) finished in {duration}: {result}."
    if job.kind in ("split", "merge"):
        shards = f"{'shard' if len(job.done) == 1 else 'shards'} {' and '.join(map(str, job.done)) or 'unknown'}"
        return f"Job {job.id} ({job.title}) finished in {duration}: {shards}."
    if job.title == "replicas":
        result = f"keyspace {job.asked['keyspace']} has {counted(job.asked['replicas'], 'replica')}"
        return f"Job {job.id} (replicas) finished in {duration}: {result}."
    skipped = f"; {counted(len(job.skipped), 'shard')} moved by other jobs" if job.skipped else ""
    moved = f"{counted(len(job.done), 'shard')} moved" if job.moves else "nothing to move"
    return f"Job {job.id} ({job.title}) finished in {duration}: {moved}{skipped}."
