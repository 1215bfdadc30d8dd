"""Whatever deletes a key after a loss, `restore --lost` does not bring it back."""

import signal
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import partial

import pytest

from shardkv import Admin, Table
from shardkv.cli.main import main
from shardkv.errors import InvalidArgument
from shardkv.topology.tokens import hash_token
from shardkv_node.offline.store_command import DAMAGED
from tests.releases.mixed_cluster import CONFIG, MixedCluster, accept_older_servers
from tests.router.protocols.peers import RedisPeer
from tests.shardkv.backup.world import cluster, contents, lose
from tests.worlds.releases import LAST, V0_10_0
from tests.worlds.waiting import until


@dataclass
class Record:
    id: int


def keys_of(name):
    return [f"{name}:{number:02}" for number in range(12)]


def each_key(delete):
    return lambda name: [delete(key) for key in keys_of(name)]


def delete_range(address, option, value, name):
    words = "delete-range", "--prefix", f"{name}:", option, value, "--yes", "--router", address, "--keyspace", "1"
    assert main([*words]) == 0


def ways_to_limit(db, address):
    """By name: a function that deletes the `keys_of` that name, with a limit above the number that it finds."""
    return {
        "limit": lambda name: db.delete_range(prefix=f"{name}:", limit=11),
        "tx-limit": lambda name: db.transact(lambda tx: tx.delete_range(prefix=f"{name}:", limit=11)),
        "command-limit": partial(delete_range, address, "--limit", "11"),
    }


def ways_to_delete(db, redis, address):
    """By name: a function that deletes the `keys_of` that name."""

    def beside_a_write(tx, name):
        tx.put("elsewhere", "1")
        tx.delete_range(prefix=f"{name}:")

    def in_a_block(name):
        with db.transaction() as tx:
            tx.delete_range(prefix=f"{name}:")
            tx.commit()

    return {
        "delete": each_key(db.delete),
        "command": each_key(lambda key: main(["delete", key, "--router", address, "--keyspace", "1"])),
        "pop": each_key(db.pop),
        "tx-delete": lambda name: db.transact(lambda tx: tx.delete(*keys_of(name))),
        "tx-pop": each_key(lambda key: db.transact(lambda tx: tx.pop(key))),
        "tx-range": lambda name: db.transact(lambda tx: tx.delete_range(prefix=f"{name}:")),
        "tx-beside": partial(db.transact, beside_a_write),
        "range": lambda name: db.delete_range(prefix=f"{name}:"),
        "rate": partial(delete_range, address, "--rate", "20"),
        "tx-block": in_a_block,
        "del": each_key(lambda key: redis("DEL", key)),
        "del-many": lambda name: redis("DEL", *keys_of(name)),
        "getdel": each_key(lambda key: redis("GETDEL", key)),
        "script": each_key(lambda key: redis("EVAL", "return redis.call('DEL', KEYS[1])", "1", key)),
        "multi": each_key(lambda key: redis.pipeline("MULTI", f"UNLINK {key}", "EXEC")),
    }


def ways_to_keep(db):
    def aborted(tx, name):
        tx.delete_range(prefix=f"{name}:")
        tx.abort()

    def scanned(tx, name):
        tx.put("count", str(tx.count(prefix=f"{name}:")))

    def before_them(name):
        db.put(f"{name}:", "later")
        assert db.transact(lambda tx: tx.delete_range(prefix=f"{name}:", limit=1)) == 1

    return {"aborted": partial(db.transact, aborted), "scanned": partial(db.transact, scanned), "limited": before_them}


def create_half_on_each_node(admin, name):
    admin.create_keyspace(name, shards=2)
    for shard, node in zip(admin.shards(name), ["node-1", "node-2"], strict=True):
        if shard.node != node:
            admin.wait_job(admin.move_shard(shard.id, node).id)


@pytest.mark.long
def test_no_way_to_delete_is_undone(tmp_path):
    with cluster(tmp_path, 2, "[router]\nlua = true\n") as world, RedisPeer(world.addresses[0]) as redis:
        create_half_on_each_node(world.admin, "1")
        with world.client(keyspace="1", timeout=60) as db:
            redis("SELECT", "1")
            deleting, keeping = ways_to_delete(db, redis, world.addresses[0]), ways_to_keep(db)
            limited = ways_to_limit(db, world.addresses[0])
            db.put_many({key: "saved" for name in deleting | keeping | limited for key in keys_of(name)})
            emptied = db.table(Table("emptied", Record, key="id"))
            emptied.put_many(map(Record, range(12)))
            world.admin.create_backup(tmp_path / "backups")
            lose(world, tmp_path, "node-2")

            lost = {name: [key for key in keys_of(name) if not db.exists(key)] for name in limited}
            for name, run in (deleting | keeping | limited).items():
                assert 0 < db.count(prefix=f"{name}:") < 12
                run(name)
            for number in range(12):
                emptied.delete(number)
            world.admin.compact()
            world.admin.restore_backup(tmp_path / "backups", lost=True, keyspace="1")

            counts = {name: sum(map(db.exists, keys_of(name))) for name in deleting | keeping}
            counts |= {"emptied": emptied.count()}
            assert {name: count for name, count in counts.items() if count} == dict.fromkeys(keeping, 12)
            assert {name: [*filter(db.exists, keys_of(name))] for name in limited} == lost


@pytest.mark.long
def test_a_table_is_dropped_only_once_its_lost_keys_are_back(tmp_path):
    with cluster(tmp_path, 2) as world:
        admin = world.admin
        admin.create_keyspace("shop", partition="range", split_at=["m"])
        for shard, node in zip(admin.shards("shop"), ["node-1", "node-2"], strict=True):
            if shard.node != node:
                admin.wait_job(admin.move_shard(shard.id, node).id)
        with world.client(keyspace="shop", timeout=60) as db:
            intact, lost = (db.table(Table(name, Record, key="id")) for name in ("intact", "orders"))
            for table in (intact, lost):
                table.put_many(map(Record, range(12)))
            db.put("orders:count", "no record")
            admin.create_backup(tmp_path / "backups")
            lose(world, tmp_path, "node-2")
            assert intact.drop() == 12
            with pytest.raises(InvalidArgument, match="has lost data"):
                lost.drop()
            admin.restore_backup(tmp_path / "backups", lost=True, keyspace="shop")
            assert lost.drop() == 12
            assert [key for key, _, ttl in db.scan(with_ttl=True) if ttl > 60] == [b"orders:count"]


def test_a_transaction_that_finds_nothing_to_delete_causes_no_event(shared_cluster):
    with shared_cluster.client(keyspace=shared_cluster.new_keyspace(shards=4)) as db, db.watch(prefix="") as watch:
        assert db.transact(lambda tx: tx.pop("absent")) is None
        assert db.transact(lambda tx: tx.delete_range(all=True)) == 0
        db.put("last", "1")
        assert [event.key for event in watch.poll(30)] == [b"last"]


@pytest.mark.long
@pytest.mark.parametrize("how", ["cancelled drop", "delete with a limit"])
def test_a_delete_in_one_hash_shard_hides_exactly_its_keys_after_a_merge(tmp_path, how):
    keys = [b"k:%02d" % number for number in range(40)]
    with cluster(tmp_path, 2) as world:
        admin = world.admin
        admin.create_keyspace("shop", shards=1)
        if (whole := admin.shards("shop")[0]).node != "node-2":
            admin.wait_job(admin.move_shard(whole.id, "node-2").id)
        with world.client(keyspace="shop", timeout=60) as db:
            db.put_many(dict.fromkeys(keys, "saved"))
            admin.create_backup(tmp_path / "backups")
            lose(world, tmp_path, "node-2")
            admin.wait_job(admin.split_shard(whole.id).id)
            left, right = admin.shards("shop")
            in_right = [key for key in keys if hash_token(key) >= right.start]
            if how == "delete with a limit":  # it finds nothing on the left, and ends at the first key on the right
                db.put_many(dict.fromkeys(later := [key for key in HEADS if hash_token(key) >= right.start], "later"))
                assert db.delete_range(prefix="k:", limit=1) == 1
                db.delete(*later)
            else:
                drop_only_from(world, left, right)
        admin.wait_job(admin.merge_shards(*(shard.id for shard in admin.shards("shop"))).id)
        admin.restore_backup(tmp_path / "backups", lost=True, keyspace="shop")
        assert [*contents(world, "shop")] == (keys if how == "delete with a limit" else in_right)


HEADS = [b"k:!%d" % number for number in range(20)]


def drop_only_from(world, left, right):
    """Cancel a drop while it waits for the frozen node of the other shard."""
    admin = world.admin
    world.add_node("node-3")
    until(lambda: "node-3" in [node.name for node in admin.nodes()])
    admin.wait_joined("node-3")
    admin.wait_job(admin.move_shard(right.id, "node-3").id)
    world.signal("node-3", signal.SIGSTOP)
    job = admin.drop_range("shop", prefix="k:")
    until(lambda: admin.shards("shop")[0].id != left.id)
    admin.cancel_job(job.id)
    until(lambda: admin.job(job.id).state == "cancelled")
    world.signal("node-3", signal.SIGCONT)


@pytest.mark.long
def test_deletes_stay_if_the_backup_was_taken_before_the_upgrade(tmp_path, monkeypatch):
    accept_older_servers(monkeypatch)
    with old_cluster_with_a_backup(V0_10_0, tmp_path) as world:
        world.upgrade("meta", *world.nodes, *world.routers)
        lose(world, tmp_path, "node-2")
        delete_and_compact(world)
        world.admin.restore_backup(tmp_path / "backups", lost=True, keyspace="shop")
        assert [*contents(world, "shop")] == [b"stays"]


@pytest.mark.long
def test_deletes_stay_after_a_loss_beside_a_node_of_the_last_release(tmp_path):
    with old_cluster_with_a_backup(LAST, tmp_path) as world:
        world.upgrade("meta", "node-2", *world.routers)
        lose(world, tmp_path, "node-2")
        delete_and_compact(world)
        world.admin.restore_backup(tmp_path / "backups", lost=True, keyspace="shop")
        assert [*contents(world, "shop")] == [b"stays"]


@pytest.mark.long
def test_a_loss_that_0_10_0_has_accepted_needs_consent(tmp_path, monkeypatch):
    """It is the last release that forgets its deletes after a loss."""
    accept_older_servers(monkeypatch)
    with old_cluster_with_a_backup(V0_10_0, tmp_path) as world:
        admin = world.admin
        lose(world, tmp_path, "node-2")
        delete_and_compact(world)
        world.upgrade("meta", "node-1", *world.routers)
        with pytest.raises(InvalidArgument, match="--allow-deleted-keys"):
            admin.restore_backup(tmp_path / "backups", lost=True, keyspace="shop")
        assert contents(world, "shop").keys() <= {b"stays"}
        command = ["backup", "restore", str(tmp_path / "backups"), "--lost", "--keyspace", "shop", "--yes"]
        assert main([*command, "--allow-deleted-keys", "--router", world.addresses[0]]) == 0
        assert b"stays" in contents(world, "shop")


@pytest.mark.long
@pytest.mark.parametrize("tool", ["compact", "repair"])
def test_the_store_tools_keep_the_deletes(tmp_path, tool):
    with cluster(tmp_path, 2) as world:
        create_half_on_each_node(world.admin, "shop")
        with world.client(keyspace="shop", timeout=60) as db:
            db.put_many(dict.fromkeys([*keys_of("gone"), *keys_of("range"), "stays"], "saved"))
            world.admin.create_backup(tmp_path / "backups")
            lose(world, tmp_path, "node-2")
            db.delete_range(prefix="range:")
        delete_and_compact(world)
        world.kill("node-1")
        store = tmp_path / "node-1" / "store"
        if tool == "repair":
            (store / "CURRENT").write_text("damaged")
        assert main(["store", tool, str(store), "--replace" if tool == "repair" else "--rewrite-filters"]) in (
            0,
            DAMAGED,
        )
        world.restart("node-1")
        world.wait_serving()
        world.admin.restore_backup(tmp_path / "backups", lost=True, keyspace="shop")
        assert [*contents(world, "shop")] == [b"stays"]


@pytest.mark.long
def test_old_servers_take_a_transaction_that_finds_nothing_to_delete(tmp_path):
    with old_cluster_with_a_backup(LAST, tmp_path) as world, world.client(keyspace="shop", timeout=60) as db:
        assert db.transact(lambda tx: (tx.pop("absent"), tx.delete_range(prefix="none:"))) == (None, 0)
        assert db.transact(lambda tx: (tx.pop("absent"), tx.delete_range(prefix="gone:"))) == (None, 12)
        assert [*contents(world, "shop")] == [b"stays"]


@contextmanager
def old_cluster_with_a_backup(commit, directory):
    with closing(MixedCluster(directory, partition="hash", nodes=2, routers=1, config=CONFIG)) as world:
        world.commit = commit
        world.start()
        with Admin(world.addresses, timeout=60) as world.admin:
            create_half_on_each_node(world.admin, "shop")
            with world.client(keyspace="shop", timeout=60) as db:
                db.put_many(dict.fromkeys([*keys_of("gone"), "stays"], "saved"))
            world.admin.create_backup(directory / "backups")
            yield world


def delete_and_compact(world):
    with world.client(keyspace="shop", timeout=60) as db:
        db.delete(*keys_of("gone"))
    world.admin.compact()
