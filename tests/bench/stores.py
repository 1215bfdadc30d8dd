"""The clusters and Redis servers of docs/performance.md. All sync every write, and otherwise keep their defaults."""

import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from shardkv import Admin, Client
from shardkv.servers.config import READ_LEASE_MS_MAX
from tests.bench.replica_worlds import TIMEOUT_S, scratch
from tests.worlds.cluster import cluster_world, shardkv
from tests.worlds.ports import HOST, kept_port
from tests.worlds.waiting import until

# `interfaces --beside` runs this file in the last release, which may lack the modules that these import.
lazy from tests.bench import cluster_servers
lazy from tests.worlds.secure import Pki

QUIET_SHARE = 0.2
"""The share of a core below which a store has no flush or compaction running."""
FLUSH_AFTER_S = 4.5
"""Time after the last write by which an idle node of ours has begun to flush."""
SETTLE_TIMEOUT_S = 600
NEVER_BUSY = 1000
"""A `split_busy_share` that no node reaches."""


@dataclass(frozen=True)
class BenchStore:
    """A running store."""

    address: str
    """What its client needs to connect and log in."""
    pids: list[int]
    """The processes from which all its servers descend."""
    directory: Path
    admin: Admin | None = None
    """Only for shardkv."""

    def cpu_s(self) -> float:
        """Return the CPU time of all servers, by their clocks in Linux. /proc counts in steps that are too large."""
        return sum(_tree_cpu_s(psutil.Process(pid)) for pid in self.pids)

    def core_share(self, seconds: float) -> float:
        """Wait, and return the share of a core that the servers have used."""
        before_s, started = self.cpu_s(), time.monotonic()
        time.sleep(seconds)
        return (self.cpu_s() - before_s) / (time.monotonic() - started)

    def settle(self) -> None:
        """Wait for the background work that writes have caused. A node starts some of it only after a pause."""
        quiet_s = 0
        for _ in range(SETTLE_TIMEOUT_S):
            quiet_s = quiet_s + 1 if self.core_share(1) < QUIET_SHARE else 0
            if quiet_s >= (FLUSH_AFTER_S if self.admin else 1):
                return
        raise TimeoutError(f"The store in {self.directory} is still busy after {SETTLE_TIMEOUT_S} seconds.")

    def set_read_leases(self, *, on: bool) -> None:
        """Change the cluster's setting, and wait until all nodes follow it. Other stores have none."""
        if self.admin is None or self.admin.settings().read_leases == on:
            return
        self.admin.change_settings(read_leases=on)
        with Client(self.address, timeout=TIMEOUT_S) as db:

            def is_followed() -> bool:
                return all(bool(node["replication"]["read_lease_ms"]) == on for node in db.status()["nodes"].values())

            until(is_followed, what="the setting of read leases")
        time.sleep(READ_LEASE_MS_MAX / 1000)  # until the last lease has ended, and the nodes have noted that

    def gather_primaries(self) -> None:
        """Gather them, and keep them so under any load. Requires: three or four nodes."""
        self.admin.change_settings(gather_primaries=True, split_busy_share=NEVER_BUSY, balance_hold_ms=0)
        most = len(self.admin.nodes()) // 2
        until(lambda: len({shard.node for shard in self.admin.shards()}) <= most, what="gathered primaries")

    def background_jobs(self) -> Counter[str]:
        """Return the flushes and compactions of all nodes so far."""
        jobs = Counter()
        with Client(self.address, timeout=TIMEOUT_S) as db:
            for node in db.status()["nodes"].values():
                jobs.update({name: node["engine"][name] for name in ("flushes", "compactions")})
        return jobs


def _tree_cpu_s(root: psutil.Process) -> float:
    """Start again if a process ends during the count: its time has moved to its parent, which was read before."""
    while True:
        processes, used_s = (root, *root.children(recursive=True)), 0.0
        with suppress(psutil.NoSuchProcess, OSError):
            for process in processes:
                times = process.cpu_times()
                used_s += time.clock_gettime(~process.pid << 3 | 2) + times.children_user + times.children_system
            return used_s


@contextmanager
def launched(*options: str) -> Iterator[BenchStore]:
    """Run `cluster up`, whose nodes use Unix sockets."""
    with (
        scratch() as directory,
        cluster_world(directory, *options) as world,
        Admin(world.address, timeout=TIMEOUT_S) as admin,
    ):
        admin.wait_ready(timeout=TIMEOUT_S)
        launcher = psutil.Process(world.pid("meta")).ppid()
        yield BenchStore(f"shardkv://{world.address}", [launcher], directory, admin)


@contextmanager
def networked(nodes: int = 4, *, secure: bool = True, shards: int = 16, config: str = "") -> Iterator[BenchStore]:
    """Run three replicas over TCP, as on several machines. `cluster up --secure` would use no TLS between nodes.

    `secure`: TLS on all connections, and the user `bench`, who may monitor, and write to the keyspace `default`.
    `config`: more sections for the configuration file.
    """
    with scratch() as directory, ExitStack() as stack:
        pki, path, pids = Pki(directory / "tls"), directory / "config.toml", []
        text = pki.config() if secure else pki.config(mode="", users=False)
        text = text.replace("[cluster]\n", "[cluster]\nreplicas = 3\n")
        path.write_text(f"{text}\n{config}")

        def start(role: str, *options: str) -> str:
            port = kept_port()
            command = shardkv(role, "run", f"--config={path}", f"--port={port}", *options)
            pids.append(stack.enter_context(cluster_servers._running(command, directory, (HOST, port))))
            return f"{HOST}:{port}"

        meta = start("meta", f"--data-dir={directory}/meta", f"--nodes={nodes}", f"--shards={shards}")
        for number in range(1, nodes + 1):
            start("node", f"--meta={meta}", f"--name=node-{number}", f"--data-dir={directory}/node-{number}")
        router = start("router", f"--meta={meta}", "--name=router-1")
        ca_file = pki.ca if secure else None
        admin = stack.enter_context(Admin(router, ca_file=ca_file, secret_file=pki.secret, timeout=TIMEOUT_S))
        admin.wait_ready(timeout=TIMEOUT_S)
        assert {len(shard.replicas) for shard in admin.shards()} == {3}
        address = f"shardkv://{router}"
        if secure:
            address = f"shardkvs://bench:{admin.add_user('bench')}@{router}?ca_file={pki.ca}"
            admin.grant("bench", "write")
            admin.grant("bench", "monitor")
        yield BenchStore(address, pids, directory, admin)


@contextmanager
def redis_store(*, sockets: bool = False) -> Iterator[BenchStore]:
    with scratch() as directory, cluster_servers.redis(directory / "redis", "always", sockets=sockets) as running:
        address = f"unix://{running.server.host}" if sockets else f"redis://{HOST}:{running.server.port}"
        yield BenchStore(address, [*running.pids.values()], directory)
