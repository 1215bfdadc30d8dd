"""Real processes on machines with two nodes each. Machine N is the address 127.0.N.1."""

import json
import os
import signal
import subprocess
from contextlib import suppress

import pytest

from shardkv import Admin, Client
from tests.worlds.cluster import shardkv
from tests.worlds.etcd import etcd_world
from tests.worlds.ports import kept_port
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]
HOSTS = [f"127.0.{number}.1" for number in (1, 2, 3)]
ROWS = {f"key-{number}": b"value" for number in range(100)}


class LoopbackMachines:
    def __init__(self, directory, etcd):
        self._directory, self._etcd = directory, etcd
        self._meta_port, self._router_port = kept_port(), kept_port()
        self.routers = ",".join(f"{host}:{self._router_port}" for host in HOSTS)
        self.metas = [f"{host}:{self._meta_port}" for host in HOSTS]
        self.running = {}

    def start(self, host, program):
        number = host.split(".")[2]
        metas = ",".join(self.metas)
        nodes = [f"node-{number}{letter}" for letter in "ab"]
        lines = [f"node run --name {name} --meta {metas} --data-dir {name} --port 0 --host {host}" for name in nodes]
        if host in HOSTS:
            shape = f"--nodes 6 --replicas 3 --shards 6 --store etcd://{self._etcd.endpoints}/test"
            lines.append(f"meta run --name meta-{number} --port {self._meta_port} {shape}")
            lines.append(f"router run --name router-{number} --port {self._router_port} --meta {metas}")
        with (self._directory / f"{host}.log").open("ab") as log:
            options = {"cwd": self._directory, "stdout": log, "stderr": log, "start_new_session": True}
            self.running[host] = [
                subprocess.Popen([*program, *each.split(), "--bind", host], **options) for each in lines
            ]

    def kill(self, host):
        for process in self.running.pop(host):
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def command(self, line, code=0):
        command = shardkv("cluster", *line.split(), "--router", self.routers)
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stderr if code else done.stdout


@pytest.fixture
def machines(tmp_path):
    with etcd_world(tmp_path / "etcd", 3, peer_hosts=HOSTS) as etcd:
        world = LoopbackMachines(tmp_path, etcd)
        try:
            yield world
        finally:
            for host in [*world.running]:
                world.kill(host)


def copies_on(admin, host):
    return sum(node.replicas for node in admin.nodes() if node.host == host)


@pytest.mark.parametrize("auto_balance", [False, True])
def test_the_next_machine_can_stop_after_the_wait_for_one_that_was_long_away(machines, auto_balance):
    for host in HOSTS:
        machines.start(host, shardkv())
    machines.command("wait --timeout 200")
    with Admin(machines.routers, timeout=60) as admin, Client(machines.routers, timeout=60) as db:
        until(lambda: len(admin.status().processes) == 3 * len(HOSTS), what="each etcd, metadata process and router")
        assert "survives the loss of any one machine" in machines.command("wait --safe --timeout 200")
        db.put_many(ROWS)
        admin.change_settings(replace_after_ms=8000, away_ms=8000, balance_after_ms=0, auto_balance=auto_balance)
        machines.kill(HOSTS[0])
        until(lambda: not copies_on(admin, HOSTS[0]), timeout_s=120)
        admin.change_settings(replace_after_ms=600_000)
        machines.start(HOSTS[0], shardkv())
        if not auto_balance:
            assert "Run `shardkv cluster rebalance`" in machines.command("wait --safe --timeout 200", code=2)
            machines.command("rebalance")
        machines.command("wait --safe --timeout 200")
        assert [copies_on(admin, host) for host in HOSTS] == [6, 6, 6]
        machines.kill(HOSTS[1])
        assert db.get_many(list(ROWS)) == ROWS


def test_one_command_removes_a_machine(machines, monkeypatch):
    for host in HOSTS:
        monkeypatch.setenv("SHARDKV_MACHINE", host)
        machines.start(host, shardkv())
    machines.command("wait --timeout 200")
    with Admin(machines.routers, timeout=200) as admin:
        until(lambda: len(admin.status().processes) == 3 * len(HOSTS), what="each etcd, metadata process and router")
        assert [each.machine for each in admin.wait_safe().processes if each.role != "etcd"] == HOSTS * 2
        machines.start("127.0.4.1", shardkv())
        until(lambda: sum(node.state == "serving" for node in admin.nodes()) == 8, timeout_s=120)
        assert "either the NAME" in machines.command(f"remove-node node-1a --host {HOSTS[0]}", code=2)
        assert "apply to one node" in machines.command(f"remove-node --host {HOSTS[0]} --force", code=2)
        jobs = json.loads(machines.command(f"remove-node --host {HOSTS[0]} --json"))["jobs"]
        assert sum(len(job["moves"]) for job in jobs) == copies_on(admin, "127.0.4.1") == 6
