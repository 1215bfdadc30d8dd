"""`shardkv cluster resize`."""

from collections.abc import Iterator

import click

from shardkv.base.units import counted
from shardkv.cli.admin.cluster_nodes import UNDO_REMOVAL, after_removal
from shardkv.cli.admin_options import confirm_exposure, job_line, job_options, plain, show_plan, with_admin
from shardkv.cli.options import confirm, show, yes_option
from shardkv.cli.progress import ByteProgress, cancel_slow_message
from shardkv.cli.wait_limit import TimeIsUp
lazy from shardkv.admin import Admin, Plan, Resize
lazy from shardkv.admin.resize_calls import describe_wait


@click.command(short_help="Add or remove nodes until the cluster has N.")
@click.argument("size", metavar="N", type=click.IntRange(1))
@click.option("--dry-run", is_flag=True, help="Only show the plan.")
@job_options
@yes_option
@with_admin
def resize(admin: Admin, size: int, *, dry_run: bool, rate_bytes_s: int, no_wait: bool, yes: bool) -> None:
    """Add or remove nodes of a cluster of `cluster up`, until N nodes serve and no other has data.

    The cluster stays available. You can repeat the command: after Ctrl-C, a crash or a failed job, it continues. It
    asks before it removes nodes, and never gives up data, even with --yes.

    \b
    Example:
      shardkv cluster resize 6
      shardkv cluster resize 3 --dry-run
      shardkv cluster resize 3 --yes --rate 50 --timeout 3600
    \f

    # Which nodes leave

    Nodes that are down leave first, if their data has other copies, and then those with the highest numbers. Each copy
    moves once. If a node that has to stay does not answer, the command changes nothing, and exits with 3.

    # Several runs

    Runs with the same N follow the same jobs. A run with another N takes over, and keeps nodes that the earlier one was
    still draining if it needs them. The earlier run then exits with 1, as it does if you cancel one of its jobs. If a
    job fails, or a node that it needs is down for a minute, it exits with 3.

    # Other clusters

    If the nodes come from `host up`, your own units or Helm, the command names the step to take, and exits with 2.
    """
    try:
        _resize(admin, size, dry_run=dry_run, rate_bytes_s=rate_bytes_s, no_wait=no_wait, yes=yes)
    except TimeIsUp as up:
        raise up.error(hint="The resize may not have started. Repeat the command.") from None


def _resize(admin: Admin, size: int, *, dry_run: bool, rate_bytes_s: int, no_wait: bool, yes: bool) -> None:
    plan = admin.resize(size, dry_run=True, rate_bytes_s=rate_bytes_s)
    cancel_slow_message()
    show_plan(plan)
    if dry_run:
        show(plain({"plan": plan, "resize": None}), _dry_run_text(plan, size))
        return
    if plan.removed:
        their = "its" if len(plan.removed) == 1 else "their"
        confirm(f"This removes {', '.join(plan.removed)}, after moving {their} shards to the other nodes.", yes=yes)
        confirm_exposure(plan, yes=yes, undo=UNDO_REMOVAL)
    states = admin.watch_resize(size, rate_bytes_s=rate_bytes_s, plan=plan)
    if no_wait:
        result = next(states)
        text = f"Resizing to {counted(size, 'node')}. Repeat the command without --no-wait to follow it."
    else:
        result = _follow(states, size)
        text = f"The cluster has {counted(size, 'node')}: {', '.join(result.nodes)}."
        text = f"{after_removal(admin, result.removed)}\n{text}" if result.removed else text
    show(plain({"plan": plan, "resize": result}), text)


def _dry_run_text(plan: Plan, size: int) -> str:
    steps = [f"{verb} {', '.join(names)}" for verb, names in (("add", plan.added), ("remove", plan.removed)) if names]
    return f"Would {' and '.join(steps)}." if steps else f"The cluster is already set to {counted(size, 'node')}."


def _follow(states: Iterator[Resize], size: int) -> Resize:
    """Show one progress bar for all jobs on stderr, and what they wait for. Return the last state."""
    state = next(states)
    said: dict[int, str] = {}
    with ByteProgress(f"resizing to {counted(size, 'node')}") as progress:
        try:
            for state in states:
                progress.show_bytes(state.bytes_done, state.bytes_total)
                for job in state.jobs:
                    problem = job.state if job.state == "paused" else job.problem
                    if problem and not job.ended and said.get(job.id) != problem:
                        progress.print(job_line(job))
                        said[job.id] = problem
        except TimeIsUp as up:
            hint = "The resize continues. Repeat the command to follow it."
            raise up.error(describe_wait(state), hint=hint, detail={"jobs": [job.id for job in state.jobs]}) from None
        except KeyboardInterrupt as error:
            raise click.Abort() from RuntimeError(
                f"The resize continues in the background; repeat the command to follow it. {error}".rstrip()
            )
    return state
