"""The commands and the programs in docs/backup.md."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from shardkv import Admin, Client
from shardkv.backup import list_periods
from tests.worlds.documents import matches
from tests.worlds.ports import free_port
from tests.worlds.waiting import until

GUIDE = (Path(__file__).parents[3] / "docs" / "backup.md").read_text()


class Losses:
    """Loses a node and then the cluster where the guide says so, with `follow` on. All stored keys must come back."""

    def __init__(self, run):
        self.checks = 0
        self._run = run
        self._follow = None
        self._stored = {}

    def before(self, command):
        if "cluster recover" in command:
            self._start_following()
            self._store_more()
            nodes = json.loads(self._run("shardkv cluster status --json").stdout)["processes"]
            pid = next(each["pid"] for each in nodes if each["name"] == "node-2")
            os.kill(pid, signal.SIGSTOP)
            shutil.rmtree("shardkv-data/node-2")
            os.kill(pid, signal.SIGKILL)
            with Admin() as admin:
                until(lambda: admin.recover(["node-2"], dry_run=True), timeout_s=60)
        elif "--lost" in command:
            self._wait_stored()
        elif "cluster down" in command:
            self._store_more()
            self.stop_following()
        elif "--users" in command:
            self._start_following()  # as systemd would

    def after(self, command):
        if "--lost" in command or "--users" in command:
            with Client(timeout=30) as db:
                until(lambda: dict(db.scan(prefix="order:")) == self._stored, timeout_s=10)
            self.checks += 1
        if "--users" in command:
            self.stop_following()

    def undo_a_delete(self):
        """Follow "Bring back only deleted keys": the deleted keys must return, and later writes must stay."""
        section = GUIDE.partition("### Bring back only deleted keys")[2]
        commands, program = re.findall(r"```(?:sh|python)\n(.*?)```", section, re.S)[:2]
        Path("undelete.py").write_text(program)
        self._start_following()
        with Client(timeout=30, decode_responses=True) as db:
            db.put_many({"user:2": "Bob", "user:3": "Cy", "other": "deleted on purpose"}, ttl=3600)
            self._wait_stored()
            before_s = time.time()
            self._wait_stored()
            db.delete("user:1", "user:2", "user:3", "other")
            db.put_many({"user:3": "newer", "user:4": "new"})

            for command in commands.replace("14:01", f"@{before_s:.3f}").splitlines():
                done = self._run(command)
                assert done.returncode == 0, (command, done.stderr)

            assert dict(db.scan(prefix="user:")) == {
                "user:1": "Ada",
                "user:2": "Bob",
                "user:3": "newer",
                "user:4": "new",
            }
            assert 0 < db.ttl("user:2") < 3600
            assert not db.exists("other")

    def _start_following(self):
        self._follow = subprocess.Popen(["shardkv", "backup", "follow", "backups", "--every", "0.5", "--quiet"])
        self._wait_stored()

    def stop_following(self):
        if self._follow is not None:
            self._follow.kill()
            self._follow.wait()

    def _store_more(self):
        more = {b"order:%d" % (len(self._stored) + number): b"paid" for number in range(100)}
        with Client(timeout=30) as db:
            db.put_many(more)
        self._stored |= more
        self._wait_stored()

    def _wait_stored(self):
        later_ms = 1000 * time.time() + 100  # a barrier may start before this call, and be timed after it

        def is_stored():  # each keyspace gets its moment separately
            return any(each.to_ms > later_ms and "default" in each.keyspaces for each in list_periods("backups"))

        until(is_stored, timeout_s=90)


@pytest.mark.long
@pytest.mark.timeout(300)
def test_the_guide_is_true(tmp_path, monkeypatch, capsys):
    def run(command):
        command = command.replace("cluster up", f"cluster up --port {port}")
        return subprocess.run(command, shell=True, capture_output=True, text=True, timeout=120)

    port = free_port()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    monkeypatch.setenv("SHARDKV_ROUTER", f"127.0.0.1:{port}")
    steps = re.findall(r"^\$ (.*?)\n(.*?)(?=^\$ |^```)", GUIDE, re.M | re.S)
    assert len(steps) > 10
    losses = Losses(run)
    try:
        assert run("shardkv cluster up --detach").returncode == 0
        for command, shown in steps:
            losses.before(command)
            done = run(command)
            assert done.returncode == 0, (command, done.stderr)
            assert matches(shown, done.stdout), (command, done.stdout)
            losses.after(command)
        assert losses.checks == 2
        exec(re.search(r"## From Python.*?```python\n(.*?)```", GUIDE, re.S)[1], {})
        assert "Progress(" in capsys.readouterr().out
        assert run("shardkv get --keyspace copy user:1").stdout == "Ada"
        losses.undo_a_delete()
    finally:
        losses.stop_following()
        run("shardkv cluster down")
