"""Starts a server, such as Redis, and stops it by its pid, come what may."""

import contextlib
import ctypes
import signal
import subprocess
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from shardkv.cli.loadgen.load import LoadTarget
from shardkv.transport.address import Address
from tests.worlds.ports import connect, free_port

HOST = "127.0.0.1"
REDIS = "redis-server"
START_TIMEOUT_S = 60.0
STOP_TIMEOUT_S = 10.0
PR_SET_PDEATHSIG = 1


@dataclass(frozen=True)
class Contender:
    """Running processes, and where they take requests."""

    server: LoadTarget
    pids: dict[str, int]
    """By name."""


@contextlib.contextmanager
def redis(directory: Path, appendfsync: str, *, sockets: bool = False) -> Iterator[Contender]:
    """A redis-server with an append-only file."""
    with _redis(directory, appendfsync, sockets=sockets) as (address, pid):
        yield Contender(LoadTarget(protocol="redis", host=address[0], port=address[1]), {REDIS: pid})


@contextlib.contextmanager
def _redis(directory: Path, appendfsync: str, *, sockets: bool = False) -> Iterator[tuple[Address, int]]:
    """Address and pid."""
    directory.mkdir(parents=True)
    address = (str(directory / "redis.sock"), 0) if sockets else (HOST, free_port())
    command = [REDIS, "--port", str(address[1]), "--bind", HOST, "--dir", str(directory), "--save", ""]
    command += ["--appendonly", "yes", "--appendfsync", appendfsync, "--logfile", str(directory / "log")]
    command += ["--unixsocket", address[0]] if sockets else []
    with _running(command, directory, address) as pid:
        yield address, pid


@contextlib.contextmanager
def _running(command: Sequence[str], directory: Path, address: Address) -> Iterator[int]:
    """The pid of a program that takes connections; it ends with this block, at the latest with this process."""
    with (directory / f"{Path(command[0]).name}.out").open("ab") as output:
        process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
            preexec_fn=_end_with_parent,
        )
    try:
        _wait_listening(process, address, directory)
        yield process.pid
    finally:
        process.terminate()
        try:
            process.wait(STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def _end_with_parent() -> None:
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGTERM)


def _wait_listening(process: subprocess.Popen[bytes], address: Address, directory: Path) -> None:
    end = time.monotonic() + START_TIMEOUT_S
    while True:
        try:
            connect(address, 1).close()
            return
        except OSError as error:
            if process.poll() is not None or time.monotonic() > end:
                logs = "\n".join(file.read_text(errors="replace")[-500:] for file in directory.glob("*[tg]"))
                raise SystemExit(f"{process.args} does not take connections: {error}.\n{logs}") from error
            time.sleep(0.02)
