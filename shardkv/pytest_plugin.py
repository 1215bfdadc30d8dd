"""The pytest plugin of shardkv, with the fixture `shardkv_cluster`: a real cluster for tests.

The cluster starts with the first test that uses it, and stops after the last one. Each test gets an empty keyspace,
which is also the default of its clients. After each test, paused nodes are resumed and added nodes are removed.

pytest imports this module in every run, and reads each of its names. That would resolve a `lazy from`, so what only a
running cluster needs is named by its module.
"""

import contextlib
import functools
import itertools
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from shardkv.errors import InvalidArgument, LaunchError, ShardKVError
lazy import shardkv.base.interpreter
lazy import shardkv.client.core.arguments
lazy import shardkv.client.core.cluster_bond
lazy import shardkv.client.core.default_clients
lazy import shardkv.launcher.processes
lazy import shardkv.launcher.running_cluster
lazy import shardkv.launcher.state
lazy import shardkv.launcher.up

TIMEOUT_S = 60.0
"""Timeout for starting the cluster, and for adding and removing a node."""
POLL_INTERVAL_S = 0.02
SHARDS = 16
"""A test writes too few keys to split a keyspace, and should still meet several shards."""
CONFIG = """
[launcher]
restart_most_ms = 100  # however often the tests kill a node

[engine]
durability = "os"
"""
ROUTER_VARIABLE = "SHARDKV_ROUTER"
CLUSTER_VARIABLES = (
    ROUTER_VARIABLE,
    "SHARDKV_CLUSTER_ID",
    "SHARDKV_USER",
    "SHARDKV_PASSWORD",
    "SHARDKV_CA_FILE",
    "SHARDKV_SECRET_FILE",
)
"""The variables that name the cluster that a program really uses, and how to get into it."""


class ShardkvCluster:
    """A running cluster with an empty keyspace: the value of the fixture `shardkv_cluster`.

    During the test, a client or command without an address uses this keyspace, also in a subprocess: the fixture sets
    `SHARDKV_ROUTER`, and removes the variables for the login, CA, secret and id of another cluster. A client that was
    created before, as at import, is redirected until the test ends. Such an `Admin` raises ClusterMismatch instead.

    The cluster starts once per test run, and with pytest-xdist once per worker. It runs with the durability `os`:
    killing a node loses nothing, but writes are faster than in production. Set these in `pytest.ini`, or under
    `[tool.pytest.ini_options]`:

    - `shardkv_nodes`: the number of storage nodes. A cluster with one node starts faster. Default: 3.
    - `shardkv_replicas`: the copies of each shard, 1, 3 or 5. `wipe_node` needs at least 3. Default: 1.
    - `shardkv_partition`: the kind of each test's keyspace, which has 16 shards. With `hash`, even a few keys reach all
      nodes. With `range`, the shards divide the keys by their first character. Default: `hash`.

    To share data among tests, use `shardkv_cluster_factory` in a fixture with a wider scope. It gives the same object,
    with a keyspace of its own:

        import pytest

        @pytest.fixture(scope="module")
        def catalog(shardkv_cluster_factory):
            with shardkv_cluster_factory() as cluster:
                db = cluster.client()
                db.put_many({"apple": "3", "pear": "4"})
                yield db
    """

    def __init__(self, address: str, keyspace: str, data_dir: Path, cleanup: contextlib.ExitStack) -> None:
        self.address: str = address
        """Address of the router, for `Client`, `AsyncClient` and `Admin`."""
        self.keyspace: str = keyspace
        """Name of this test's keyspace."""
        self.data_dir: Path = data_dir
        """Data directory of the cluster. Its subdirectory `logs` has a log for each process."""
        self._cleanup = cleanup

    def __repr__(self) -> str:
        return f"<ShardkvCluster at {self.address}, keyspace {self.keyspace!r}>"

    def client(self, **options: Any) -> shardkv.Client[Any]:
        """Return a client of this test's keyspace. It is closed after the test. `options`: arguments of `Client`."""
        client: shardkv.Client[Any] = shardkv.Client(self.address, **{"keyspace": self.keyspace, **options})
        return self._cleanup.enter_context(client)

    @property
    def nodes(self) -> list[str]:
        """The names of the storage nodes."""
        with _admin(self.address) as admin:
            return [node.name for node in admin.nodes() if node.wish != "removed"]

    def kill_node(self, name: str | None = None) -> str:
        """Kill a node, by default the first, like `kill -9`; return its name.

        It is restarted immediately. Until it is ready, calls that need its shards wait.
        """
        name = name or self.nodes[0]
        with self._process(name) as process:
            process.send(signal.SIGKILL)
            while not process.ended():
                time.sleep(POLL_INTERVAL_S)
        return name

    def wipe_node(self, name: str | None = None) -> str:
        """Kill a node, by default the first, and delete its data, as if its disk had failed; return its name.

        This first waits until all replicas are in sync. The node is restarted empty, and fetches its shards from the
        others. Raises InvalidArgument if it has the only copy of a shard.
        """
        name = name or self.nodes[0]
        admin = self._cleanup.enter_context(_admin(self.address))
        if any(node.name == name and node.sole_copies for node in admin.wait_ready(ignore_full=True).nodes):
            raise InvalidArgument(
                f"Node {name} has the only copy of some shards.", hint="Set `shardkv_replicas = 3` in pytest.ini."
            )
        with self._process(name) as process:
            process.send(signal.SIGSTOP)  # so that it is not restarted before its directory is gone
            wiped = (self.data_dir / name).rename(self.data_dir.parent / f"wiped-{process.pid}")
            process.send(signal.SIGKILL)
            while not process.ended():
                time.sleep(POLL_INTERVAL_S)
        shutil.rmtree(wiped, ignore_errors=True)
        self._cleanup.callback(admin.wait_ready, ignore_full=True)
        return name

    def pause_node(self, name: str | None = None) -> contextlib.ExitStack:
        """Pause a node, by default the first, so that it does not answer, as if its machine hung.

        It is resumed at the end of the `with` block if this is used as a context manager, else after the test.
        """
        process = self._cleanup.enter_context(self._process(name or self.nodes[0]))
        process.send(signal.SIGSTOP)
        resume = contextlib.ExitStack()
        resume.callback(process.send, signal.SIGCONT)
        return self._cleanup.enter_context(resume)

    def add_node(self) -> str:
        """Add a node, wait until it stores its share of the shards, and return its name.

        It is removed after the test.
        """
        with _admin(self.address) as admin:
            added = admin.add_node()
            self._cleanup.callback(self._remove_node, added.node)
            admin.wait_joined(added.node)
            if added.job:
                admin.wait_job(added.job)
        return added.node

    def _remove_node(self, name: str) -> None:
        with _admin(self.address) as admin:
            admin.wait_job(admin.remove_node(name).id)

    @contextlib.contextmanager
    def _process(self, name: str) -> Iterator[shardkv.launcher.processes.RunningProcess]:
        """Wait until the process of a node is running, and return it."""
        layout, deadline = shardkv.launcher.state.ClusterPaths(self.data_dir), time.monotonic() + TIMEOUT_S
        while time.monotonic() < deadline:
            file = shardkv.launcher.state.read_state(layout.processes_file, shardkv.launcher.state.ProcessesFile)
            records = {record.name: record for record in file.processes if record.role == "node"} if file else {}
            if name not in records:
                raise InvalidArgument(f"There is no node {name!r}; known are {', '.join(records)}.")
            process = shardkv.launcher.processes.take_over(records[name], layout)
            if process is not None:
                try:
                    yield process
                finally:
                    process.release()
                return
            time.sleep(POLL_INTERVAL_S)
        raise LaunchError(f"Node {name} was not restarted within {TIMEOUT_S:g} s.", hint=f"See {self.data_dir}/logs.")


class _DefaultCluster:
    """Points the environment at the newest open block. Blocks of different scopes may end in any order."""

    def __init__(self) -> None:
        self._urls: list[str] = []
        self._patch = pytest.MonkeyPatch()
        self._redirects = contextlib.ExitStack()

    @contextlib.contextmanager
    def at(self, url: str) -> Iterator[None]:
        self._urls.append(url)
        self._apply()
        try:
            yield
        finally:
            self._urls.remove(url)
            self._apply()

    def _apply(self) -> None:
        self._redirects.close()
        self._patch.undo()
        if self._urls:
            for name in CLUSTER_VARIABLES:
                self._patch.delenv(name, raising=False)
            self._patch.setenv(ROUTER_VARIABLE, self._urls[-1])
            bonds = shardkv.client.core.cluster_bond.ClusterBond
            self._patch.setattr(bonds, "is_in_test", True)
            for bond in bonds.with_real_default:
                if bond.cluster_id is not None:
                    bond.left.add(bond.cluster_id)  # so it gives up its connections
            for client in shardkv.client.core.default_clients.default_clients() if self._urls[-1] else ():
                self._redirects.enter_context(shardkv.client.core.default_clients.created_again(client))
                if isinstance(client, shardkv.Client):  # the connections of an AsyncClient end with the test's loop
                    self._redirects.callback(client._transport.close)


_DEFAULT_CLUSTER = _DefaultCluster()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addini("shardkv_nodes", "Storage nodes of the cluster behind the fixture shardkv_cluster.", default="3")
    parser.addini("shardkv_replicas", "Copies of each shard in that cluster: 1, 3 or 5.", default="1")
    parser.addini("shardkv_partition", "The kind of each test's keyspace: hash or range.", default="hash")


@pytest.fixture(scope="session")
def _shardkv_running(
    pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[tuple[str, Path, Iterator[int]]]:
    """Start the cluster. Returns its address, its data directory, and numbers for its keyspaces."""
    directory = tmp_path_factory.mktemp("shardkv")
    data_dir, config, output = directory / "data", directory / "shardkv.toml", directory / "launcher.log"
    nodes = str(pytestconfig.getini("shardkv_nodes"))
    options = ["--port", "0", "--data-dir", str(data_dir), "--nodes", nodes, "--config", str(config)]
    options += ["--replicas", str(pytestconfig.getini("shardkv_replicas"))]
    config.write_text(CONFIG)
    pid = os.getpid()
    with _DEFAULT_CLUSTER.at(""), output.open("wb") as file:
        launcher = subprocess.Popen(
            [shardkv.base.interpreter.python_executable(), "-P", "-m", "shardkv", "cluster", "up", *options],
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=file,
            start_new_session=True,
            cwd=directory,
            env={**shardkv.base.interpreter.python_environment(), shardkv.launcher.up.PARENT_VARIABLE: str(pid)},
        )
    try:
        with _DEFAULT_CLUSTER.at(""):
            address = _wait_serving(launcher, data_dir, output, int(nodes))
        yield address, data_dir, itertools.count(1)
    finally:
        if os.getpid() == pid:  # a forked child leaves the cluster to its parent
            launcher.terminate()
            launcher.wait()
            with contextlib.suppress(LaunchError):  # its data directory was deleted
                # A killed launcher leaves its processes running.
                shardkv.launcher.running_cluster.stop_cluster(shardkv.launcher.state.ClusterPaths(data_dir), grace_s=10)


ClusterFactory = Callable[[], contextlib.AbstractContextManager[ShardkvCluster]]
"""The type of the fixture `shardkv_cluster_factory`."""


@pytest.fixture(scope="session")
def shardkv_cluster_factory(
    pytestconfig: pytest.Config, _shardkv_running: tuple[str, Path, Iterator[int]]
) -> ClusterFactory:
    """`shardkv_cluster` for fixtures of any scope: `with shardkv_cluster_factory() as cluster: yield cluster`.

    Each block gets an empty keyspace of the same cluster, and is cleaned up like a test.
    """
    return functools.partial(_with_new_keyspace, *_shardkv_running, pytestconfig.getini("shardkv_partition"))


@pytest.fixture
def shardkv_cluster(shardkv_cluster_factory: ClusterFactory) -> Iterator[ShardkvCluster]:
    """A real shardkv cluster with an empty keyspace for this test.

    `shardkv_cluster.client()` connects to it; `kill_node()`, `wipe_node()`, `pause_node()` and `add_node()` change it.
    """
    with shardkv_cluster_factory() as cluster:
        yield cluster


@contextlib.contextmanager
def _with_new_keyspace(
    address: str, data_dir: Path, numbers: Iterator[int], partition: Any
) -> Iterator[ShardkvCluster]:
    if not shardkv.launcher.state.ClusterPaths(data_dir).lock.exists():
        raise LaunchError(f"The data directory {data_dir} of the cluster for the tests was deleted or moved.")
    pid, cleanup = os.getpid(), contextlib.ExitStack()
    keyspace = f"test-{pid}-{next(numbers)}"  # forked children continue with the same numbers
    with _DEFAULT_CLUSTER.at(f"shardkv://{address}/{keyspace}"):
        with _admin(address) as admin:
            admin.create_keyspace(keyspace, partition=partition, shards=SHARDS)
        cleanup.callback(_drop, address, keyspace)
        try:
            yield ShardkvCluster(address, keyspace, data_dir, cleanup)
        finally:
            if os.getpid() == pid:
                cleanup.close()


def _drop(address: str, keyspace: str) -> None:
    with _admin(address) as admin:
        admin.drop_keyspace(keyspace)


def _admin(address: str, *, timeout: float = TIMEOUT_S) -> shardkv.Admin:
    return shardkv.Admin(address, timeout=timeout)


def _wait_serving(launcher: subprocess.Popen[bytes], data_dir: Path, output: Path, nodes: int) -> str:
    """Wait until all nodes are serving, and return the address of the cluster. Raises LaunchError."""
    deadline = time.monotonic() + TIMEOUT_S
    while launcher.poll() is None and time.monotonic() < deadline:
        with contextlib.suppress(ShardKVError):
            address = shardkv.client.core.arguments.address_in(data_dir)
            if address is not None:
                with _admin(address, timeout=1) as admin:
                    if [node.state for node in admin.nodes()].count("serving") == nodes:
                        return address
        time.sleep(POLL_INTERVAL_S)
    raise LaunchError(f"The cluster for the tests did not start: {output.read_text(errors='replace').strip()}")
