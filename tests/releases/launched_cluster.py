"""A cluster that an earlier release has launched, and whose installation is upgraded while it runs."""

import base64
import json
import subprocess
from contextlib import contextmanager

from shardkv import __version__
from shardkv.launcher.readiness import release_at
from tests.worlds.ports import free_port
from tests.worlds.releases import ROOT, Installation, release
from tests.worlds.waiting import first_result
from tests.worlds.web import Web


class UpgradableInstallation(Installation):
    """An installation of a release for one test, whose files can be replaced under its running processes."""

    @classmethod
    def of(cls, commit, directory):
        installation = cls(directory)
        directory.mkdir()
        installation.source.symlink_to(release(commit).source)
        installation.install(installation.source)
        return installation

    def upgrade(self):
        """Put today's files at the same paths. As after `pip install --upgrade`, none of the old ones is left."""
        new = self.directory / "new"
        new.symlink_to(ROOT)
        new.replace(self.source)


class LaunchedCluster:
    """A cluster from `cluster up`, with two routers. All commands come from its own installation."""

    def __init__(self, commit, directory, installation=None):
        self.installation = installation or UpgradableInstallation.of(commit, directory / "venv")
        self.directory = directory
        self.port = free_port()
        self.address = f"127.0.0.1:{self.port}"

    def up(self, options, *, shards=4, config="[engine]\nmemtable_bytes_max = 65536\n"):
        options = f"{options} --routers 2 --shards {shards} --port {self.port} --config small.toml"
        (self.directory / "small.toml").write_text(config)
        self.run(f"cluster up --detach {options}")

    def run(self, line, *, code=0, input=None, installation=None):
        """Run `shardkv`, and return its output; if it is to fail, its errors."""
        command = [(installation or self.installation).shardkv, *line.split()]
        done = subprocess.run(command, cwd=self.directory, capture_output=True, text=True, input=input)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stderr if code else done.stdout

    def start(self, line):
        """Start `shardkv`, with pipes for its input and output."""
        command = [self.installation.shardkv, *line.split()]
        return subprocess.Popen(command, cwd=self.directory, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def status(self):
        """Wait until the cluster serves. After restarts, the balance hands shards over at a time of its own."""

        def status_if_serving():
            with self.start("cluster status --json") as command:
                printed, _ = command.communicate()
            return command.returncode == 0 and json.loads(printed)

        return first_result(status_if_serving)

    def versions(self):
        cluster = self.status()["cluster"]
        return {process["version"] for process in cluster["nodes"] + cluster["processes"]}

    def pids(self):
        return [record["pid"] for record in self._records()]

    def _records(self):
        return json.loads((self.directory / "shardkv-data/run/processes.json").read_text())["processes"]

    def record_of(self, name):
        """Return what the launcher has recorded about a process."""
        return next(record for record in self._records() if record["name"] == name)

    def restart_as_documented(self):
        """Take the steps of docs/upgrading.md that follow the installation."""
        self.run("cluster restart --rolling")
        assert self.versions() == {__version__}
        assert {release_at(self.record_of(name)["address"], 60) for name in ("meta", "node-1")} == {__version__}
        before = self.status()
        self.run("cluster restart launcher")
        after = self.status()
        assert after["launcher_version"] == __version__ and after["launcher_pid"] == before["launcher_pid"]
        assert {each["pid"] for each in after["processes"]} == {each["pid"] for each in before["processes"]}

    def add_user(self, right):
        """Return the arguments with which a client logs in as a new user."""
        token = self.run("user add app").strip()
        self.run(f"user grant app {right}")
        return {"user": "app", "password": token, "ca_file": str(self.directory / "shardkv-data/tls/ca.pem")}


def scrape(web_port, login):
    """Return the metrics of a secured cluster."""
    credentials = base64.b64encode(f"{login['user']}:{login['password']}".encode()).decode()
    return Web(web_port).request("/metrics", Authorization=f"Basic {credentials}")[1]


@contextmanager
def old_cluster(commit, directory, options="--nodes 2", **sizes):
    cluster = LaunchedCluster(commit, directory)
    cluster.up(options, **sizes)
    try:
        yield cluster
    finally:
        cluster.run("cluster down")
