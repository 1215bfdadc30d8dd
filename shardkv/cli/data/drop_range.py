"""The command drop-range.

Invariant: it drops nothing without a confirmation or --yes, and never only a part of a table, queue or log.
"""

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
    with_target,
    yes_option,
)
from shardkv.cli.wait_limit import with_wait_limit
from shardkv.limits import DEFAULT_LIMITS
from shardkv.wire.checks import check_droppable, to_bounds
lazy from shardkv.admin import Admin
lazy from shardkv.key_owners import check_delete

CONSEQUENCES = (
    "Tables, queues and logs in the range are dropped whole. Stop the programs that use them.",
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
    - Tables, queues and logs go whole or not at all: the command refuses a range that has only a part of one. A table
      without indexes may lose some of its records.
    - The job waits for absent replicas, unless you pass --force.

    # Drops and repairs

    If a node's manifest is damaged, `store repair` can revive the rows of cut files, and warns about that. After a
    rebuild of the metadata, check recent drops: those that were unfinished have failed.
    """
    keys = to_bounds(start, stop, prefix, DEFAULT_LIMITS)
    check_droppable(*keys)
    check_named_bounds(start, stop, prefix, open_wanted=is_open)
    with target.client() as db:
        check_delete(db._raw, keys, repairs=False)
    what = f"{'Dropping' if yes else 'This would drop'} all keys{bounds_text(start, stop, prefix)} in {target}."
    confirm("\n- ".join([what, *CONSEQUENCES]), yes=yes)
    with Admin(target.router, timeout=target.timeout_s) as admin:
        job = admin.drop_range(target.keyspace, start, stop, prefix=prefix, all=is_open, force=force)
        return follow_job(admin, job, no_wait=no_wait, warnings=[])
