"""`shardkv store`: inspect, verify, repair and compact a store while no process has it open."""

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import Any

import click
lazy import msgspec

from shardkv.base.units import counted
from shardkv.errors import StorageError
lazy from shardkv_node.engine.files.vfs import OsVfs
lazy from shardkv_node.engine.manifest.identity import read_identity
lazy from shardkv_node.engine.tables.format import FORMAT_VERSION
lazy from shardkv_node.engine.tools.compact import CompactReport, compact_store, outdated_tables
lazy from shardkv_node.engine.tools.dump import dump, store_stats
lazy from shardkv_node.engine.tools.repair import put_in_place, repair_store
lazy from shardkv_node.engine.tools.store_paths import StoreKind, find_store, find_target, offline
lazy from shardkv_node.engine.tools.verify import verify_file, verify_store
lazy from shardkv_node.replication.offline import mark_repaired, verify_log
lazy from shardkv_node.shard_changes.lost_shards import keeps_deletes
lazy from shardkv_node.state_files import read_topology
lazy from shardkv_node.transactions.offline import unfinished_transactions

DAMAGED = 1
"""Exit code if the store has problems, or a repair lost data."""


@click.group()
def store() -> None:
    """Inspect, verify, repair and compact the files of a store that no process has open.

    PATH is a node's data directory, its store directory, or the directory of an embedded engine. `inspect` and `verify`
    also accept a single file.

    `stats` and `inspect` also work on a store that is in use, but may then list a file that no longer exists.

    The commands exit with 1 for damage or lost data, with 2 if there is no store at PATH, and with 3 if the store is in
    use or has a newer format, or the disk is full.

    \b
    Example:
      shardkv store verify shardkv-data/node-1
    """


@store.command()
@click.argument("path", type=click.Path())
@click.option(
    "--limit",
    default=100,
    show_default=True,
    type=click.IntRange(0),
    help="Maximum number of items to print; 0 prints all.",
)
@click.option("--hidden", is_flag=True, help="Of a whole store, print only the unfinished transactions.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")
def inspect(path: str, limit: int, hidden: bool, as_json: bool) -> int:
    """Print the contents of a log segment, table, manifest or whole store.

    For a whole store, it ends with the unfinished transactions: each `part` with the keys that it has locked, and each
    `commit record`.

    \b
    Example:
      shardkv store inspect shardkv-data/node-1/store/wal/000001.wal --limit 20
    """
    vfs = OsVfs()
    kind, found = find_target(path, vfs)
    if hidden and kind is not StoreKind.STORE:
        raise click.UsageError("--hidden needs a whole store, not one of its files.")
    items = chain(
        () if hidden else dump(vfs, kind, found), unfinished_transactions(vfs, found) if kind is StoreKind.STORE else ()
    )
    for item in islice(items, limit or None):
        click.echo(_json(item) if as_json else _line(item))
    if limit and next(items, None) is not None:
        click.echo(f"... stopped at --limit {limit}; there are more.", err=True)
    return 0


@store.command()
@click.argument("path", type=click.Path())
@click.option("--json", "as_json", is_flag=True, help="Print the report as a JSON object.")
def verify(path: str, as_json: bool) -> int:
    """Verify every checksum in every file, and report the place of each problem. Exits with 1 if there are any.

    It also checks the order of keys, the number of rows, the chain of log segments, the sequence numbers, and a node's
    replication log. Damage in an older segment of that log is only a note, because a follower that needs it gets a full
    copy instead. Unused tables and a torn tail are notes too, and are removed when the store is next opened. After a
    crash, some damage looks like a torn tail.

    \b
    Example:
      shardkv store verify shardkv-data/node-1
    """
    vfs = OsVfs()
    kind, found = find_target(path, vfs)
    if kind is StoreKind.STORE:
        with offline(vfs, found), _bytes_bar(_bytes_below(found), "Verifying") as progress:
            report = verify_log(vfs, found, verify_store(vfs, found, progress))
    else:
        report = verify_file(vfs, kind, found)
    if as_json:
        _show_report({"path": found, **asdict(report)})
    else:
        for note in report.notes:
            click.echo(f"Note: {note}")
        for problem in report.problems:
            click.echo(f"Damaged: {problem}")
        outcome = counted(len(report.problems), "problem") if report.problems else "no problems"
        click.echo(f"{found}: {report.files} files, {report.bytes:,} bytes, {outcome}.")
    return DAMAGED if report.problems else 0


@store.command()
@click.argument("path", type=click.Path())
@click.option("--to", metavar="DIR", help="Directory for the repaired store.  [default: PATH with .repaired added]")
@click.option("--replace", is_flag=True, help="Replace the damaged store, which is kept as .damaged.")
@click.option(
    "--label",
    "labels",
    multiple=True,
    metavar="TABLET=LABEL",
    help="Label of a tablet whose label was lost; repeatable.",
)
@click.option("--json", "as_json", is_flag=True, help="Print the report as a JSON object.")
def repair(path: str, to: str | None, replace: bool, labels: tuple[str, ...], as_json: bool) -> int:
    """Write a new, consistent store with everything that is readable, and report what was lost.

    The damaged store is not changed. Exits with 1 if anything was lost.

    The store id, the tablets and their labels stay the same. Nothing is saved from a node's replication log, and the
    exit code covers only the store.

    \b
    Example:
      shardkv store repair shardkv-data/node-1 --replace
    \f
    # What a repair loses

    Damage to the filter, index or footer of a table, or to IDENTITY or CURRENT, loses nothing. A damaged block of a
    table or group in the log loses only its own rows, also if a disk sector is unreadable. If a whole table or log
    segment is lost, the report has its number of rows if the manifest knows it. A damaged manifest loses no rows, but
    may lose deletes and labels.

    A block has a few KiB, and the report names its range of keys. Two kinds of loss cannot be detected, and the report
    warns when they are possible:

    - If a lost row was newer than a saved one, the older row reappears. If the lost row was a delete, the key does.
    - Without a complete manifest, it is unknown which tables had been replaced, so deleted rows may reappear. So may
      those that `drop-range` has cut off a file.

    # Lost labels

    The labels of tablets are stored only in the manifest. If they are lost, pass them with `--label TABLET=LABEL`. In
    the store of a node, a label is the number of a shard; in an embedded store, it is `default`. A hidden tablet is
    then no longer recognized and needs a label too, and writes that were in flight may be applied twice.
    """
    if replace and to:
        raise click.UsageError("--replace writes the repaired store to the original path; omit --to.")
    vfs = OsVfs()
    found = find_store(path).rstrip("/")
    with offline(vfs, found):
        if not verify_log(vfs, found, verify_store(vfs, found)).problems:
            click.echo(_json({"store": found, "damaged": False}) if as_json else f"No problems found in {found}.")
            return 0
        with _bytes_bar(_bytes_below(found), "Saving") as progress:
            report = repair_store(
                vfs,
                found,
                to or f"{found}.repaired",
                labels=_labels(labels),
                progress=progress,
                label_keeps_deletes=kept_deletes(found),
            )
        if mark_repaired(vfs, found, report.target):
            report.warnings.append(
                "The node will fetch its replicas from other nodes. Where it has the last in-sync one, the latest "
                "writes may be missing, and the shard waits for `shardkv cluster recover --accept-data-loss NODE`."
            )
        kept = put_in_place(vfs, found, report.target) if replace else None
    facts = {
        "store": found,
        "damaged": True,
        "repaired": found if kept else report.target,
        "kept": kept or found,
        "rows": report.rows,
        "lost": report.losses,
        "warnings": report.warnings,
    }
    if as_json:
        _show_report(facts)
    else:
        for loss in report.losses:
            click.echo(f"Damaged: {loss}")
        for warning in report.warnings:
            click.echo(f"Note: {warning}")
        click.echo(f"Saved {sum(report.rows.values())} rows in {len(report.rows)} tablets to {facts['repaired']}.")
        click.echo(f"The damaged store is in {facts['kept']}.")
        if not kept:
            click.echo(f"To use the repaired store: mv {found} {found}.damaged && mv {report.target} {found}")
    return DAMAGED if report.losses else 0


@store.command()
@click.argument("path", type=click.Path())
@click.option("--json", "as_json", is_flag=True, help="Print the result as a JSON object.")
@click.option(
    "--rewrite-filters",
    is_flag=True,
    help="Also rewrite the tables with the filters or indexes of an earlier release, which make some reads slower.",
)
def compact(path: str, as_json: bool, rewrite_filters: bool) -> int:
    """Merge all tables into one level. This frees the space of overwritten and deleted rows.

    \b
    Example:
      shardkv store compact shardkv-data/node-1
    """
    found = find_store(path)
    report = _compact(found, "Compacting", rewrite_filters=rewrite_filters)
    if as_json:
        click.echo(_json({"store": found, **asdict(report)}))
    else:
        sizes = f"{report.bytes_before:,} bytes before, {report.bytes_after:,} bytes after"
        click.echo(f"{found}: {sizes} {counted(report.compactions, 'compaction')}.")
    return 0


@store.command()
@click.argument("path", type=click.Path())
@click.option("--json", "as_json", is_flag=True, help="Print the result as a JSON object.")
def stats(path: str, as_json: bool) -> int:
    """Print sizes, levels, rows and tombstones. Reads only the manifest and the log.

    \b
    Example:
      shardkv store stats shardkv-data/node-1 --json
    """
    facts = store_stats(OsVfs(), find_store(path))
    if as_json:
        click.echo(_json(facts))
        return 0
    log = facts.pop("log")
    tablets = facts.pop("tablets")
    for name, value in facts.items():
        click.echo(f"{name:15} {value:,}" if isinstance(value, int) else f"{name:15} {value}")
    click.echo("log             " + _pairs(log))
    for tablet in tablets:
        levels = tablet.pop("levels")
        click.echo(f"tablet {tablet.pop('tablet')}: {_pairs(tablet)}")
        for level in levels:
            click.echo(f"  level {level.pop('level')}: {_pairs(level)}")
    return 0


@store.command()
@click.argument("path", type=click.Path())
@click.option("--json", "as_json", is_flag=True, help="Print the result as a JSON object.")
def upgrade(path: str, as_json: bool) -> int:
    """Rewrite tables of an older format in the newest one. Compactions do the same over time.

    \b
    Example:
      shardkv store upgrade shardkv-data/node-1
    """
    vfs = OsVfs()
    found = find_store(path)
    with offline(vfs, found):
        read_identity(vfs, found)  # raises UnsupportedFormat for a store of a later format
        outdated = len(outdated_tables(vfs, found))
    if outdated:
        _compact(found, "Upgrading")
    if as_json:
        click.echo(_json({"store": found, "format": FORMAT_VERSION, "upgraded": outdated}))
    elif outdated:
        click.echo(f"{found}: upgraded {counted(outdated, 'table')} to format {FORMAT_VERSION}.")
    else:
        click.echo(f"All tables of {found} have format {FORMAT_VERSION}, the newest: nothing to upgrade.")
    return 0


def _compact(found: str, what: str, *, rewrite_filters: bool = False) -> CompactReport:
    """Compact the store and show the progress."""
    size, shown = _bytes_below(found), 0
    with _bytes_bar(size, what) as progress:

        def on_progress(merged: int, total: int) -> None:
            nonlocal shown
            before, shown = shown, size * merged // total if total else 0
            progress(shown - before)

        return compact_store(
            OsVfs(), found, on_progress, rewrite_filters=rewrite_filters, label_keeps_deletes=kept_deletes(found)
        )


def _labels(given: tuple[str, ...]) -> dict[int, bytes]:
    found = {}
    for text in given:
        number, equals, label = text.partition("=")
        if not equals or not number.isdigit():
            raise click.BadParameter(f"Expected TABLET=LABEL, for example 3=7, got {text!r}.", param_hint="--label")
        found[int(number)] = label.encode()
    return found


@contextmanager
def _bytes_bar(total: int, what: str) -> Iterator[Callable[[int], None]]:
    """Show a progress bar on standard error if it is a terminal."""
    if not sys.stderr.isatty():
        yield lambda size: None
        return
    with click.progressbar(length=max(total, 1), label=what, file=sys.stderr) as bar:
        yield bar.update


def _bytes_below(directory: str) -> int:
    return sum(os.path.getsize(os.path.join(folder, name)) for folder, _, names in os.walk(directory) for name in names)


def _show_report(report: dict[str, Any]) -> None:
    """Print a report as JSON. Under `shardkv`, that command prints it, with the error of a failure."""
    show = click.get_current_context().meta.get("shardkv.show_json", lambda fields: click.echo(_json(fields)))
    show(msgspec.to_builtins(report))


def _json(value: object) -> str:
    return msgspec.json.encode(value).decode()


def _line(item: dict[str, Any]) -> str:
    inside = "" if item["what"] in ("header", "table", "file", "damage", "torn tail", "part", "commit record") else "  "
    deep = "  " if item["what"] == "row" else ""
    return f"{inside}{deep}{item['what']}: {_pairs({name: v for name, v in item.items() if name != 'what'})}"


def _pairs(facts: dict[str, Any]) -> str:
    return ", ".join(f"{name} {_json(v) if isinstance(v, list | dict) else v}" for name, v in facts.items())


def kept_deletes(store: str) -> Callable[[bytes], bool]:
    """Return a test of whether the tablet with a label must keep its deletes, since its shard has lost data (F8)."""
    try:
        saved = read_topology(Path(store).absolute().parent)
    except msgspec.MsgspecError, StorageError:
        return lambda label: True
    return (lambda label: False) if saved is None else partial(keeps_deletes, saved.view())
