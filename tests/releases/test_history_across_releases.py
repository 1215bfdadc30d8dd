"""The upkeep of histories (W24 to W29) and `backup follow`, while some nodes still run 0.3.0."""

import os
from contextlib import closing

import pytest

from shardkv import Admin, CursorExpired, UnknownOperation
from tests.releases.mixed_cluster import MixedCluster
from tests.worlds.following import following
from tests.worlds.releases import FOURTH
from tests.worlds.replicated import finish
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

NEW, OLD = "node-1", "node-2"
HISTORY_BYTES = 2_000_000


@pytest.fixture
def world(tmp_path):
    """Keyspace `watched` has one shard, with a replica on each node. Only one node is upgraded."""
    config = f"[node]\nhistory_bytes = {HISTORY_BYTES}\n"
    with closing(MixedCluster(tmp_path, partition="hash", nodes=3, routers=1, config=config)) as world:
        world.commit = FOURTH
        world.start()
        world.upgrade("meta", "router-1", NEW)
        with Admin(world.addresses, timeout=60) as world.admin:
            world.admin.create_keyspace("watched", shards=1, replicas=3)
            yield world
        for name in ("node-1", "node-2", "node-3"):
            assert "Traceback" not in (tmp_path / f"{name}.out").read_text()


def make_primary(world, node, keyspace="watched"):
    world.admin.wait_ready(timeout=60)
    (shard,) = world.admin.shards(keyspace)
    if shard.node != node:
        finish(world.admin, world.admin.move_shard(shard.id, node))


def history_bytes(world):
    return {node.name: node.history_bytes or 0 for node in world.admin.status().nodes}


def caught_up(watch):
    watch.catch_up()
    events = []
    while not watch.is_caught_up:
        events += watch.poll()
    return [(event.kind, event.key) for event in events]


def test_an_old_primary_reads_what_a_new_one_has_thinned(world):
    admin = world.admin
    with world.client(keyspace="watched", timeout=60) as db:
        make_primary(world, OLD)
        with db.watch(prefix="kept") as kept, db.watch(prefix="freed", keep=7200) as freed:
            cursors = kept.cursor, freed.cursor
        for number in range(20):
            db.put_many({f"kept-{number:02}": "v", "freed": os.urandom(20_000)})
        for call in (admin.history, lambda keyspace: admin.free_history(None, keyspace=keyspace)):
            with pytest.raises(UnknownOperation, match=f"Node {OLD} runs a version that cannot"):
                call("watched")

        make_primary(world, NEW)
        large, small = admin.history("watched")
        assert (large.start, small.start) == (b"freed", b"kept") and large.bytes > 400_000
        admin.free_history([large.id], keyspace="watched")
        until(lambda: history_bytes(world)[NEW] < 10_000)

        make_primary(world, OLD)
        with db.watch(prefix="kept", cursor=cursors[0]) as kept:
            assert caught_up(kept) == [("put", b"kept-%02d" % number) for number in range(20)]
        with (
            db.watch(prefix="freed"),
            pytest.raises(CursorExpired),
            db.watch(prefix="freed", cursor=cursors[1]) as freed,
        ):
            freed.poll(30)  # the keys are recorded again, so only the change rows show the gap


def test_each_expiry_is_reported_once_while_old_and_new_primaries_take_turns(world):
    keys, expired = [], []
    with world.client(keyspace="watched", timeout=60) as db, db.watch() as watch:
        for turn, node in enumerate((OLD, NEW, OLD, NEW)):
            make_primary(world, node)
            for ttl in (0.2, 2, 4):
                batch = [b"%d-%g-%d" % (turn, ttl, number) for number in range(1000)]
                db.put_many(dict.fromkeys(batch, "v"), ttl=ttl)
                keys += batch
        while len(expired) < len(keys):
            events = watch.poll(60)
            assert events
            expired += [event.key for event in events if event.kind == "expire"]
        assert sorted(expired) == sorted(keys) and not caught_up(watch)


def test_a_new_follower_gets_its_limit_once_its_primaries_are_upgraded(world):
    world.admin.create_keyspace("second", shards=1, replicas=3)
    for keyspace, node in (("watched", OLD), ("second", "node-3")):
        make_primary(world, node, keyspace)
        with world.client(keyspace=keyspace, timeout=60) as db, db.watch():
            for _ in range(15):
                db.put("key", os.urandom(HISTORY_BYTES // 20))
    until(lambda: history_bytes(world)[NEW] > HISTORY_BYTES)
    refused = []
    until(lambda: refused.append(history_bytes(world)[NEW]) or len(refused) > 40)  # it keeps asking, without harm
    assert min(refused) > HISTORY_BYTES
    for name in (OLD, "node-3"):
        world.upgrade(name)
    until(lambda: max(history_bytes(world).values()) <= HISTORY_BYTES)


def test_follow_continues_through_a_rolling_upgrade(world, tmp_path):
    admin, location, states = world.admin, tmp_path / "backups", {}
    with world.client(keyspace="watched", timeout=60) as db:
        make_primary(world, OLD)
        with following(world, location) as moment:
            for name in ("", OLD, "node-3"):
                world.upgrade(*filter(None, [name]))
                db.put_many({f"{name}-{number}": name for number in range(100)}, ttl=10_000)
                db.delete("-1")
                states[moment()] = dict(db.scan())
            assert not [each.warning for each in moment.reports if "Starting over" in each.warning]
        admin.wait_ready(timeout=60)
        assert [each.is_followed for each in admin.history("watched")] == [True]
    assert admin.unfollow_backup()
    until(lambda: not any(history_bytes(world).values()))
    for at, rows in states.items():
        admin.restore_backup(location, at=at, keyspace="watched", as_name="copy", replace=True)
        with world.client(keyspace="copy", timeout=60) as db:
            assert dict(db.scan()) == rows
