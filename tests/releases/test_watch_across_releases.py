"""Watches and locks while a cluster of an earlier version is upgraded one process at a time."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest

from shardkv import InvalidArgument, UnknownOperation
from tests.releases.mixed_cluster import MixedCluster
from tests.worlds.releases import FOURTH, THIRD, release
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

OLD_CLIENT = """
import sys
from shardkv import Client

with Client(sys.argv[1], timeout=90) as db, db.watch(cursor=sys.argv[2]) as watch:
    db.put("old", "v")
    watch.catch_up()
    keys = []
    while not watch.is_caught_up:
        keys += [event.key for event in watch.poll()]
    assert keys == [b"old"], keys
    print(watch.cursor)
"""


def test_watches_are_refused_and_locks_work_until_the_last_restart(tmp_path):
    def count():
        turns = 0
        while not done.wait(0.01):
            with db.lock("lock", ttl=200):
                db.put("count", str(int(db.get("count", 0)) + 1))
                done.wait(0.05)
            turns += 1
        return turns

    def start_watch():
        with suppress(InvalidArgument):
            watches.append(db.watch("count", initial=True))
        return watches

    with closing(MixedCluster(tmp_path, partition="hash", nodes=2, routers=1, config="")) as world:
        world.commit, done, watches = THIRD, threading.Event(), []
        world.start()
        with world.client(timeout=90) as db, ThreadPoolExecutor(2) as pool:
            counters = [pool.submit(count) for _ in range(2)]
            try:
                with pytest.raises(UnknownOperation):
                    db.watch("count")
                for name in ("meta", "router-1", "node-1"):
                    world.upgrade(name)
                    before = db.get("count")
                    until(lambda: db.get("count") != before)  # noqa: B023
                with pytest.raises(InvalidArgument, match="without watches: node-2"):
                    db.watch("count")
                world.upgrade("node-2")
                until(start_watch)
                numbers = []
                while len(numbers) < 5:
                    numbers += [int(event.value) for event in watches[0].poll() if event.kind == "put"]
                assert numbers == list(range(numbers[0], numbers[-1] + 1))
            finally:
                done.set()
            assert sum(counter.result() for counter in counters) == int(db.get("count"))


def test_old_and_new_clients_catch_up_and_share_a_cursor_during_an_upgrade(tmp_path):
    with closing(MixedCluster(tmp_path, partition="hash", nodes=2, routers=1, config="")) as world:
        world.commit = FOURTH
        world.start()
        with world.client(timeout=90) as db:
            with db.watch() as watch:
                cursor = watch.cursor
            for names in ((), ("meta", "node-1"), ("router-1",), ("node-2",)):
                world.upgrade(*names)
                cursor = release(FOURTH).run(OLD_CLIENT, world.addresses[0], cursor).strip()
                with db.watch(cursor=cursor) as watch:
                    for written in ([], [b"new-%d" % number for number in range(9)], []):
                        seen = [event.key for event in watch.poll(0)]
                        db.put_many(dict.fromkeys(written, "v"))
                        watch.catch_up()
                        while not watch.is_caught_up:
                            seen += [event.key for event in watch.poll()]
                        assert sorted(seen) == written
                    cursor = watch.cursor
