"""Commands of `shardkv cluster` that add and remove processes, balance and compact data, and change settings."""

import itertools
import os
import shlex
from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import Any
lazy import json

import click

from shardkv.base.names import check_name
from shardkv.base.units import counted, parse_size, table
from shardkv.cli.admin.repeats import remove_once
from shardkv.cli.admin.replica_commands import RESTORE_HINT
from shardkv.cli.admin_options import (
    confirm_exposure,
    exit_code_of,
    follow_job,
    job_line,
    job_options,
    plain,
    selected_address,
    show_plan,
    size_text,
    watch,
    with_admin,
)
from shardkv.cli.main import UNAVAILABLE
from shardkv.cli.options import confirm, json_option, show, wants_json, yes_option
from shardkv.cli.options import nodes as node_names
from shardkv.cli.progress import ProgressBar, cancel_slow_message, message_when_slow
from shardkv.cli.wait_limit import TimeIsUp, with_wait_limit
from shardkv.errors import DeadlineExceeded, InvalidArgument, LaunchError
lazy from shardkv.admin import Admin, Compaction, Job, Node, Plan, Status
lazy from shardkv.admin.read_leases import lease_warnings
lazy from shardkv.admin.resize_calls import START_TIMEOUT_S, check_launcher
lazy from shardkv.base.data_directory import SECRET_VARIABLE
lazy from shardkv.control.jobs.job_steps import first_stage
lazy from shardkv.topology.machines import LOCAL, host_in
lazy from shardkv.topology.remedies import Step, refusal
lazy from shardkv.transport.address import is_loopback, parse_address

HOST_TIMEOUT_S = 7 * 24 * 3600.0
"""How long to wait for a node that the user starts on another host."""
SHARE_MIN = 0.9
"""A node with less of the mean node's data has not got its share."""
GAIN_MIN = 0.02
"""A rebalance is not advised for less of the mean node's data."""
UNDO_REMOVAL = (
    "stop the removal with `shardkv job cancel ID`, or later add a node on a third machine; "
    "then run `shardkv cluster rebalance`"
)
META_PORT = 7401
NODE_PORT = 7402
"""Port of the first node on another host; further nodes get the following ports."""


@click.command("add-node", short_help="Add nodes and move shards to them.")
@click.option("--count", type=click.IntRange(1, 100), default=1, help="Number of nodes.")
@click.option(
    "--name",
    "names",
    metavar="NAME",
    multiple=True,
    help="Name of the node; one option for each node. Default: the next unused node-<number>.",
)
@click.option(
    "--host", metavar="HOST", help="Add the node on another host: print the command to run there, and wait for it."
)
@click.option("--no-rebalance", is_flag=True, help="Do not move shards to them yet.")
@job_options
@with_admin
def add_node(
    admin: Admin,
    *,
    count: int,
    names: tuple[str, ...],
    host: str | None,
    no_rebalance: bool,
    rate_bytes_s: int,
    no_wait: bool,
) -> int:
    """Add nodes and move shards to them. The cluster stays available.

    The launcher on this machine starts the nodes. With --host, you start them yourself. A cluster of `host up` gets
    its nodes from that command instead.

    Without --name, each run adds further nodes. With it, a repeated run continues with the same node.

    \b
    Example:
      shardkv cluster add-node
      shardkv cluster add-node --name node-4
      shardkv cluster add-node --count 2 --rate 50
      shardkv cluster add-node --host 10.0.0.4
    """
    names = tuple(dict.fromkeys(check_name(name, "node") for name in names))
    is_counted = click.get_current_context().get_parameter_source("count") is not click.core.ParameterSource.DEFAULT
    if names and is_counted and count != len(names):
        raise click.UsageError(f"Got --count {count} but {counted(len(names), 'name')}. Pass --name for each node.")
    status = admin.status()
    _check_kind_of_cluster(status, waits_for_launcher=host is None and not no_wait)
    states = {node.name: node.state for node in status.nodes}
    new = [name for name in names if name not in states]
    if host is None and (not names or any(states.get(name) != "serving" for name in names)):
        check_launcher(status)
    plan = None
    if not no_rebalance and (new or not names):
        plan = admin.plan_add(count, names=new or None, rate_bytes_s=rate_bytes_s)
        show_plan(plan)
    added = [
        admin.add_node(name, host=host or "", rebalance=not no_rebalance, rate_bytes_s=rate_bytes_s)
        # Existing nodes go first, so that the refusal of a name adds no other node.
        for name in sorted(names, key=lambda name: name in new) or [""] * count
    ]
    unjoined = [each.node for each in added if states.get(each.node, "not joined") == "not joined"]
    if host is not None and unjoined:
        click.echo(_start_instructions(admin, unjoined, host), err=True)
    if not no_wait:
        timeout_s = START_TIMEOUT_S if host is None else HOST_TIMEOUT_S
        nodes = [_wait_joined(admin, each.node, timeout_s) for each in added]
    jobs = [admin.job(each.job) for each in added if each.job]
    if not no_wait:
        jobs = [watch(admin, job) for job in jobs]
    result: dict[str, Any] = {"plan": plan, "added": added, "jobs": jobs} | ({} if no_wait else {"nodes": nodes})
    moved = counted(sum(map(_arrived_shards, jobs)), "shard")
    outcome = "; check `shardkv cluster status` for progress." if no_wait else f": moved {moved} there."
    failures = [job_line(job) for job in jobs if exit_code_of(job)]
    show(plain(result), "\n".join([f"Added {', '.join(each.node for each in added)}{outcome}", *failures]))
    if plan is not None and no_wait:
        _say_why_uneven(plan)
    elif plan is not None:
        _say_why_short(admin.rebalance(dry_run=True))
    return max((exit_code_of(job) for job in jobs), default=0)


def _arrived_shards(job: Job) -> int:
    """Count the shards that the job of a new node has moved there. It may also have moved some between other nodes."""
    return len({move.shard for move in job.moves if move.target == job.asked["node"]}.intersection(job.done))


def _say_why_uneven(plan: Plan) -> None:
    if plan.uneven:
        click.echo(plan.uneven, err=True)


def _say_why_short(next_plan: Plan) -> None:
    """Say if a rebalance would still help. An addition moves large data only to new nodes, and may miss a split."""
    mean_bytes = sum(next_plan.before.values()) / (len(next_plan.before) or 1)
    targets = {
        name for name, size in next_plan.after.items() if size - next_plan.before.get(name, 0) > GAIN_MIN * mean_bytes
    }
    short = [name for name, size in next_plan.before.items() if size < SHARE_MIN * mean_bytes]
    if short := [name for name in short if next_plan.splits or name in targets]:
        click.echo(f"A rebalance would move more data to {', '.join(short)}. To do so, {Step('rebalance')}.", err=True)
    _say_why_uneven(next_plan)


def _check_kind_of_cluster(status: Status, *, waits_for_launcher: bool) -> None:
    """Send the operator of a cluster of `host up` to that command. One who starts nodes by hand may continue."""
    if not status.by_host_up:
        return
    problem = "This cluster belongs to `host up`, and has no launcher that would start the node."
    error = refusal(LaunchError, problem, Step("add_node", by_host_up=True), ".")
    if waits_for_launcher:
        raise error
    click.echo(f"Warning: {error}", err=True)


def _wait_joined(admin: Admin, name: str, timeout_s: float) -> Node:
    """Wait until the node serves. Raises LaunchError after `timeout_s`."""
    try:
        with message_when_slow(f"Waiting for {name} to join ..."):
            node = admin.wait_joined(name, timeout=timeout_s)
    except TimeIsUp as up:
        hint = f"The addition continues once it has; see `shardkv cluster status`, or repeat it with --name {name}."
        raise up.error(f"{name} has not joined yet.", hint=hint, detail={"node": name}) from None
    except DeadlineExceeded as error:
        raise LaunchError(
            error.message,
            hint=f"Check that the launcher (`shardkv cluster up`) is running, and see `shardkv cluster logs {name}`. "
            f"Without a launcher, run `shardkv node run --name {name} --meta HOST:PORT --data-dir DIR`; the addition "
            f"then continues. To cancel, run `shardkv cluster remove-node {name}`.",
        ) from error
    if not wants_json():
        click.echo(f"{name} has joined at {node.address}.")
    return node


def _start_instructions(admin: Admin, names: list[str], host: str) -> str:
    """Return the commands that start the nodes on another host."""
    status = admin.status()
    meta = status.meta
    addresses = ",".join(meta) or f"META-HOST:{META_PORT}"
    secret = os.environ.get(SECRET_VARIABLE)
    lines = [f"Copy the secret of the cluster, {secret}, to {host} with mode 0600."] if secret else []
    lines.append(f"Run this on {host}:")
    for name, port in zip(names, _free_ports(admin, host), strict=False):
        command = ["shardkv", "node", "run", "--name", name, "--meta", addresses]
        command += ["--data-dir", f"/var/lib/shardkv/{name}", "--bind", host, "--port", str(port), "--insecure"]
        command += ["--host", _machine_at(host, status.nodes)]
        command += ["--secret-file", secret] if secret else []
        lines.append(f"  {shlex.join(command)}")
    lines.append("Add --config if the other nodes use a configuration file.")
    if not is_loopback(host) and any(is_loopback(parse_address(address)[0]) for address in meta):
        lines.append(
            f"The metadata process listens on {addresses}, which {host} cannot reach: see docs/several-machines.md. "
            "A cluster of `cluster up` gains machines with `host up --adopt`."
        )
    return "\n".join(lines)


def _machine_at(host: str, nodes: list[Node]) -> str:
    """Return the name for a machine. The nodes that it has already may use another one, such as its host name."""
    local = {LOCAL, "127.0.0.1", "::1"}
    addresses = local if host in local else {host}
    beside = (node for node in nodes if node.wish != "removed" and host_in(node.address) in addresses)
    return next((node.host for node in beside if node.host), host)


def _free_ports(admin: Admin, host: str) -> Iterator[int]:
    """Iterate over ports from NODE_PORT on that no node on the host uses."""
    known = [(node.host, *parse_address(node.address)) for node in admin.nodes() if node.address]
    taken = {port for name, at, port in known if host in (name, at)}
    return (port for port in itertools.count(NODE_PORT) if port not in taken)


@click.command("remove-node", short_help="Move all shards off nodes, then stop them.")
@click.argument("names", nargs=-1, metavar="[NAME]...", shell_complete=node_names)
@click.option("--host", metavar="HOST", help="Remove all nodes of this machine together, so that each copy moves once.")
@click.option("--force", is_flag=True, help="Do not wait for a node that is down.")
@click.option("--accept-data-loss", metavar="NAME", help="Confirm data loss by repeating the node's name.")
@job_options
@yes_option
@with_admin
def remove_node(
    admin: Admin,
    names: tuple[str, ...],
    *,
    host: str | None,
    force: bool,
    accept_data_loss: str | None,
    rate_bytes_s: int,
    no_wait: bool,
    yes: bool,
) -> int:
    """Move all shards of a node to the other nodes, then stop it. With several names, each copy moves once.

    If the node is down, its replicas are copied from the other nodes. If it has the last in-sync copy of a shard, the
    command waits for it, or fails with --force. With --accept-data-loss, such shards continue from a replica that is
    behind, or empty.

    Should a lost node return after all, it deletes its old data. Until it has done so, clients that do not know of the
    removal can still read that data.

    The command prints its plan and starts at once; for a preview, call `Admin.plan_remove`. If no other node can take a
    shard, the plan lists it as `unplaced`, and the removal waits. If you cancel the job, the node stays in the cluster
    with the shards that it still has. If the job fails, the node takes no new shards until you repeat the command.

    \b
    Example:
      shardkv cluster remove-node node-3
      shardkv cluster remove-node node-4 node-5 node-6
      shardkv cluster remove-node node-3 --force --accept-data-loss node-3
      shardkv cluster remove-node --host 10.0.0.4
    \f

    # Repeating it

    A repeated command follows the job that is running, or starts a new one if that has failed. It succeeds at once if
    the nodes have been removed. If one name is unknown, it removes no node, and exits with 2.
    """
    if (host is None) == (not names):
        raise click.UsageError("Pass either the NAME of a node or --host.")
    if len({*names}) != 1:
        if force or accept_data_loss is not None:
            raise click.UsageError("--force and --accept-data-loss apply to one node. Pass only its NAME.")
        return _remove_together(admin, names, host, rate_bytes_s=rate_bytes_s, no_wait=no_wait, yes=yes)
    name = names[0]
    plan = admin.plan_remove(name, rate_bytes_s=rate_bytes_s)
    show_plan(plan)
    wish = next(node.wish for node in admin.nodes() if node.name == name)
    confirm_exposure(plan, yes=yes or wish != "active", undo=UNDO_REMOVAL)
    if accept_data_loss is not None and wish != "removed":
        confirm(
            f"Data that exists only on {accept_data_loss}, in the cluster at {selected_address()}, will be permanently "
            "lost.",
            yes=yes,
        )
    job = admin.remove_node(name, force=force, accept_data_loss=accept_data_loss, rate_bytes_s=rate_bytes_s)
    code = follow_job(admin, job, no_wait=no_wait, plan=plan)
    if not no_wait and not code and not wants_json():
        click.echo(after_removal(admin, [name]))
        if accept_data_loss is not None:
            click.echo(RESTORE_HINT)
    return code


def _remove_together(
    admin: Admin, names: tuple[str, ...], host: str | None, *, rate_bytes_s: int, no_wait: bool, yes: bool
) -> int:
    """Remove the nodes of `host`, or else those with these names."""
    if host is None:
        plan = admin.plan_remove(*names, rate_bytes_s=rate_bytes_s)
    else:
        plan = admin.plan_remove_host(host, rate_bytes_s=rate_bytes_s)
    show_plan(plan)
    is_repeated = all(node.wish != "active" for node in admin.nodes() if node.name in names or node.host == host)
    confirm_exposure(plan, yes=yes or is_repeated, undo=UNDO_REMOVAL)
    if host is None:
        jobs = admin.remove_nodes(names, rate_bytes_s=rate_bytes_s)
    else:
        jobs = admin.remove_host(host, rate_bytes_s=rate_bytes_s)
    if not no_wait:
        jobs = [watch(admin, job) for job in jobs]
    if unfinished := [job_line(job) for job in jobs if job.state != "done"]:
        text = "\n".join(unfinished)
    elif host is None:
        text = after_removal(admin, names)
    else:
        removed = ", ".join(job.asked["node"] for job in jobs) or "all its nodes before"
        text = f"Removed {removed}. Stop the nodes on {host}, and delete their data directories."
    show(plain({"plan": plan, "jobs": jobs}), text)
    return max(map(exit_code_of, jobs), default=0)


def after_removal(admin: Admin, names: Collection[str]) -> str:
    """Return a line for each removed node, with what is left to do."""
    status = admin.status()
    stopped = " and was stopped. You can"
    if status.lacks_launcher:
        stopped = ", but no launcher runs to stop it. Run `shardkv cluster restart launcher`, then"
    return "\n".join(
        f"{node.name} is empty. Stop it{' on ' + node.host if node.host else ''}, and delete its data directory."
        if node.started_by == "operator"
        else f"{node.name} is empty{stopped} delete its data directory."
        for node in status.nodes
        if node.name in names
    )


@click.command(short_help="Forget a router or metadata process that is not coming back.")
@click.argument("name")
@json_option()
@with_admin
def forget(admin: Admin, name: str) -> None:
    """Remove a stopped router or metadata process from the list of processes that should run.

    Until it is started again or forgotten, `shardkv cluster status` lists it as stopped and exits with 3. No data is
    lost, and it is listed again if it starts. To remove a node, use `remove-node`.

    \b
    Example:
      shardkv cluster forget router-2
    """
    is_changed = remove_once(lambda: admin.forget(name))
    show({"forgotten": name}, f"Removed {name} from the list." if is_changed else f"{name} was already forgotten.")


@click.command(short_help="Balance data and load across the nodes.")
@click.option("--dry-run", is_flag=True, help="Only show the plan.")
@click.option(
    "--max-moves", type=click.IntRange(1), metavar="N", help="Maximum number of shards to move. Default: no limit."
)
@job_options
@with_admin
def rebalance(admin: Admin, *, dry_run: bool, max_moves: int | None, rate_bytes_s: int, no_wait: bool) -> int:
    """Spread replicas over zones, give each node data in proportion to its disk (within 10%), and even out load.

    A rebalance makes only the moves that it has printed, unless it first has to split range shards that are too large
    to share. Other jobs plan again when they start. If the nodes stay uneven, the command says why.

    If the job of an earlier run with the same --max-moves has not ended, the command follows that job.

    \b
    Example:
      shardkv cluster rebalance --dry-run
      shardkv cluster rebalance --max-moves 4 --rate 50
    """
    plan = admin.rebalance(dry_run=True, moves_max=max_moves, rate_bytes_s=rate_bytes_s)
    if not dry_run and (job := _running_rebalance(admin, max_moves)):
        if rate_bytes_s:
            with suppress(InvalidArgument):  # it has just ended
                job = admin.set_job_rate(job.id, rate_bytes_s)
        return follow_job(admin, job, no_wait=no_wait, plan=plan)
    show_plan(plan)
    if dry_run or not (plan.moves or plan.splits or _has_pins(admin)):
        show(plain({"plan": plan, "job": None}))
        _say_why_uneven(plan)
        return 0
    if plan.splits:
        job = admin.rebalance(moves_max=max_moves, rate_bytes_s=rate_bytes_s)
    elif first_stage(plan.moves) == plan.moves:
        job = admin.rebalance(plan=plan, moves_max=max_moves, rate_bytes_s=rate_bytes_s)
    else:  # too large to store: the job plans its stages itself
        job = admin.rebalance(moves_max=len(plan.moves), rate_bytes_s=rate_bytes_s)
    code = follow_job(admin, job, no_wait=no_wait, plan=plan)
    _say_why_uneven(admin.rebalance(dry_run=True) if plan.splits and not no_wait else plan)
    return code


def _running_rebalance(admin: Admin, max_moves: int | None) -> Job | None:
    """Return the job of an earlier run with this limit. One that plans in stages has its own number of moves."""
    for job in admin.jobs():
        is_running = job.title == "rebalance" and not job.reason and not job.ended and job.state != "cancelling"
        is_staged = not job.asked.keys().isdisjoint(("moves_left", "bytes_before"))
        if is_running and (job.asked.get("moves_max") == max_moves or (is_staged and max_moves is None)):
            return job
    return None


def _has_pins(admin: Admin) -> bool:
    """Whether a rebalance has something to release, even if it has nothing to move."""
    status = admin.status()
    return bool(status.pinned_shards or status.pinned_nodes)


@click.command(short_help="Show or change settings for splits, moves and read leases.")
@click.argument("changes", nargs=-1, metavar="[NAME=VALUE]...")
@json_option()
@with_admin
def settings(admin: Admin, changes: tuple[str, ...]) -> None:
    """Show the settings for automatic splits, merges, moves and read leases, or change them with NAME=VALUE.

    \b
    Example:
      shardkv cluster settings
      shardkv cluster settings auto_split=false rate_bytes_s=50M
      shardkv cluster settings read_leases=true
    """
    changed: dict[str, Any] = {}
    for change in changes:
        name, _, value = change.partition("=")
        try:
            changed[name] = parse_size(value) if value[:1].isdecimal() and value[-1].isalpha() else json.loads(value)
        except ValueError:
            raise click.UsageError(
                f"Expected NAME=VALUE with a number, a size, true or false, got {change!r}."
            ) from None
    current = plain(admin.change_settings(**changed) if changed else admin.settings())
    show(current, "\n".join(f"{name} = {json.dumps(value)}" for name, value in current.items()))
    if "read_leases" in changed:
        for warning in lease_warnings(admin, is_on=current["read_leases"]):
            click.echo(warning, err=True)


@click.command(short_help="Free the disk space of deleted and expired data now.")
@click.argument("nodes", nargs=-1, metavar="[NODE]...", shell_complete=node_names)
@click.option(
    "--rewrite-filters",
    is_flag=True,
    help="Also rewrite the tables with the filters or indexes of an earlier release, which make some reads slower.",
)
@json_option()
@with_wait_limit
@with_admin
def compact(admin: Admin, nodes: tuple[str, ...], rewrite_filters: bool) -> int:
    """Free the disk space of deleted, overwritten and expired rows now, on all nodes or only on each NODE.

    The nodes also do this automatically over time. Reads and writes continue. If a node is down, the command compacts
    the others, names it, and exits with 3. After Ctrl-C, the nodes finish in the background.

    \b
    Example:
      shardkv cluster compact
      shardkv cluster compact node-1 node-2
    """
    compactions = _watch_compaction(admin, nodes or None, rewrite_filters=rewrite_filters)
    freed = sum(map(_freed_bytes, compactions))
    failed = [each for each in compactions if each.state != "done"]
    rows = [
        (each.node, *map(size_text, (each.bytes_before, each.bytes_after, _freed_bytes(each))))
        for each in compactions
        if each.state == "done"
    ]
    fields = {
        "freed_bytes": freed,
        "nodes": [plain(each) | {"freed_bytes": _freed_bytes(each)} for each in compactions],
    }
    text = f"{table(('node', 'before', 'after', 'freed'), rows)}\nFreed {size_text(freed)}."
    show(fields, text)
    for each in failed:
        click.echo(f"{each.node} was not compacted: {each.problem}", err=True)
    return UNAVAILABLE if failed else 0


def _freed_bytes(compaction: Compaction) -> int:
    """The space that came back; 0 if new data has used more than that since."""
    return max(0, compaction.bytes_before - compaction.bytes_after) if compaction.state == "done" else 0


def _watch_compaction(admin: Admin, nodes: tuple[str, ...] | None, *, rewrite_filters: bool) -> list[Compaction]:
    """Show the progress on stderr until all nodes are done, and return the results."""
    compactions: list[Compaction] = []
    problems: dict[str, str] = {}
    with ProgressBar("compacting", None) as progress:
        try:
            for compactions in admin.watch_compaction(nodes, rewrite_filters=rewrite_filters):
                cancel_slow_message()
                done = sum(each.state == "done" for each in compactions)
                merged, total = (sum(getattr(each, name) for each in compactions) for name in ("merged", "total"))
                text = f"{size_text(merged)} of {size_text(total)}" if total else ""
                label = f"compacting, {done}/{len(compactions)} nodes done"
                progress.update(merged, text, description=label, total=total or None)
                for each in compactions:
                    if each.problem and problems.get(each.node) != each.problem:
                        progress.print(f"Waiting for {each.node}: {each.problem}")
                    problems[each.node] = each.problem
        except KeyboardInterrupt as error:
            raise click.Abort() from RuntimeError(f"The nodes finish in the background. {error}".rstrip())
    return compactions
