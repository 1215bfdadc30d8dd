"""`shardkv keyspace set --partition`."""

import click

from shardkv.base.units import size_text
from shardkv.cli.admin.repeats import earlier_job
from shardkv.cli.admin_options import about, follow_job, plain
from shardkv.cli.options import show, wants_json
lazy from shardkv.admin import Admin
lazy from shardkv.topology.documents import Partition

TAGS_NOTE = (
    'In a hash keyspace, `append` needs a prefix with a {tag}, such as "log:{orders}:". Appends to other prefixes will '
    "be refused. Queues and `log(name)` have tags."
)
BACKUP_NOTE = (
    "Take a new backup afterward, unless `backup follow` runs. Earlier ones can still be restored, but not with --lost."
)


def change_kind(
    admin: Admin, name: str, partition: Partition, *, rate_bytes_s: int, dry_run: bool, no_wait: bool
) -> int:
    """Start the job, or follow the one that an earlier run has started. Returns the exit code."""
    job = earlier_job(
        admin,
        "partition",
        lambda asked: (asked["repartition"], asked["partition"]) == (name, partition),
        rate_bytes_s=0 if dry_run else rate_bytes_s,
    )
    if job is not None:
        return follow_job(admin, job, no_wait=no_wait or dry_run, plan=None)
    has_job = any(each.asked.get("repartition") == name and not each.ended for each in admin.jobs())
    if not has_job and any((each.name, each.partition) == (name, partition) for each in admin.keyspaces()):
        show({"plan": None, "job": None}, f"Keyspace {name} is already a {partition} keyspace.")
        return 0
    plan = admin.plan_partition(name, partition, rate_bytes_s=rate_bytes_s)
    if not wants_json():
        click.echo(f"Plan: copy {size_text(plan.bytes)} into {partition} shards in {about(plan.eta_s)}, then switch.")
    for note in [TAGS_NOTE, BACKUP_NOTE] if partition == "hash" else [BACKUP_NOTE]:
        click.echo(note, err=True)
    if dry_run:
        show(plain({"plan": plan, "job": None}), "Nothing was changed.")
        return 0
    job = admin.set_partition(name, partition, rate_bytes_s=rate_bytes_s)
    return follow_job(admin, job, no_wait=no_wait, plan=plan)
