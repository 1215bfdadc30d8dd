"""The command drop-range.

Invariant: it drops nothing without a confirmation or --yes, and reads only a bounded number of keys before that.
"""

from collections.abc import Iterator

import click

from shardkv.cli.admin_options import follow_job
from shardkv.cli.data.ranges import bounds_text, check_named_bounds
from shardkv.cli.key_arguments import key_options
from shardkv.cli.options import (
    KEY,
    ClientOptions,
    WordsCommand,
    confirm,
    json_option,
    printable,
    with_target,
    yes_option,
)
from shardkv.cli.wait_limit import with_wait_limit
from shardkv.errors import AuthError, TryAgain
from shardkv.limits import DEFAULT_LIMITS
from shardkv.wire.checks import check_droppable, limited_to, to_bounds
lazy from shardkv.admin import Admin
lazy from shardkv.cli.data.tables.catalog import possible_table
lazy from shardkv.client.blocking.client import Client
lazy from shardkv.queues.format import ALL_QUEUES, queue_of
lazy from shardkv.tables.definition import TableKeys

PAGES_MAX = 20
PAGE_KEYS = 500
"""No list of tables is stored, so only a search finds them. It must not read the terabyte that is to be dropped."""
CONSEQUENCES = (
    "Watches of these keys expire, and report no deletes.",
    "If the drop is cancelled halfway, `backup follow` starts over with a new backup.",
)


@click.command(cls=WordsCommand)
@click.argument("start", type=KEY, default=b"")
@click.argument("stop", type=KEY, required=False)
@click.option("--prefix", type=KEY, help="Only keys that begin with this.")
@click.option("--all", "is_open", is_flag=True, help="Allow a range without STOP, or with an empty START.")
@click.option("--force", is_flag=True, help="Do not wait for absent replicas, which must then copy their shards again.")
@click.option("--no-wait", is_flag=True, help="Return immediately; follow with `shardkv job watch ID`.")
@key_options
@yes_option
@json_option()
@with_wait_limit
@with_target
def drop_range(
    target: ClientOptions,
    start: bytes,
    stop: bytes | None,
    *,
    prefix: bytes | None,
    is_open: bool,
    force: bool,
    no_wait: bool,
    yes: bool,
) -> int:
    """Drop the keys from START up to, but not including, STOP, or those with --prefix, by whole files.

    For gigabytes, this job is far cheaper than delete-range. It is atomic in each shard, does not count the keys, and
    needs the right admin. Asks for confirmation unless you pass --yes.

    \b
    Example:
      shardkv drop-range event: event:2026-03-01
      shardkv drop-range --prefix tenant:42: --yes
    \f
    # Effects of a drop

    - A transaction that has read a dropped key runs again before it can write, or see that the key is gone.
    - Snapshots keep their rows, and the disk space of those.
    - Watches that overlap the range raise `CursorExpired`, and report no deletes. Others continue.
    - `backup follow` stores the drop as a change. If the job is cancelled halfway, it starts over with a backup.
    - Indexes of tables are not updated, and jobs of queues can lose their payloads. The command names those that it
      finds, and says if it could not search the whole range.
    - The job waits for absent replicas, unless you pass --force.

    # Drops and repairs

    If a node's manifest is damaged, `store repair` can revive the rows of cut files, and warns about that. After a
    rebuild of the metadata, check recent drops: those that were unfinished have failed.
    """
    keys = to_bounds(start, stop, prefix, DEFAULT_LIMITS)
    check_droppable(*keys)
    check_named_bounds(start, stop, prefix, open_wanted=is_open)
    with target.client() as db:
        warnings = [*_layer_warnings(db, *keys)]
    what = f"{'Dropping' if yes else 'This would drop'} all keys{bounds_text(start, stop, prefix)} in {target}."
    notes = [*(warnings or ["The range has no rows of a table or queue."]), *CONSEQUENCES]
    confirm("\n- ".join([what, *notes]), yes=yes)
    with Admin(target.router, timeout=target.timeout_s) as admin:
        job = admin.drop_range(target.keyspace, start, stop, prefix=prefix, all=is_open, force=force)
        return follow_job(admin, job, no_wait=no_wait, warnings=warnings)


def _layer_warnings(db: Client[bytes], start: bytes, stop: bytes | None) -> Iterator[str]:
    try:
        yield from _table_warnings(db, start, stop)
        yield from _queue_warnings(db, start, stop)
    except (AuthError, TryAgain) as error:  # the job needs no right to read, and waits for unavailable shards
        yield f"The range was not checked for rows of tables and queues. {error.message}"


def _table_warnings(db: Client[bytes], start: bytes, stop: bytes | None) -> Iterator[str]:
    position = start
    for _ in range(PAGES_MAX):
        keys = [*db.scan(position, stop, limit=PAGE_KEYS, keys_only=True)]
        names = {TableKeys(name).definition: name for name in map(possible_table, keys) if name}
        for key, definition in db.get_many([*names]).items():
            if definition is None:
                continue
            name = names[key]
            if start <= key and (stop is None or key < stop):
                yield f"The range has rows of table {name}, including its definition. Stop the programs that use it."
            else:
                yield (
                    f"The range has rows of table {name}, whose indexes are not updated. "
                    f"Afterward, run `shardkv table verify {name} --repair --keyspace {db.keyspace}`."
                )
        if len(keys) < PAGE_KEYS:
            return
        last = possible_table(keys[-1])
        position = keys[-1] + b"\0" if last is None else TableKeys(last).records[1]
        if stop is not None and stop <= position:
            return
    yield f"The keys after {printable(keys[-1][:100])} were not checked for rows of tables."


def _queue_warnings(db: Client[bytes], start: bytes, stop: bytes | None) -> Iterator[str]:
    position, end = limited_to(ALL_QUEUES, start, stop)
    assert end is not None
    for _ in range(PAGES_MAX):
        keys = [*db.scan(position, end, limit=1, keys_only=True)] if position < end else []
        if not keys:
            return
        name, position = queue_of(keys[0])
        if name is not None:
            yield f"The range has rows of queue {printable(name.encode())}, which loses jobs or their payloads."
    yield "The range may have rows of further queues."
