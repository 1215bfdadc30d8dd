"""The start of the process that renews leases. test_celery_workers.py has the tests with real workers."""

import json
import sys
import threading
from unittest.mock import Mock, patch

import psutil
import pytest

from shardkv.contrib.lease_renewer import LeaseRenewer
from tests.worlds.waiting import until


@pytest.mark.parametrize(("name", "value"), [("frozen", True), ("executable", None)])
def test_a_program_without_an_interpreter_does_not_start_itself(monkeypatch, caplog, name, value):
    monkeypatch.setattr(sys, name, value, raising=False)
    monkeypatch.setattr("shardkv.contrib.lease_renewer.START_AGAIN_S", 0)
    renewer = LeaseRenewer("shardkv://127.0.0.1:1", {}, 30)
    with patch("subprocess.Popen") as start:
        renewer.ensure_running()
        renewer.ensure_running()
    assert (start.call_count, caplog.text.count("lease_renewer_not_started")) == (0, 1)


def jobs_numbered(numbers):
    return [Mock(queue="q", _stored=Mock(key=b"%d" % number * 50_000, version=1)) for number in numbers]


@pytest.mark.parametrize("start", ["kill -STOP $$; printf !", "printf !; kill -STOP $$"], ids=["at its start", "later"])
def test_a_frozen_program_holds_up_nobody_and_then_catches_up(monkeypatch, caplog, tmp_path, start):
    program, received = tmp_path / "program", tmp_path / "received"
    program.write_text(f"#!/bin/sh\n{start}\nexec cat >{received}\n")
    program.chmod(0o700)
    monkeypatch.setattr(sys, "executable", str(program))
    monkeypatch.setattr("shardkv.contrib.lease_renewer.START_WAIT_S", 0.05, raising=False)
    monkeypatch.setattr("shardkv.contrib.lease_renewer.SEND_WAIT_S", 0.05, raising=False)
    renewer = LeaseRenewer("shardkv://127.0.0.1:1", {}, 30)
    jobs = jobs_numbered(range(10))  # more than a pipe holds

    def work():
        renewer.ensure_running()
        for job in jobs:
            renewer.hold([job])
        renewer.drop(jobs[:8])

    def held_by_program():
        held = set()
        for added, ended in map(json.loads, received.read_text().split("\n")[1:-1]):
            held = held.union(key for _, key, _ in added).difference(ended)
        return {key[0] for key in held}

    worker = threading.Thread(target=work, daemon=True)
    worker.start()
    until(lambda: renewer._process)
    process = psutil.Process(renewer._process.pid)
    try:
        worker.join(10)
        assert not worker.is_alive()
        assert "lease_renewer_stalled" in caplog.text
        until(lambda: process.status() == psutil.STATUS_STOPPED)
        process.resume()
        until(lambda: received.exists() and held_by_program() == {"8", "9"})
    finally:
        process.kill()
        renewer.close()
