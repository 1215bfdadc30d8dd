"""Celery's workers, monitors and publishers of 0.4.0 and of today work side by side."""

import json
import os
import subprocess
import sys
from contextlib import closing

import pytest
from celery import chord

from tests.releases.mixed_cluster import MixedCluster
from tests.shardkv.contrib.celery_world import ROOT, WAIT_S, CeleryWorld
from tests.worlds.releases import FIFTH, release
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

APP = """
from kombu import Queue
from kombu.common import Broadcast
from tests.shardkv.contrib.celery_app import app

app.conf.task_queues = [Queue("celery"), Broadcast("everyone")]
"""
PROGRAM = """
import json, os, sys, shardkv
from both import app

assert shardkv.__file__.startswith(os.getcwd())
name = sys.argv[1]
succeeded = set()
with app.connection() as connection:
    handlers = {"task-succeeded": lambda event: succeeded.add(event["hostname"])}
    receiver = app.events.Receiver(connection, handlers=handlers)
    receiver.on_consume_ready = lambda *_, **__: app.send_task("note", [name], queue="everyone")
    for _ in receiver.itercapture(timeout=60):
        if len(succeeded) == 2:
            break
pongs = [worker for reply in app.control.ping(timeout=60, limit=2) for worker in reply]
print(json.dumps([sorted(succeeded), sorted(pongs), app.send_task("add", [1, 2]).get(60)]))
"""


@pytest.mark.parametrize("prefix", ["", "site:"])
def test_commands_replies_events_broadcasts_and_tasks_cross_in_both_directions(
    shared_cluster, tmp_path, monkeypatch, prefix
):
    (tmp_path / "both.py").write_text(APP)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    url = f"shardkv://{shared_cluster.address}/{shared_cluster.new_keyspace(shards=2)}"
    settings = {"broker_transport_options": {"global_keyprefix": prefix}}
    old = release(FIFTH)
    programs = {"old": (old.python, old.source), "new": (sys.executable, ROOT)}
    with closing(CeleryWorld(url, tmp_path, **settings)) as world:
        for name, (python, source) in programs.items():
            world.start(name, "-P", "threads", "-E", app="both", cwd=source, python=python)
        for name, (python, source) in programs.items():
            environment = os.environ | {"TEST_URL": url, "TEST_SETTINGS": json.dumps(settings)}
            printed = subprocess.check_output([python, "-c", PROGRAM, name], cwd=source, env=environment)
            assert json.loads(printed) == [["new@test", "old@test"], ["new@test", "old@test"], 3]
            assert world.runs(name) == 2
        assert world.shut_down("old").wait(WAIT_S) == 0
        late = "from both import app; app.send_task('note', ['late'], countdown=1)"
        subprocess.check_call([old.python, "-c", late], cwd=old.source, env=environment)
        until(lambda: world.runs("late") == 1, timeout_s=WAIT_S)


def test_a_new_worker_runs_on_old_servers(tmp_path):
    with closing(MixedCluster(tmp_path, partition="hash", nodes=1, routers=1, config="")) as cluster:
        cluster.commit = FIFTH
        cluster.start()
        with closing(CeleryWorld(f"shardkv://{cluster.addresses[0]}", tmp_path)) as world:
            world.start("new", "-P", "threads")
            assert world.send("running_jobs").get(WAIT_S) == 0
            assert chord([world.task("add", n, 0) for n in range(200)])(world.task("total")).get(4 * WAIT_S) == 19_900
            assert world.send("length", "x" * 13_000_000).get(WAIT_S) == 13_000_000
            assert world.app.control.ping(timeout=WAIT_S, limit=1) == [{"new@test": {"ok": "pong"}}]
            until(lambda: world.db.count(prefix="celery-parts:") + world.db.count(prefix="queue:") == 0)
            assert "task_may_run_again" not in world.log("new")
