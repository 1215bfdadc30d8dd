"""`cluster restart launcher` replaces the launcher of 0.8.0, before or after its processes."""

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from shardkv import Client
from shardkv.launcher.processes import command_of
from tests.releases.launched_cluster import old_cluster
from tests.worlds.ports import free_port
from tests.worlds.releases import NINTH
from tests.worlds.waiting import until

pytestmark = pytest.mark.long


def test_no_call_fails_and_no_process_restarts(tmp_path):
    done, written = threading.Event(), []

    def write():
        for number in itertools.count():
            db.put(f"key{number}", "value")
            written.append(number)
            if done.wait(0.05):
                return

    with old_cluster(NINTH, tmp_path, f"--replicas 3 --secure --web-port {free_port()}") as cluster:
        login = cluster.add_user("admin")
        with Client(cluster.address, timeout=60, **login) as db, ThreadPoolExecutor(1) as pool:
            writer = pool.submit(write)
            try:
                until(lambda: written or writer.done())
                before, count = cluster.status(), len(written)
                cluster.installation.upgrade()
                cluster.run("cluster restart launcher")
                after = cluster.status()
                assert len(written) > count
                assert after["launcher_pid"] != before["launcher_pid"] and not command_of(before["launcher_pid"])
                assert [each["pid"] for each in after["processes"]] == [each["pid"] for each in before["processes"]]
                cluster.run("cluster restart node-1")
            finally:
                done.set()
            writer.result()
            assert db.count() == len(written)
