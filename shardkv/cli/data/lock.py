"""`shardkv lock`: runs a command while holding a lock of the cluster.

Invariant: nothing that the command started outlives the lock, except with --keep-daemons. lock_guard.py enforces
that.
"""

import os
import signal
import time
from contextlib import ExitStack

import click

from shardkv.base.system import IS_UNIX
from shardkv.cli.data.lock_guard import STOP_GRACE_S, GuardedCommand
from shardkv.cli.key_arguments import key_options
from shardkv.cli.options import KEY, SECONDS, ClientOptions, printable, with_target
from shardkv.cli.progress import cancel_slow_message, message_when_slow
from shardkv.errors import LockLost, ShardKVError
from shardkv.locks.lock import Lock

LOST_GRACE_S = 0.1
"""Time between SIGTERM and SIGKILL if the lock is lost already."""
TTL_SHARE_USED = 0.95
"""The rest of the TTL is for killing the command, and for clocks that run at different rates."""
FENCE_VARIABLE = "SHARDKV_FENCE"


@click.command(context_settings={"ignore_unknown_options": True, "allow_interspersed_args": False})
@click.argument("name", type=KEY)
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@click.option("--ttl", type=SECONDS, default=30.0, help="Seconds until the lock is free again after a crash.")
@click.option("--wait", type=SECONDS, metavar="SECONDS", help="Maximum time to wait for the lock.  [default: no limit]")
@click.option("--keep-daemons", is_flag=True, help="Let processes that COMMAND leaves behind run on, without the lock.")
@key_options
@with_target
def lock(
    target: ClientOptions, name: bytes, command: tuple[str, ...], *, ttl: float, wait: float | None, keep_daemons: bool
) -> int:
    """Run COMMAND while holding the lock NAME. Only one program can hold a lock at a time.

    Put options before NAME. The lock is extended for as long as COMMAND runs. If the lock is lost, COMMAND is stopped.
    Processes that COMMAND leaves behind are stopped before the lock is released.
    COMMAND finds the fencing number of the lock in the environment variable SHARDKV_FENCE.

    Exits with the exit code of COMMAND, or with 1 if another program holds the lock or the lock was lost. Exits
    with 127 if COMMAND does not exist, and with 126 if it cannot be run.

    \b
    Example:
      shardkv lock nightly-report ./report.sh
      shardkv lock --wait 0 nightly-report -- ./report.sh --verbose
    \f
    # How a lock stops its command

    COMMAND gets the terminal, SIGTERM and SIGHUP. When it exits, or this program is interrupted or killed, a guard
    process sends SIGTERM to everything that COMMAND has started. SIGKILL follows after 5 seconds, or just before the
    lock expires. If the lock cannot be extended, they get SIGTERM, and SIGKILL just before it expires. If another
    program deletes or overwrites the lock's key, they get SIGTERM at the next extension (there are four per TTL), and
    SIGKILL 0.1 seconds later.

    The guard cannot stop processes of another user, or work handed to a service such as Docker. It cannot act while the
    machine is suspended, or if it is killed too. Where that matters, check SHARDKV_FENCE.
    """
    if command[0] != "--" and command[0].startswith("-"):
        option = printable(os.fsencode(command[0]))
        raise click.UsageError(f"Put {option} before NAME. If it is the command to run, put `--` before it.")
    command = command[1:] if command[0] == "--" else command
    if not command:
        raise click.UsageError("Missing COMMAND after `--`.")
    if not IS_UNIX:
        raise click.UsageError("The command `lock` needs Linux or macOS. In Python, use `Client.lock`.")
    target.timeout_s = min(target.timeout_s, ttl / 3)
    cancel_slow_message()
    with target.client() as db, ExitStack() as at_end:
        held = db.lock(name, ttl=ttl, wait=wait, auto_extend=False)  # `_hold` does that, and tells the guard
        with message_when_slow(f"Waiting for the lock {printable(name)} at {target.router} ..."):
            at_end.enter_context(held)
        environment = {**os.environ, FENCE_VARIABLE: str(held.fence)}
        at_end.callback(signal.signal, signal.SIGCHLD, signal.signal(signal.SIGCHLD, signal.SIG_DFL))
        notice_s = min(STOP_GRACE_S, ttl / 6)
        running = GuardedCommand(command, environment, _extend(held), notice_s, keep_daemons=keep_daemons)
        try:
            for number in (signal.SIGTERM, signal.SIGHUP):
                if signal.getsignal(number) != signal.SIG_IGN:
                    before = signal.signal(number, lambda received, _: running.send_signal(received))
                    at_end.callback(signal.signal, number, before)
            _hold(held, running)
        finally:
            code = running.close()
    return code


def _extend(held: Lock) -> float:
    """Extend the lock, and return the time (monotonic) until which it is certainly held."""
    started_at = time.monotonic()
    held.extend()
    return started_at + held.ttl * TTL_SHARE_USED


def _hold(held: Lock, running: GuardedCommand) -> None:
    """Extend the lock until the command has ended.

    Raises LockLost, or another ShardKVError if the lock cannot be extended in time.
    """
    problem: ShardKVError | None = None
    while not running.wait(held.ttl / (30 if problem else 4)):
        try:
            running.set_deadline(_extend(held))
            problem = None
        except LockLost:
            running.set_deadline(time.monotonic() + LOST_GRACE_S)
            raise
        except ShardKVError as error:
            problem = error
    if running.out_of_time:
        raise problem or LockLost(
            "The command was stopped, because its lock was not extended in time.", hint="Use a longer --ttl."
        )
