"""`shardkv keyspace set`, and `wait`, `recover` and `forget-loss` of `shardkv cluster`."""

from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Any

import click

from shardkv.base.units import counted, table
from shardkv.cli.admin.keyspace_kind import change_kind
from shardkv.cli.admin.keyspace_sizes import change_size, size_options
from shardkv.cli.admin.repeats import earlier_job
from shardkv.cli.admin_options import (
    MOVES_SHOWN,
    confirm_exposure,
    follow_job,
    parse_rate,
    plain,
    selected_address,
    show_plan,
    with_admin,
)
from shardkv.cli.options import (
    SECONDS,
    confirm,
    json_option,
    keyspaces,
    nodes,
    router_address,
    router_options,
    show,
    yes_option,
)
from shardkv.cli.progress import cancel_slow_message
from shardkv.cli.wait_limit import with_wait_limit
from shardkv.errors import ShardKVError
lazy from shardkv.admin import Admin, Keyspace, Recovered
lazy from shardkv.cli.admin.cluster_status import machine_verdict
lazy from shardkv.topology.documents import Partition

WAIT_MESSAGE_INTERVAL_S = 2.0
RESTORE_HINT = (
    "If you have a backup, put back the lost keys with `shardkv backup restore LOCATION --lost`. "
    "If not, run `shardkv cluster forget-loss KEYSPACE`, so that deleted keys free their space again."
)
LOGS_HINT = (
    "Stop the programs that read or trim logs until then: restored entries sort before the new ones, so a reader "
    "would skip them."
)
DATA = {"older": "a replica that was behind", "repaired": "the repaired store", "empty": "no data"}


@click.command("set", short_help="Change the replicas, the kind or the maximum size of a keyspace.")
@click.argument("name", shell_complete=keyspaces)
@click.option("--replicas", type=int, help="Copies of each shard: 1, 3 or 5.")
@click.option("--partition", type=click.Choice(["hash", "range"]), help="Copy it into shards of this kind.")
@click.option(
    "--rate",
    "rate_bytes_s",
    type=parse_rate,
    default=0,
    show_default=False,
    metavar="MB/s",
    help="With --partition: maximum rate of the whole copy, such as 50 or 500K. Default: the setting rate_bytes_s.",
)
@size_options
@click.option("--dry-run", is_flag=True, help="Only show the plan.")
@click.option("--no-wait", is_flag=True, help="Return immediately; follow with `shardkv job watch ID`.")
@yes_option
@json_option()
@with_wait_limit
@with_admin
def set_keyspace(
    admin: Admin,
    /,
    name: str,
    *,
    replicas: int | None,
    partition: Partition | None,
    rate_bytes_s: int,
    dry_run: bool,
    no_wait: bool,
    yes: bool,
    **limit: Any,
) -> int:
    """Change the number of replicas of a keyspace, its kind, or its maximum size. It stays available. For the replicas
    of all keyspaces, including later ones, use `shardkv cluster set-replicas`.

    The command asks for confirmation only if new replicas meet clocks that differ by more than a second, if the
    keyspace would no longer survive the loss of a zone or a machine, or if it starts to evict or becomes a cache.

    \b
    Example:
      shardkv keyspace set default --replicas 3 --dry-run
      shardkv keyspace set default --replicas 3
      shardkv keyspace set default --partition range --rate 50
      shardkv keyspace set uploads --max-size 20G

    \f
    # Replicas

    The setting refill_bytes_s limits the rate of the copies.

    # The kind

    The nodes need room for a second copy of the keyspace. Keys keep their versions and expiries. At the end, requests
    wait for less than two seconds, open transactions run again, and watches expire. If you cancel the job, or it fails,
    the keyspace stays as it was. In a hash keyspace, `append` needs a prefix with a {tag}.
    """
    if partition is not None:
        if replicas is not None or any(value is not None for value in limit.values()):
            raise click.UsageError("Change the kind in a command of its own, without --replicas or a size.")
        return change_kind(admin, name, partition, rate_bytes_s=rate_bytes_s, dry_run=dry_run, no_wait=no_wait)
    if rate_bytes_s:
        raise click.UsageError("--rate needs --partition. The setting refill_bytes_s limits the rate of new replicas.")
    if any(value is not None for value in limit.values()):
        if replicas is not None or dry_run or no_wait:
            raise click.UsageError(
                "Change the size in a command of its own, without --replicas, --dry-run or --no-wait."
            )
        change_size(admin, name, limit, yes=yes)
        return 0
    if replicas is None:
        raise click.UsageError("Pass --replicas or --partition, or some of --max-size, --when-full and --cache.")
    if job := earlier_job(admin, "replicas", lambda asked: (asked["keyspace"], asked["replicas"]) == (name, replicas)):
        return follow_job(admin, job, no_wait=no_wait or dry_run, plan=None)
    plan = admin.plan_replicas(name, replicas)
    show_plan(plan)
    undo = next((undo_replicas(each) for each in admin.keyspaces() if each.name == name), "")
    confirm_exposure(plan, yes=yes or dry_run, undo=undo)
    confirm_clocks(plan.ttl_cut_ms, yes=yes or dry_run)
    if dry_run:
        show(plain({"plan": plan, "job": None}))
        return 0
    job = admin.set_replicas(name, replicas, accept_clocks=yes or bool(plan.ttl_cut_ms))
    code = follow_job(admin, job, no_wait=no_wait, plan=plan)
    with suppress(ShardKVError):  # the change was made
        for note in admin.status().notes:
            click.echo(note, err=True)
    return code


def undo_replicas(keyspace: Keyspace) -> str:
    return f"run `shardkv keyspace set {keyspace.name} --replicas {keyspace.replicas}`"


def confirm_clocks(ttl_cut_ms: int, *, yes: bool) -> None:
    """Ask for confirmation if new replicas would shorten running TTLs."""
    if ttl_cut_ms:
        confirm(
            f"The clocks of the nodes differ by {ttl_cut_ms / 1000:,.1f} s. Replicas follow the clock that is "
            "ahead, so running TTLs will end up to that much earlier.",
            yes=yes,
        )


@click.command(short_help="Wait until the cluster is healthy and idle.")
@router_options
@click.option("--timeout", type=SECONDS, default=600.0, metavar="SECONDS", help="How long to wait.")
@click.option("--ignore-full", is_flag=True, help="Accept full keyspaces and disks, as for a backup or a restart.")
@click.option(
    "--ignore-restores", is_flag=True, help="The same, and do not wait for the temporary keyspaces of a restore."
)
@click.option("--safe", is_flag=True, help="Also wait until the cluster survives the loss of any one machine.")
@json_option("Print the cluster's status as JSON.")
@click.pass_context
def wait(
    ctx: click.Context,
    router: str | None,
    data_dir: str | None,
    timeout: float,
    *,
    safe: bool,
    ignore_full: bool,
    ignore_restores: bool,
) -> None:
    """Wait until every process serves, every replica is in sync and no job runs. Exits with 3 after the timeout, and
    at once if a keyspace is full.

    Pass --safe before you stop a machine. It names keyspaces with one copy, but does not wait for them. If only you can
    make the cluster safe, it says how, and exits with 2.

    \b
    Example:
      shardkv cluster wait --timeout 60
      shardkv cluster wait --safe --ignore-full
    \f
    A cluster is not ready while the removal of a node has failed or is paused, or while its launcher is gone. If only
    a failed removal remains, the command fails without waiting further. A standby is ready, and so is a cluster whose
    writes were stopped. docs/monitoring.md lists all that it waits for.
    """
    if safe and ignore_restores:
        raise click.UsageError("--safe waits for all keyspaces, so it takes no --ignore-restores.")
    shown, shown_at = "", monotonic()

    def on_wait(reason: str) -> None:
        nonlocal shown, shown_at
        if reason != shown and monotonic() - shown_at >= WAIT_MESSAGE_INTERVAL_S:
            shown, shown_at = reason, monotonic()
            click.echo(f"Waiting: {reason}", err=True)

    with Admin(router_address(ctx, router, data_dir)) as admin:
        wait_for = admin.wait_safe if safe else partial(admin.wait_ready, ignore_restores=ignore_restores)
        status = plain(wait_for(timeout=timeout, on_wait=on_wait, ignore_full=ignore_full))
    verdict = f"\n{machine_verdict(status['machine_survival'])}" if safe else ""
    for each in status["findings"]:
        if each["severity"] in ("refusing writes", "degraded"):  # `cluster status` exits with 3 for these
            click.echo(f"Warning: {each['text']}", err=True)
    show(status, f"The cluster is ready.{verdict}")


@click.command(short_help="Continue after all in-sync replicas are lost, or clocks disagree.")
@click.argument("names", nargs=-1, required=True, metavar="NODE...", shell_complete=nodes)
@click.option("--accept-data-loss", is_flag=True, help="The data of these nodes is lost permanently.")
@click.option("--accept-clock", is_flag=True, help="The clock of this node is right; advance all others to it.")
@click.option("--dry-run", is_flag=True, help="With --accept-data-loss, only show what would happen.")
@yes_option
@json_option()
@with_admin
def recover(
    admin: Admin, names: tuple[str, ...], *, accept_data_loss: bool, accept_clock: bool, dry_run: bool, yes: bool
) -> None:
    """Serve shards again that the cluster cannot heal by itself. `shardkv cluster status` says when that is needed.

    --accept-data-loss changes only the shards whose in-sync replicas were all on the named nodes. Each continues with
    its newest remaining copy, or empty. The lost nodes can then start on empty directories.

    Every other node that has a copy must be running. If no node is left, add one first. For a shard that is in doubt
    after `meta rebuild`, name all nodes that `cluster status` lists for it.

    A shard continues with the first of these that exists: the most recent replica that was behind, what `store repair`
    has saved on a running node, a copy from before a split or merge, or no data. Versions and fencing numbers still
    rise.

    \b
    Example:
      shardkv cluster recover --accept-data-loss node-1 node-2
      shardkv cluster recover --accept-clock node-3
    """
    if accept_data_loss == accept_clock:
        raise click.UsageError("Pass either --accept-data-loss or --accept-clock.")
    if accept_data_loss:
        _accept_data_loss(admin, names, dry_run=dry_run, yes=yes)
        return
    if len(names) > 1 or dry_run:
        raise click.UsageError("--accept-clock takes one node, and has no --dry-run.")
    confirm(f"All keys at {selected_address()} that have expired by the clock of {names[0]} will be deleted.", yes=yes)
    show({"clock_ms": admin.accept_clock(names[0])}, f"All nodes advance their clocks to that of {names[0]}.")


def _accept_data_loss(admin: Admin, names: tuple[str, ...], *, dry_run: bool, yes: bool) -> None:
    plan = admin.recover(names, dry_run=True)
    cancel_slow_message()
    if not plan:
        show({"shards": []}, "Nothing to recover: every shard has an in-sync replica that runs, or is on another node.")
    elif dry_run:
        show({"shards": plain(plan)}, _table(plan, len(plan)))
    else:
        confirm(
            f"{_table(plan, MOVES_SHOWN)}\nWrites that exist only on {', '.join(names)}, in the cluster at "
            f"{selected_address()}, will be permanently lost.",
            yes=yes,
        )
        done = admin.recover(names)
        text = f"Recovered {counted(len(done), 'shard')}. Start the lost nodes, then run `shardkv cluster wait`."
        show({"shards": plain(done)}, f"{text}\n{RESTORE_HINT}\n{LOGS_HINT}")


@click.command("forget-loss", short_help="Continue without the keys that a keyspace has lost.")
@click.argument("name", metavar="KEYSPACE", shell_complete=keyspaces)
@yes_option
@json_option()
@with_admin
def forget_loss(admin: Admin, name: str, *, yes: bool) -> None:
    """Continue without the keys that a keyspace has lost, instead of putting them back with `backup restore --lost`.

    \b
    Example:
      shardkv cluster forget-loss cache
    """
    confirm(f"`backup restore --lost` will no longer put back keys of {name} at {selected_address()}.", yes=yes)
    admin.forget_loss(name)
    show({"keyspace": name}, f"Keyspace {name} continues without its lost keys.")


def _table(plan: list[Recovered], shown: int) -> str:
    """Format the first shards of a plan, beginning with those that lose everything."""
    ordered = sorted(plan, key=lambda each: each.data != "empty")
    rows = [(str(each.shard), each.keyspace, each.node, DATA[each.data]) for each in ordered[:shown]]
    more = f"\n  and {len(plan) - shown} more" if len(plan) > shown else ""
    return table(("shard", "keyspace", "new primary", "continues with"), rows) + more
