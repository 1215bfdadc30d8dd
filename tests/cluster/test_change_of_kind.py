"""A change of kind keeps all that the keyspace holds, and all who use it."""

import json
import os
import shlex
import subprocess
import time
from contextlib import ExitStack, closing
from dataclasses import dataclass

import pytest
import redis

from shardkv import Admin, AuthError, CursorExpired, Table
from tests.bench.change_of_kind import change_under_writes
from tests.worlds.cluster import cluster_world, shardkv
from tests.worlds.documents import ROOT, blocks
from tests.worlds.forked import start_module
from tests.worlds.releases import LAST, release
from tests.worlds.waiting import until

GUIDE = (ROOT / "docs" / "ordered-data.md").read_text(encoding="utf-8")
PROCEDURE = blocks(GUIDE.partition("## Change the kind")[2], "sh").splitlines()
ROWS = {f"row:{number:04}": number for number in range(2000)}
OLD_CLIENT = """
import sys
from shardkv import Client

with Client(sys.argv[1], timeout=60) as db:
    while True:
        for _ in range(50):  # so that it goes to the nodes directly
            assert db.get("row:0007") == b"7" and len(list(db.scan(prefix="row:", limit=20))) == 20
        assert len(db.get_many([f"row:{number:04}" for number in range(2000)])) == db.count(prefix="row:") == 2000
        db.append("old:{log}:", "entry")
        db.put_many({"old:{a}:1": "1", "old:{a}:2": "2"})
        print(db.incr("old:rounds"), db.count(prefix="old:{log}:"), flush=True)
        if not sys.stdin.readline():
            break
"""


@dataclass
class Order:
    number: int
    state: str


ORDERS = Table("orders", Order, key="number", indexes={"by_state": "state"})


def run(world, *words):
    environment = os.environ | {"SHARDKV_ROUTER": world.address}
    return subprocess.run(shardkv(*words), env=environment, capture_output=True, text=True)


def convert(world, keyspace="default"):
    """Run the commands of the manual, and return what the last has printed."""
    for line in PROCEDURE:
        done = run(world, *(word.replace("shop", keyspace) for word in shlex.split(line, comments=True)[1:]))
        assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


def kind_of(admin, keyspace):
    return next(each.partition for each in admin.keyspaces() if each.name == keyspace)


def fill(db):
    db.put_many(ROWS)
    db.put("session", "1", ttl=3600)
    db.table(ORDERS).put_many(Order(number, "open" if number % 2 else "paid") for number in range(100))
    for number in range(30):
        db.queue("mail").put(number)
        db.append("log:{shop}:", str(number))
    db.queue("mail").put("later", delay=3600)


def check(db):
    assert dict(db.scan(prefix="row:")) == ROWS and 3000 < db.ttl("session") <= 3600
    orders, mail = db.table(ORDERS), db.queue("mail")
    orders.put(Order(100, "open"))
    assert [order.number for order in orders.index("by_state").scan("open")] == [*range(1, 100, 2), 100]
    mail.put(30)
    taken = []
    while (job := mail.take()) is not None:
        with job:
            taken.append(job.payload)
    assert sorted(taken) == [*range(31)]
    for number in range(30, 33):
        db.append("log:{shop}:", str(number))
    assert [value for _, value in db.scan(prefix="log:{shop}:")] == [*map(str, range(33))]


@pytest.mark.long
def test_rows_versions_expiries_locks_tables_queues_logs_and_the_maximum_size_stay(shared_cluster):
    with Admin(shared_cluster.address) as admin:
        admin.create_keyspace("converted", partition="hash", max_bytes="1G")
        try:
            with shared_cluster.client(keyspace="converted", codec="json", decode_responses=True, timeout=60) as db:
                fill(db)
                version = db.get("row:0001", with_version=True)[1]
                position = db.log("events").append("first")
                db.queue("slow").put("running")
                with db.lock("report", ttl=600) as lock, db.queue("slow").take():
                    fence = lock.fence
                    printed = convert(shared_cluster, "converted")
                assert "converted is a range keyspace" in printed and "new backup" in printed and "{tag}" not in printed
                check(db)
                assert db.queue("slow").take() is None and db.log("events").append("second") > position
                db.put("row:0001", 1, if_version=version)
                with db.lock("report", ttl=600) as lock:
                    assert lock.fence > fence and db.get("row:0001", with_version=True)[1] > version
            with shared_cluster.client(keyspace="converted", timeout=60) as db:
                rows = list(db.scan(with_version=True))
                back = run(shared_cluster, "keyspace", "set", "converted", "--partition", "hash", "--rate", "50")
                assert back.returncode == 0 and "{tag}" in back.stderr and list(db.scan(with_version=True)) == rows
            [keyspace] = [each for each in admin.keyspaces() if each.name == "converted"]
            assert (keyspace.partition, keyspace.when_full) == ("hash", "refuse") and keyspace.max_bytes >= 10**9
            until(lambda: not any(each.name.startswith("repartition") for each in admin.keyspaces()))
        finally:
            admin.drop_keyspace("converted")


@pytest.mark.long
def test_the_command_previews_repeats_and_can_be_cancelled(shared_cluster):
    name = shared_cluster.new_keyspace("hash", shards=2)
    words = "keyspace", "set", name, "--json", "--partition"
    with Admin(shared_cluster.address) as admin, shared_cluster.client(keyspace=name) as db:
        db.put_many({f"row:{number}": bytes(1000) for number in range(500)})
        assert json.loads(run(shared_cluster, *words, "hash").stdout) == {"plan": None, "job": None}
        assert json.loads(run(shared_cluster, *words, "range", "--dry-run").stdout)["job"] is None
        assert not [job for job in admin.jobs() if job.asked.get("repartition") == name]
        slowly = [*words, "range", "--rate", "10K", "--no-wait"]
        first, second = (json.loads(run(shared_cluster, *slowly).stdout)["job"]["id"] for _ in range(2))
        assert first == second and "already changing" in run(shared_cluster, *words, "hash").stderr
        until(lambda: 0 < (job := admin.job(first)).bytes_done < job.bytes_total)
        assert "partition" in run(shared_cluster, "job", "list").stdout
        admin.cancel_job(first)
        assert admin.wait_job(first).state == "cancelled"
        until(lambda: not any(each.name.startswith("repartition") for each in admin.keyspaces()))
        assert kind_of(admin, name) == "hash" and db.count() == 500
        for wrong in ["--rate", "5"], ["--partition", "range", "--replicas", "3"]:
            assert run(shared_cluster, "keyspace", "set", name, *wrong).returncode == 2


@pytest.mark.long
@pytest.mark.timeout(400)
def test_no_call_is_lost_doubled_or_failed_with_three_replicas(tmp_path):
    changes = change_under_writes(tmp_path, size_bytes=20_000_000)
    assert [each.partition for each in changes] == ["range", "hash"] and all(each.calls for each in changes)


@pytest.mark.long
@pytest.mark.timeout(400)
def test_rights_watches_redis_a_standby_and_connected_clients_of_the_last_release_follow(tmp_path):
    def start(world, *words):
        variables = os.environ | {"SHARDKV_ROUTER": world.address}
        process = start_module("shardkv", words, output=tmp_path / f"{words[1]}.out", environment=variables)
        stack.callback(process.wait)
        stack.callback(process.kill)

    def wait_for_standby():
        now_ms = time.time() * 1000
        until(lambda: time.sleep(0.2) or (west_admin.status().site.taken_ms or 0) > now_ms, timeout_s=120)

    python, location = release(LAST).python, str(tmp_path / "changes")
    with ExitStack() as stack:
        for name in "east", "west":
            (tmp_path / name).mkdir()
        east = stack.enter_context(cluster_world(tmp_path / "east", "--nodes", "3", "--replicas", "3"))
        west = stack.enter_context(cluster_world(tmp_path / "west", "--nodes", "1"))
        admin, west_admin = (stack.enter_context(Admin(world.address, timeout=60)) for world in (east, west))
        db = stack.enter_context(east.client(codec="json", decode_responses=True, timeout=60))
        fill(db)
        password = admin.add_user("reader")
        admin.grant("reader", "read", prefix="row:00")
        reader = stack.enter_context(east.client(user="reader", password=password, timeout=60))
        cache = stack.enter_context(closing(redis.Redis(port=east.port, host="127.0.0.1", socket_timeout=60)))
        assert cache.set("page", "1", ex=3600) and reader.get("row:0001") == b"1"
        start(east, "backup", "follow", location, "--every=1s")
        until(lambda: "Stored the changes" in (tmp_path / "follow.out").read_text(), timeout_s=120)
        west.run("standby", "create", location)
        start(west, "standby", "run", location)
        wait_for_standby()
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        old = stack.enter_context(subprocess.Popen([python, "-c", OLD_CLIENT, east.address], cwd=tmp_path, **pipes))
        assert old.stdout.readline() == "1 1\n"
        watch = stack.enter_context(db.watch(prefix="row:"))

        convert(east)

        print(file=old.stdin, flush=True)
        assert old.stdout.readline() == "2 2\n"
        check(db)
        with pytest.raises(CursorExpired):
            next(iter(watch))
        assert reader.count(prefix="row:00") == 100
        with pytest.raises(AuthError):
            reader.get("row:0100")
        assert cache.incr("page") == 2 and 3000 < cache.ttl("page") <= 3600
        assert sorted(cache.scan_iter("row:*", count=500)) == [key.encode() for key in ROWS]
        wait_for_standby()
        assert kind_of(west_admin, "default") == "range"
        with west.client(timeout=60) as copy, east.client(timeout=60) as source:
            assert list(copy.scan()) == list(source.scan())
