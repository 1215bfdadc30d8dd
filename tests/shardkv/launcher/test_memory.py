"""The memory that `cluster status` shows for a process."""

import os
import subprocess

import psutil

from shardkv.launcher.running_cluster import memory_bytes


def test_a_worker_that_exits_during_the_measurement_is_left_out(monkeypatch):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as worker:
        listed = psutil.Process(worker.pid)
    monkeypatch.setattr(psutil.Process, "children", lambda self, recursive: [listed])
    assert memory_bytes(os.getpid()) > 1_000_000
    assert memory_bytes(worker.pid) is None
