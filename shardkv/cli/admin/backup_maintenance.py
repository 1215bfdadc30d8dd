"""`shardkv backup list`, `verify`, `prune` and `unlock`, which work on a location."""

import shlex
from collections.abc import Callable
from functools import partial
from typing import Any

import click

from shardkv.base.units import counted, table
from shardkv.cli.admin.backup_options import (
    key_option,
    keyed_location,
    location_argument,
    parse_share,
    wait_option,
)
from shardkv.cli.admin.backup_progress import BackupProgress, running, when_unlocked
from shardkv.cli.admin_options import plain, size_text
from shardkv.cli.main import NOT_FOUND, UNAVAILABLE
from shardkv.cli.options import (
    SECONDS,
    confirm,
    json_option,
    quiet_option,
    router_address,
    router_options,
    show,
    yes_option,
)
from shardkv.cli.terminal import escaped
lazy from shardkv.admin import Admin
lazy from shardkv.backup import (
    Backup,
    Period,
    Verified,
    list_backups,
    list_periods,
    prune_backups,
    unlock_backups,
    verify_backups,
)
lazy from shardkv.backup.location.repository import Location
lazy from shardkv.backup.repair import repaired
lazy from shardkv.backup.times import format_time

PROBLEMS_SHOWN = 20
NAMES_SHOWN = 3
REPAIR_WAIT_S = 6 * 3600.0
"""`follow` holds the lock while it takes a backup of its own."""


@click.command("list")
@location_argument
@key_option
@json_option()
def list_command(location: str, key_file: str | None) -> int:
    """List the backups, oldest first, and the times that `restore --at` can go back to.

    \b
    Example:
      shardkv backup list /mnt/backups
    """
    keyed = keyed_location(location, key_file)
    with running(when_slow="Reading the manifests ...") as progress:
        backups = list_backups(keyed, on_progress=progress)
        periods = list_periods(keyed, on_progress=progress)
    show({"backups": plain(backups), "periods": plain(periods)}, _listing(backups, location) + _periods(periods))
    return UNAVAILABLE if any(each.state == "unreadable" for each in backups) else 0


@click.command(short_help="Check that backups are intact.")
@location_argument
@key_option
@click.option("--id", help="Check only the backup with this id or number.")
@click.option("--quick", is_flag=True, help="Compare only the sizes of the files.")
@click.option(
    "--share",
    type=parse_share,
    metavar="K/N",
    help="Read only the K-th of N shares of the files, and compare the sizes of the others. `daily/28` chooses K by "
    "the date, so that a nightly run reads everything in 28 days.",
)
@click.option(
    "--repair", is_flag=True, help="If the cluster's newest backup fails, say so in its status, and create one more."
)
@click.option(
    "--wait", "wait_s", type=SECONDS, metavar="TIME", help="How long --repair waits for the lock.  [default: 6h]"
)
@router_options
@quiet_option
@json_option()
def verify(location: str, quiet: bool, **options: Any) -> int:
    """Read every file and compare its checksum. Exits with 1 if a backup is damaged, or none is complete, and with 3
    if a file cannot be read.

    Like `restore`, it marks the files that are damaged or unreadable, and the next `create` copies them again. If the
    cluster still has those files, that repairs older backups too.

    `list` and `verify --quick` check only the manifests, the sizes of the files, and these marks. `--share K/N` also
    reads the K-th of N shares of the files. With `daily/N`, the date chooses K, so a night that is missed leaves its
    share unread for N more days.

    `verify` also checks the changes that `follow` has stored. If some are lost, you cannot restore any time from there
    until the next backup. Until `verify` has run, `list` notices files that are missing or have another size, but not
    changed bytes.

    \b
    Example:
      shardkv backup verify /mnt/backups
      shardkv backup verify /mnt/backups --share daily/28
    """
    selected, repairs = (options.pop("router"), options.pop("data_dir")), options.pop("repair")
    if any(selected) and not repairs:
        raise click.UsageError("Only --repair needs a cluster. Add that, or leave out --router and --data-dir.")
    if options["wait_s"] is not None and not repairs:
        raise click.UsageError("Only --repair waits for the lock. Add that, or leave out --wait.")
    if repairs and options["id"] is not None:
        raise click.UsageError("--repair checks the newest backup, so it takes no --id.")
    keyed = keyed_location(location, options["key_file"])
    with running(quiet=quiet) as progress:
        check = partial(
            verify_backups, keyed, options["id"], quick=options["quick"], share=options["share"], on_progress=progress
        )
        result = check()
        if repairs:
            wait_s = REPAIR_WAIT_S if options["wait_s"] is None else options["wait_s"]
            result = _repaired(selected, keyed, result, check, progress, wait_s)
    states = [each.state for each in result.backups]
    lines = [_listing(result.backups, location)]
    damaged = [each for each in result.backups if each.state == "damaged"]
    key = f" --key-file {shlex.quote(options['key_file'])}" if options["key_file"] else ""
    if ids := " ".join(f"--id {each.id}" for each in damaged if not each.taken_ms):  # their manifests are unusable
        lines.append(
            "Put the manifests back. If they are lost, delete the rest of those backups with "
            f"`shardkv backup prune {ids}{key} {shlex.quote(location)}`."
        )
    if any(each.taken_ms for each in damaged):
        full = " --full" if progress.warnings else ""  # it warns of damage that it cannot mark
        lines.append(
            f"Run `shardkv backup create {shlex.quote(location)}{key}{full}`: it copies such files again, as far as "
            "the cluster still has them."
        )
    lines += [*result.damaged_changes, *result.unreadable_changes][:PROBLEMS_SHOWN]
    if result.damaged_changes:
        lines.append("Run `shardkv backup create LOCATION`: the times after it can be restored again.")
    if result.share is not None:
        lines.append("Read share {} of {}, and compared the sizes of the other files.".format(*result.share))
    lines.append(f"Intact: {states.count('complete')} of {len(states)}.")
    show(plain(result), None if quiet and result.ok else "\n".join(lines))
    if result.ok:
        return 0
    is_damaged = "damaged" in states or result.damaged_changes
    return UNAVAILABLE if ("unreadable" in states or result.unreadable_changes) and not is_damaged else NOT_FOUND


def _repaired(
    selected: tuple[str | None, str | None],
    location: Location,
    found: Verified,
    check: Callable[[], Verified],
    progress: BackupProgress,
    wait_s: float,
) -> Verified:
    """`selected`: --router and --data-dir."""
    with Admin(router_address(click.get_current_context(), *selected)) as admin:
        last, is_unmarked = admin.status().last_backup, bool(progress.warnings)  # it warns if it cannot mark damage
        create = partial(admin.create_backup, location, full=is_unmarked, on_progress=progress)
        waiting = partial(when_unlocked, create, wait_s, progress)
        return repaired(admin._for_backup(0, progress), found, "" if last is None else last.id, waiting, check)


@click.command(short_help="Delete old backups and unused files.")
@location_argument
@key_option
@click.option(
    "--keep",
    type=int,
    metavar="N",
    help="Keep the newest N backups of each cluster, not counting partial ones or those of `follow`. Default: all.",
)
@click.option("--id", "ids", multiple=True, help="Delete the backup with this id or number. Can be repeated.")
@click.option("--dry-run", is_flag=True, help="Only show what would be deleted.")
@click.option(
    "--force",
    is_flag=True,
    help="Prune although files are unaccounted for. Backups whose manifest is missing are lost.",
)
@click.option("--without-lock", is_flag=True, help="Start although LOCATION is too full to store the lock.")
@yes_option
@wait_option
@quiet_option
@json_option()
def prune(location: str, wait_s: float, quiet: bool, yes: bool, **options: Any) -> None:
    """Delete old and incomplete backups, the files that no remaining one uses, and the changes before them.

    Deletes nothing if LOCATION does not look as it was left. Spares backups that are being restored or verified.
    It asks only if --id would leave no backup.

    A backup of only some keyspaces never displaces a backup of all of them. While the newest backup lacks lost keys,
    the last backup before that loss stays.

    \b
    Example:
      shardkv backup prune /mnt/backups --keep 7
    """
    keyed = keyed_location(location, options.pop("key_file"))
    chosen = {name: options[name] for name in ("keep", "ids", "force")}
    if options["ids"] and not options["dry_run"] and not prune_backups(keyed, dry_run=True, **chosen).kept:
        confirm(f"This leaves no backup in {location}. To keep N, pass --keep N.", yes=yes)
    with running(quiet=quiet, when_slow="Pruning ...") as progress:
        result = when_unlocked(partial(prune_backups, keyed, on_progress=progress, **options), wait_s, progress)
    verb = "Would delete" if options["dry_run"] else "Deleted"
    summary = f"{verb} {size_text(result.freed_bytes)}, leaving {counted(len(result.kept), 'backup')}."
    lines = [f"{verb} backup {id}." for id in result.removed]
    lines += [f"{verb} {size_text(result.changes_bytes)} of earlier changes."] if result.changes_bytes else []
    lines += [f"Spared backup {id}, which is being read." for id in result.spared]
    lines += [
        f"Kept backup {id}, the last one before a loss of data. Run `shardkv backup restore LOCATION --lost`, or "
        "delete it with --id."
        for id in result.before_loss
    ]
    if result.uncounted:
        lines.append(
            f"Kept {counted(len(result.uncounted), 'backup')} that --keep does not count: taken by `follow`, or of "
            "some keyspaces only. Run `shardkv backup create LOCATION` first, or delete one with --id."
        )
    show(plain(result), None if quiet else "\n".join([*lines, summary]))


@click.command(short_help="Remove the lock of a command that was killed.")
@location_argument
@yes_option
@json_option()
def unlock(location: str, yes: bool) -> None:
    """Remove the lock that a killed `create`, `prune` or `follow` left on S3, without waiting for it to expire. First
    make sure that the command no longer runs. It names the holder, and asks unless that has ended.

    \b
    Example:
      shardkv backup unlock s3://backups/shardkv
    """

    def on_holder(holder: str, may_run: bool) -> None:
        effect = "If that still runs, this ends it." if may_run else "That has ended."
        confirm(escaped(f"The lock belongs to {holder}. {effect}"), yes=yes or not may_run)

    with running(when_slow="Reading the lock ...") as progress:
        removed = unlock_backups(location, on_progress=progress, on_holder=on_holder)
    show({"unlocked": removed}, "Removed the lock." if removed else "There is no lock.")


def _listing(backups: list[Backup], location: str) -> str:
    if not backups:
        return f"There are no backups in {location}."
    problems = [*dict.fromkeys(problem for each in backups for problem in each.problems)]
    more = [f"... and {len(problems) - PROBLEMS_SHOWN} more."] if len(problems) > PROBLEMS_SHOWN else []
    header = ("backup", "state", "cluster", "keyspaces", "size", "new")
    return "\n".join([table(header, [*map(_row, backups)]), *problems[:PROBLEMS_SHOWN], *more])


def _periods(periods: list[Period]) -> str:
    rows = [
        (
            *map(format_time, (each.from_ms, each.to_ms)),
            each.cluster_id[:8],
            ", ".join(each.keyspaces[:NAMES_SHOWN]) + ", ..." * (len(each.keyspaces) > NAMES_SHOWN),
            size_text(each.bytes),
        )
        for each in periods
    ]
    header = ("from", "to", "cluster", "keyspaces", "changes")
    return f"\nThese times can be restored with --at:\n{table(header, rows)}" if periods else ""


def keyspaces_of(backup: Backup, total: str) -> str:
    return f"{len(backup.keyspaces)} of {total}" if backup.omitted else total


def _row(each: Backup) -> tuple[str, ...]:
    keyspaces = keyspaces_of(each, str(len(each.keyspaces) + len(each.omitted)))
    known = (each.cluster_id[:8], keyspaces, size_text(each.bytes), size_text(each.copied_bytes))
    return (each.id, each.state, *(known if each.taken_ms else "----"))
