"""`shardkv backup`. backup_maintenance.py has the commands that work on a location."""

from typing import Any

import click

from shardkv.base.system import share_heaps_among_threads
from shardkv.base.units import counted
from shardkv.cli.admin.backup_maintenance import keyspaces_of, list_command, prune, unlock, verify
from shardkv.cli.admin.backup_options import (
    check_identity,
    identity_options,
    key_option,
    keyed_location,
    location_argument,
    rate_option,
    wait_option,
    with_time_limit,
)
from shardkv.cli.admin.backup_progress import running, when_unlocked
from shardkv.cli.admin.restore import run_restore
from shardkv.cli.admin_options import plain, size_text, with_admin
from shardkv.cli.ending_signals import unwinding_on_signals
from shardkv.cli.key_arguments import key_options
from shardkv.cli.main import NOT_FOUND
from shardkv.cli.options import (
    KEY,
    SECONDS,
    confirm,
    json_option,
    keyspace_option,
    quiet_option,
    show,
    yes_option,
)
lazy from shardkv.admin import Admin
lazy from shardkv.backup import Backup
lazy from shardkv.backup.location.key_file import create_key_file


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
@with_time_limit
@with_admin
def create(
    admin: Admin, /, location: str, keyspaces: tuple[str, ...], wait_s: float, quiet: bool, **options: Any
) -> None:
    """Save all keyspaces as of one moment, while the cluster serves. Only new files are copied.

    \b
    Example:
      shardkv backup create /mnt/backups --rate 50
    """
    keyed = keyed_location(location, options.pop("key_file"))
    ids = options.pop("cluster_id"), options.pop("location_id")
    with running(quiet=quiet) as progress:

        def call() -> Backup:
            check_identity(admin, location, *ids)
            return admin.create_backup(keyed, keyspaces=_to_save(keyspaces), on_progress=progress, **options)

        made = when_unlocked(call, wait_s, progress)
    sizes = f"{size_text(made.bytes)}, {size_text(made.copied_bytes)} of it new"
    saved = keyspaces_of(made, counted(len(made.keyspaces) + len(made.omitted), "keyspace"))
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
@click.option("--rotate-ends", is_flag=True, help="For a bucket with versions.")
@identity_options
@rate_option
@quiet_option
@json_option("Print a JSON object for each stored moment.", is_stream=True)
@with_admin
def follow(admin: Admin, /, location: str, keyspaces: tuple[str, ...], quiet: bool, **options: Any) -> None:
    """Store all changes until it is stopped, so that `restore --at` can go back to any moment.

    It takes a backup first, unless it can continue an earlier run. Keep running `create` and `prune` beside it.

    \b
    Example:
      shardkv backup follow /mnt/backups
    """
    check_identity(admin, location, options.pop("cluster_id"), None)
    with running(quiet=quiet) as progress:
        admin.follow_backup(location, keyspaces=_to_save(keyspaces), on_progress=progress, **options)


def _to_save(keyspaces: tuple[str, ...]) -> tuple[str, ...] | None:
    """Return the keyspaces of --keyspace, or None for all. A URL never narrows a backup."""
    before_command = keyspace_option()
    return keyspaces or (None if before_command is None else (before_command,))


@backup.command(short_help="Free the history of a `follow` that has ended.")
@click.argument("location", type=click.Path(readable=False), required=False)
@key_option
@yes_option
@json_option()
@with_admin
def unfollow(admin: Admin, /, location: str | None, key_file: str | None, yes: bool) -> int:
    """Free the history that the nodes keep for a `follow` that was stopped, and stop monitoring it. The stored changes
    remain.

    With LOCATION, free only its history. A `follow` into another location continues, and is still monitored. After
    the last `follow`, leave out LOCATION. Exits with 1 if LOCATION is only a copy, so that nothing is freed.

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
    return NOT_FOUND if location is not None and not ended else 0


@backup.command(short_help="Restore a backup into a running cluster.")
@location_argument
@key_option
@click.option("--id", help="The id or number of a backup. Default: the newest stored state.")
@click.option(
    "--at",
    metavar="TIME",
    help="The last moment up to then that `follow` stored: 10m, 14:01, 2027-01-31T14:01Z. `latest`: the newest state.",
)
@click.option("--lost", is_flag=True, help="After an accepted loss, put back the lost keys, and keep all later writes.")
@click.option(
    "--prefix",
    type=KEY,
    help="Put back only the keys with this prefix, and delete those that did not exist.",
)
@click.option("--dry-run", is_flag=True, help="Only count the keys that would change.")
@click.option(
    "--keyspace",
    metavar="NAME",
    help="Restore only this keyspace. Default: that of the URL, else all; with --prefix, `default`.",
)
@click.option("--as", "as_name", metavar="NAME", help="Restore it under this name.")
@click.option("--replace", is_flag=True, help="Replace keyspaces that have data. That data is deleted.")
@click.option("--replicas", type=int, help="Copies of each shard. Default: as in the replaced or saved keyspace.")
@click.option("--users", is_flag=True, help="Also add the saved users that do not exist.")
@click.option("--settings", is_flag=True, help="Also apply the saved `cluster settings`.")
@click.option(
    "--allow-deleted-keys",
    is_flag=True,
    help="With --lost: accept that keys come back that were deleted while a process ran 0.10.0.",
)
@click.option("--try-anyway", is_flag=True, help="Only warn if it does not seem to fit. A full disk stops all writes.")
@rate_option
@key_options
@yes_option
@quiet_option
@json_option()
@with_time_limit
@with_admin
def restore(admin: Admin, /, location: str, yes: bool, quiet: bool, **options: Any) -> int:
    """Restore a backup into a running cluster of any size. If it is interrupted, run it again.

    Before --replace, --prefix or --lost changes a keyspace, it asks. To replace data, it needs --at or --id if changes
    were stored after the newest backup. It exits with 1 if a keyspace or some lost keys cannot be restored,
    and with 3 if the data is restored, but a node with the old data does not answer.

    --at restores the last stored moment at or before a time, such as `10m` (ago), `14:01`, `yesterday 2:01 PM` or
    `2027-01-31T14:01Z`. Without a zone, the time is local. TMPDIR needs room for the changes since the last backup.

    \b
    Example:
      shardkv backup restore /mnt/backups --users --settings
      shardkv backup restore /mnt/backups --at 14:01 --replace
      shardkv backup restore /mnt/backups --lost
      shardkv backup restore /mnt/backups --id 12 --keyspace shop --as shop-monday
      shardkv backup restore /mnt/backups --at 10m --keyspace shop --prefix user: --dry-run
    """
    return run_restore(admin, location, running(quiet=quiet), yes=yes, quiet=quiet, **options)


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
    create_key_file(file)
    show(
        {"key_file": file}, f"Created {file}. Keep a copy in a safe place: without it, the backups cannot be restored."
    )


for command in (list_command, verify, prune, unlock):
    backup.add_command(command)
