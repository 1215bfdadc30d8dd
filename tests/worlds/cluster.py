"""A real cluster on loopback, started as a user would, with a handle on every process.

Invariant: `close` leaves no process behind, also when the launcher was killed; only processes the launcher recorded
in this world's own directory are ever signalled.
"""

import contextlib
import itertools
import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Literal

import psutil

from shardkv import Admin, Client
from shardkv.errors import ShardKVError
from shardkv.launcher.running_cluster import stop_cluster
from shardkv.launcher.state import ClusterPaths
from shardkv.transport.address import parse_address
from tests.worlds.ports import connect, free_port
from tests.worlds.waiting import until

START_TIMEOUT_S = 60
READY = "shardkv is ready"
SMALL_ENGINE = """
[engine]
memtable_bytes_max = 65536
block_cache_bytes = 65536
table_bytes_max = 65536
"""
"""A configuration under which a few thousand rows already flush and compact."""


class ClusterWorld:
    """One cluster in `directory`. Use `cluster_world`."""

    def __init__(self, directory: Path, *options: str, config: str = "") -> None:
        self.directory = directory
        self.data_dir = directory / "data"
        self.port = free_port()
        self.address = f"127.0.0.1:{self.port}"
        self._options = list(options)
        if config:
            path = directory / "config.toml"
            path.write_text(config)
            self._options += ["--config", str(path)]
        self._launcher: subprocess.Popen[bytes] | None = None
        self._output = directory / "launcher.out"
        self._keyspaces = itertools.count(1)
        self._killed: list[psutil.Process] = []

    def start(self) -> None:
        """`shardkv cluster up`, and wait until it says that it is ready, and serves.

        Its processes can serve before it has recorded them: `records` would be missing, or those of the last start.
        """
        before = self.output.count(READY)
        command = [*shardkv("cluster", "up"), "--port", str(self.port), "--data-dir", str(self.data_dir)]
        with self._output.open("ab") as output:
            self._launcher = subprocess.Popen(
                [*command, *self._options], stdout=output, stderr=output, stdin=subprocess.DEVNULL
            )
        try:
            until(lambda: self.output.count(READY) > before or not self.launcher_lives, timeout_s=START_TIMEOUT_S)
        except AssertionError:
            raise AssertionError(f"not ready:\n{self.output}\n{self.logs()}") from None
        self.wait_serving()

    def wait_serving(self, timeout_s: float = START_TIMEOUT_S) -> None:
        """Until every shard answers a read."""
        end = time.monotonic() + timeout_s
        while True:
            try:
                with self.client(timeout=2) as db:
                    db.get_many([b"%d" % number for number in range(200)])
                    return
            except ShardKVError as error:
                if time.monotonic() > end or not self.launcher_lives:
                    raise AssertionError(f"not serving: {error}\n{self.output}\n{self.logs()}") from error
                time.sleep(0.02)

    @property
    def launcher_lives(self) -> bool:
        return self._launcher is not None and self._launcher.poll() is None

    @property
    def output(self) -> str:
        """What the launcher printed."""
        return self._output.read_text(errors="replace") if self._output.exists() else ""

    def logs(self) -> str:
        """The ends of all logs, for a failure's message."""
        files = sorted((self.data_dir / "logs").glob("*.log"))
        return "\n".join(f"--- {file.name}\n" + "\n".join(file.read_text().splitlines()[-12:]) for file in files)

    def client(self, **options: Any) -> Client:
        return Client(self.address, **options)

    def new_keyspace(self, partition: Literal["hash", "range"] = "hash", *, shards: int = 16) -> str:
        """Create an empty keyspace and return its name: within 50 ms, and nothing else in the cluster changes."""
        name = f"{partition}-{next(self._keyspaces)}"
        with Admin(self.address) as admin:
            admin.create_keyspace(name, partition=partition, shards=shards)
        return name

    def either_keyspace(self, *, shards: int) -> str:
        """`new_keyspace` of a kind that the test's name decides, so that a file covers both in the time of one."""
        is_odd = zlib.crc32(os.environ["PYTEST_CURRENT_TEST"].rpartition(" ")[0].encode()) % 2
        return self.new_keyspace("hash" if is_odd else "range", shards=shards)

    def records(self) -> dict[str, dict[str, Any]]:
        """The launcher's record of each process, by name."""
        found = json.loads((self.data_dir / "run" / "processes.json").read_text())
        return {record["name"]: record for record in found["processes"]}

    def pid(self, name: str) -> int:
        pid: int = self.records()[name]["pid"]
        return pid

    def address_of(self, name: str) -> str:
        """A process's own address, as soon as the launcher knows it."""
        until(lambda: self.records()[name]["address"], what=f"the address of {name}")
        address: str = self.records()[name]["address"]
        return address

    def connect(self, name: str, timeout_s: float) -> socket.socket:
        """A raw connection to a process."""
        return connect(parse_address(self.address_of(name)), timeout_s)

    def kill(self, *names: str, number: signal.Signals = signal.SIGKILL) -> None:
        """Send a signal to processes by name; `launcher` is one of them."""
        pids = [self._launcher.pid if name == "launcher" and self._launcher else self.pid(name) for name in names]
        for pid in pids:
            with contextlib.suppress(ProcessLookupError, psutil.NoSuchProcess):
                if number == signal.SIGKILL:
                    self._killed.append(psutil.Process(pid))
                os.kill(pid, number)
        if "launcher" in names and self._launcher is not None and number == signal.SIGKILL:
            self._launcher.wait(10)

    def status(self) -> dict[str, Any]:
        """`shardkv cluster status --json`."""
        found: dict[str, Any] = json.loads(self.run("cluster", "status", "--json", "--data-dir", str(self.data_dir)))
        return found

    def run(self, *arguments: str, check: bool = True) -> str:
        """Run a `shardkv` command against this cluster and return what it printed."""
        done = subprocess.run(
            shardkv(*arguments),
            env={**os.environ, "SHARDKV_ROUTER": self.address},
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert not check or done.returncode == 0, f"exit code {done.returncode}: {done.stdout}\n{done.stderr}"
        return done.stdout

    def stop(self) -> int:
        """Have the launcher stop everything, and return its exit code."""
        assert self._launcher is not None
        self._launcher.send_signal(signal.SIGTERM)
        return self._launcher.wait(30)

    def close(self) -> None:
        if self.launcher_lives:
            self.stop()
        with contextlib.suppress(ShardKVError):
            stop_cluster(ClusterPaths(self.data_dir), grace_s=10)
        until(lambda: all(map(_has_ended, self._killed)), what="the end of the killed processes")


def _has_ended(process: psutil.Process) -> bool:
    """A killed process is a zombie once its first thread has ended, but holds its files until the last one has."""
    try:
        return not process.is_running() or (process.status() == psutil.STATUS_ZOMBIE and process.num_threads() == 1)
    except psutil.NoSuchProcess:
        return True


def shardkv(*arguments: str) -> list[str]:
    """The command line of a `shardkv` command, of this checkout."""
    return [sys.executable, "-m", "shardkv", *arguments]


@contextlib.contextmanager
def cluster_world(directory: Path, *options: str, config: str = "", hashed: bool = True) -> Iterator[ClusterWorld]:
    """A running cluster; everything is stopped afterwards.

    `hashed`: unless the options or `config` name a kind, `default` is a hash keyspace. A few keys then reach all nodes,
    and no split starts during the test. With False, the cluster chooses, as it does for users.
    """
    if hashed and not re.search(r"partition|split.at", " ".join([*options, config])):
        options = (*options, "--partition=hash")
    world = ClusterWorld(directory, *options, config=config)
    try:
        world.start()
        yield world
    finally:
        world.close()


@contextlib.contextmanager
def frozen(world: ClusterWorld, *names: str) -> Iterator[None]:
    """These processes stand still during the block. One that has left the cluster by its end is not woken."""
    world.kill(*names, number=signal.SIGSTOP)
    try:
        yield
    finally:
        world.kill(*(name for name in names if name in world.records()), number=signal.SIGCONT)
