"""What `shardkv backup restore` asks and prints. backup.py has its options."""

import functools
import time
from contextlib import AbstractContextManager, suppress
from typing import Any

import click

from shardkv.base.units import table
from shardkv.cli.admin_options import plain, selected_address, size_text
from shardkv.cli.main import NOT_FOUND
from shardkv.cli.options import confirm, printable, show
from shardkv.cli.terminal import escaped
from shardkv.errors import InvalidArgument, ShardUnavailable
lazy from shardkv.admin import Admin
lazy from shardkv.backup import Progress, Restored, RestoredKeyspace, RestorePlan
lazy from shardkv.backup.restoring.partial_restore import DELETES_ALL
lazy from shardkv.backup.restoring.swap_checks import unreached_advice
lazy from shardkv.backup.times import format_time, is_latest, read_time
lazy from shardkv.cli.admin.backup_progress import BackupProgress
lazy from shardkv.topology.remedies import Step, refusal


def run_restore(
    admin: Admin,
    location: str,
    running: AbstractContextManager[BackupProgress],
    *,
    yes: bool,
    quiet: bool,
    **options: Any,
) -> int:
    """Return the exit code. `options`: the arguments of `Admin.restore_backup`."""
    read_as = ""
    if options["at"] is not None and not is_latest(options["at"]):
        at_ms, shown = read_time(options["at"], time.time_ns() // 1_000_000)
        read_as, options["at"] = f"Read --at {options['at']} as {shown}.", format_time(at_ms)
    with running as progress:
        asks = options["replace"] or options["lost"] or options["prefix"] is not None
        on_plan = functools.partial(_confirm, progress, read_as, yes=yes, quiet=quiet) if asks else None
        report = functools.partial(_report, progress, yes=yes)
        try:
            result = admin.restore_backup(location, on_progress=report, on_plan=on_plan, **options)
        except InvalidArgument:
            if read_as:
                progress.print(read_as)
            raise
    only_lost = options["lost"] and not options["replace"] and options["as_name"] is None
    lines = _restored(result, options["prefix"], only_lost=only_lost, dry_run=options["dry_run"])
    show(plain(result), None if quiet else "\n".join(filter(None, [read_as, *lines])))
    for remedy in result.remedies:
        if remedy.text not in progress.warnings and not (
            result.unswitched and remedy == unreached_advice(result.unreached)
        ):
            click.echo(f"Warning: {escaped(remedy.text)}", err=True)
    if options["prefix"] is not None and not options["lost"] and not _has_saved_keys(result):
        source = _source(result.id, result.taken_ms, is_moment=result.at_ms is not None)
        click.echo(
            f"Warning: {source} has no unexpired key with this prefix. Check the prefix, or choose an "
            "earlier state with --id or --at.",
            err=True,
        )
    for each in result.keyspaces:
        if each.replicas < each.saved_replicas and options["replicas"] is None and not (each.differences or only_lost):
            click.echo(
                f"Warning: keyspace {each.name} had {each.saved_replicas} replicas, and now has {each.replicas}. With "
                f"enough nodes, run `shardkv keyspace set {each.name} --replicas {each.saved_replicas}`.",
                err=True,
            )
    if result.unswitched:
        raise refusal(
            ShardUnavailable,
            f"The data is restored, but {', '.join(result.unswitched)} did not answer. A node that still runs may "
            "serve the old data to clients that reach it, and their writes are lost.",
            (Step("stop", result.unswitched), " unless you know that it is down. Starting it again is safe."),
            " Do not repeat the restore.",
        )
    return NOT_FOUND if result.still_lost else 0


def _report(progress: BackupProgress, report: Progress, *, yes: bool) -> None:
    if report.warning.endswith(DELETES_ALL) and not yes:
        with progress.hidden():
            confirm(f"Warning: {report.warning}", yes=False)
    else:
        progress(report)


def _has_saved_keys(result: Restored) -> bool:
    found = (each.differences for each in result.keyspaces if each.differences is not None)
    return any(each.added or each.changed or each.unchanged for each in found)


def _source(id: str, taken_ms: int, *, is_moment: bool) -> str:
    return f"the moment {format_time(taken_ms)}" if is_moment else f"backup {id}"


def _restored(result: Restored, prefix: bytes | None, *, only_lost: bool, dry_run: bool) -> list[str]:
    source = _source(result.id, result.taken_ms, is_moment=result.at_ms is not None)
    keys = "the lost keys" if only_lost else "" if prefix is None else "the keys"
    keys += "" if prefix is None else f" with the prefix {printable(prefix)}"
    verb = "Would restore" if dry_run else "Restored"
    lines = [f"{verb} {keys and f'{keys} of '}{source} into the cluster at {selected_address()}."]
    if dry_run or (keys and not only_lost):
        counts = ("added", "changed", "deleted", "unchanged", *(["newer"] if only_lost else []))
        rows = [(each.name, *(f"{getattr(each.differences, name):,}" for name in counts)) for each in result.keyspaces]
        lines.append(table(("keyspace", *counts), rows))
        if only_lost:
            lines.append("Keys that were deleted since the loss count as added here, but they stay deleted.")
    else:
        lines.append(table(("keyspace", "shards", "replicas", "size"), [*map(_row, result.keyspaces)]))
    earlier = [each for each in result.keyspaces if each.taken_ms < result.taken_ms]
    lines += [f"The last stored state of keyspace {each.name} is of {format_time(each.taken_ms)}." for each in earlier]
    if only_lost and not dry_run:
        lines.append("If a reader of logs has run since the loss, set it back to its position from before the loss.")
    return [*lines, *([f"Added users: {', '.join(result.users)}."] if result.users else [])]


def _row(keyspace: RestoredKeyspace) -> tuple[str, ...]:
    return keyspace.name, str(keyspace.shards), str(keyspace.replicas), size_text(keyspace.bytes)


def _confirm(progress: BackupProgress, read_as: str, plan: RestorePlan, *, yes: bool, quiet: bool) -> None:
    asks = not yes and bool(plan.replaced)
    if quiet and not asks:
        return
    saved = plan.backup
    origin = "this cluster" if saved.cluster_id == plan.cluster_id else f"another cluster ({saved.cluster_id[:8]})"
    source = _source(saved.id, saved.taken_ms, is_moment=plan.is_moment)
    effect = "deletes the current data of"
    if plan.only_lost:
        effect = "puts back lost keys, and keeps later writes, in"
    elif plan.prefix is not None:
        effect = f"overwrites or deletes the keys with the prefix `{printable(plan.prefix)}` in"
    lines = [
        *([read_as] if read_as and asks else []),
        *(f"Warning: {warning}" for warning in plan.warnings if asks),
        f"Restoring {source} of {origin} into the cluster at {selected_address()} ({plan.cluster_id[:8]}).",
        *([f"This {effect}: {', '.join(plan.replaced)}."] if plan.replaced else []),
        *([f"This creates: {', '.join(plan.created)}."] if plan.created else []),
    ]
    with progress.hidden(), suppress(*() if asks else [BrokenPipeError]):  # an unseen question has no answer
        confirm(escaped("\n".join(lines)), yes=not asks)
