"""A cluster of an earlier release or of this one, which records what programs see and cost."""

import json
import subprocess
import sys
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import quote

import psutil

from shardkv import Admin
from shardkv.base.kernels import why_uncompiled
from shardkv.servers.web.collector import CACHE_S
from tests.releases import compared_programs
from tests.releases.launched_cluster import LaunchedCluster, scrape
from tests.worlds.ports import free_port
from tests.worlds.releases import LAST, LAST_VERSION, release
from tests.worlds.waiting import first_result
from tests.worlds.web import total

COMPARED = {LAST_VERSION: f"{LAST}~0"}
"""Other names of these commits, so that compiled modules do not appear in the installation of other tests."""
METRICS = {"commits": "transaction_commits_total", "groups": "commit_groups_total", "copies": "replica_snapshots_total"}


def compile_release(commit):
    """Compile its kernels if ours are compiled. Otherwise its CPU time would be easy to beat."""
    old = release(commit)
    if why_uncompiled() is None and not any(old.source.rglob("*.so")):
        subprocess.run([sys.executable, old.source / "hatch_build.py"], check=True)


def cpu_ms_of(process):
    """Return the CPU time of a process and its descendants, including those that have ended."""
    seconds = 0
    for each in (process, *process.children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            times = each.cpu_times()
            seconds += times.user + times.system + times.children_user + times.children_system
    return int(1000 * seconds)


class ComparedCluster(LaunchedCluster):
    """It has three replicas, TLS and a login. `seen` and `costs` have an entry for each step."""

    def prepare(self, nodes, config):
        self.nodes = nodes
        self.seen, self.costs = {}, {}
        self._web_port = free_port()
        self._io_by_thread = {}
        self._scraped_at = 0
        self.up(f"--nodes {nodes} --replicas 3 --secure --web-port {self._web_port}", shards=2 * nodes, config=config)
        self._launcher = psutil.Process(self.record_of("node-1")["pid"]).parent()
        self.login = self.add_user("admin")
        with Admin(self.url(), timeout=120) as admin:
            admin.change_settings(auto_balance=False)
            admin.wait_ready()

    def url(self, keyspace="default"):
        password = quote(self.login["password"], safe="")
        return f"shardkvs://app:{password}@{self.address}/{keyspace}?ca_file={self.login['ca_file']}"

    def run_programs(self, names, value_bytes, keyspace="default", *, python=None):
        command = [python or self.installation.python, "-I", compared_programs.__file__]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        self.start_counting()
        with subprocess.Popen(command, cwd=self.directory, **pipes) as runner:
            try:
                for name in names:
                    step = f"{name} in {keyspace}"
                    with self.counted(step, runner.pid):
                        print(json.dumps([name, self.url(keyspace), value_bytes]), file=runner.stdin, flush=True)
                        self.seen[step] = json.loads(runner.stdout.readline())
            finally:
                runner.kill()

    def start_counting(self):
        """Leave what has happened so far out of the next step."""
        self._counts = self._count()

    @contextmanager
    def counted(self, step, client_pid=None):
        def times():
            return {
                "server_ms": cpu_ms_of(self._launcher),
                "client_ms": cpu_ms_of(psutil.Process(client_pid)) if client_pid else 0,
                "wall_ms": int(1000 * time.monotonic()),
            }

        before = self._counts | times()
        yield
        after = times()
        self.start_counting()
        self.costs[step] = {name: count - before[name] for name, count in (self._counts | after).items()}

    def _count(self):
        """The bytes are those of the nodes' files and sockets, without their storage workers."""

        def fresh_metrics():
            time.sleep(max(0, self._scraped_at + CACHE_S - time.monotonic()))
            text = scrape(self._web_port, self.login)
            self._scraped_at = time.monotonic()
            return total(text, "up", role="node") == self.nodes and text

        text = first_result(fresh_metrics, timeout_s=120)
        threads = self.io_of_node_threads()
        return {name: int(total(text, metric) or 0) for name, metric in METRICS.items()} | {
            "read_kb": sum(int(each["rchar"]) for each in threads) // 1000,
            "written_kb": sum(int(each["wchar"]) for each in threads) // 1000,
        }

    def io_of_node_threads(self):
        """The counters of a whole process would jump by those of a storage worker, whenever an idle one ends."""
        for number in range(1, self.nodes + 1):
            pid = self.record_of(f"node-{number}")["pid"]
            for thread in Path(f"/proc/{pid}/task").iterdir():
                with suppress(FileNotFoundError, ProcessLookupError):
                    lines = (thread / "io").read_text().splitlines()
                    self._io_by_thread[thread] = dict(line.split(": ") for line in lines)
        return self._io_by_thread.values()


@contextmanager
def compared_cluster(directory, version=None, *, nodes, config):
    """`version`: a key of COMPARED. Default: today's code."""
    directory.mkdir()
    cluster = ComparedCluster(COMPARED[version] if version else LAST, directory)
    if version:
        compile_release(COMPARED[version])
    else:
        cluster.installation.upgrade()
    try:
        cluster.prepare(nodes, config)
        yield cluster
    finally:
        cluster.run("cluster down")
