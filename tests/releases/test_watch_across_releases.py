"""Watches while a cluster of the last release is upgraded one process at a time."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from tests.releases.mixed_cluster import MixedCluster
from tests.worlds.releases import LAST, release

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

QUIET_S = 25
"""Longer than a range with the shortest `keep` is recorded, unless it is renewed."""
OLD_WAITER = f"""
import sys
from shardkv import Client

with Client(sys.argv[1], timeout=90) as db, db.watch(prefix="old", keep=10) as watch:
    assert not watch.poll({QUIET_S})
    db.put("old", "v")
    assert [event.key for event in watch.poll(60)] == [b"old"]
"""


@pytest.mark.parametrize("old_nodes", [(), ("node-2",)])
def test_old_and_new_clients_wait_for_longer_than_their_keep_during_an_upgrade(tmp_path, old_nodes):
    with closing(MixedCluster(tmp_path, partition="hash", nodes=2, routers=1, config="")) as world:
        world.start()
        world.upgrade(*(name for name in ("meta", "node-1", "node-2", "router-1") if name not in old_nodes))
        with ThreadPoolExecutor() as pool, world.client(timeout=90) as db, db.watch(prefix="new", keep=10) as watch:
            old = pool.submit(release(LAST).run, OLD_WAITER, world.addresses[0])
            assert not watch.poll(QUIET_S)
            assert {group.renews for group in watch._plan._groups} == {True}
            db.put("new", "v")
            assert [event.key for event in watch.poll(60)] == [b"new"]
            old.result()


def test_old_and_new_clients_catch_up_and_share_a_cursor_during_an_upgrade(tmp_path):
    with closing(MixedCluster(tmp_path, partition="hash", nodes=2, routers=1, config="")) as world:
        world.start()
        with world.client(timeout=90) as db:
            with db.watch() as watch:
                cursor = watch.cursor
            for names in ((), ("meta", "node-1"), ("router-1",), ("node-2",)):
                world.upgrade(*names)
                cursor = release(LAST).run(OLD_CLIENT, world.addresses[0], cursor).strip()
                with db.watch(cursor=cursor) as watch:
                    for written in ([], [b"new-%d" % number for number in range(9)], []):
                        seen = [event.key for event in watch.poll(0)]
                        db.put_many(dict.fromkeys(written, "v"))
                        watch.catch_up()
                        while not watch.is_caught_up:
                            seen += [event.key for event in watch.poll()]
                        assert sorted(seen) == written
                    cursor = watch.cursor
