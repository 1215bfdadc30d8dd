"""`shardkv cluster`: starts, inspects and stops a whole cluster on this machine.

Invariant: each command imports its modules when it runs. `up` starts the processes before it imports the client.
"""

import os
import re
import sys
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, suppress
from importlib import import_module
from pathlib import Path
from time import sleep as pause
from typing import Any, BinaryIO
lazy import json
lazy import shutil

import click

from shardkv.base.this_machine import is_host, start_hint
from shardkv.cli.json_output import current_output
from shardkv.cli.main import UNAVAILABLE
from shardkv.cli.options import (
    SECONDS,
    SecondsType,
    as_json,
    expected_router_option,
    json_option,
    needless_yes_option,
    router_address,
    router_options,
    selected_cluster,
    shape_options,
    show,
    size,
    wants_json,
    without_password,
)
from shardkv.cli.progress import cancel_slow_message, message_when_slow
from shardkv.cli.wait_limit import TimeIsUp, time_left_s, with_wait_limit
from shardkv.errors import InvalidArgument, LaunchError, ShardKVError
from shardkv.servers.server_command import config_option, durability_option, insecure_option, lua_option
lazy from shardkv.admin import Admin
lazy from shardkv.admin.switches import set_switch
lazy from shardkv.base.data_directory import PRIVATE_UMASK
lazy from shardkv.cli.admin.cluster_status import cluster_text, headline, seen_by_router, serves, with_diagnosis
lazy from shardkv.cli.admin.local_cluster import check_cluster_id, check_selection, is_default_cluster
lazy from shardkv.launcher.detached import run_detached, stay_detached
lazy from shardkv.launcher.in_place import TRIAL_VARIABLE, is_replacing
lazy from shardkv.launcher.last_start import next_start, running_as_asked
lazy from shardkv.launcher.lost_data import check_existing
lazy from shardkv.launcher.replacement import replace_launcher
lazy from shardkv.launcher.running_cluster import (
    Restarted,
    cluster_status,
    launcher_pid,
    restart_one,
    restart_rolling,
    stop_cluster,
)
lazy from shardkv.launcher.state import ClusterPaths, is_adopted
lazy from shardkv.launcher.up import Started, run_cluster, summary, try_start
lazy from shardkv.servers.config import Config, load_config

REFRESH_INTERVAL_S = 2.0
LOG_INTERVAL_S = 0.2
LOG_LINE = re.compile(r"(?P<time>\S+Z) (?P<level>[A-Z]+) (?P<process>\S+) (?P<text>.*)")

LAZY_COMMANDS = {
    **dict.fromkeys(("add-node", "remove-node", "forget", "rebalance", "compact", "settings"), "cluster_nodes"),
    "resize": "cluster_resize",
    **dict.fromkeys(("wait", "recover", "forget-loss"), "replica_commands"),
    **dict.fromkeys(("history", "free-history"), "cluster_history"),
    "set-replicas": "cluster_replicas",
    "renew-certificate": "renewal",
    "verify": "cluster_verify",
    **dict.fromkeys(("clients", "disconnect"), "cluster_clients"),
    "slow": "monitoring",
    "hot": "cluster_hot",
}
"""The module of each command that is not in this one."""
SUGGESTIONS = {"start": "up", "stop": "down"}

_data_dir = click.option("--data-dir", metavar="DIR", help="Data directory of the cluster.  [default: shardkv-data]")


class ClusterGroup(click.Group):
    """The group `cluster`. It loads other modules only for their commands, so that a launcher stays small."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted([*super().list_commands(ctx), *LAZY_COMMANDS])

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in LAZY_COMMANDS:
            return super().get_command(ctx, cmd_name)
        command: click.Command = getattr(
            import_module(f"shardkv.cli.admin.{LAZY_COMMANDS[cmd_name]}"), cmd_name.replace("-", "_")
        )
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if args[0] in SUGGESTIONS and not ctx.resilient_parsing:
            raise click.UsageError(f"No such command {args[0]!r}. Did you mean {SUGGESTIONS[args[0]]!r}?", ctx)
        return super().resolve_command(ctx, args)


@click.group(cls=ClusterGroup, short_help="Start, stop and inspect a cluster on this machine.")
def cluster() -> None:
    """Start, stop and inspect a cluster on this machine.

    `cluster down`, `cluster restart`, `cluster logs` and `meta rebuild` work on a data directory, not on an address. If
    an address selects a cluster other than the one in `./shardkv-data`, they refuse to run, and name both clusters.
    Pass the directory that you mean.

    The name of a node, router or keyspace has up to 100 letters, digits, `-`, `_` and dots, with at least one letter or
    digit. A node cannot be called `meta`, `run`, `logs`, `launcher` or `router-...`, and a router cannot be called
    `node-...`.

    \b
    Example:
      shardkv cluster up --detach
      shardkv cluster status
      shardkv cluster down
    """


@cluster.command(short_help="Start a cluster, or restart a stopped one.")
@click.option("--nodes", type=int, help="Number of storage nodes.  [default: 3]")
@click.option("--replicas", type=int, help="Copies of each shard: 1, 3 or 5.  [default: 1]")
@click.option(
    "--read-leases/--no-read-leases",
    default=None,
    help="Faster replicated reads that depend on clocks. The cluster remembers it.  [default: off]",
)
@click.option(
    "--gather-primaries/--no-gather-primaries",
    default=None,
    help="Keep the primaries on few nodes until one is busy. The cluster remembers it.  [default: off]",
)
@click.option("--routers", type=int, help="Number of routers, which share the port.  [default: 1]")
@shape_options
@_data_dir
@click.option("--bind", metavar="HOST", help="Address that the routers listen on.  [default: 127.0.0.1]")
@click.option("--port", type=int, help="Port; 0 picks a free one.  [default: the previous port, initially 7400]")
@click.option("--secure/--no-secure", default=None, help="Require TLS and users.")
@insecure_option
@click.option("--web/--no-web", default=None, help="Serve a status page and Prometheus metrics on 127.0.0.1.")
@click.option("--web-port", type=int, help="Port of the status page; implies --web.  [default: 7480]")
@lua_option
@click.option("--memtable-bytes", type=size, help="Memory per node for unflushed writes.  [default: grows from 64M]")
@durability_option
@config_option
@click.option(
    "--forget",
    type=click.Choice(["config", "bind", "routers", "web", "web-port", "lua", "memtable-bytes"]),
    metavar="OPTION",
    multiple=True,
    help="Drop an option of the last start, such as `config`. Repeatable.",
)
@click.option(
    "--timeout",
    type=SecondsType(click.FloatRange(0, 86_400)),
    metavar="SECONDS",
    help="Time to wait for the next process to start.  [default: 30]",
)
@click.option("--existing", is_flag=True, help="Fail instead of creating a cluster, as a service should.")
@click.option("--detach", is_flag=True, help="Run in the background; return once the cluster is ready.")
@json_option("With --detach, print the cluster's status as JSON.")
def up(
    *,
    config_file: str | None,
    forget: tuple[str, ...],
    memtable_bytes: int | None,
    durability: str | None,
    lua: bool | None,
    timeout: float | None,
    existing: bool,
    detach: bool,
    read_leases: bool | None,
    gather_primaries: bool | None,
    **cluster_options: Any,
) -> int:
    """Start a cluster, or restart a stopped one with the options of its last start.

    The cluster runs in the foreground until you press Ctrl-C. With --detach, the command exits with 3 if a part of the
    cluster is not ready, and succeeds if the cluster is already up with these options.

    \b
    Example:
      shardkv cluster up
      shardkv cluster up --replicas 3
      shardkv cluster up --nodes 1 --port 7500 --data-dir /tmp/one
      shardkv cluster up --partition range --split-at m --detach
    \f
    # What a start remembers

    A cluster keeps its shape, its settings, its port and --secure. A start also continues with --config, --bind,
    --routers, --web, --web-port, --no-lua and --memtable-bytes of the last one, prints them, and reads the file again.
    What you pass takes precedence, and so do the keys of a file that you pass. To turn an option off, pass --no-secure
    or --no-web. To return one to its default, pass its name to --forget, as in `--forget config`.

    Each start must repeat the options that weaken security or durability: --insecure, a --bind that needs it, --lua,
    and --durability `interval` or `os`. If the file sets one of these, each start must pass that file.

    If the processes still run, and only their launcher is gone, the command adopts them with the options that they
    have. It restarts them only if you pass a different option or file.
    """
    if wants_json() and not detach:
        raise click.UsageError(
            "--json needs --detach, because a cluster in the foreground prints messages while it runs."
        )
    os.umask(PRIVATE_UMASK)
    if cluster_options["web_port"] is not None:
        if cluster_options["web"] is False:
            raise click.UsageError("--web-port turns the status page on, and --no-web turns it off. Pass only one.")
        cluster_options["web"] = True
    options = {f"cluster.{key}": value for key, value in cluster_options.items()}
    options |= {"engine.memtable_bytes_max": memtable_bytes, "engine.durability": durability, "router.lua": lua}
    options["launcher.ready_timeout_ms"] = None if timeout is None else round(1000 * timeout)
    config, config_file, warnings, remembered = next_start(config_file, options, [f"--{name}" for name in forget])
    if is_host():
        click.echo(f"Warning: `cluster up` runs a separate cluster, with data of its own. {start_hint('')}", err=True)
    if existing:
        check_existing(ClusterPaths(config.cluster.data_dir))
    if TRIAL_VARIABLE in os.environ:
        try_start(config, config_file)
        return 0
    if remembered:
        click.echo(f"Continuing with the options of the last start: {' '.join(remembered)}", err=True)
    for warning in warnings:
        _warn(warning)
    switches = {"read_leases": read_leases, "gather_primaries": gather_primaries}
    if detach:
        if is_replacing():
            stay_detached(config, config_file=config_file)
        if not forget and (running := running_as_asked(load_config(config_file, options), config_file)):
            try_start(running.config, running.config_file)  # it refuses another shape
            return _report_running(running.config, switches)
        message = message_when_slow(f"Starting the cluster in {Path(config.cluster.data_dir).resolve()} ...")
        with ExitStack() as stack:
            text, serving = run_detached(
                config, config_file=config_file, after_fork=lambda: stack.enter_context(message)
            )
            for name, is_on in switches.items():
                serving &= _set_switch(config, name, is_on=is_on)
        show(cluster_status(ClusterPaths(config.cluster.data_dir)) if wants_json() else None, text)
        return 0 if serving else UNAVAILABLE

    def show_summary(started: Started) -> None:
        for name, is_on in switches.items():
            _set_switch(config, name, is_on=is_on)
        _print(f"{summary(started)}\nCtrl-C stops the cluster.")

    run_cluster(config, config_file=config_file, report=_print, on_ready=show_summary)
    layout = ClusterPaths(config.cluster.data_dir)
    if is_adopted(layout.cluster_file):
        _print("The launcher has ended. The cluster belongs to `host up` now.")
    else:
        _print(f"Stopped. The data stays in {layout.directory}.")
    return 0


def _report_running(config: Config, switches: dict[str, bool | None]) -> int:
    """Finish a start whose cluster is up already, and return the exit code."""
    layout = ClusterPaths(config.cluster.data_dir)
    end = time.monotonic() + config.launcher.ready_timeout_ms / 1000
    with message_when_slow(f"Waiting for the cluster in {layout.directory} ..."):
        while (report := cluster_status(layout))["state"] == "degraded" and time.monotonic() < end:
            pause(LOG_INTERVAL_S)
    are_set = [_set_switch(config, name, is_on=is_on) for name, is_on in switches.items()]
    is_ready = report["state"] == "serving"
    problem = "" if is_ready else " Some processes do not serve; see `shardkv cluster status`."
    show(report, f"The cluster in {layout.directory} is already up, at {report['address']}.{problem}")
    return 0 if is_ready and all(are_set) else UNAVAILABLE


def _set_switch(config: Config, name: str, *, is_on: bool | None) -> bool:
    """Apply the option, if given, to the cluster that has just started. Returns False after reporting a failure."""
    if is_on is None:
        return True

    def warn(text: str) -> None:
        with suppress(OSError):  # as in `_print`
            click.echo(text, err=True)

    try:
        with Admin(cluster_status(ClusterPaths(config.cluster.data_dir))["meta_address"]) as admin:
            set_switch(admin, name, warn, is_on=is_on)
    except ShardKVError as error:
        command = f"shardkv cluster settings {name}={str(is_on).lower()}"
        warn(f"The cluster runs, but setting {name} failed: {error.message} Run `{command}`.")
        return False
    return True


def _warn(text: str) -> None:
    click.echo(f"Warning: {text}", err=True)


def _print(text: str) -> None:
    """Print a message. A closed terminal or pipe must not stop the launcher."""
    try:
        print(text, flush=True)
    except OSError:
        sys.stdout = open(os.devnull, "w")  # noqa: SIM115


@cluster.command(short_help="Show the state of processes, nodes and jobs.")
@router_options
@config_option
@click.option("--watch", "keep_watching", is_flag=True, help="Refresh every 2 seconds until Ctrl-C.")
@click.option("--all", "shows_all", is_flag=True, help="On a terminal, list all nodes of a large cluster too.")
@json_option("Print the status as a JSON object; with --watch, one per line.")
@click.pass_context
def status(
    ctx: click.Context,
    data_dir: str | None,
    config_file: str | None,
    router: str | None,
    keep_watching: bool,
    shows_all: bool,
) -> int:
    """Show the state of every process, the data on each node, the running jobs, and what to do next if there is a
    problem. Exits with 3 unless its verdict is that the cluster is serving.

    docs/cli-cluster.md explains the columns, problems and states.

    \b
    Example:
      shardkv cluster status
      shardkv cluster status --watch
      shardkv cluster status --data-dir /tmp/one --json
      shardkv cluster status --router 10.0.0.5:7400
    \f
    On a terminal, a cluster of more than ten nodes gets a summary with its problems, unless the whole status fits on
    the screen. Piped output is always complete.

    # The verdict

    The first line, the status page and the metric `verdict` agree. In JSON, it is `cluster.verdict.state`, with its
    `reason`. The `state` at the top is there only for a local cluster, and is `degraded` for any verdict but `serving`.

    - outage: some shards are unavailable, or no router serves.

    - refusing writes: a keyspace is full, or the cluster was made read-only, and is no standby.

    - degraded: a process, the launcher or a member of etcd is not ready, a shard is not fully replicated, a disk is
    full or slow, data is damaged, or the removal of a node has failed.

    - serving: none of these. There may still be warnings, such as for a slow node.

    The verdict is the worst severity in `cluster.findings`; docs/monitoring.md lists their codes. If no metadata
    process of a local cluster answers, `cluster` is null, and `findings` is at the top.

    # Columns of the status

    A node's `size` is that of its keys and values, before compression. Overwritten, deleted and expired ones do not
    count. Their share is estimated from samples, so the size can vary a little without a write.

    A node's `shards` are those of which it is the primary. `in-sync changes` counts how often it has marked a follower
    as behind or in sync. That is normal after a restart or a move, and a sign of a slow node if it keeps rising.

    A process's `memory` is its resident set, as on the status page. In JSON, that is `resident_bytes`. To add up
    processes, use `memory_bytes`, which includes their workers and counts shared pages only in part.

    `p50` and `p99` cover the reads and writes of about the last 15 seconds.

    # Problems of a node

    - slow: it is often paused, or much slower than the others. See `shardkv cluster slow`.

    - fenced: it rejects requests for these shards until it learns the result of a move, split or merge. If this lasts,
    it cannot reach the metadata process.

    - missing: it owns these shards but has no data for them. Restart it on its own directory.

    - kept: it has data of shards that it does not own, and deletes that once other copies are served. If the metadata
    does not know the shard, the data is kept permanently, in case the metadata is an old backup.

    # States of a process

    A process of `cluster up` that does not run has one of these states:

    - restarting: it has exited, and will be restarted within `restart_most_ms`.

    - crash loop: it has exited `crash_loop_starts` times within `crash_loop_window_ms`. It may serve between the
    crashes.

    - failed: a restart alone does not help. Fix the reason that is shown.

    - ended: no launcher is running to restart it. Run `shardkv cluster up`.

    If no metadata process answers, the cluster counts as degraded, because the shards cannot be checked.
    """
    while True:
        with message_when_slow("Waiting for the cluster's processes ..."):
            report = _status(ctx, data_dir, config_file, router)
        code = 0 if serves(report) else UNAVAILABLE
        if wants_json() and code and not keep_watching:
            show(report)
            current_output().fail("not_serving", headline(report), "See `findings`, or leave out --json.")
        elif wants_json():
            click.echo(as_json(report) if keep_watching else json.dumps(report, indent=2))
        else:
            if keep_watching:
                click.clear()
            may_summarize = not shows_all and sys.stdout is not None and sys.stdout.isatty()
            click.echo(cluster_text(report, shutil.get_terminal_size() if may_summarize else None))
        if not keep_watching:
            return code
        try:
            pause(REFRESH_INTERVAL_S)
        except KeyboardInterrupt:
            return code


def _status(ctx: click.Context, data_dir: str | None, config_file: str | None, router: str | None) -> dict[str, Any]:
    """Return the status of the selected cluster; with its processes if it runs in the data directory."""
    if router and (data_dir or config_file):
        other = "--data-dir" if data_dir else "--config"
        raise click.UsageError(f"--router and {other} both select a cluster; pass only one of them.")
    if router or (data_dir is None and config_file is None):
        address, _ = selected_cluster(ctx, router, None)
        if router is not None or not is_default_cluster(without_password(address)):
            return {"cluster": seen_by_router(_watched_routers(ctx, router, None))}
    layout = _layout(data_dir, config_file)[1]
    if is_adopted(layout.cluster_file):
        return {"cluster": seen_by_router(_watched_routers(ctx, None, str(layout.directory)))}
    return with_diagnosis(cluster_status(layout))


def _watched_routers(ctx: click.Context, router: str | None, data_dir: str | None) -> str:
    """Select the cluster only once, so that --watch keeps to it."""
    if "shardkv.watched" not in ctx.meta:
        ctx.meta["shardkv.watched"] = router_address(ctx, router, data_dir)
    routers: str = ctx.meta["shardkv.watched"]
    return routers


@cluster.command(short_help="Restart one process, or all of them one at a time.")
@click.argument("name", required=False)
@click.option("--rolling", is_flag=True, help="Restart all processes, one at a time.")
@_data_dir
@expected_router_option
@config_option
@click.option("--timeout", type=SECONDS, default=60.0, help="Seconds to wait for each process to restart.")
@needless_yes_option
@json_option()
def restart(*, name: str | None, rolling: bool, data_dir: str | None, config_file: str | None, timeout: float) -> None:
    """Restart the process NAME of the cluster on this machine. It is killed if it hangs.

    --rolling restarts all of them one at a time: nodes, routers, then the metadata process. Calls wait, within their
    timeout. The NAME `launcher` replaces the launcher, while the cluster serves. To apply new options, run
    `shardkv cluster down`, then `up`.

    Without --timeout, it waits longer while a node makes progress with opening a large store.

    \b
    Example:
      shardkv cluster restart node-2
      shardkv cluster restart --rolling
    \f
    # How long a restart takes

    A start replays the log and opens every table, which takes about 15 s of CPU time for a terabyte, and longer on a
    slow disk. The node logs its progress as `store_opening`.

    A process that does not answer is killed after 2 seconds. One that answers has `stop_grace_ms` (10 seconds) to stop.
    In a rolling restart, each process waits until all others serve, and all replicas are in sync. A scan may have to
    wait for several nodes in a row. With `cluster up --routers 2`, clients always have a router.

    # Checks

    The launcher starts processes from its own installation. Before it stops anything, the command checks that this has
    the same code as the command, and that the file of `--config` is valid. It checks the release of each restarted
    node, router and metadata process.

    # Replacing the launcher

    The launcher executes the installed version in its own process, and restarts no other process. So it keeps its pid,
    parent, terminal, environment, control group and resource limits, whoever runs this command. The command
    first tries the new version as the launcher's user, and changes nothing if that could not start.

    If the launcher is gone, the command starts one in the background. That gets the options, user, environment, limits
    and control group of the processes, or the command warns or refuses.

    # New settings without a full stop

    Edit the file of `--config`, and restart with `--rolling`; for its section `[launcher]`, restart `launcher`. Keys
    that are also options of `cluster up`, such as `bind` or `durability`, need `down` and `up`.
    """
    if rolling == (name is not None):
        raise click.UsageError(
            "Pass --rolling to restart one process at a time, or the name of one process. To restart all at once, "
            "run `shardkv cluster down`, then `up`."
        )
    (config, layout), rows = _layout(data_dir, config_file), []
    grace_s = config.launcher.stop_grace_ms / 1000
    patient = click.get_current_context().get_parameter_source("timeout") is click.core.ParameterSource.DEFAULT
    with message_when_slow(f"Restarting {name or 'the cluster'} in {layout.directory} ..."):
        restarted: Iterable[Restarted]
        if name is None:
            restarted = restart_rolling(layout, timeout_s=timeout, patient=patient)
        elif name == "launcher":
            restarted = [replace_launcher(layout, timeout_s=timeout, warn=_warn)]
        else:
            restarted = [restart_one(layout, name, timeout_s=timeout, grace_s=grace_s, patient=patient)]
        for one in restarted:
            rows.append({"name": one.name, "pid": one.pid, "seconds": round(one.seconds, 3)})
            if not wants_json():
                cancel_slow_message()
                click.echo(f"Restarted {one.name} in {one.seconds:.1f} s (pid {one.pid}).")
    show({"restarted": rows})


@cluster.command()
@_data_dir
@expected_router_option
@config_option
@json_option()
@with_wait_limit
def down(data_dir: str | None, config_file: str | None) -> None:
    """Shut the cluster down cleanly. Your data is kept.

    \b
    Example:
      shardkv cluster down
    """
    config, layout = _layout(data_dir, config_file)
    launched = launcher_pid(layout) is not None
    grace_s = config.launcher.stop_grace_ms / 1000
    try:
        with message_when_slow(f"Stopping the cluster in {layout.directory} ..."):
            stopped = stop_cluster(layout, grace_s=grace_s, time_left_s=time_left_s)
    except TimeIsUp as up:
        raise up.error("Some processes still run.", hint="Repeat the command to stop them.") from None
    text = f"Stopped {', '.join(stopped) or 'the launcher'}. The data stays in {layout.directory}."
    if not stopped and not launched:
        text = f"The cluster in {layout.directory} was not running."
    show({"data_dir": str(layout.directory), "stopped": stopped}, text)


@cluster.command(short_help="Print the last lines of the logs.")
@click.argument("name", required=False)
@_data_dir
@expected_router_option
@config_option
@click.option("-f", "--follow", "keep_following", is_flag=True, help="Follow the logs until Ctrl-C.")
@click.option("-n", "--lines", default=20, type=click.IntRange(0), help="Number of lines from each log.")
@json_option("Print each line as a JSON object.", is_stream=True)
def logs(
    name: str | None,
    data_dir: str | None,
    config_file: str | None,
    keep_following: bool,
    lines: int,
) -> None:
    """Print the last lines of the logs of all processes, or of the process NAME.

    docs/cli-cluster.md lists the events that are worth searching for.

    \b
    Example:
      shardkv cluster logs
      shardkv cluster logs node-1 -f
    \f
    # Events in the logs

    - `slow_request`: a request took over 100 ms; logged at most every 10 seconds

    - `process_paused`: the process did not respond for over a second

    - `disconnect_requested`, `client_disconnected`: `shardkv cluster disconnect` has ended a client's connections

    - `peer_refused`, `slow_reader_closed`: a peer broke the protocol or a limit, or did not read its replies

    - `store_disconnected`: a metadata process cannot reach etcd

    - `disk_not_writable`: a node serves only reads until its disk accepts writes again

    - `torn_tail_dropped`: after a crash, a node discarded an incomplete end of its log
    """
    paths = _log_files(_layout(data_dir, config_file)[1], name)
    output = follow(paths, lines) if keep_following else (line for path in paths for line in last_lines(path, lines))
    for line in output:
        fields = LOG_LINE.fullmatch(line)  # None for a continuation line, as in a traceback
        show(fields.groupdict() if fields is not None else {"text": line}, line)


def _log_files(layout: ClusterPaths, name: str | None) -> list[Path]:
    """Return the log files of all processes, or of one. Raises LaunchError if there are none, or InvalidArgument."""
    paths = {path.stem: path for path in sorted(layout.logs.glob("*.log"))}
    if not paths:
        raise LaunchError(f"No logs in {layout.logs}.", hint="Pass the cluster's --data-dir.")
    if name is None:
        return list(paths.values())
    if name not in paths:
        raise InvalidArgument(f"Unknown process {name!r}. Valid: {', '.join(paths)}.")
    return [paths[name]]


def _layout(data_dir: str | None, config_file: str | None) -> tuple[Config, ClusterPaths]:
    check_selection(data_dir or config_file, "--config" if config_file and not data_dir else "--data-dir")
    config = load_config(config_file, {"cluster.data_dir": data_dir})
    check_cluster_id(config.cluster.data_dir)
    return config, ClusterPaths(config.cluster.data_dir)


def last_lines(path: Path, count: int) -> list[str]:
    """Return the last `count` lines of a log, from its newest file only."""
    return next(_read_log(path, count))


def follow(paths: Sequence[Path], count: int, *, stopped: Callable[[], bool] = lambda: False) -> Iterator[str]:
    """Yield the last `count` lines of each log, then new lines as they are written, until `stopped()` is true."""
    logs = [_read_log(path, count) for path in paths]
    while True:
        for lines in logs:
            yield from next(lines)
        if stopped():
            return
        pause(LOG_INTERVAL_S)


def _read_log(path: Path, count: int) -> Iterator[list[str]]:
    """Yield the last `count` lines of a log, then at each step the complete lines that were written since.

    The file stays open until a step after its rotation, so that its last lines are not missed.
    """
    lines: Iterable[bytes] | None = None
    partial_line = b""
    while True:
        with _open_log(path) as file:
            rotated = False
            while not rotated:
                with suppress(FileNotFoundError):
                    rotated = not os.path.samestat(os.fstat(file.fileno()), os.stat(path))
                if lines is None:
                    lines = deque(file, maxlen=count)
                else:
                    *lines, partial_line = (partial_line + file.read()).split(b"\n")
                yield [line.decode(errors="replace").removesuffix("\n") for line in lines]


def _open_log(path: Path) -> BinaryIO:
    """Open a log. One that does not exist yet is empty."""
    try:
        return open(path, "rb")
    except FileNotFoundError:
        return open(os.devnull, "rb")
