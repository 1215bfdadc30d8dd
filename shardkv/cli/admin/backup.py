"""`shardkv backup`."""

from __future__ import annotations

import re
import shlex
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from datetime import date
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

import click

from shardkv.backoff import backoff_s
from shardkv.cli.admin.restore import run_restore
from shardkv.cli.admin_options import parse_rate, plain, selected_address, size_text, with_admin
from shardkv.cli.ending_signals import unwinding_on_signals
from shardkv.cli.main import NOT_FOUND, UNAVAILABLE
from shardkv.cli.options import (
    BYTES,
    SECONDS,
    confirm,
    in_shell,
    json_option,
    quiet_option,
    router_address,
    router_options,
    show,
    yes_option,
)
from shardkv.cli.progress import FIRST_LINE_S, LINE_INTERVAL_S, ByteProgress, cancel_slow_message, message_when_slow
from shardkv.cli.terminal import escaped
from shardkv.errors import ClusterMismatch, StoreLocked
from shardkv.platform.system import share_heaps_among_threads
from shardkv.units import counted, table, time_text

if TYPE_CHECKING:
    from shardkv.admin import Admin
    from shardkv.backup import Backup, Period, Progress, Verified
    from shardkv.backup.location.repository import Location

PROBLEMS_SHOWN = 20
NAMES_SHOWN = 3
LOCK_PAUSE_MIN_S, LOCK_PAUSE_MAX_S = 0.2, 30.0
REPAIR_WAIT_S = 6 * 3600.0
"""`follow` holds the lock while it takes a backup of its own."""

T = TypeVar("T")


def parse_share(text: str) -> tuple[int, int]:
    """Convert 3/28, or daily/28. The local date counts, so that a change of the clocks skips no share."""
    found = re.fullmatch(r"(daily|[0-9]{1,9})/([1-9][0-9]{0,8})", text)
    if found is None:
        raise click.BadParameter("Write a share such as 3/28, or daily/28.")
    count = int(found[2])
    return date.today().toordinal() % count + 1 if found[1] == "daily" else int(found[1]), count


location_argument = click.argument("location", type=click.Path(readable=False))
key_option = click.option(
    "--key-file",
    type=click.Path(readable=False),
    metavar="FILE",
    help="The key of an encrypted LOCATION. It encrypts a new one. Default: SHARDKV_BACKUP_KEY_FILE, if set.",
)
rate_option = click.option(
    "--rate",
    "rate_bytes_s",
    type=parse_rate,
    default=0,
    show_default=False,
    metavar="MB/s",
    help="Maximum rate for all nodes together, such as 50 or 500K. Default: no limit.",
)
wait_option = click.option(
    "--wait",
    "wait_s",
    type=SECONDS,
    default="0s",
    show_default=False,
    metavar="TIME",
    help="Wait this long, such as 10m, while another backup or prune holds the lock. Default: fail at once.",
)


def identity_options(command: Callable[..., T]) -> Callable[..., T]:
    """Add the options with which a service names what it was set up for. Pass them to `check_identity`."""
    cluster = click.option("--cluster-id", metavar="ID", help="Fail unless the cluster has this id.")
    location = click.option("--location-id", metavar="ID", help="Fail unless LOCATION has this id of `host service`.")
    return cluster(location(command))


def check_identity(admin: Admin, location: str, cluster_id: str | None, location_id: str | None) -> None:
    """The `Admin` keeps to the cluster that it has reached first."""
    from shardkv.backup.following.series_writer import cluster_id_of
    from shardkv.backup.location.identity import check_location_id
    from shardkv.backup.location.repository import open_storage
    from shardkv.backup.transfer import ignore

    if cluster_id is not None and (found := cluster_id_of(admin._for_backup(0, None).topology())) != cluster_id:
        raise ClusterMismatch(
            f"The cluster at {selected_address()} is {found}, not {cluster_id}. Nothing was written.",
            hint="If a service is to use this cluster from now on, repeat its `shardkv host service NAME`.",
        )
    if location_id is not None:
        check_location_id(open_storage(location, ignore), location_id)


class BackupProgress(ByteProgress):
    """A bar on a terminal, and otherwise a line now and then. Retries are printed in both cases."""

    VERB = "stored"

    def __init__(self, *, quiet: bool, has_bar: bool) -> None:
        super().__init__("Starting", quiet=quiet, visible=has_bar)
        self.warnings: set[str] = set()
        """Those that it has printed."""
        self._is_behind: bool | None = None
        self._problem_at = time.monotonic() + FIRST_LINE_S
        """When the next retry may be printed."""

    def __call__(self, progress: Progress) -> None:
        cancel_slow_message()
        if progress.warning:
            self.warnings.add(progress.warning)
            self.print(f"Warning: {progress.warning}")
        elif progress.phase == "following" and not progress.notice:
            self._show_following(progress)
        elif self._quiet:
            pass
        elif progress.notice:
            self.print(progress.notice)
        else:
            self._show(progress)

    def _show_following(self, progress: Progress) -> None:
        """Print a moment only if it is the first, or follows a problem, and a problem only now and then."""
        from shardkv.backup.times import format_time

        if progress.problem:
            if not self._is_behind or time.monotonic() >= self._problem_at:
                self._problem_at = time.monotonic() + LINE_INTERVAL_S
                self.print(f"Warning: changes are not being {self.VERB}. Retrying: {progress.problem}")
            self._is_behind = True
            return
        text = f"{self.VERB.capitalize()} the changes up to {format_time(progress.stored_ms)}."
        self.update(0, text, description="Following", total=None)
        if self._is_behind or (self._is_behind is None and not self._quiet):
            self.print(text)
        self._is_behind = False
        show({f"{self.VERB}_ms": progress.stored_ms})

    def _show(self, progress: Progress) -> None:
        label, done, total = progress.phase.capitalize(), progress.done, progress.total
        if progress.problem:
            if time.monotonic() >= self._problem_at:
                self._problem_at = time.monotonic() + LINE_INTERVAL_S
                self.print(f"Retrying: {progress.problem}")
        elif progress.bytes_total or progress.bytes_done:
            note = f"{done} of {total} shards" if progress.phase == "replicating" else counted(done, "key")
            self.show_bytes(progress.bytes_done, progress.bytes_total, label=label, note=note)
        elif progress.phase == "replicating":
            self.show_text(done, total, f"{done} of {total} shards", label=label)
        elif progress.phase in ("comparing", "writing"):
            self.show_text(done, total, counted(done, "key"), label=label)
        elif total:
            self.show_bytes(done, total, label=label)
        else:
            text = "the nodes flush and compact" if progress.phase == "preparing" else "waiting for the nodes"
            self.show_text(0, 0, text, label=label)

    def print(self, text: str) -> None:
        with suppress(OSError):  # a closed pipe or terminal is no reason to end a backup
            super().print(escaped(text))

    @contextmanager
    def hidden(self) -> Iterator[None]:
        if self._bar is not None:
            self._bar.stop()
        yield
        if self._bar is not None:
            self._bar.start()


@contextmanager
def _running(*, quiet: bool = False, when_slow: str = "") -> Iterator[BackupProgress]:
    """Report progress, and free the locks if a signal comes. `when_slow`: a message in place of the bar."""
    if quiet:
        cancel_slow_message()
    with (
        unwinding_on_signals(),
        message_when_slow(when_slow) if when_slow and not quiet else nullcontext(),
        BackupProgress(quiet=quiet, has_bar=not when_slow) as progress,
    ):
        yield progress


def _confirm_on_terminal(message: str, *, yes: bool) -> None:
    """Without a terminal, only print the message: scripts of earlier releases pass no --yes."""
    confirm(escaped(message), yes=yes or not (sys.stdin.isatty() and sys.stderr.isatty()))


def _keyed(location: str, key_file: str | None) -> Location:
    """Read the key once for several calls: its file may be a pipe."""
    from shardkv.backup.location.key_file import with_key

    return with_key(location, key_file)


def _when_unlocked(call: Callable[[], T], wait_s: float, progress: BackupProgress) -> T:
    """Repeat a call for up to `wait_s`, while another command holds the lock of its location."""
    from shardkv.backup import Progress

    if not wait_s >= 0:
        raise click.BadParameter("It must be zero or more.", param_hint="--wait")
    end, failures = time.monotonic() + wait_s, 0
    while True:
        try:
            return call()
        except StoreLocked as error:
            if (left_s := end - time.monotonic()) <= 0:
                raise
            if not failures:
                progress(Progress("preparing", notice=f"{error.message} Waiting for up to {time_text(left_s)}."))
        time.sleep(min(left_s, backoff_s(failures, initial_s=LOCK_PAUSE_MIN_S, max_s=LOCK_PAUSE_MAX_S)))
        failures += 1


@click.group()
def backup() -> None:
    """Create, follow, verify and restore backups. LOCATION is a directory or s3://BUCKET/PREFIX.

    S3 needs the extra s3, and reads AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION, AWS_ENDPOINT_URL and
    AWS_CA_BUNDLE. Encryption needs the extra encryption, and a key from `new-key`.

    The owner of the cluster can run every command. A user needs the right `backup` for `create` and `follow`, and the
    right `admin` for `restore` and `unfollow`.

    docs/backup.md is the guide.

    \b
    Example:
      shardkv backup create /mnt/backups
      shardkv backup restore /mnt/backups
    """
    share_heaps_among_threads()  # `follow` starts threads for each moment, and runs for months


@backup.command(short_help="Save all keyspaces as of one moment.")
@location_argument
@key_option
@click.option("--keyspace", "keyspaces", metavar="NAME", multiple=True, help="Only this keyspace. Can be repeated.")
@click.option("--full", is_flag=True, help="Also copy the files that LOCATION already has.")
@identity_options
@rate_option
@wait_option
@quiet_option
@json_option()
@with_admin
def create(
    admin: Admin, /, location: str, keyspaces: tuple[str, ...], wait_s: float, quiet: bool, **options: Any
) -> None:
    """Save all keyspaces as of one moment, while the cluster serves. Only new files are copied.

    \b
    Example:
      shardkv backup create /mnt/backups --rate 50
    """
    keyed = _keyed(location, options.pop("key_file"))
    ids = options.pop("cluster_id"), options.pop("location_id")
    with _running(quiet=quiet) as progress:

        def call() -> Backup:
            check_identity(admin, location, *ids)
            return admin.create_backup(keyed, keyspaces=keyspaces or None, on_progress=progress, **options)

        made = _when_unlocked(call, wait_s, progress)
    sizes = f"{size_text(made.bytes)}, {size_text(made.copied_bytes)} of it new"
    saved = _keyspaces_of(made, counted(len(made.keyspaces) + len(made.omitted), "keyspace"))
    text = f"Created backup {made.id}: {saved}, {sizes}."
    if made.caches:
        text += f" It leaves out {counted(len(made.caches), 'cache')}: {', '.join(made.caches)}."
    show(plain(made), None if quiet else text)


@backup.command(short_help="Store all changes, to restore any moment.")
@location_argument
@key_option
@click.option("--every", type=SECONDS, default="10s", metavar="TIME", help="The time between two stored moments.")
@click.option("--keep", type=SECONDS, default="1d", metavar="TIME", help="How long it may be down and still continue.")
@click.option("--keyspace", "keyspaces", metavar="NAME", multiple=True, help="Only this keyspace. Can be repeated.")
@click.option("--wait-for-lock", is_flag=True, help="If another `follow` uses LOCATION, wait to take over from it.")
@click.option("--rotate-ends", is_flag=True, help="For a bucket with versions. 0.9.0 cannot read LOCATION then.")
@identity_options
@rate_option
@quiet_option
@json_option("Print a JSON object for each stored moment.")
@with_admin
def follow(admin: Admin, /, location: str, keyspaces: tuple[str, ...], quiet: bool, **options: Any) -> None:
    """Store all changes until it is stopped, so that `restore --at` can go back to any moment.

    It takes a backup first, unless it can continue an earlier run. Keep running `create` and `prune` beside it.

    \b
    Example:
      shardkv backup follow /mnt/backups
    """
    selected = None if in_shell() else (click.get_current_context().find_root().obj or {}).get("keyspace")
    names = keyspaces or (None if selected is None else [selected])
    check_identity(admin, location, options.pop("cluster_id"), None)
    with _running(quiet=quiet) as progress:
        admin.follow_backup(location, keyspaces=names, on_progress=progress, **options)


@backup.command(short_help="Free the history of a `follow` that has ended.")
@click.argument("location", type=click.Path(readable=False), required=False)
@key_option
@yes_option
@json_option()
@with_admin
def unfollow(admin: Admin, /, location: str | None, key_file: str | None, yes: bool) -> None:
    """Free the history that the nodes keep for a `follow` that was stopped, and stop monitoring it. The stored changes
    remain.

    With LOCATION, free only its history. A `follow` into another location continues, and is still monitored. After
    the last `follow`, leave out LOCATION.

    \b
    Example:
      shardkv backup unfollow
    """
    message = (
        "After this, `backup follow` cannot continue, and starts over with a new backup. Other watches "
        "with the same `keep` may expire."
    )
    if location is not None:
        message = f"After this, `backup follow` cannot continue in {location}, and starts over with a new backup."
    confirm(message, yes=yes)
    with unwinding_on_signals():
        ended = admin.unfollow_backup(location, key_file=key_file)
    text = "The nodes are freeing the history."
    if not ended and location is not None:
        text = (
            "This location is a copy, and the nodes still keep the history of its original. To free that, pass the "
            "location that `follow` has used, on S3 with the same endpoint. If that is gone and no other `follow` "
            "runs, leave out the location."
        )
    elif not ended:
        text = (
            "No `backup follow` has reported to this cluster. If one has ended before its first moment, find its "
            "ranges with `shardkv cluster history`, and free them with `shardkv cluster free-history ID`."
        )
    show({"unfollowed": ended}, text)


@backup.command("list")
@location_argument
@key_option
@json_option()
def list_command(location: str, key_file: str | None) -> int:
    """List the backups, oldest first, and the times that `restore --at` can go back to.

    \b
    Example:
      shardkv backup list /mnt/backups
    """
    from shardkv.backup import list_backups, list_periods

    keyed = _keyed(location, key_file)
    with _running(when_slow="Reading the manifests ...") as progress:
        backups = list_backups(keyed, on_progress=progress)
        periods = list_periods(keyed, on_progress=progress)
    show({"backups": plain(backups), "periods": plain(periods)}, _listing(backups, location) + _periods(periods))
    return UNAVAILABLE if any(each.state == "unreadable" for each in backups) else 0


@backup.command(short_help="Check that backups are intact.")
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
    from shardkv.backup import verify_backups

    selected, repairs = (options.pop("router"), options.pop("data_dir")), options.pop("repair")
    if any(selected) and not repairs:
        raise click.UsageError("Only --repair needs a cluster. Add that, or leave out --router and --data-dir.")
    if repairs and options["id"] is not None:
        raise click.UsageError("--repair checks the newest backup, so it takes no --id.")
    keyed = _keyed(location, options["key_file"])
    with _running(quiet=quiet) as progress:
        check = partial(
            verify_backups, keyed, options["id"], quick=options["quick"], share=options["share"], on_progress=progress
        )
        result = check()
        if repairs:
            result = _repaired(selected, keyed, result, check, progress)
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
) -> Verified:
    """`selected`: --router and --data-dir."""
    from shardkv.admin import Admin
    from shardkv.backup.repair import repaired

    with Admin(router_address(click.get_current_context(), *selected)) as admin:
        last, is_unmarked = admin.status().last_backup, bool(progress.warnings)  # it warns if it cannot mark damage
        create = partial(admin.create_backup, location, full=is_unmarked, on_progress=progress)
        waiting = partial(_when_unlocked, create, REPAIR_WAIT_S, progress)
        return repaired(admin._for_backup(0, progress), found, "" if last is None else last.id, waiting, check)


@backup.command(short_help="Delete old backups and unused files.")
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

    A backup of only some keyspaces never displaces a backup of all of them. While the newest backup lacks lost keys,
    the last backup before that loss stays.

    \b
    Example:
      shardkv backup prune /mnt/backups --keep 7
    """
    from shardkv.backup import prune_backups

    keyed = _keyed(location, options.pop("key_file"))
    chosen = {name: options[name] for name in ("keep", "ids", "force")}
    if options["ids"] and not options["dry_run"] and not prune_backups(keyed, dry_run=True, **chosen).kept:
        _confirm_on_terminal(f"Warning: this leaves no backup in {location}. To keep N, pass --keep N.", yes=yes)
    with _running(quiet=quiet, when_slow="Pruning ...") as progress:
        result = _when_unlocked(partial(prune_backups, keyed, on_progress=progress, **options), wait_s, progress)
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


@backup.command(short_help="Restore a backup into a running cluster.")
@location_argument
@key_option
@click.option("--id", help="The id or number of the backup. Default: the newest.")
@click.option(
    "--at",
    metavar="TIME",
    help="The last moment up to then that `follow` stored: 10m, 14:01, 2027-01-31T14:01Z. `latest`: the newest state.",
)
@click.option("--lost", is_flag=True, help="After an accepted loss, put back the lost keys, and keep all later writes.")
@click.option(
    "--prefix",
    type=BYTES,
    help="Put back only the keys with this prefix, and delete those that did not exist. See also --keyspace.",
)
@click.option("--dry-run", is_flag=True, help="Only count the keys that would change.")
@click.option("--keyspace", metavar="NAME", help="Restore only this keyspace. Default: all, even with --prefix.")
@click.option("--as", "as_name", metavar="NAME", help="Restore it under this name.")
@click.option("--replace", is_flag=True, help="Replace keyspaces that have data. That data is deleted.")
@click.option("--replicas", type=int, help="Copies of each shard. Default: as in the replaced or saved keyspace.")
@click.option("--users", is_flag=True, help="Also add the saved users that do not exist.")
@click.option("--settings", is_flag=True, help="Also apply the saved `cluster settings`.")
@click.option("--try-anyway", is_flag=True, help="Only warn if it does not seem to fit. A full disk stops all writes.")
@rate_option
@yes_option
@quiet_option
@json_option()
@with_admin
def restore(admin: Admin, /, location: str, keyspace: str | None, yes: bool, quiet: bool, **options: Any) -> int:
    """Restore a backup into a running cluster of any size. If it is interrupted, run it again.

    With --replace, --prefix or --lost, it first names the cluster, backup and keyspaces, and asks on a terminal.
    --lost exits with 1 if some keys stay lost.

    --at restores the last stored moment at or before a time, such as `10m` (ago), `14:01`, `yesterday 2:01 PM` or
    `2027-01-31T14:01Z`. Without a zone, the time is local. TMPDIR needs room for the changes since the last backup.

    \b
    Example:
      shardkv backup restore /mnt/backups
      shardkv backup restore /mnt/backups --at latest --users --settings
      shardkv backup restore /mnt/backups --lost
      shardkv backup restore /mnt/backups --id 12 --keyspace shop --as shop-monday
      shardkv backup restore /mnt/backups --at 10m --keyspace shop --prefix user: --dry-run
    """
    if keyspace is None:
        keyspace = (click.get_current_context().find_root().obj or {}).get("keyspace")
    return run_restore(admin, location, _running(quiet=quiet), keyspace=keyspace, yes=yes, quiet=quiet, **options)


@backup.command(short_help="Remove the lock of a command that was killed.")
@location_argument
@yes_option
@json_option()
def unlock(location: str, yes: bool) -> None:
    """Remove the lock that a killed `create`, `prune` or `follow` left on S3, without waiting for it to expire. First
    make sure that the command no longer runs. It names the holder. On a terminal, it asks unless that has ended.

    \b
    Example:
      shardkv backup unlock s3://backups/shardkv
    """
    from shardkv.backup import unlock_backups

    def on_holder(holder: str, may_run: bool) -> None:
        effect = "If that still runs, this ends it." if may_run else "That has ended."
        _confirm_on_terminal(f"The lock belongs to {holder}. {effect}", yes=yes or not may_run)

    with _running(when_slow="Reading the lock ...") as progress:
        removed = unlock_backups(location, on_progress=progress, on_holder=on_holder)
    show({"unlocked": removed}, "Removed the lock." if removed else "There is no lock.")


@backup.command("new-key", short_help="Create a key file for encrypted backups.")
@click.argument("file", type=click.Path(readable=False))
@json_option()
def new_key(file: str) -> None:
    """Write a random key for --key-file to FILE, which must not exist. Without the key, the backups are lost, so keep a
    copy away from both the cluster and the backups.

    \b
    Example:
      shardkv backup new-key backup.key
    """
    from shardkv.backup.location.key_file import create_key_file

    create_key_file(file)
    show(
        {"key_file": file}, f"Created {file}. Keep a copy in a safe place: without it, the backups cannot be restored."
    )


def _listing(backups: list[Backup], location: str) -> str:
    if not backups:
        return f"There are no backups in {location}."
    problems = [*dict.fromkeys(problem for each in backups for problem in each.problems)]
    more = [f"... and {len(problems) - PROBLEMS_SHOWN} more."] if len(problems) > PROBLEMS_SHOWN else []
    header = ("backup", "state", "cluster", "keyspaces", "size", "new")
    return "\n".join([table(header, [*map(_row, backups)]), *problems[:PROBLEMS_SHOWN], *more])


def _periods(periods: list[Period]) -> str:
    from shardkv.backup.times import format_time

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


def _keyspaces_of(backup: Backup, total: str) -> str:
    return f"{len(backup.keyspaces)} of {total}" if backup.omitted else total


def _row(each: Backup) -> tuple[str, ...]:
    keyspaces = _keyspaces_of(each, str(len(each.keyspaces) + len(each.omitted)))
    known = (each.cluster_id[:8], keyspaces, size_text(each.bytes), size_text(each.copied_bytes))
    return (each.id, each.state, *(known if each.taken_ms else "----"))
