"""What each release stored opens whole. `make_golden.py` says what is in the archives."""

import json
import subprocess
from contextlib import closing, contextmanager
from datetime import date
from functools import partial
from pathlib import Path

import pytest

from shardkv import (
    Admin,
    EntriesTrimmed,
    InvalidArgument,
    KeyspaceFull,
    Periodic,
    ReadOnly,
    UnsupportedFormat,
    __version__,
)
from shardkv.contrib.celery.chords import ChordProgress
from shardkv.launcher.state import ClusterFile, read_state
from shardkv.servers.metadata.sqlite_store import SqliteStore
from shardkv_node.engine import Engine
from tests.releases import make_golden
from tests.releases.make_golden import CENTURY_S, MAX_BYTES, read, watched
from tests.worlds.changes import Meta
from tests.worlds.cluster import ClusterWorld
from tests.worlds.releases import V0_1_0_WIRE_1, V0_1_0_WIRE_2, V0_2_0

GOLDEN = Path(__file__).with_name("golden")
WITH_REPARTITION = ("0.12.0",)
AFTER_0_10_0 = ("0.11.0", *WITH_REPARTITION)
WITH_NAMED_LOGS = ("0.10.0", *AFTER_0_10_0)
WITH_LOGS = ("0.9.0", *WITH_NAMED_LOGS)
WITH_STANDBY = ("0.8.0", *WITH_LOGS)
AFTER_0_4_0 = ("0.5.0", "0.6.0", "0.7.0", *WITH_STANDBY)


@contextmanager
def checked_cluster(release, directory):
    """Start the cluster of an archive, check what all releases store, and yield it with its `Admin`."""
    subprocess.run(["tar", "-xf", GOLDEN / f"{release}.tar.gz"], cwd=directory, check=True)
    expected = json.loads((directory / "expected.json").read_text())
    with Engine.open(directory / "embedded", workers=0) as store:
        assert read(store) == expected["embedded"]
    forget = ("--forget", "config") if release in AFTER_0_10_0 else ()  # it remembers the path from where it was made
    with (
        closing(ClusterWorld(directory, "--routers", "1", *forget)) as world,
        Admin(world.address, timeout=30) as admin,
    ):
        world.start()
        for shard, (number, node, epoch) in zip(admin.shards(), expected["shards"], strict=True):
            has_new_primary = len(shard.replicas) > 1 and shard.epoch > epoch
            assert shard.id == number and (has_new_primary or (shard.node, shard.epoch) == (node, epoch))
        for keyspace, rows in expected["rows"].items():
            with world.client(keyspace=keyspace, timeout=30) as db:
                assert (read(db), db.count()) == (rows, len(rows))
                assert CENTURY_S / 2 < db.ttl("lasting") < CENTURY_S * 1.1
                if watch := expected.get("watches", {}).get(keyspace):
                    assert watched(db, watch["cursor"], len(watch["events"])) == watch["events"]
        yield world, admin


@pytest.mark.parametrize("release", [V0_1_0_WIRE_1, V0_1_0_WIRE_2, V0_2_0, "0.3.0"])
def test_the_data_of_a_release_opens_whole(release, tmp_path):
    with checked_cluster(release, tmp_path) as (_, admin):
        assert admin.status().default_replicas == 1


@pytest.mark.parametrize("release", ["0.4.0", *(pytest.param(each, marks=pytest.mark.long) for each in AFTER_0_4_0)])
def test_the_data_of_a_release_opens_whole_with_its_layers_and_stored_changes(release, tmp_path):
    with checked_cluster(release, tmp_path) as (world, admin):
        if release != "0.4.0":
            check_sizes(world, admin)
            check_reports(world, json.loads((tmp_path / "expected.json").read_text())["unique_job"])
        if release in ("0.4.0", "0.5.0"):
            assert admin.settings().split_node_parts is None
        else:
            check_growth(world, admin)
        if release in ("0.4.0", "0.5.0", "0.6.0"):
            assert admin.settings().replace_on_same_host
        else:
            assert not admin.settings().replace_on_same_host
            check_drop(world, admin)
        if release in WITH_REPARTITION:
            check_repartition_and_removal(admin)
        status, settings = admin.status(), admin.settings()
        assert status.default_replicas == 3 and status.followed is not None
        assert (settings.auto_balance, settings.balance_after_ms) == (False, 12_345)
        assert settings.read_leases == settings.refill_bytes_fixed == (release in WITH_STANDBY)
        assert settings.gather_primaries == (release in WITH_LOGS)
        with world.client(keyspace="layers", timeout=30) as db:
            check_log(db, make_golden.LOG_ENTRIES if release in WITH_LOGS else [])
            if release in WITH_NAMED_LOGS:
                check_named_log(db, json.loads((tmp_path / "expected.json").read_text())["positions"])
            check_table(make_golden.orders_in(db))
            check_queue(db.queue("mail"))
            check_chord(ChordProgress(db, "celery-chord-", "group", ttl=None))
        cache, app = make_golden.adapters_of(world.address)
        assert cache.get_many(make_golden.CACHED) == make_golden.CACHED
        check_celery(app)
        with world.client(keyspace="lost", timeout=30) as db:
            assert db.count() == 0
            admin.restore_backup(tmp_path / "backups", lost=True, allow_deleted_keys=release not in AFTER_0_10_0)
            assert dict(db.scan()) == make_golden.LOST_ROWS


@pytest.mark.long
@pytest.mark.parametrize("release", WITH_STANDBY)
def test_a_stored_standby_stays_read_only_until_it_is_promoted(release, tmp_path):
    subprocess.run(["tar", "-xf", GOLDEN / f"{release}.tar.gz"], cwd=tmp_path, check=True)
    source = json.loads((tmp_path / "data/node-1/node.json").read_text())["cluster_id"]
    assert json.loads((tmp_path / "standby/data/node-1/node.json").read_text())["format"] == 6
    with closing(ClusterWorld(tmp_path / "standby", "--routers", "1")) as world:
        world.client = partial(world.client, keyspace="lost")  # it has no keyspace `default` to wait for
        world.start()
        with Admin(world.address, timeout=30) as admin, world.client(timeout=30) as db:
            site = admin.status().site
            assert (site.role, site.peer) == ("standby", source)
            with db.snapshot() as snapshot:
                assert dict(snapshot.scan()) == make_golden.LOST_ROWS
            with pytest.raises(ReadOnly):
                db.put("new", "1")
            assert admin.promote_standby(tmp_path / "backups").source_is_told
            assert db.incr("in the changes") == 3


def test_the_old_directory_of_an_adopted_cluster_stays_closed(tmp_path):
    subprocess.run(["tar", "-xf", GOLDEN / "adopted.tar.gz"], cwd=tmp_path, check=True)
    with pytest.raises(UnsupportedFormat, match="was adopted"):
        read_state(tmp_path / "run/cluster.json", ClusterFile)
    with pytest.raises(UnsupportedFormat, match="moved to etcd"):
        SqliteStore(tmp_path / "meta")


def test_this_release_has_golden_data():
    assert (GOLDEN / f"{__version__}.tar.gz").exists(), "Run tests/releases/make_golden.py."


def check_sizes(world, admin):
    limits = {each.name: (each.max_bytes, each.when_full, each.cache) for each in admin.status().keyspaces}
    assert (limits["limited"], limits["cache"]) == ((MAX_BYTES, "refuse", False), (MAX_BYTES, "evict", True))
    with world.client(keyspace="cache", timeout=30) as db:
        assert db.get("large") == bytes(MAX_BYTES // 4)
    with world.client(keyspace="limited", timeout=30) as db:
        assert db.get("large") == bytes(MAX_BYTES // 4)
        with pytest.raises(KeyspaceFull):
            for number in range(5):  # only together with the stored value do they exceed the maximum
                db.put(f"more{number}", bytes(MAX_BYTES // 5 - 100))


def check_growth(world, admin):
    settings = admin.settings()
    assert {name: getattr(settings, name) for name in make_golden.GROWTH} == make_golden.GROWTH
    meta = Meta(world.address_of("meta"))
    assert [meta.shard(shard.id).awaits_data for shard in admin.shards("future")] == [True, True]


def check_drop(world, admin):
    kept = [key.encode() for key in make_golden.KEYS if not key.startswith(make_golden.DROPPED)]
    with world.client(keyspace="loaded", timeout=30) as db:
        assert dict(db.scan()) == db.get_many(kept) == dict.fromkeys(kept, b"loaded")
    meta = Meta(world.address_of("meta"))
    assert all(meta.shard(shard.id).last_drop for shard in admin.shards("loaded"))


def check_repartition_and_removal(admin):
    assert {each.name: each.partition for each in admin.status().keyspaces}["repartitioned"] == "range"
    with pytest.raises(InvalidArgument) as repeated:
        admin.drop_keyspace("removed")
    assert repeated.value.detail["was_removed"]


def check_reports(world, unique_job):
    with world.client(keyspace="layers", timeout=30) as db:
        reports = db.queue("reports")
        assert reports.put("again", unique="january") == unique_job
        assert reports.find(unique_job).payload == "unique"
        reports.put_periodic(Periodic("cleanup", "due", every=1))  # a new schedule would add no job yet
        assert reports.take().payload == "due"


def check_log(db, stored):
    db.append(make_golden.LOG, "later")
    assert [value for _, value in db.scan(prefix=make_golden.LOG)] == [*stored, b"later"]


def check_named_log(db, positions):
    log = db.log(make_golden.NAMED_LOG)
    expected = [*zip(positions[2:], make_golden.LOG_ENTRIES, strict=True), (log.append("later"), b"later")]
    assert [(entry.position, entry.value) for entry in log.read(after=positions[1])] == expected
    with pytest.raises(EntriesTrimmed):
        log.read(after=positions[0])


def check_table(orders):
    ann, bob = make_golden.ORDERS
    assert list(orders.scan()) == [ann, bob]
    assert list(orders.index("by_day").scan(start=date(2027, 1, 1))) == [bob, ann]
    assert orders.index("invoice").get("R-17") == bob


def check_queue(mail):
    counts = mail.counts()
    assert (counts.ready, counts.delayed, counts.dead) == (3, 1, 1)
    assert [(letter.payload, letter.error) for letter in mail.dead_letters()] == [("dead", "refused")]
    assert [job.payload for job in mail.take_many(9)] == make_golden.PAYLOADS


def check_chord(chord):
    bodies = []
    chord.record("second", 1, b"later")
    chord.send_if_complete(lambda size: bodies.append((size, chord.outcomes())))
    assert bodies == [(2, [b"outcome", b"later"])]


def check_celery(app):
    assert app.AsyncResult("finished").get(timeout=30) == [1, 2]
    with app.connection_for_write() as connection:
        connection.Producer().publish([[4, 5]], exchange="math", routing_key="sum.large")  # by the stored binding
        messages = [connection.default_channel.basic_get("sums", no_ack=True) for _ in range(2)]
        assert [message.decode()[0] for message in messages] == [[2, 3], [4, 5]]
