"""Celery knows shardkv's URLs by the entry points alone. After a change of pyproject.toml, install shardkv again."""

import os
import runpy
import subprocess
import sys
from importlib.util import find_spec

import pytest

URL = "shardkvs://ann:secret@127.0.0.1:1,127.0.0.1:2/jobs"
PROGRAM = """
import os, sys
import celery

other = celery.Celery(broker="memory://", backend="cache+memory://")
assert other.connection().transport and other.backend
loaded = {name for name in sys.modules if name.startswith("shardkv")}
assert len(loaded) <= 5, f"A program with another broker has loaded {loaded}."
assert sys.modules["kombu.utils.url"].sanitize_url.__module__ == "kombu.utils.url"

os.environ["CELERY_BROKER_URL"] = os.environ["CELERY_RESULT_BACKEND"] = sys.argv[1]
app = celery.Celery()
print(type(app.connection().transport).__name__, type(app.backend).__name__)
celery.signals.worker_init.send(sender=None)
from celery.worker.consumer import Mingle
assert "shardkv" in Mingle.compatible_transports
"""


def run(directory, *words):
    env = {name: value for name, value in os.environ.items() if not name.startswith("CELERY")}
    done = subprocess.run([sys.executable, *words], cwd=directory, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.long
def test_a_url_in_the_environment_is_enough(tmp_path):
    assert run(tmp_path, "-c", PROGRAM, URL).split() == ["ShardKVTransport", "ShardKVResultBackend"]


def test_the_entry_point_loads_with_a_kombu_that_has_changed(monkeypatch):
    """kombu does not catch its errors, so they would stop every program that imports kombu."""
    monkeypatch.delattr("kombu.transport.TRANSPORT_ALIASES")
    monkeypatch.delattr("kombu.utils.url.sanitize_url")
    assert runpy.run_path(find_spec("shardkv.contrib.celery.plugin").origin)["NO_SERIALIZER"][:2] == (None, None)


@pytest.mark.long
def test_a_report_shows_several_routers_but_no_password(tmp_path):
    report = run(tmp_path, "-m", "celery", "-b", URL, "--result-backend", URL, "report")
    assert "transport:shardkvs" in report and "@127.0.0.1:1,127.0.0.1:2/jobs" in report
    assert "secret" not in report
