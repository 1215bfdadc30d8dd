"""`shardkv cluster verify`."""

import click

from shardkv.base.units import counted
from shardkv.cli.admin_options import plain, with_admin
from shardkv.cli.options import json_option, keyspace_option, keyspaces, quiet_option, show
from shardkv.cli.progress import ByteProgress
from shardkv.cli.wait_limit import with_wait_limit
lazy from shardkv.admin import Admin

DIFFERENT, INCOMPLETE = 1, 3


@click.command(short_help="Compare the replicas of each shard.")
@click.option("--keyspace", shell_complete=keyspaces, help="Compare only this keyspace.  [default: all]")
@quiet_option
@json_option()
@with_wait_limit
@with_admin
def verify(admin: Admin, keyspace: str | None, *, quiet: bool) -> int:
    """Compare the keys, values and expiry times of each shard's replicas. The cluster stays available.

    Shows its progress on stderr. Exits with 1 if replicas differ, and with 3 if some could not be compared.

    It names the nodes that differ from the majority. Each shard pauses for one round trip, so that all its replicas are
    read at the same position and time.

    \b
    Example:
      shardkv cluster verify
    """
    with ByteProgress("Comparing", quiet=quiet) as progress:
        results = admin.verify(keyspace_option(), on_bytes=progress.show_bytes)
    lines = []
    for each in results:
        if each.different:
            rows = ", ".join(f"{one.node} has {counted(one.rows, 'row')}" for one in each.replicas if not one.problem)
            lines.append(f"Shard {each.shard} differs on {', '.join(each.different)}: {rows}.")
        if each.problem:
            lines.append(f"Shard {each.shard} was not fully compared. {each.problem}")
    states = [each.state for each in results]
    lines.append(f"The replicas of {states.count('equal')} of {counted(len(states), 'replicated shard')} are equal.")
    if not results:
        lines = ["Nothing was compared: no shard has replicas. `shardkv store verify DIR` checks a stopped node."]
    if "different" in states:
        lines.append("To replace the copies of a node, stop it, move its directory aside, and start it again.")
    is_silent = quiet and {*states} == {"equal"}
    show(plain({"shards": results}), None if is_silent else "\n".join(lines))
    return DIFFERENT if "different" in states else INCOMPLETE if "incomplete" in states else 0
