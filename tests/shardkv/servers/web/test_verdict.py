"""The command, the page and the metrics agree on whether a real cluster serves."""

import itertools
import random
import signal
import subprocess
import time
from base64 import b64encode
from contextlib import suppress

import pytest

from shardkv import Admin, KeyspaceFull
from shardkv.base.rates import WINDOW_S
from tests.worlds.cluster import frozen, shardkv
from tests.worlds.waiting import until
from tests.worlds.web import web_world

pytestmark = pytest.mark.long


def command(*words):
    return subprocess.run(shardkv(*map(str, words)), capture_output=True, text=True, check=False)


def await_verdict(world, state, headline, title):
    def seen():
        done = command("cluster", "status", "--data-dir", world.data_dir)
        page, metric = world.web.overview()["health"]["title"], world.web.total("verdict", state=state)
        return headline in done.stdout.splitlines()[0], done.returncode, page, metric

    until(lambda: seen() == (True, 0 if state == "serving" else 3, title, 1), what=state, timeout_s=30)


def test_a_full_keyspace_refuses_writes_until_it_has_room(world):
    with Admin(world.address) as admin:
        admin.create_keyspace("cache", max_bytes=100_000, cache=True)
        admin.create_keyspace("small", max_bytes=1_000_000)
    with world.client(keyspace="cache") as cache, world.client(keyspace="small") as db:
        for number in range(200):
            cache.put(str(number), bytes(1000))
        with pytest.raises(KeyspaceFull):
            db.put("large", bytes(2_000_000))
        await_verdict(world, "serving", "is serving", "Healthy")
        with suppress(KeyspaceFull):
            for number in itertools.count():
                db.put(str(number), bytes(30_000))
        reason = "keyspace small is full"
        await_verdict(world, "refusing writes", f"refuses writes: {reason}.", f"Writes are refused: {reason}")
        db.delete_many(["0", "1"])
        await_verdict(world, "serving", "is serving", "Healthy")


def test_stopped_writes(world):
    world.run("standby", "stop-writes", "--router", world.address)
    try:
        reason = "an operator has stopped them"
        await_verdict(world, "refusing writes", f"refuses writes: {reason}.", f"Writes are refused: {reason}")
    finally:
        world.run("standby", "resume-writes", "--router", world.address)


def test_a_cluster_without_its_launcher_is_degraded(tmp_path):
    with web_world(tmp_path, "--nodes", "1") as world:
        world.kill("launcher", number=signal.SIGKILL)
        await_verdict(world, "degraded", "The launcher is not running", "Degraded")
        assert command("cluster", "status", "--router", world.address).returncode == 3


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
