"""The options that the commands for backups and standbys share."""

import functools
import re
from collections.abc import Callable
from datetime import date
from typing import Any

import click

from shardkv.cli.admin_options import parse_rate, selected_address
from shardkv.cli.options import (
    SECONDS,
)
from shardkv.errors import ClusterMismatch
lazy from shardkv.admin import Admin
lazy from shardkv.admin.backup_calls import limited_to
lazy from shardkv.backup.following.series_writer import cluster_id_of
lazy from shardkv.backup.location.identity import check_location_id
lazy from shardkv.backup.location.key_file import with_key
lazy from shardkv.backup.location.repository import Location, open_storage
lazy from shardkv.backup.transfer import ignore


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


def with_time_limit[R](command: Callable[..., R]) -> Callable[..., R]:
    """Let --timeout limit a whole backup, restore or promotion. Put it above `with_admin`, whose option it replaces.

    Requests keep their own timeout. A longer one would also let a backup hold all writes for longer.
    """

    @functools.wraps(command)
    def limited(*args: Any, limit_s: float | None, **options: Any) -> R:
        if limit_s is not None and "wait_s" in options:
            options["wait_s"] = min(options["wait_s"], limit_s)
        with limited_to(limit_s):
            return command(*args, timeout=None, **options)

    vars(limited)["__click_params__"] = [each for each in vars(command)["__click_params__"] if each.name != "timeout"]
    text = "Stop after this long, and exit with 3. The next run continues.  [default: no limit]"
    return click.option("--timeout", "limit_s", type=SECONDS, help=text)(limited)


def identity_options[T](command: Callable[..., T]) -> Callable[..., T]:
    """Add the options with which a service names what it was set up for. Pass them to `check_identity`."""
    cluster = click.option("--cluster-id", metavar="ID", help="Fail unless the cluster has this id.")
    location = click.option("--location-id", metavar="ID", help="Fail unless LOCATION has this id of `host service`.")
    return cluster(location(command))


def check_identity(admin: Admin, location: str, cluster_id: str | None, location_id: str | None) -> None:
    """The `Admin` keeps to the cluster that it has reached first."""
    if cluster_id is not None and (found := cluster_id_of(admin._for_backup(0, None).topology())) != cluster_id:
        raise ClusterMismatch(
            f"The cluster at {selected_address()} is {found}, not {cluster_id}. Nothing was written.",
            hint="If a service is to use this cluster from now on, repeat its `shardkv host service NAME`.",
        )
    if location_id is not None:
        check_location_id(open_storage(location, ignore), location_id)


def keyed_location(location: str, key_file: str | None) -> Location:
    """Read the key once for several calls: its file may be a pipe."""
    return with_key(location, key_file)
