"""Restores after a loss, on real processes. test_guide.py has the loss of a cluster, the simulation the faults."""

import shutil

import pytest

from shardkv.backup import list_backups, prune_backups
from shardkv.backup.location.changes_format import Stored
from shardkv.backup.times import read_time
from shardkv.cli.main import main
from shardkv.errors import InvalidArgument
from shardkv.topology.tokens import TOKEN_OF
from tests.shardkv.backup.world import cluster, contents, lose
from tests.worlds.following import following


def keys_on(world, node, keys):
    shards = [shard for shard in world.admin.shards("default") if shard.node == node]
    token_of = TOKEN_OF["hash"]
    return [key for key in keys if any(s.start <= token_of(key) < (s.stop or 2**64) for s in shards)]


@pytest.mark.long
def test_only_the_lost_keys_are_put_back_and_later_writes_stay(tmp_path, capsys):
    location, keys = tmp_path / "backups", [b"key-%d" % number for number in range(100)]
    with cluster(tmp_path, 2) as world, world.client(timeout=60) as db:
        admin, router = world.admin, ["--router", world.addresses[0]]
        admin.create_keyspace("intact", shards=1)
        if (shard := admin.shards("intact")[0]).node != "node-1":
            admin.wait_job(admin.move_shard(shard.id, "node-1").id)
        lost = keys_on(world, "node-2", keys)
        other = min({*keys} - {*lost})
        with following(world, location) as moment:
            db.put_many(dict.fromkeys(keys, "stored"))
            db.put(lost[0], "stored", ttl=10_000)
            moment()
            lose(world, tmp_path, "node-2")
            db.put_many({lost[1]: "later", other: "later"})
            moment()
        admin.create_backup(location)
        assert any("restore LOCATION --lost" in text for text in admin.status().advice)
        for at in (None, "latest"):
            with pytest.raises(InvalidArgument, match=r"(?s)loss of data in default, .*  --lost "):
                admin.restore_backup(location, at=at, replace=True)

        assert main(["backup", "restore", str(location), "--lost", "--dry-run", *router]) == 0
        assert ["default", str(len(lost) - 1), "0", "0", "0", "1"] in map(
            str.split, capsys.readouterr().out.splitlines()
        )
        admin.restore_backup(location, lost=True, as_name="before")
        assert {value for value, _ in contents(world, "before").values()} == {b"stored"}

        def write_during_the_upload(progress):
            if progress.phase == "copying" and not written:
                written.append(db.put(lost[2], "later"))

        written = []
        admin.restore_backup(location, lost=True, on_progress=write_during_the_upload)
        assert dict(db.scan()) == dict.fromkeys(keys, b"stored") | dict.fromkeys([lost[1], lost[2], other], b"later")
        assert 9000 < db.ttl(lost[0]) < 10_000
        assert not any("--lost" in text for text in admin.status().advice)
        assert {each.name for each in admin.keyspaces() if each.state == "serving"} == {"default", "intact", "before"}


@pytest.mark.long
def test_prune_keeps_the_last_backup_before_a_loss_until_its_keys_are_back(tmp_path, capsys):
    location, stored = tmp_path / "backups", {b"key-%d" % number: b"stored" for number in range(100)}
    with cluster(tmp_path, 2) as world, world.client(timeout=60) as db:
        empty = world.admin.create_backup(location)
        db.put_many(stored)
        before = world.admin.create_backup(location)
        lose(world, tmp_path, "node-2")
        after = [world.admin.create_backup(location) for _ in range(2)]
        assert before.id in prune_backups(location, keep=1, ids=[before.id], dry_run=True).removed

        pruned = prune_backups(location, keep=1)
        assert (pruned.removed, pruned.before_loss) == ([empty.id, after[0].id], [before.id])
        assert main(["backup", "prune", str(location), "--keep", "1"]) == 0
        assert f"Kept backup {before.id}, the last one before a loss" in capsys.readouterr().out
        world.admin.restore_backup(location, lost=True)
        assert dict(db.scan()) == stored

        whole = world.admin.create_backup(location)
        assert prune_backups(location, keep=1).kept == [whole.id]


@pytest.mark.long
def test_the_affected_keyspace_goes_back_as_a_whole_or_continues_without_its_keys(tmp_path):
    location = tmp_path / "backups"
    with cluster(tmp_path, 3) as world, world.client(timeout=60) as db:
        db.put_many({f"key-{number}": "stored" for number in range(100)})
        world.admin.create_backup(location)
        saved = contents(world, "default")
        lose(world, tmp_path, "node-3")
        db.put("later", "x")
        world.admin.create_backup(location)
        assert not world.admin.restore_backup(location, lost=True, replace=True).unswitched
        assert contents(world, "default") == saved
        lose(world, tmp_path, "node-2")
        assert main(["cluster", "forget-loss", "default", "--yes", "--router", world.addresses[0]]) == 0
        with pytest.raises(InvalidArgument, match="no lost keys"):
            world.admin.restore_backup(location, lost=True)


@pytest.mark.long
def test_a_state_that_lacks_the_keys_of_an_earlier_loss_is_not_a_plain_success(tmp_path):
    location, elsewhere = tmp_path / "backups", tmp_path / "elsewhere"
    with cluster(tmp_path, 3) as world, world.client(timeout=60) as db:
        admin = world.admin
        db.put_many({f"key-{number}": "stored" for number in range(100)})
        admin.create_backup(elsewhere)
        shard = admin.shards("default")[0]
        lose(world, tmp_path, shard.node)
        with following(world, location) as moment:
            lacking = moment()
            assert not admin.restore_backup(elsewhere, lost=True).remedies
            whole = moment()
        lose(world, tmp_path, admin.shards("default")[0].node)

        def warnings(**options):
            restored = admin.restore_backup(location, lost=True, dry_run=True, **options)
            assert restored.still_lost == (["default"] if restored.remedies else [])
            return [each.text for each in restored.remedies]

        assert not warnings() and not warnings(at=whole)
        assert "lacked the keys of an earlier loss" in warnings(at=lacking)[0]
        for name in sorted(location.glob("changes/*/*")):
            if Stored.parse(str(name.relative_to(location))).taken_ms > read_time(lacking, 0)[0]:
                name.unlink()
        for backup in list_backups(location)[1:]:  # `follow` has started over when the keys came back
            shutil.rmtree(location / "backups" / backup.id)
        assert "has no state from before that loss" in warnings()[-1]
        assert main(["backup", "restore", str(location), "--lost", "--yes", "--router", world.addresses[0]]) == 1


def test_a_restore_takes_later_changes_unless_it_replaces_data(world, tmp_path):
    def restore(**options):
        return world.admin.restore_backup(tmp_path, **options)

    with world.client(timeout=60) as db, following(world, tmp_path):
        db.put("after the backup", "x")
    assert not restore(as_name="copy").remedies
    assert contents(world, "copy") == contents(world, "default") != {}
    with pytest.raises(InvalidArgument, match=r"has data. Pass --replace with --at or --id"):
        restore()
    for options in ({"replace": True}, {"prefix": "after"}, {"replace": True, "dry_run": True}):
        with pytest.raises(InvalidArgument, match=r"(?s)replaces data.*--at TIME.*--at latest.*--id 000001"):
            restore(**options)
    assert contents(world, "default")
    restore(id="1", replace=True)
    assert not contents(world, "default")
    restore(replace=True)
    assert contents(world, "default") == contents(world, "copy")


@pytest.mark.long
def test_a_restore_asks_for_a_time_only_if_its_keyspaces_have_later_changes(world, tmp_path):
    world.admin.create_keyspace("busy", shards=1)
    with world.client(timeout=60) as db, world.client(keyspace="busy", timeout=60) as busy:
        db.put("saved", "x")
        with following(world, tmp_path) as moment:
            busy.put("early", "x")
            backup = world.admin.create_backup(tmp_path)
            moment()
            assert world.admin.restore_backup(tmp_path, replace=True, dry_run=True).id == backup.id
            busy.put("late", "x")
        with pytest.raises(InvalidArgument, match="has changes after its newest backup"):
            world.admin.restore_backup(tmp_path, replace=True)
        assert world.admin.restore_backup(tmp_path, keyspace="default", replace=True).at_ms is None
        world.admin.restore_backup(tmp_path, keyspace="busy", prefix="la", as_name="copy")
        assert [*contents(world, "copy")] == [b"late"]
        min(tmp_path.glob("changes/*/*")).write_bytes(b"")
        with pytest.raises(InvalidArgument, match=r"may have changes.*damaged"):
            world.admin.restore_backup(tmp_path, keyspace="default", replace=True)


@pytest.mark.long
def test_a_prefix_recreates_a_dropped_keyspace_with_its_replicas(world, tmp_path):
    world.admin.create_keyspace("shop", shards=1, replicas=3)
    world.admin.create_backup(tmp_path)
    world.admin.drop_keyspace("shop")
    world.admin.restore_backup(tmp_path, keyspace="shop", prefix="order:")
    assert {each.name: each.replicas for each in world.admin.keyspaces()}["shop"] == 3
