"""The same programs see the same on the last release and on this one, and cost the nodes no more.

Both clusters have five nodes, three replicas, TLS and a login. `pytest -s` prints the counts.
"""

import base64
import json
import os
import signal
import socket
import ssl
import subprocess
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from urllib.parse import quote

import pytest

from shardkv import Admin, Client
from tests.releases import compared_programs
from tests.releases.launched_cluster import LaunchedCluster
from tests.worlds.ports import free_port
from tests.worlds.releases import SEVENTH
from tests.worlds.replicated import in_sync
from tests.worlds.waiting import first_result, until
from tests.worlds.web import Web, total

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

LAST = SEVENTH
CONNECTIONS_MAX = 60
CONFIG = f"""
[engine]
memtable_bytes_max = "4M"
block_cache_bytes = "1M"
scrub_bytes_per_s = 0  # it would read all tables during whichever program runs a minute after the start
[limits]
connections_max = {CONNECTIONS_MAX}
"""
METRICS = {"commits": "transaction_commits_total", "groups": "commit_groups_total", "copies": "replica_snapshots_total"}
FACTOR = 1.5
MARGINS = {"commits": 40, "groups": 300, "copies": 0, "read_kb": 10_000, "written_kb": 10_000}
"""A count may grow by FACTOR and its margin, since it depends on which calls happen to meet."""


class ComparedCluster(LaunchedCluster):
    def prepare(self, partition):
        self.web = Web(free_port())
        self._io_by_thread = {}
        self.up(f"--nodes 5 --replicas 3 --secure --web-port {self.web.port}", shards=10, config=CONFIG)
        self.login = self.add_user("admin")
        password = quote(self.login["password"], safe="")
        self.url = f"shardkvs://app:{password}@{self.address}/default?ca_file={self.login['ca_file']}"
        with Admin(self.url, timeout=120) as admin:
            admin.change_settings(auto_balance=False)
            if partition == "range":
                admin.create_keyspace("ordered", partition="range", split_at=[*"123s", "w:p", "w:y", "{", "{3"])
                self.url = self.url.replace("/default?", "/ordered?")
            admin.wait_ready()

    def counts(self):
        """The bytes are those of the nodes' files and sockets, without their storage workers."""

        def scrape():
            credentials = base64.b64encode(f"app:{self.login['password']}".encode()).decode()
            return self.web.request("/metrics", Authorization=f"Basic {credentials}")[1]

        def fresh_metrics():
            text = scrape()
            is_fresh = total(text, "loop_lag_seconds_count") != total(cached, "loop_lag_seconds_count")
            return is_fresh and total(text, "up", role="node") == 5 and text

        cached = scrape()
        text = first_result(fresh_metrics, timeout_s=120)
        threads = self.io_of_node_threads()
        return {name: int(total(text, metric) or 0) for name, metric in METRICS.items()} | {
            "read_kb": sum(int(each["rchar"]) for each in threads) // 1000,
            "written_kb": sum(int(each["wchar"]) for each in threads) // 1000,
            "cpu_ms": int(1000 * total(text, "process_cpu_seconds_total")),
        }

    def io_of_node_threads(self):
        """The counters of a whole process would jump by those of a storage worker, whenever an idle one ends."""
        for number in range(1, 6):
            pid = self.record_of(f"node-{number}")["pid"]
            for thread in Path(f"/proc/{pid}/task").iterdir():
                with suppress(FileNotFoundError, ProcessLookupError):
                    lines = (thread / "io").read_text().splitlines()
                    self._io_by_thread[thread] = dict(line.split(": ") for line in lines)
        return self._io_by_thread.values()

    def run_program(self, name, value_bytes):
        command = [self.installation.python, "-I", compared_programs.__file__, name, self.url, str(value_bytes)]
        return json.loads(subprocess.check_output(command, cwd=self.directory))

    def let_node_return(self):
        pid = self.record_of("node-5")["pid"]
        with Admin(self.url, timeout=120) as admin, Client(self.url, timeout=120) as db:
            os.kill(pid, signal.SIGSTOP)
            try:
                for part in range(10):
                    db.put_many({f"{first}:missed:{part}": os.urandom(50_000) for first in "0123stxyz~"})
                until(lambda: in_sync(admin).total() < 3 * len(admin.shards()))
            finally:
                os.kill(pid, signal.SIGCONT)
            admin.wait_ready()

    def compact(self):
        with Admin(self.url, timeout=120) as admin:
            admin.compact()

    def admitted_clients(self):
        """Return how many connections the routers serve at once."""
        context = ssl.create_default_context(cafile=self.login["ca_file"])
        count = 0
        with ExitStack() as stack:
            for _ in range(4 * CONNECTIONS_MAX):
                with suppress(OSError):
                    plain = stack.enter_context(socket.create_connection(("127.0.0.1", self.port), timeout=60))
                    peer = stack.enter_context(context.wrap_socket(plain, server_hostname="127.0.0.1"))
                    peer.sendall(f"AUTH app {self.login['password']}\r\n".encode())
                    count += peer.recv(100) == b"+OK\r\n"
        return count


def observe(directory, partition, value_bytes, *, is_new):
    """Return what each program has seen, what it has cost, and the number of clients that fit."""

    @contextmanager
    def counted(name):
        nonlocal before
        yield
        after = cluster.counts()
        costs[name] = {each: after[each] - before[each] for each in after}
        before = after

    directory.mkdir()
    cluster = ComparedCluster(LAST, directory)
    if is_new:
        cluster.installation.upgrade()
    seen, costs = {}, {}
    try:
        cluster.prepare(partition)
        before = cluster.counts()
        for name in compared_programs.NAMES:
            with counted(name):
                seen[name] = cluster.run_program(name, value_bytes)
        with counted("returning_node"):
            cluster.let_node_return()
        cluster.compact()  # or the bytes that `verify` reads would depend on which nodes happen to have flushed
        before = cluster.counts()
        with counted("verify"):
            cluster.run("cluster verify")
        return seen, costs, cluster.admitted_clients()
    finally:
        cluster.run("cluster down")


@pytest.mark.parametrize(("partition", "value_bytes"), [("hash", 20), ("hash", 40_000), ("range", 2000)])
def test_programs_see_the_same_and_cost_no_more(tmp_path, partition, value_bytes):
    old_seen, old_costs, old_clients = observe(tmp_path / "old", partition, value_bytes, is_new=False)
    seen, costs, clients = observe(tmp_path / "new", partition, value_bytes, is_new=True)
    print(f"\nclients {old_clients} -> {clients}")
    grown = []
    for name, old in old_costs.items():
        print(name, *(f"{each} {old[each]} -> {costs[name][each]}" for each in old), sep="; ")
        grown += [(name, each) for each, margin in MARGINS.items() if costs[name][each] > FACTOR * old[each] + margin]
    assert len(seen["counters"]["events"]["w:visits"]) == compared_programs.CALLERS * compared_programs.ROUNDS
    assert seen == old_seen
    assert clients >= old_clients > CONNECTIONS_MAX
    assert grown == []
