"""The page of a real cluster during an outage and a move. test_diagnosis.py has the table of faults."""

import random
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


def test_the_time_left_of_a_throttled_move_is_steady(world):
    with Admin(world.address) as admin:
        admin.create_keyspace("slow", shards=1)
        with world.client(keyspace="slow") as db:
            db.put_many({str(number): random.randbytes(10_000) for number in range(800)})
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
