"""The maximum size of a keyspace on the command line: its options, its change, and its table in the status."""

from collections.abc import Callable, Iterable
from typing import Any

import click

from shardkv.base.units import size_text, table
from shardkv.cli.admin_options import plain, selected_address
from shardkv.cli.options import confirm, show, size
lazy from shardkv.admin import Admin, Keyspace

MAX_SIZE_HELP = "Limit on its keys and values, such as 500M; 0 for none."
WHEN_FULL_HELP = "Beyond --max-size: refuse writes (the default), or evict keys that were not used recently."
CACHE_HELP = "Make it a cache: it evicts beyond --max-size. Backups skip it until it has a table, queue or log."


def size_options[C: Callable[..., Any]](command: C) -> C:
    """Add the options `max_bytes`, `when_full` and `cache`. Each is None unless it is given."""
    click.option("--cache/--no-cache", default=None, help=CACHE_HELP)(command)
    click.option("--when-full", type=click.Choice(["refuse", "evict"]), help=WHEN_FULL_HELP)(command)
    return click.option("--max-size", "max_bytes", type=size, metavar="SIZE", help=MAX_SIZE_HELP)(command)


def change_size(admin: Admin, name: str, changes: dict[str, Any], *, yes: bool) -> None:
    """Change the limit of a keyspace. Ask first if it starts to evict, or backups start to leave it out."""
    current = next((each for each in admin.keyspaces() if each.name == name), None)
    if current is not None and (changes["max_bytes"] or (current.max_bytes and changes["max_bytes"] is None)):
        evicts = f"Keyspace {name} at {selected_address()} will delete keys to stay within its size"
        if changes["cache"] and not current.cache:
            confirm(f"{evicts}, and backups will leave it out, with any queues, tables and logs in it.", yes=yes)
        elif changes["when_full"] == "evict" and current.when_full != "evict":
            confirm(f"{evicts}.", yes=yes)
    changed = admin.set_size(name, **changes)
    show(plain(changed), limit_text(changed) or f"Keyspace {name} has no maximum size.")


def limit_text(keyspace: Keyspace) -> str:
    """Describe the limit of a keyspace in a sentence. Empty if it has none."""
    if keyspace.max_bytes is None:
        return ""
    beyond = f"beyond {size_text(keyspace.max_bytes)}"
    if keyspace.cache:
        return (
            f"Keyspace {keyspace.name} is a cache: it evicts keys {beyond}, and backups leave it out until it has a "
            "table, queue or log."
        )
    return f"Keyspace {keyspace.name} {'evicts keys' if keyspace.when_full == 'evict' else 'refuses writes'} {beyond}."


def size_tables(keyspaces: Iterable[dict[str, Any]]) -> list[str]:
    """Format the keyspaces that have a limit, if there are any."""
    rows = [
        (
            each["name"],
            size_text(each["used_bytes"]),
            size_text(each["max_bytes"]),
            "evict (cache)" if each["cache"] else each["when_full"],
            f"{each['evicted_keys']:,}",
        )
        for each in keyspaces
        if each.get("max_bytes")
    ]
    return [table(("keyspace", "used", "maximum", "when full", "evicted keys"), rows)] if rows else []
