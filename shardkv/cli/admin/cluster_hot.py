"""`shardkv cluster hot`."""

from typing import Any

import click

from shardkv.base.units import rate_text, shortened, size_text, table
from shardkv.cli.admin_options import plain, with_admin
from shardkv.cli.main import UNAVAILABLE
from shardkv.cli.options import SECONDS, as_fields, json_option, keyspace_option, keyspaces, printable, show
from shardkv.cli.progress import ProgressBar, cancel_slow_message
from shardkv.cli.terminal import echo
lazy from shardkv.admin import Admin, HotKey, HotKeys, KeyConflicts

KEY_CHARACTERS_MAX = 1000
LISTS = ("keys_by_calls", "keys_by_bytes", "prefixes_by_calls", "prefixes_by_bytes")


@click.command(short_help="Name the hottest keys and prefixes.")
@click.option("--keyspace", metavar="NAME", shell_complete=keyspaces, help="Sample only this keyspace.")
@click.option("--shard", type=int, metavar="ID", help="Sample only this shard.")
@click.option("--seconds", type=SECONDS, default=5.0, help="How long to sample.")
@click.option("-n", "--limit", default=10, type=click.IntRange(1), help="Length of each list.")
@json_option()
@with_admin
def hot(admin: Admin, *, keyspace: str | None, shard: int | None, seconds: float, limit: int) -> int:
    """Sample the calls of all keyspaces, and name the hottest keys and prefixes, by calls, bytes and conflicts.

    Each row that is read, counted, written or deleted counts as a call. Above about 2,000 calls per second on a node,
    the figures are estimates. The nodes sample only while this command runs. `shardkv cluster clients` names the
    busiest programs.

    You need the right `monitor`, and see only keys that you may read. Exits with 3 if a node has missed some of the
    sample.

    \b
    Example:
      shardkv cluster hot --seconds 1
      shardkv cluster hot --shard 3 --limit 20 --json
    \f
    # Prefixes

    A prefix ends with a separator, such as `:` or `/`. The rows of a count or a range delete count for the prefix of
    its range, and have no bytes. Watches are not counted.
    """
    cancel_slow_message()
    with ProgressBar("Sampling", 100) as bar:
        found = admin.hot_keys(
            keyspace_option(),
            shard=shard,
            seconds=seconds,
            limit=limit,
            on_progress=lambda passed_s: bar.update(round(100 * passed_s / seconds), ""),
        )
    for node, reason in sorted(found.silent.items()):
        echo(f"Warning: calls on {node} are missing. {reason}", err=True)
    lists = {name: [*map(_fields, getattr(found, name))] for name in (*LISTS, "keys_by_conflicts")}
    show(plain(found) | lists, _text(found, shard))
    return UNAVAILABLE if found.silent else 0


def _fields(hot_key: HotKey | KeyConflicts) -> dict[str, Any]:
    figures = {name: value for name, value in plain(hot_key).items() if name != "key"}
    return as_fields(hot_key.key, None) | figures


def _text(found: HotKeys, shard: int | None) -> str:
    subject = f"Keyspace {found.keyspace}" if shard is None else f"Shard {shard} of keyspace {found.keyspace}"
    subject = subject if found.keyspace else "The cluster"
    scope = " for the keys that you may read" if found.is_restricted else ""
    if not found.seconds:
        return f"{subject} was not sampled."
    if not (found.calls_s or found.conflicts_s):
        return f"{subject} had no calls{scope} in {found.seconds:.1f} s."
    load = f"{rate_text(found.calls_s)} calls/s and {size_text(found.bytes_s)}/s"
    parts = [f"{subject} had {load}{scope} in {found.seconds:.1f} s. Each row counts as a call."]
    if not found.keys_by_calls:
        parts.append("No single key stands out.")
    for name in LISTS:
        if hottest := getattr(found, name):
            parts.append(_table(found, name, hottest))
    if found.keys_by_conflicts:
        parts.append(_conflicts_table(found))
    return "\n\n".join(parts)


def _table(found: HotKeys, name: str, hottest: list[HotKey]) -> str:
    are_keys = name.startswith("keys")
    rows = []
    for each in hottest:
        calls_s = each.reads_s + each.writes_s
        share = calls_s / found.calls_s if name.endswith("calls") else each.bytes_s / found.bytes_s
        figures = f"{share:.1%}", rate_text(each.reads_s), rate_text(each.writes_s), size_text(each.bytes_s)
        rows.append((*figures, each.keyspace, *([str(each.shard)] if are_keys else []), _key_text(each.key)))
    header = ("share", "reads/s", "writes/s", "bytes/s", "keyspace", *(("shard", "key") if are_keys else ("prefix",)))
    return f"{name.replace('_', ' ').capitalize()}:\n{table(header, rows)}"


def _conflicts_table(found: HotKeys) -> str:
    rows = [
        (
            f"{each.conflicts_s / found.conflicts_s:.1%}",
            rate_text(each.conflicts_s),
            each.keyspace,
            str(each.shard),
            _key_text(each.key),
        )
        for each in found.keys_by_conflicts
    ]
    return f"Keys by conflicts:\n{table(('share', 'conflicts/s', 'keyspace', 'shard', 'key'), rows)}"


def _key_text(key: bytes) -> str:
    """Keep both ends of a long key, since its neighbors may differ at either. --json has all of it."""
    text = printable(key) or "(all keys)"
    return text if len(text) <= KEY_CHARACTERS_MAX else f"{shortened(text)} ({len(key):,} bytes)"
