"""The `shardkv` command: finds subcommands by name, and loads the module of a subcommand only when it is called.

Invariant: `shardkv --help` and command lookup import no client, no asyncio and no subcommand. Exit codes: 0 success,
1 not found or condition not met, 2 invalid usage or rejected request, 3 unavailable or another error of the cluster.
"""

import atexit
import gc
import io
import os
import sys
from collections.abc import Container
from functools import partial
from importlib import import_module
from typing import Any, NoReturn
lazy from difflib import get_close_matches

import click

from shardkv import __version__
from shardkv.cli.brief import BRIEF, load_modules_on_use
from shardkv.cli.command_line import CommandLine
from shardkv.cli.json_output import OUTPUT, JsonOutput, current_output
from shardkv.cli.options import keyspaces
from shardkv.cli.terminal import echo
from shardkv.errors import ConditionFailed, ConfigError, InvalidArgument, RequestError, ShardKVError
lazy from shardkv.base.kernels import why_uncompiled
lazy from shardkv.base.this_machine import for_sudo
lazy from shardkv.cli.completion import answer
lazy from shardkv.cli.progress import message_when_slow

NOT_FOUND, USAGE, UNAVAILABLE, INTERRUPTED = 1, 2, 3, 130

TASKS = {
    "Run a cluster": {
        "cluster": ("shardkv.cli.admin.cluster:cluster", "Start, stop and inspect a cluster on this machine."),
        "host": ("shardkv.cli.admin.host:host", "Set up a cluster on several machines, for production."),
        "keyspace": ("shardkv.cli.admin.admin_commands:keyspace", "Create, list and drop keyspaces."),
        "user": ("shardkv.cli.admin.users:user", "Add users, and grant or revoke their rights."),
        "web": ("shardkv.cli.admin.monitoring:web", "Serve the status page and Prometheus metrics."),
    },
    "Protect its data": {
        "backup": ("shardkv.cli.admin.backup:backup", "Create, verify and restore backups."),
        "standby": ("shardkv.cli.admin.standby:standby", "Keep a second site ready, and switch to it."),
    },
    "Read and write keys": {
        "put": ("shardkv.cli.data.key_commands:put", "Store a value under a key."),
        "get": ("shardkv.cli.data.key_commands:get", "Print the value of a key."),
        "delete": ("shardkv.cli.data.key_commands:delete", "Delete one or more keys."),
        "pop": ("shardkv.cli.data.key_commands:pop", "Delete a key and print the value it had."),
        "incr": ("shardkv.cli.data.key_commands:incr", "Increment the number stored under a key."),
        "batch": ("shardkv.cli.data.key_commands:batch", "Store several values at once."),
        "exists": ("shardkv.cli.data.key_commands:exists", "Check whether a key exists."),
        "ttl": ("shardkv.cli.data.key_commands:ttl", "Print the seconds until a key expires."),
        "expire": ("shardkv.cli.data.key_commands:expire", "Expire a key after some seconds."),
        "persist": ("shardkv.cli.data.key_commands:persist", "Remove the TTL of a key."),
    },
    "Work on ranges of keys": {
        "scan": ("shardkv.cli.data.ranges:scan", "List keys and values in key order."),
        "range": ("shardkv.cli.data.ranges:list_range", "List the keys between two keys, both included."),
        "count": ("shardkv.cli.data.ranges:count", "Count keys."),
        "watch": ("shardkv.cli.data.watch:watch", "Print the changes of keys as they happen."),
        "delete-range": ("shardkv.cli.data.ranges:delete_range", "Delete the keys in a range."),
        "drop-range": ("shardkv.cli.data.drop_range:drop_range", "Drop a large range of keys by whole files."),
    },
    "Use tables, queues and locks": {
        "table": ("shardkv.cli.data.tables.commands:table", "List, query, verify, import and export tables."),
        "queue": ("shardkv.cli.data.queues:queue", "List queues; put, find and cancel jobs; retry dead letters."),
        "lock": ("shardkv.cli.data.lock:lock", "Run a command while holding a lock."),
    },
    "Import and export": {
        "import": ("shardkv.cli.data.importing.command:import_command", "Import Parquet, JSON, CSV or TSV files."),
        "export": ("shardkv.cli.data.export:export", "Export a keyspace as JSON lines or Parquet."),
    },
    "Explore and measure": {
        "shell": ("shardkv.cli.data.shell:shell", "Start an interactive shell with history and completion."),
        "ping": ("shardkv.cli.data.key_commands:ping", "Measure the round trip to the router."),
        "bench": ("shardkv.cli.data.bench:bench", "Measure throughput and latency of a workload."),
        "completion": ("shardkv.cli.completion:completion", "Set up completion for bash, zsh or fish."),
    },
    "Manage shards and single processes": {
        "shard": ("shardkv.cli.admin.admin_commands:shard", "List, split, merge and move shards."),
        "job": ("shardkv.cli.admin.admin_commands:job", "Show and control jobs (moves, splits, merges)."),
        "node": ("shardkv_node.__main__:node", "Run a single storage node."),
        "router": ("shardkv_router.__main__:router", "Run a single router."),
        "meta": ("shardkv.cli.admin.meta:meta", "Run a metadata process, or rebuild its data."),
        "store": ("shardkv_node.offline.store_command:store", "Inspect, verify, repair and compact a store offline."),
    },
}
"""By heading of `shardkv --help`: the location of each command, as `module:function`, and its line there."""
COMMANDS = {name: entry for commands in TASKS.values() for name, entry in commands.items()}
HIDDEN = {"hand-over": "shardkv.cli.admin.hidden:hand_over", "helm-hook": "shardkv.cli.admin.hidden:helm_hook"}
"""The locations of the commands that are neither listed nor completed."""
SUGGESTIONS = {
    "set": "put",
    "up": "cluster up",
    "down": "cluster down",
    "status": "cluster status",
    "keys": "scan --prefix",
    "start": "cluster up",
    "stop": "cluster down",
}
"""What users mean by names that are spelled unlike any command, or like the wrong one."""

GC_THRESHOLD = 50_000
"""With Python's default, collections take a tenth of the time of the imports."""


class LazyGroup(click.Group):
    """The group of COMMANDS, which imports a command when it is needed."""

    owns_process = False
    """Whether the process runs nothing but this command line."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        location = COMMANDS[cmd_name][0] if cmd_name in COMMANDS else HIDDEN.get(cmd_name)
        if location is None:
            return None
        if cmd_name in BRIEF:
            load_modules_on_use(ctx)
        module, _, name = location.partition(":")
        command: click.Command = getattr(import_module(module), name)
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if not ctx.resilient_parsing:
            line = CommandLine.read(ctx, args)
            if not isinstance(line.command, click.Group):
                current_output().is_wanted = "--json" in line.given_options()
            line = line.with_options(ctx, ctx.params)
            line.refuse_empty_options(ctx)
            args = [*line.names, *line.words]
        try:
            return super().resolve_command(ctx, args)
        except click.UsageError as error:
            if close := SUGGESTIONS.get(args[0]) or "".join(get_close_matches(args[0], COMMANDS, n=1)):
                raise click.UsageError(f"{error.message} Did you mean {close!r}?", ctx) from None
            raise

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        list_by_task(formatter)


def list_by_task(formatter: click.HelpFormatter, *, without: Container[str] = ()) -> None:
    """Write the commands under their headings."""
    width = max(map(len, COMMANDS))
    for task, commands in TASKS.items():
        with formatter.section(task):
            formatter.write_dl(
                [(name.ljust(width), line) for name, (_, line) in commands.items() if name not in without]
            )


def _print_version(ctx: click.Context, _: click.Parameter, wanted: bool) -> None:
    if wanted and not ctx.resilient_parsing:
        click.echo(f"shardkv, version {__version__}")
        reason = why_uncompiled()
        click.echo("kernels: compiled" if reason is None else f"kernels: Python ({reason})")
        ctx.exit()


@click.group(
    cls=LazyGroup,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 120, "show_default": True},
)
@click.option(
    "--version",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_print_version,
    help="Show the version and exit.",
)
@click.option("--router", metavar="HOST:PORT", help="Router address; comma-separated for several.")
@click.option("--keyspace", metavar="NAME", shell_complete=keyspaces, help="Keyspace to use.  [default: default]")
@click.pass_context
def cli(ctx: click.Context, router: str | None, keyspace: str | None) -> None:
    """shardkv: a sharded, ordered, durable key-value cluster.

    Every command finds its cluster in the same way: by --router, --data-dir or, if it has that option, --config, else
    by the environment variable SHARDKV_ROUTER, else in ./shardkv-data, else at 127.0.0.1:7400. A keyspace in a URL, as
    in shardkv://HOST/shop, narrows what a command changes or deletes. A command that asks needs --yes without a
    terminal. Seconds can also be 10m, 1h30m or 2d. In a size, 1K is 1,024 bytes, and 1KB is 1,000.

    Exit codes: 0 success, 1 not found or condition not met, 2 invalid usage or rejected, 3 unavailable or failed.

    \b
    Example:
      shardkv cluster up --detach
      shardkv put user:1000 John
      shardkv get user:1000
      shardkv scan --prefix user: --limit 10
    """
    if ctx.invoked_subcommand == "store":  # these commands work offline, and may take long
        ctx.with_resource(message_when_slow("Still working on the store ..."))
        ctx.meta["shardkv.show_json"] = current_output().add  # the node's package cannot import this one


def main(arguments: list[str] | None = None, *, obj: dict[str, Any] | None = None) -> int:
    """Run a command line and return the exit code. `obj`: the session, for a line of `shardkv shell`."""
    cli.owns_process = arguments is None
    if cli.owns_process:
        gc.set_threshold(GC_THRESHOLD)
        atexit.register(gc.freeze)  # the collections at the exit would take a fifth of a short command's time
    closed_stdout = replace_closed_streams()
    if instruction := os.environ.get("_SHARDKV_COMPLETE"):
        return answer(cli, instruction)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="surrogateescape")  # a path that is not UTF-8 is printed as it is
    words = sys.argv[1:] if arguments is None else arguments
    output, code = JsonOutput(is_wanted="--json" in words), 0
    try:
        with OUTPUT.set(output):
            code = _run(words, obj, output)
        output.finish(code)
        sys.stdout.flush()
    except BrokenPipeError:  # stdout was closed, as in `shardkv scan | head`: discard further output
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return code
    if closed_stdout is not None and closed_stdout.lost_output and not code:
        problem = "Standard output is closed. The command ran, but its output is lost."
        echo(f"Error: {problem} To discard the output, redirect it to {os.devnull}.", err=True)
        return USAGE
    return code


def _run(words: list[str], obj: dict[str, Any] | None, output: JsonOutput) -> int:
    """Run a command line, report its error, and return the exit code."""
    try:
        result = cli.main(args=words, prog_name="shardkv", standalone_mode=False, obj=obj)
    except click.ClickException as error:
        error.show(shown := io.StringIO())
        echo(shown.getvalue(), err=True, nl=False)  # it may quote stored text
        if not isinstance(error, click.UsageError):
            output.fail(ShardKVError.code, error.format_message())
            return error.exit_code
        output.fail("usage", error.format_message(), f"See `{error.ctx.command_path} --help`." if error.ctx else "")
        return USAGE
    except (click.Abort, KeyboardInterrupt) as error:
        message = f"Interrupted. {error.__cause__ or error}".rstrip()
        click.echo(message, err=True)
        output.fail("interrupted", message)
        return INTERRUPTED
    except BrokenPipeError:
        raise
    except ShardKVError as error:
        advised = partial(for_sudo, of_host_command=words[:1] == ["host"])
        echo(advised(f"Error: {error}"), err=True)
        output.fail(error.code, advised(error.message), advised(error.hint), error.detail)
        return exit_code(error)
    except Exception as error:
        output.fail("internal", f"{type(error).__name__}: {error}", "Standard error has the traceback.")
        output.finish(1)
        raise
    return result if isinstance(result, int) else 0


def exit_code(error: ShardKVError) -> int:
    if isinstance(error, ConditionFailed):
        return NOT_FOUND
    return USAGE if isinstance(error, RequestError | ConfigError) else UNAVAILABLE


class ClosedStream(io.BufferedIOBase):
    """Refuses reads, and discards writes: output that is lost must not stop a command halfway."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self.lost_output = False

    def fileno(self) -> int:
        return self._descriptor

    def readable(self) -> bool:
        return True

    writable = readable

    def read(self, size: int | None = -1) -> NoReturn:
        raise InvalidArgument("Standard input is closed.", hint="Redirect it from a file or a pipe.")

    read1 = read

    def write(self, data: Any) -> int:
        self.lost_output |= len(data) > 0
        return len(data)


def replace_closed_streams() -> ClosedStream | None:
    """Replace the standard streams that were closed at the start, as by `>&-`. Python sets those to None.

    Returns the stand-in for standard output, if it needed one.
    """
    names = ("stdin", "stdout", "stderr")
    streams: dict[str, Any] = {name: ClosedStream(at) for at, name in enumerate(names) if getattr(sys, name) is None}
    if not streams:
        return None
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= 2:  # otherwise a socket or a file gets its number
        os.set_inheritable(descriptor, True)  # noqa: FBT003
    os.close(descriptor)
    for name, stream in streams.items():
        setattr(sys, name, io.TextIOWrapper(stream, "utf-8", "backslashreplace"))
    return streams.get("stdout")
