"""The start of the process that renews leases. test_celery_workers.py has the tests with real workers."""

import sys
from unittest.mock import patch

import pytest

from shardkv.contrib.lease_renewer import LeaseRenewer


@pytest.mark.parametrize(("name", "value"), [("frozen", True), ("executable", None)])
def test_a_program_without_an_interpreter_does_not_start_itself(monkeypatch, caplog, name, value):
    monkeypatch.setattr(sys, name, value, raising=False)
    monkeypatch.setattr("shardkv.contrib.lease_renewer.START_AGAIN_S", 0)
    renewer = LeaseRenewer("shardkv://127.0.0.1:1", {}, 30)
    with patch("subprocess.Popen") as start:
        renewer.ensure_running()
        renewer.ensure_running()
    assert (start.call_count, caplog.text.count("lease_renewer_not_started")) == (0, 1)
