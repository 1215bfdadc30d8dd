"""`shardkv cluster set-replicas`."""

import click

from shardkv.base.units import counted, table
from shardkv.cli.admin.replica_commands import confirm_clocks, undo_replicas
from shardkv.cli.admin_options import (
    confirm_exposure,
    exit_code_of,
    job_line,
    plain,
    require_whole_cluster,
    selected_address,
    size_text,
    watch,
    with_admin,
)
from shardkv.cli.options import confirm, json_option, show, wants_json, yes_option
from shardkv.cli.progress import cancel_slow_message
from shardkv.cli.wait_limit import with_wait_limit
lazy from shardkv.admin import Admin


@click.command("set-replicas", short_help="Change the number of replicas of all keyspaces, including later ones.")
@click.argument("replicas", type=click.Choice(["1", "3", "5"]))
@click.option("--dry-run", is_flag=True, help="Only list the keyspaces.")
@click.option("--no-wait", is_flag=True, help="Return immediately; follow with `shardkv cluster wait`.")
@yes_option
@json_option()
@with_wait_limit
@with_admin
def set_replicas(admin: Admin, replicas: str, *, dry_run: bool, no_wait: bool, yes: bool) -> int:
    """Give every keyspace this many replicas, and also the keyspaces and Redis databases that are created later.

    The cluster stays available. The command asks for confirmation if a keyspace loses replicas, or if the clocks of the
    nodes differ by more than a second. After an interruption, run it again.

    Each keyspace is changed by a job, and the setting `refill_bytes_s` limits its rate. A copy waits until its node has
    room for it; the job and `shardkv cluster status` name a node that is short of space. If you pause or cancel the
    job, the copies that have already started still finish. After you cancel it, run the command again with the number
    that you want.

    If the clocks differ, new replicas can make existing keys expire early.

    \b
    Example:
      shardkv cluster set-replicas 3
    """
    require_whole_cluster("changes all keyspaces, unlike `keyspace set`")
    count = int(replicas)
    keyspaces = [each for each in admin.keyspaces() if each.state == "serving"]
    changing = {job.asked.get("keyspace") for job in admin.jobs() if not job.ended}
    planned = [each for each in keyspaces if each.name not in changing]
    plans = [admin.plan_replicas(each.name, count) for each in planned]
    cancel_slow_message()
    if not wants_json():
        rows = [(each.name, size_text(each.bytes), str(each.replicas), replicas) for each in keyspaces]
        click.echo(table(("keyspace", "size", "replicas now", "after"), rows))
    for keyspace, plan in zip(planned, plans, strict=True):
        confirm_exposure(plan, yes=True, undo=undo_replicas(keyspace))  # fewer replicas are confirmed next
    if lowered := [each.name for each in keyspaces if each.replicas > count]:
        confirm(
            f"These keyspaces at {selected_address()} will lose replicas: {', '.join(lowered)}.", yes=yes or dry_run
        )
    ttl_cut_ms = max((plan.ttl_cut_ms for plan in plans), default=0)
    confirm_clocks(ttl_cut_ms, yes=yes or dry_run)
    jobs = [] if dry_run else admin.set_cluster_replicas(count, accept_clocks=yes or bool(ttl_cut_ms))
    if not no_wait:
        jobs = [watch(admin, job) for job in jobs]
    lines = [job_line(job) for job in jobs if job.state != "done"]
    if dry_run:
        lines.append("Nothing was changed.")
    elif lines:
        lines.append(f"New keyspaces and Redis databases get {counted(count, 'replica')}.")
    else:
        lines.append(f"All keyspaces have {counted(count, 'replica')}, and so will new keyspaces and Redis databases.")
    show(plain({"replicas": count, "keyspaces": [each.name for each in keyspaces], "jobs": jobs}), "\n".join(lines))
    return max(map(exit_code_of, jobs), default=0)
