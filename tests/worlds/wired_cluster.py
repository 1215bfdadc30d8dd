"""A cluster whose every link runs through a proxy: client to router, router to node, both to the metadata process.

Each process is started by itself, as with systemd, and advertises its proxy's address. Nothing is started again but
by `restart`.

Invariant: only processes started here are signalled, and `close` ends them all, also stopped ones.
"""

import contextlib
import os
import signal
import subprocess
import time
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

from shardkv import Admin, Client
from shardkv.errors import ShardKVError
from shardkv.transport.staggered_connect import OVERLAP_MAX_S
from tests.worlds.forked import start_module
from tests.worlds.ports import kept_port
from tests.worlds.proxy import Proxy

HOST = "127.0.0.1"
SERVING_TIMEOUT_S = 60


class Wires:
    """Proxies that are closed together."""

    def __init__(self) -> None:
        self._proxies: list[Proxy] = []

    def add(self, port: int) -> Proxy:
        """A proxy of 127.0.0.1:`port`."""
        proxy = Proxy((HOST, port))
        self._proxies.append(proxy)
        return proxy

    def do[T](self, command: Callable[[], T]) -> T:
        """Run a proxy's command. Calling it directly does the same."""
        return command()

    def close(self) -> None:
        for proxy in self._proxies:
            proxy.close()


class WiredCluster:
    """Use `wired_cluster`. Processes, and their proxies, are called `meta`, `router-1`, `node-1` and so on."""

    def __init__(self, directory: Path, *, partition: str, nodes: int, routers: int, config: str) -> None:
        self.directory = directory
        self.wires = Wires()
        self.nodes = [f"node-{number}" for number in range(1, nodes + 1)]
        self.routers = [f"router-{number}" for number in range(1, routers + 1)]
        self._config = directory / "config.toml"
        self._config.write_text(config)
        ports = {name: kept_port() for name in ["meta", *self.nodes, *self.routers]}
        self.proxies = {name: self.wires.add(port) for name, port in ports.items()}
        self._metas_known = self.proxies["meta"].address
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        meta = ["shardkv", "meta", "run", "--nodes", str(nodes), "--partition", partition, "--shards", str(2 * nodes)]
        self._commands = {"meta": [*meta, "--data-dir", str(directory / "meta"), "--port", str(ports["meta"])]}
        for name in self.nodes:
            kept = ["--data-dir", str(directory / name)]
            self._commands[name] = self._command("shardkv_node", name, ports, kept)
        for name in self.routers:
            self._commands[name] = self._command("shardkv_router", name, ports, [])

    def _command(self, program: str, name: str, ports: dict[str, int], more: list[str]) -> list[str]:
        where = ["--port", str(ports[name]), "--advertise", self.proxies[name].address]
        return [program, "run", "--name", name, "--meta", self.proxies["meta"].address, *where, *more]

    def run_instead(self, program: str, *other: str) -> None:
        """Start another program, given these arguments first, where this one would be. Before `start`."""
        for command in self._commands.values():
            if command[0] == program:
                command[:1] = other

    def add_node(self, name: str) -> None:
        """Start one more node, as its operator would."""
        port = kept_port()
        self.proxies[name] = self.wires.add(port)
        command = self._command("shardkv_node", name, {name: port}, ["--data-dir", str(self.directory / name)])
        command[command.index("--meta") + 1] = self._metas_known
        self._commands[name] = command
        self.restart(name)
        self.nodes.append(name)

    def add_process(self, name: str, *, like: str, data_dir: Path) -> None:
        """Start a second process of a node's name, on another directory and port."""
        command = list(self._commands[like])
        command[command.index("--data-dir") + 1] = str(data_dir)
        command[command.index("--port") + 1] = str(kept_port())
        self._commands[name] = command
        self.restart(name)

    @property
    def addresses(self) -> list[str]:
        """Of the routers, as clients reach them."""
        return [self.proxies[name].address for name in self.routers]

    def reach(self, addresses: Any) -> Any:
        """What a client with all rights takes as its addresses."""
        return addresses

    def client(self, **options: Any) -> Client[bytes]:
        return Client(self.reach(self.addresses), **options)

    def start(self) -> None:
        for name in self._commands:
            self.restart(name)
        self.wait_serving()
        unused = [name for name, proxy in self.proxies.items() if not proxy.bytes_passed]
        if "," in self._metas_known:  # all follow one of several
            unused = [name for name in unused if not name.startswith("meta")]
        assert not unused, f"faults on these links would go unnoticed: {unused}"

    def restart(self, name: str, **environment: str) -> None:
        """Start a process that does not run, with these variables besides those of this process."""
        assert name not in self._processes or self._processes[name].poll() is not None
        module, *arguments = [*self._commands[name], "--config", str(self._config)]
        output, variables = self.directory / f"{name}.out", {**os.environ, **environment}
        self._processes[name] = start_module(module, arguments, output=output, environment=variables)

    def pid(self, name: str) -> int:
        return self._processes[name].pid

    def runs(self, name: str) -> bool:
        return self._processes[name].poll() is None

    def signal(self, name: str, number: signal.Signals) -> None:
        self._processes[name].send_signal(number)

    def kill(self, name: str) -> None:
        """kill -9, and wait for the end."""
        self._processes[name].kill()
        self._processes[name].wait(10)

    def heal(self) -> None:
        """No more faults on any link; links that lost bytes stay mute until `cut`."""
        for proxy in self.links:
            proxy.heal()

    @property
    def links(self) -> list[Proxy]:
        return list(self.proxies.values())

    def wait_serving(self, timeout_s: float = SERVING_TIMEOUT_S) -> None:
        """Until every shard answers a read through every router."""
        end = time.monotonic() + timeout_s
        for name in self.routers:
            while True:
                try:
                    with Client(self.reach(self.proxies[name].address), timeout=2) as db:
                        db.get_many([b"%c-%d" % (byte, number) for byte in b"0aeimquy" for number in range(20)])
                        break
                except ShardKVError as error:
                    assert time.monotonic() < end, f"not serving: {error}\n{self.logs()}"
                    time.sleep(0.02)

    def logs(self) -> str:
        """The ends of what all processes printed, for a failure's message."""
        files = sorted(self.directory.glob("*.out"))
        return "\n".join(f"--- {file.name}\n" + "\n".join(file.read_text().splitlines()[-12:]) for file in files)

    def close(self) -> None:
        for process in self._processes.values():
            with contextlib.suppress(ProcessLookupError):
                process.kill()
        for process in self._processes.values():
            process.wait(10)
        self.wires.close()


def few_connection_attempts() -> contextlib.AbstractContextManager[object]:
    """For tests with many callers.

    On a busy machine, four attempts per second and caller are more than the proxies accept, and they never catch up.
    """
    return mock.patch("shardkv.transport.staggered_connect.OVERLAP_MIN_S", OVERLAP_MAX_S)


@contextlib.contextmanager
def wired_cluster(
    directory: Path, *, partition: str, nodes: int = 3, routers: int = 2, config: str = ""
) -> Iterator[WiredCluster]:
    """A running cluster whose shards stay where the test puts them; everything is stopped afterwards."""
    world = WiredCluster(directory, partition=partition, nodes=nodes, routers=routers, config=config)
    try:
        world.start()
        secret_file = tomllib.loads(config).get("cluster", {}).get("secret_file")
        with Admin(world.addresses, timeout=SERVING_TIMEOUT_S, secret_file=secret_file) as admin:
            admin.change_settings(auto_balance=False, auto_split=False)
        yield world
    finally:
        world.close()
