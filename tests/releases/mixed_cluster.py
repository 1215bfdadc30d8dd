"""A cluster half-way through an upgrade."""

import os
import subprocess

from shardkv.wire.messages import Hello
from tests.worlds.changes import SMALL, Meta
from tests.worlds.releases import LAST, release
from tests.worlds.wired_cluster import WiredCluster

CONFIG = SMALL + "[router]\npark_ms = 30000\n"


def accept_older_servers(monkeypatch):
    """Let this process fill a cluster older than the last release, in order to check what that has stored."""
    monkeypatch.setattr(Hello, "is_unsupported", False)


class MixedCluster(WiredCluster):
    """Each process runs the last release until it is upgraded."""

    commit, upgraded = LAST, frozenset()

    def restart(self, name, **environment):
        if name in self.upgraded:
            super().restart(name, **environment)
            return
        command = [release(self.commit).python, "-I", "-m", *self._commands[name], "--config", str(self._config)]
        with (self.directory / f"{name}.out").open("ab") as output:
            self._processes[name] = subprocess.Popen(
                command, cwd=self.directory, env=os.environ | environment, stdout=output, stderr=output
            )

    def upgrade(self, *names):
        self.upgraded |= {*names}
        for step in (self.kill, self.restart):
            for name in names:
                step(name)
        self.wait_serving()

    def shard(self):
        return Meta(self.proxies["meta"].address).shard(1)
