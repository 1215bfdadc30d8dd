"""Nodes with the default options and TLS in real control groups, through loads and crashes. `-s` shows their peaks."""

import random
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import psutil
import pytest

from shardkv import Admin, Client, TryAgain
from shardkv.errors import OutcomeUnknown
from shardkv.limits import MIB
from tests.worlds.cluster import shardkv
from tests.worlds.control_groups import ControlGroup
from tests.worlds.ports import kept_port
from tests.worlds.secure import Pki
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.new_interpreters, pytest.mark.timeout(3600)]

WRITERS = 2
PATIENCE_S = 300


class SmallCluster(ExitStack):
    """One node for each replica, each in a control group of its own."""

    def __init__(self, directory, *, replicas=1, shards=16, memory_mib=256):
        super().__init__()
        self._directory, self._pki = directory, Pki(directory / "tls")
        self._replicas, self._shards, self._memory_mib = replicas, shards, memory_mib
        self._meta_port, self._port = kept_port(), kept_port()
        self._meta = f"127.0.0.1:{self._meta_port}"
        self.groups, self.nodes = {}, {}

    def start(self):
        (self._directory / "config.toml").write_text(self._pki.config(users=False))
        for number in range(1, self._replicas + 1):
            self.groups[f"node-{number}"] = self.enter_context(ControlGroup(memory_bytes=self._memory_mib * MIB))
            self._start_node(f"node-{number}")
        shape = "--nodes", self._replicas, "--replicas", self._replicas, "--shards", self._shards
        self._run("meta", "meta", "--data-dir", self._directory / "meta", "--port", self._meta_port, *shape)
        self._run("router", "router-1", "--meta", self._meta, "--port", self._port)

    def _start_node(self, name):
        options = "--meta", self._meta, "--data-dir", self._directory / name, "--host", name
        self.nodes[name] = self._run("node", name, *options)

    def _run(self, kind, name, *options):
        command = shardkv(kind, "run", "--name", name, f"--config={self._directory}/config.toml", *map(str, options))
        if name in self.groups:
            command = self.groups[name].command(command)
        with (self._directory / f"{name}.out").open("ab") as output:
            process = subprocess.Popen(command, stdout=output, stderr=output)
        self.callback(process.wait)
        self.callback(process.kill)
        return process

    def client(self):
        return Client(f"127.0.0.1:{self._port}", ca_file=self._pki.ca, timeout=PATIENCE_S / 2)

    def crash(self, name):
        """Stop the workers first, so that the log is as long as it gets."""
        for worker in psutil.Process(self.nodes[name].pid).children():
            with suppress(psutil.NoSuchProcess):
                worker.suspend()
        time.sleep(2)
        self.groups[name].kill()
        self._start_node(name)

    def refill_and_split(self):
        """Replace a node with an empty one, and then split a shard."""
        self.groups["node-2"].kill()
        shutil.rmtree(self._directory / "node-2")
        output = self._directory / "node-2.out"
        output.unlink()
        self._start_node("node-2")
        until(lambda: output.read_text().count("snapshot_installed") >= self._shards, timeout_s=PATIENCE_S)
        secrets = {"ca_file": self._pki.ca, "secret_file": self._pki.secret}
        with Admin(f"127.0.0.1:{self._port}", timeout=PATIENCE_S, **secrets) as admin:
            admin.wait_ready()
            assert admin.wait_job(admin.split_shard(admin.shards("default")[0].id).id).state == "done"

    def expect_no_kills(self):
        assert not any(group.kills for group in self.groups.values()), "killed for memory"

    def persist(self, call, *arguments):
        """Repeat a call until it succeeds, and return its result."""
        deadline = time.monotonic() + PATIENCE_S
        while True:
            self.expect_no_kills()
            try:
                return call(*arguments)
            except TryAgain, OutcomeUnknown:
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.1)


def load_and_check(cluster, *, total_bytes, value_bytes, batch_rows, crashes, after_load=lambda: None):
    """Write rows that do not compress, crash a node at even steps, and then read every row."""
    pool, written = random.Random(0).randbytes(value_bytes + MIB), []
    batches = total_bytes // (value_bytes * batch_rows)

    def value_of(key):
        start = int.from_bytes(key[:4]) % MIB
        return pool[start : start + value_bytes]

    def write(first):
        with cluster.persist(cluster.client) as db:
            for batch in range(first, batches, WRITERS):
                keys = map(random.Random(batch).randbytes, [16] * batch_rows)
                cluster.persist(db.put_many, {key: value_of(key) for key in keys})
                written.append(batch)

    def count_right_rows():
        with cluster.client() as db:
            return sum(value == value_of(key) for key, value in db.scan())

    with ThreadPoolExecutor(WRITERS) as threads:
        writers = [threads.submit(write, first) for first in range(WRITERS)]
        for number in range(1, crashes + 1):
            due = batches * number // (crashes + 1)
            until(lambda due=due: len(written) >= due or any(each.done() for each in writers), timeout_s=1800)
            cluster.crash("node-1")
        for writer in writers:
            writer.result()
    after_load()
    assert cluster.persist(count_right_rows) == batches * batch_rows
    cluster.expect_no_kills()
    print("peaks in MiB:", [group.peak_bytes // MIB for group in cluster.groups.values()])


def test_ten_times_the_memory_is_loaded_through_five_crashes(tmp_path):
    with SmallCluster(tmp_path) as cluster:
        cluster.start()
        load_and_check(cluster, total_bytes=2_500_000_000, value_bytes=1000, batch_rows=1000, crashes=5)


@pytest.mark.parametrize(
    ("shape", "total_mib", "value_bytes", "batch_rows"),
    [
        pytest.param({"shards": 512}, 40, 1000, 1000, id="shards"),
        pytest.param({"replicas": 3}, 180, MIB, 30, id="replicated-batches"),
        pytest.param({"shards": 1}, 192, 16 * MIB, 1, id="largest-values"),
        pytest.param({"replicas": 3, "shards": 3}, 192, 16 * MIB, 1, id="replicated-largest-values"),
    ],
)
def test_other_loads_fit_too(tmp_path, shape, total_mib, value_bytes, batch_rows):
    with SmallCluster(tmp_path, **shape) as cluster:
        cluster.start()
        load_and_check(cluster, total_bytes=total_mib * MIB, value_bytes=value_bytes, batch_rows=batch_rows, crashes=1)


def test_a_refill_and_a_split_fit_too(tmp_path):
    with SmallCluster(tmp_path, replicas=3, shards=1) as cluster:
        cluster.start()
        load = {"total_bytes": 32 * MIB, "value_bytes": 1000, "batch_rows": 1000}
        load_and_check(cluster, **load, crashes=0, after_load=cluster.refill_and_split)
