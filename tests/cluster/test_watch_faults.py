"""Watches, locks and the recipes that use them, on real processes that are killed, paused and reshaped."""

import asyncio
import itertools
import json
import logging
import os
import random
import re
import shutil
import subprocess
import threading
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import psutil
import pytest

from shardkv import (
    Admin,
    AsyncClient,
    Client,
    CursorExpired,
    LeaseLost,
    LockLost,
    OutcomeUnknown,
    ShardKVError,
    TryAgain,
    WriteBatch,
)
from shardkv.wire.watch import WAIT_MS_MAX
from tests.cluster.call_counts import count_calls, total_calls
from tests.worlds import counting
from tests.worlds.cluster import cluster_world, frozen, shardkv
from tests.worlds.documents import PAGES, RECIPES, blocks
from tests.worlds.waiting import until
from tests.worlds.web import web_world

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

KEYS = [b"%c:%d" % (letter, number) for letter in b"05afkptz" for number in range(8)]
BATCH = [b"%c:batch:%d" % (letter, number) for letter in b"05afkptz" for number in range(1250)]
NODES = ("node-1", "node-2", "node-3")


class Reader(threading.Thread):
    """Collects the numbers that each key has had. `resumes`: continue with a new watch after every few events."""

    def __init__(self, db, *, initial=False, resumes=False):
        super().__init__(daemon=True)
        self.numbers, self.watch = defaultdict(list), db.watch(initial=initial)
        self._db, self._resumes = db, resumes
        self.start()

    def run(self):
        with suppress(ShardKVError):  # the client was closed; anything else shows as missing numbers
            while True:
                for event in self.watch.poll(0.5, limit=random.choice([7, 3000]) if self._resumes else None):
                    if event.kind != "ready":
                        self.numbers[event.key].append(int(event.value))
                if self._resumes and random.random() < 0.1:
                    self.watch.close()
                    self.watch = self._db.watch(cursor=self.watch.cursor)


@pytest.mark.parametrize(("replicas", "partition"), [(1, "hash"), (3, "range"), (1, "range"), (3, "hash")])
def test_every_number_is_seen_once_through_faults_and_shard_changes(tmp_path, replicas, partition):
    options = "--nodes", "3", "--shards", "3", "--replicas", str(replicas), "--partition", partition
    with (
        cluster_world(tmp_path, *options) as world,
        world.client(timeout=90) as db,
        Admin(world.address, timeout=90) as admin,
        ThreadPoolExecutor(2) as pool,
    ):
        admin.wait_ready(timeout=60)
        readers, done, batches = [Reader(db), Reader(db, resumes=True)], threading.Event(), itertools.count(1)

        def count():
            while not done.wait(0.01):
                db.incr(random.choice(KEYS))

        def write_batch():
            batch, number = WriteBatch(), str(next(batches))
            for key in BATCH:
                batch.put(key, number)
            db.write(batch)

        def pause():
            with frozen(world, "node-2"):
                time.sleep(2.5)

        def finish(job):
            assert admin.wait_job(job.id, timeout=90).state == "done"

        counters = [pool.submit(count) for _ in range(2)]
        try:
            for step in (
                write_batch,
                lambda: finish(admin.split_shard(admin.shards()[0].id, at=b"5" if partition == "range" else None)),
                lambda: readers.append(Reader(db, initial=True)),
                lambda: world.kill("node-1"),
                lambda: finish(admin.move_shard((shard := admin.shards()[-1]).id, min({*NODES} - {shard.node}))),
                pause,
                write_batch,
                lambda: finish(admin.merge_shards(*(shard.id for shard in admin.shards()[1:3]))),
                lambda: world.kill(*world.records()),
            ):
                step()
                world.wait_serving()
                admin.wait_ready(timeout=60)
        finally:
            done.set()
        for counter in counters:
            counter.result()
        last = {key: int(value) for key, value in db.scan()}
        for reader in readers:
            until(lambda: all(reader.numbers[key][-1:] == [last[key]] for key in last), timeout_s=90)  # noqa: B023
            first = {key: reader.numbers[key][0] if reader is readers[2] else 1 for key in last}
            assert reader.numbers == {key: list(range(first[key], last[key] + 1)) for key in last}
        assert sum(last[key] for key in KEYS if key in last) > 100


def test_a_stopped_watcher_costs_bounded_memory_and_history(tmp_path):
    config = '[node]\nhistory_bytes = "4M"\n[engine]\ndurability = "os"\n'
    with (
        cluster_world(tmp_path, "--nodes", "1", "--routers", "1", "--shards", "2", config=config) as world,
        world.client(timeout=90) as db,
        Admin(world.address) as admin,
    ):
        stopped, router = db.watch(), psutil.Process(world.pid("router-1"))
        assert stopped.poll(0) == []
        for number in range(1500):
            db.put(b"%d" % (number % 10), random.randbytes(100_000))
            before = router.memory_info().rss if number <= 100 else before  # noqa: F821
        assert router.memory_info().rss - before < 20e6
        until(lambda: 0 < admin.status().nodes[0].history_bytes <= 4 << 20)
        with pytest.raises(CursorExpired):
            list(stopped)


def test_an_operator_lists_and_frees_the_history(tmp_path):
    def listed():
        return json.loads(world.run("cluster", "history", "--json"))["ranges"]

    with cluster_world(tmp_path, "--nodes", "1", "--routers", "1", "--shards", "1") as world:
        with world.client(timeout=60) as db, db.watch(prefix="big:", keep=86400) as big, db.watch("small") as small:
            for number in range(60):
                db.put_many({f"big:{number}": bytes(90_000), "small": bytes(10_000)})
            ranges = listed()
            assert [(each["start"], each["keep_ms"]) for each in ranges] == [("big:", 86_400_000), ("small", 3_600_000)]
            assert [each["bytes"] for each in ranges] == pytest.approx([5_400_000, 600_000], rel=0.02)
            assert re.search(r"default +big: +big; +24.0 h +48.0 h +5.4 MB", world.run("cluster", "history"))
            world.run("cluster", "free-history", ranges[0]["id"], "--yes")
            with Admin(world.address, timeout=60) as admin:
                until(lambda: 0 < admin.status().nodes[0].history_bytes < 700_000)
            with pytest.raises(CursorExpired):
                big.poll()
            assert len([*itertools.islice(small, 60)]) == 60
        world.run("cluster", "free-history", "--all", "--yes")
        assert listed() == []


def test_a_cursor_expires_after_a_repair(tmp_path):
    with cluster_world(tmp_path, "--nodes", "1", "--routers", "1", "--shards", "1") as world:
        with world.client(timeout=60) as db, db.watch() as watch, Admin(world.address, timeout=60) as admin:
            db.put_many(dict.fromkeys(KEYS, "may be lost"))
            admin.compact(["node-1"])
        world.stop()
        min(world.data_dir.glob("node-1/**/*.sst"), key=lambda path: path.stat().st_size).unlink()
        repair = shardkv("store", "repair", str(world.data_dir / "node-1"), "--replace")
        assert "all its 64 rows" in subprocess.run(repair, capture_output=True, text=True, check=False).stdout
        world.start()
        with world.client(timeout=60) as db, db.watch() as new:
            db.put("after", "v")
            assert next(new).key == b"after"
            with pytest.raises(CursorExpired):
                db.watch(cursor=watch.cursor).poll()


def test_status_and_metrics_show_watches_and_the_history(watched_world):
    world, history = watched_world
    until(lambda: (world.web.total("watches", role="router"), world.web.total("history_bytes")) == (3, history))
    until(lambda: re.search(r"watches +history\n.*node-1 +3 +5\d", world.run("cluster", "status"), re.DOTALL))


@pytest.mark.skipif(not shutil.which("chromium"), reason="chromium is not installed")
def test_the_page_shows_watches_and_the_history(watched_world):
    from playwright.sync_api import sync_playwright

    with sync_playwright() as tool, tool.chromium.launch(executable_path=shutil.which("chromium")) as browser:
        page = browser.new_page()
        page.goto(watched_world[0].web.url)
        until(lambda: re.search(r"\tWatches\tHistory\t.*node-1.*\t3\t5\d", page.inner_text("#processes"), re.DOTALL))
        assert re.search(r"data \d.*, logs \d.*, history \d", page.inner_text("#processes"))


def test_status_and_metrics_show_what_a_node_has_on_its_disk(watched_world):
    world, _ = watched_world
    with Admin(world.address, timeout=60) as admin:
        until(lambda: admin.nodes()[0].disk_log_bytes > 110_000)  # the value, and its change
        admin.compact(["node-1"])
        tables = world.data_dir / "node-1/store/tables"

        def reports_its_tables():
            [node] = admin.nodes()
            return node.disk_data_bytes + node.disk_history_bytes == sum(map(os.path.getsize, tables.iterdir()))

        until(reports_its_tables)
        [node] = admin.nodes()
    assert node.disk_log_bytes < 55_000 and node.disk_data_bytes and node.disk_history_bytes
    until(lambda: world.web.total("disk_data_bytes") == node.disk_data_bytes)
    assert re.search(r"disk used +data +logs +history +free +of\n +node-1 +\d", world.run("cluster", "status"))


@pytest.fixture(scope="module")
def watched_world(tmp_path_factory):
    """A cluster with a web process and three waiting watches, and the size of its history."""
    with (
        web_world(tmp_path_factory.mktemp("watched"), "--nodes", "1", "--routers", "1") as world,
        ThreadPoolExecutor(3) as pool,
        world.client(timeout=60) as db,
        Admin(world.address) as admin,
    ):
        for watch in [db.watch("k") for _ in range(3)]:
            pool.submit(list, watch)
        db.put("k", bytes(55_000))
        until(lambda: admin.status().nodes[0].history_bytes > 55_000)
        yield world, admin.status().nodes[0].history_bytes


def test_idle_watchers_add_no_calls_to_a_put(tmp_path, monkeypatch):
    def calls_for_a_put():
        return min(total_calls(count_calls(world, lambda: db.put("other", "v"))) for _ in range(5))

    async def with_watchers(count):
        async with AsyncClient(world.address, timeout=60) as adb:
            for watch in await asyncio.gather(*(adb.watch(f"idle:{number}") for number in range(count))):
                await watch.poll(0)
            await asyncio.to_thread(until, lambda: db.status()["nodes"]["node-1"]["watches"] >= count)
            counts = []
            until(lambda: counts.append(calls_for_a_put()) or counts[-1] <= unwatched + 7, what="the first calls' end")
            return min(counts[-1], calls_for_a_put())  # a timer of a server may add calls to any count

    monkeypatch.setenv("PYTHONPATH", counting.__path__[0])
    monkeypatch.setenv("CALLS_DIRECTORY", str(tmp_path))
    monkeypatch.setattr("shardkv.client.core.watch.WAIT_MS_MIN", WAIT_MS_MAX)
    config = '[engine]\ndurability = "interval"\n'
    with (
        cluster_world(tmp_path, "--nodes", "1", "--shards", "1", config=config) as world,
        world.client(direct=False, timeout=60) as db,
    ):
        unwatched = calls_for_a_put()
        beside_one, beside_many = asyncio.run(with_watchers(1)), asyncio.run(with_watchers(1000))
        assert unwatched < beside_one == beside_many <= unwatched + 7


def test_a_hundred_threads_of_one_client_share_a_lock(shared_cluster):
    def work(_):
        with db.lock("lock", ttl=120):
            db.put("count", str(int(db.get("count", 0)) + 1))

    with shared_cluster.client(keyspace=shared_cluster.new_keyspace(), timeout=120) as db:
        with ThreadPoolExecutor(100) as pool:
            list(pool.map(work, range(100)))
        assert db.get("count") == b"100"


def test_a_thread_extends_a_lock_and_reports_its_loss(shared_cluster):
    with shared_cluster.client(keyspace=shared_cluster.new_keyspace(), timeout=60) as db:
        with db.watch("lock") as watch, db.lock("lock", ttl=4, auto_extend=True, timeout=60) as lock:
            assert [next(watch).kind for _ in range(5)] == ["put"] * 5
            lock.check()
        until(lambda: all(thread.name != "shardkv-lock" for thread in threading.enumerate()))
        with pytest.raises(LockLost), db.lock("lock", ttl=1, auto_extend=True) as lock:
            db.delete("lock")
            until(lambda: "not held" in repr(lock))


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    with cluster_world(tmp_path_factory.mktemp("recipes"), "--nodes", "3", "--shards", "6") as world:
        yield world


@pytest.fixture
def recipe(world, caplog):
    """Return a function that runs the code of a recipe with a client of its own, and returns its names."""
    caplog.set_level(logging.CRITICAL)
    keyspace, clients = world.new_keyspace(shards=6), []

    def load(title, **constants):
        (section,) = [section for section in PAGES[RECIPES] if section.startswith(title + "\n")]
        clients.append(Client(world.address, keyspace=keyspace))
        exec(blocks(section, "python"), names := {"db": clients[-1]})
        return names.update(constants) or names

    with world.client(keyspace=keyspace, timeout=90) as load.db:
        yield load
    for client in clients:
        client.close()


def test_the_cache_stays_current(world, recipe):
    db, mirror = recipe.db, recipe("Cache that stays current")["Mirror"]("setting:")
    for fault in (lambda: None, lambda: world.kill("node-1", "router-1"), lambda: world.kill("node-2")):
        db.put_many({f"setting:{number}": str(random.random()) for number in range(20)})
        fault()
        db.delete("setting:3"), db.put("setting:4", "expires", ttl=0.1)
        until(lambda: b"setting:4" not in mirror.rows and mirror.rows == dict(db.scan()), timeout_s=60)
    with Admin(world.address, timeout=90) as admin:
        admin.drop_keyspace(db.keyspace)
        admin.create_keyspace(db.keyspace, shards=2)
    db.put("setting:new", "v")
    until(lambda: mirror.rows == {b"setting:new": b"v"}, timeout_s=60)


def test_a_leader_is_replaced_after_a_crash_and_an_outage(world, recipe):
    candidates, steps = [recipe("Leader election", LEADER_S=3) for _ in range(3)], []

    def run(number):
        with suppress(ShardKVError):
            candidates[number]["lead"]("billing", lambda fence: (steps.append((fence, number)), time.sleep(0.05))[1])

    for number in range(3):
        threading.Thread(target=run, args=[number], daemon=True).start()
    until(lambda: steps)
    candidates[crashed := steps[-1][1]]["db"].close()
    until(lambda: steps[-1][1] != crashed, timeout_s=60)
    fence = steps[-1][0]
    with frozen(world, NODES[0]), frozen(world, NODES[1]), frozen(world, NODES[2]):
        time.sleep(7)
    until(lambda: steps[-1][0] > fence, timeout_s=60)
    assert steps == sorted(steps)


def test_workers_sleep_and_survive_a_paused_node(world, recipe, request):
    done, stopped = Counter(), threading.Event()

    def work():
        with world.client(keyspace=recipe.db.keyspace) as db:
            while not stopped.is_set():
                with suppress(TryAgain, OutcomeUnknown, LeaseLost):
                    if job := db.queue("jobs").take(wait=10, lease=5):
                        with job:
                            done[job.payload] += 1

    for _ in range(3):
        threading.Thread(target=work, daemon=True).start()
    request.addfinalizer(stopped.set)
    queue = recipe.db.queue("jobs")
    for number in range(300):
        queue.put(number)
        if number < 30:
            until(lambda: len(done) > number)  # noqa: B023
    until(lambda: len(done) == 300 and not recipe.db.count(), timeout_s=90)
    queue.put_many(range(300, 330), delay=1)
    with frozen(world, "node-1"):
        time.sleep(8)
    world.kill("node-2")
    until(lambda: len(done) == 330 and not recipe.db.count(), timeout_s=120)

    def requests():
        return sum(
            node["requests"][kind]
            for node in recipe.db.status()["nodes"].values()
            for kind in ("read", "write", "scan")
        )

    until(lambda: (requests(), time.sleep(1))[0] == requests(), what="the workers sleep")
