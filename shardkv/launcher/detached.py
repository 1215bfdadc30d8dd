"""`cluster up --detach`: runs the launcher in a background process, and waits until the cluster serves or has failed.

The background process is a fork of the command. After that, the two are independent.
"""

import logging
import os
import pickle
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import NoReturn

import msgspec

from shardkv.base.log_events import event
from shardkv.errors import LaunchError, ShardKVError
from shardkv.launcher.in_place import stop_signals_blocked
from shardkv.launcher.state import ClusterPaths
from shardkv.launcher.up import Started, run_cluster, summary
from shardkv.servers.config import Config
from shardkv.servers.logs import configure_logging

LAUNCHER = "launcher"
log = logging.getLogger(__name__)


StartResult = tuple[str, bool] | ShardKVError
"""What the background process sends: the summary and whether all processes serve, or why the start failed."""


def run_detached(config: Config, *, config_file: str | None, after_fork: Callable[[], object]) -> tuple[str, bool]:
    """Start a launcher in the background. Return the summary of the cluster, and whether all processes serve.

    This returns only once the cluster serves or has failed. Raises the error with which the launcher failed.
    The caller may start threads in `after_fork`, but not earlier: the launcher could inherit their locks.
    """
    ClusterPaths(config.cluster.data_dir).create_directories()
    reader, writer = os.pipe()
    sys.stdout.flush()
    sys.stderr.flush()
    if os.fork() == 0:
        os.close(reader)
        _become_launcher(config, config_file, writer)
    os.close(writer)
    after_fork()
    with open(reader, "rb") as pipe:
        data = pipe.read()
    if not data:
        log_file = ClusterPaths(config.cluster.data_dir).log_of(LAUNCHER)
        raise LaunchError("The launcher exited before the cluster was ready.", hint=f"See {log_file}.")
    result: StartResult = pickle.loads(data)
    if isinstance(result, ShardKVError):
        raise result
    return result


def stay_detached(config: Config, *, config_file: str | None) -> NoReturn:
    """Run the launcher in a process that is in the background already, since it has replaced itself."""
    _become_launcher(config, config_file, os.open(os.devnull, os.O_WRONLY))


def _become_launcher(config: Config, config_file: str | None, writer: int) -> NoReturn:
    """Run the launcher in this process until it ends, and send the first result to `writer`."""
    sent = False

    def send(result: StartResult) -> None:
        nonlocal sent
        if not sent:
            sent = True
            with suppress(BrokenPipeError):
                os.write(writer, pickle.dumps(result))
            os.close(writer)

    def on_ready(started: Started) -> None:
        log.info(event("cluster_started", address=started.plan.address, seconds=f"{started.seconds:.2f}"))
        send((summary(started), not started.problems))

    code = 1
    try:
        if os.getsid(0) != os.getpid():
            os.setsid()
        with open(os.devnull) as null:
            os.dup2(null.fileno(), 0)
        with stop_signals_blocked():
            configure_logging(
                LAUNCHER,
                log_file=ClusterPaths(config.cluster.data_dir).log_of(LAUNCHER),
                **msgspec.structs.asdict(config.logs),
            )
        run_cluster(config, config_file=config_file, report=log.warning, on_ready=on_ready, is_detached=True)
        code = 0
    except ShardKVError as error:
        log.error(event("launcher_ended", code=error.code, reason=error))
        send(error)
    except Exception:
        log.exception("launcher_failed")
    finally:
        logging.shutdown()
        os._exit(code)
