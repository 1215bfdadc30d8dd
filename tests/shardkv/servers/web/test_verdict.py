"""The page of a real cluster while it changes. test_diagnosis.py has the table of faults."""

import random
import re
import signal
import time
from base64 import b64encode

import pytest

from shardkv import Admin
from shardkv.base.rates import WINDOW_S
from tests.worlds.cluster import frozen
from tests.worlds.waiting import until
from tests.worlds.web import web_world

pytestmark = pytest.mark.long


def test_the_first_visit_during_an_outage_shows_the_cluster(tmp_path):
    with web_world(tmp_path, "--nodes", "1", "--secure") as world:
        token = world.run("user", "add", "viewer", "--router", world.address).strip()
        world.run("user", "grant", "viewer", "monitor", "--router", world.address)
        world.run("cluster", "restart", "web", "--data-dir", str(world.data_dir))
        until(lambda: (world.data_dir / "logs" / "web.log").read_text().count("web_has_cluster") == 2)
        with frozen(world, "meta"):
            login = "Basic " + b64encode(f"viewer:{token}".encode()).decode()
            until(lambda: '"title":"Degraded"' in world.web.request("/overview.json", Authorization=login)[1])


def test_a_node_that_joins_raises_no_alarm(tmp_path):
    with web_world(tmp_path, "--nodes", "1", "--shards", "4") as world, Admin(world.address) as admin:
        usual, seen = {each.code for each in admin.wait_ready().findings}, []
        world.kill("launcher", number=signal.SIGSTOP)  # so that the wait for the node is seen
        try:
            admin.add_node()
            assert "node_starting" in [each.code for each in admin.status().findings]
        finally:
            world.kill("launcher", number=signal.SIGCONT)

        def has_finished():
            status = admin.status()
            seen.extend(each for each in status.findings if each.is_problem and each.code not in {*usual, "node_slow"})
            seen.extend(job.problem for job in status.jobs if job.problem)
            return not status.jobs

        until(has_finished)
        assert seen == []


def test_the_status_and_the_page_show_the_same_memory(world):
    def differ():
        on_page = {each["name"]: each["resident_bytes"] for each in world.web.overview()["processes"]}
        text = world.run("cluster", "status", "--data-dir", str(world.data_dir))
        shown = float(re.search(r"(?m)^  node-1 .* ([\d.]+) MB", text)[1]) * 1e6
        return abs(shown - on_page["node-1"]) > 1e6

    until(lambda: not differ())


def test_the_time_left_of_a_throttled_move_is_steady(world):
    with Admin(world.address) as admin:
        admin.create_keyspace("slow", shards=1)
        with world.client(keyspace="slow") as db:
            db.put_many({str(number): random.randbytes(10_000) for number in range(800)})
        until(lambda: (admin.shards(keyspace="slow")[0].bytes or 0) > 7_000_000)  # the plan takes the last report
        [shard] = admin.shards(keyspace="slow")
        job = admin.move_shard(shard.id, "node-1" if shard.node != "node-1" else "node-2", rate_bytes_s=20_000)
        seen = []

        def has_outlasted_a_window():
            seen.append(admin.job(job.id).eta_s)
            return time.monotonic() > started + WINDOW_S + 2

        try:
            until(lambda: admin.job(job.id).bytes_s == 20_000)
            started = time.monotonic()
            until(has_outlasted_a_window)
        finally:
            admin.cancel_job(job.id)
    assert None not in seen and max(seen) < 2 * min(seen), seen
