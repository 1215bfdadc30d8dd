"""`shardkv cluster history` and `free-history`."""

import time

import click

from shardkv.base.units import counted, table
from shardkv.cli.admin_options import (
    plain,
    selected_address,
    selected_routers,
    size_text,
    time_text,
    token_text,
    with_admin,
)
from shardkv.cli.options import confirm, json_option, keyspace_option, keyspaces, show, yes_option
from shardkv.cli.progress import cancel_slow_message
lazy from shardkv.admin import Admin, RecordedRange
lazy from shardkv.backup.following.history import chosen

_keyspace = click.option(
    "--keyspace", metavar="NAME", shell_complete=keyspaces, help="Only this keyspace.  [default: all]"
)


@click.command(short_help="List the ranges that are recorded for watches.")
@_keyspace
@json_option()
@with_admin
def history(admin: Admin, keyspace: str | None) -> None:
    """List the ranges whose changes the nodes keep for watches, largest first.

    An open watch keeps postponing the end of its range. Sizes are for one replica; large ones are estimates.

    \b
    Example:
      shardkv cluster history
    """
    ranges = admin.history(keyspace_option())
    show(plain({"ranges": ranges}), _table(ranges) if ranges else "Nothing is recorded for watches.")


@click.command("free-history", short_help="Stop recording ranges for watches, and free their changes.")
@click.argument("ids", metavar="[ID]...", nargs=-1)
@click.option("--all", "frees_all", is_flag=True, help="Free all ranges, or those of the selected keyspace.")
@_keyspace
@yes_option
@json_option()
@with_admin
def free_history(admin: Admin, ids: tuple[str, ...], keyspace: str | None, *, frees_all: bool, yes: bool) -> None:
    """Stop recording ranges that `cluster history` lists, and free their changes.

    Their watches and saved cursors expire, unless another range has their keys. A running `backup follow` that loses
    its range starts over with a new backup.

    \b
    Example:
      shardkv cluster free-history --all --keyspace sessions
    """
    if frees_all == bool(ids):
        raise click.UsageError("Pass either --all, or ids from `shardkv cluster history`.")
    ranges = chosen(admin.history(selected_routers().named_keyspace), ids or None)
    cancel_slow_message()
    if ranges:
        names = ", ".join(sorted({each.keyspace for each in ranges}))
        what = f"{counted(len(ranges), 'range')} in {names} at {selected_address()}"
        confirm(f"The watches and saved cursors of {what} will expire.{_effect_on_follow(ranges)}", yes=yes)
        ranges = admin.free_history(ids or None, keyspace=keyspace)
    text = f"The nodes are freeing the history of {counted(len(ranges), 'range')}.{_effect_on_follow(ranges)}"
    show(plain({"freed": ranges}), text if ranges else "Nothing is recorded for watches.")


def _effect_on_follow(ranges: list[RecordedRange]) -> str:
    count = sum(each.is_followed for each in ranges)
    if not count:
        return ""
    return (
        f" `backup follow` loses the changes that it has not stored yet in {counted(count, 'keyspace')}, and starts "
        "over with a new backup."
    )


def _table(ranges: list[RecordedRange]) -> str:
    rows = [
        (
            each.id,
            each.keyspace,
            token_text(each.start) or "(start)",
            token_text(each.stop) or "(end)",
            time_text(each.keep_ms / 1000),
            time_text(max(0, each.until_ms / 1000 - time.time())),
            size_text(each.bytes),
            "backup follow" if each.is_followed else "watch",
        )
        for each in ranges
    ]
    return table(("id", "keyspace", "from", "to", "keep", "ends in", "size", "for"), rows)
