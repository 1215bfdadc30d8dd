"""--jobs and --dask: where the tasks of a command run.

Invariants: no worker process outlives its command for long. The login goes only to the command's own processes.
"""

import os
import signal
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Any
lazy import multiprocessing
lazy from concurrent.futures import BrokenExecutor, CancelledError, ProcessPoolExecutor, as_completed
lazy from multiprocessing.connection import Connection

import click
lazy import distributed

from shardkv.cli.options import ClientOptions
from shardkv.errors import LaunchError
from shardkv.servers.server_command import combined
lazy from shardkv.base.extras import require_extras
lazy from shardkv.base.secret_file import SecretFile
lazy from shardkv.client.blocking.client_cache import use_login
lazy from shardkv.client.core.connection_settings import to_target
lazy from shardkv.wire.messages import Login

Map = Callable[[Callable[[Any], Any], Iterable[Any]], Iterator[Any]]

STOP_S = 5.0
"""How long an interrupted task may clean up."""

worker_options = combined(
    click.option("--jobs", type=click.IntRange(1, 1024), metavar="N", help="Number of processes.  [default: 1]"),
    click.option("--dask", metavar="ADDRESS", help="Run on the workers of this Dask scheduler instead."),
)

_in_task = threading.Event()
_stopped = threading.Event()


def task_map(target: ClientOptions, jobs: int | None, dask: str | None) -> AbstractContextManager[Map | None]:
    """Return a `map` that yields results in the order in which they finish. None: run the tasks in this process."""
    if dask is not None and jobs is not None:
        raise click.UsageError("--jobs and --dask both choose the workers; pass only one of them.")
    if dask == "":  # Dask would start a cluster of its own
        raise click.UsageError("--dask needs the address of a scheduler.")
    if dask is not None:
        return _on_dask(dask, target.timeout_s)
    return nullcontext() if jobs is None or jobs == 1 else _in_processes(target, jobs)


@contextmanager
def _in_processes(target: ClientOptions, jobs: int) -> Iterator[Map]:
    def run(task: Callable[[Any], Any], items: Iterable[Any]) -> Iterator[Any]:
        try:
            for future in as_completed([pool.submit(_run_task, task, item) for item in items]):
                yield future.result()
        except BrokenExecutor:
            raise LaunchError("A worker process was killed.", hint="If memory ran out, use fewer --jobs.") from None

    me = to_target(target.router).me
    context = multiprocessing.get_context("spawn")  # a fork would inherit the locks of other threads
    theirs, ours = context.Pipe(duplex=False)
    pool = ProcessPoolExecutor(jobs, context, _start_worker, (me.login, me.secret, theirs))
    try:
        yield run
    finally:
        ours.close()
        pool.shutdown(cancel_futures=True)
        theirs.close()


def _start_worker(login: Login | None, secret: bytes | SecretFile | None, command: Connection) -> None:
    signal.signal(signal.SIGINT, _interrupt)
    use_login(login, secret)
    threading.Thread(target=_stop_with, args=(command,), daemon=True).start()


def _interrupt(number: int, frame: object) -> None:
    if _in_task.is_set():  # between tasks, half of a message would block the pool
        _in_task.clear()
        raise KeyboardInterrupt


def _stop_with(command: Connection) -> None:
    """Wait until the command has failed, finished or been killed. All of these close its pipe."""
    with suppress(EOFError, OSError):
        command.recv_bytes()
    _stopped.set()
    signal.raise_signal(signal.SIGINT)
    time.sleep(STOP_S)
    os._exit(1)


def _run_task(task: Callable[[Any], Any], item: Any) -> Any:
    try:
        _in_task.set()
        return None if _stopped.is_set() else task(item)
    finally:
        _in_task.clear()


@contextmanager
def _on_dask(address: str, timeout_s: float) -> Iterator[Map]:
    require_extras(["dask"])

    def run(task: Callable[[Any], Any], items: Iterable[Any]) -> Iterator[Any]:
        try:
            for future in distributed.as_completed(client.map(task, list(items), pure=False), loop=client.loop):
                yield future.result()
                future.release()  # or the loss of its worker would repeat the task
        except (distributed.KilledWorker, CancelledError) as error:
            hint = "See the logs of Dask. Its scheduler and workers need this version of shardkv."
            raise LaunchError(f"Dask has given up a task: {error}", hint=hint) from None

    try:
        client = distributed.Client(address, timeout=timeout_s, set_as_default=False)
    except (OSError, ValueError, TypeError, RuntimeError) as error:
        hint = "Pass the address that `dask scheduler` prints, such as tcp://10.0.0.5:8786."
        raise LaunchError(f"Cannot reach Dask: {error}.", hint=hint) from None
    with client:
        if not client.nthreads():
            click.echo("Waiting for Dask's first worker ...", err=True)
        yield run
