"""Lost shards return as files, under all that has happened to them since. The simulation has the faults."""

import pytest

from shardkv.errors import CursorExpired
from shardkv.topology.tokens import TOKEN_OF
from tests.shardkv.backup.world import Interrupted, cluster, contents, lose, wait_only
from tests.worlds.following import following
from tests.worlds.waiting import until

KEYS = [b"%c:%03d" % (letter, number) for letter in b"bdfhmpsw" for number in range(40)]


def fill_and_lose(world, directory, partition):
    """Back up a keyspace of four shards, and lose node-2 with the two in the middle. Return the keys of these."""
    admin = world.admin
    admin.create_keyspace("shop", partition=partition, **SHARDS[partition])
    for shard, node in zip(admin.shards("shop"), ["node-1", "node-2", "node-2", "node-1"], strict=True):
        if shard.node != node:
            admin.wait_job(admin.move_shard(shard.id, node).id)
    with world.client(keyspace="shop", timeout=60) as db:
        db.put_many(dict.fromkeys(KEYS[::2], "saved"))
        admin.compact()
        db.put_many(dict.fromkeys(KEYS[1::2], "saved"), ttl=10_000)
    saved, shards = contents(world, "shop"), admin.shards("shop")
    admin.create_backup(directory / "backups")
    lose(world, directory, "node-2")
    return saved, [key for key in KEYS if shards[1].start <= TOKEN_OF[partition](key) < shards[2].stop]


SHARDS = {"hash": {"shards": 4}, "range": {"split_at": ["c", "g", "t"]}}


@pytest.mark.parametrize("partition", ["hash", pytest.param("range", marks=pytest.mark.long)])
def test_writes_and_deletes_since_the_loss_win_through_compactions_splits_and_merges(tmp_path, partition):
    with cluster(tmp_path, 2) as world:
        admin, (expected, lost) = world.admin, fill_and_lose(world, tmp_path, partition)
        written, deleted, expired = [key for key in lost if key[:1] in b"dm"][:3]
        with world.client(keyspace="shop", timeout=60) as db:
            expected[written] = b"later", db.put(written, "later")
            db.delete(deleted)
            db.put(expired, "later", ttl=0.01)
            db.delete_range("f:010", "f:030")
            admin.wait_job(admin.drop_range("shop", start="p:010", stop="p:030").id)
            for key in KEYS:
                if key in (deleted, expired) or b"f:010" <= key < b"f:030" or b"p:010" <= key < b"p:030":
                    del expected[key]
            until(lambda: not db.exists(expired))
            admin.compact()
            shards = admin.shards("shop")
            admin.wait_job(admin.merge_shards(shards[0].id, shards[1].id).id)
            admin.wait_job(admin.split_shard(shards[2].id, **({"at": "m:020"} if partition == "range" else {})).id)
            admin.compact()

            with db.watch(prefix="") as watch:
                watch.poll(0)
                (restored,) = admin.restore_backup(tmp_path / "backups", lost=True, keyspace="shop").keyspaces
                with pytest.raises(CursorExpired):
                    until(lambda: watch.poll(0.1) and False)

            assert restored.shards == 2
            assert contents(world, "shop") == expected, "the restored keys have their saved versions"
            assert db.ttl(next(key for key in lost if key in expected and key in KEYS[1::2] and key != written)) > 9000
            assert db.put(lost[-1], "last") > expected[written][1]
            expected = contents(world, "shop")
            admin.compact()
            assert contents(world, "shop") == expected
        assert not any("shop has lost" in text for text in admin.status().advice)


@pytest.mark.long
def test_a_prefix_leaves_the_loss_and_an_interrupted_run_is_continued(tmp_path):
    def interrupt(progress):
        if progress.phase == "copying":
            raise Interrupted

    with cluster(tmp_path, 2) as world:
        admin, (saved, lost) = world.admin, fill_and_lose(world, tmp_path, "hash")
        admin.restore_backup(tmp_path / "backups", lost=True, keyspace="shop", prefix="d:")
        assert contents(world, "shop") == {key: saved[key] for key in KEYS if key not in lost or key[:1] == b"d"}
        with world.client(keyspace="shop", timeout=60) as db:
            db.delete(deleted := next(key for key in lost if key[:1] == b"d"))
        del saved[deleted]
        admin.compact()
        with pytest.raises(Interrupted):
            admin.restore_backup(tmp_path / "backups", lost=True, keyspace="shop", on_progress=interrupt)
        admin.restore_backup(tmp_path / "backups", lost=True, keyspace="shop")
        assert contents(world, "shop") == saved
        admin.wait_job(admin.remove_node("node-2", force=True).id)
        wait_only(world, "default", "shop")


@pytest.mark.parametrize("partition", ["range", pytest.param("hash", marks=pytest.mark.long)])
def test_a_delete_that_stops_at_its_limit_hides_no_key_of_a_shard_that_is_merged_later(tmp_path, partition):
    with cluster(tmp_path, 2) as world:
        admin, (_, lost) = world.admin, fill_and_lose(world, tmp_path, partition)
        _, left, right, _ = admin.shards("shop")

        def in_right(keys):
            return [key for key in keys if right.start <= TOKEN_OF[partition](key) < right.stop]

        with world.client(keyspace="shop", timeout=60) as db:
            db.delete(*(key for key in KEYS if key not in lost))
            db.put_many(dict.fromkeys(in_right(b"g:%02d" % number for number in range(40)), "later"))
            assert db.delete_range("f", "q", limit=1) == 1
        admin.wait_job(admin.merge_shards(left.id, right.id).id)
        admin.restore_backup(tmp_path / "backups", lost=True, keyspace="shop")
        assert contents(world, "shop").keys() >= {*lost}


@pytest.mark.long
def test_follow_names_the_restore_and_reports_its_own_stop(tmp_path):
    def codes():
        return [each.code for each in world.admin.status().findings]

    with cluster(tmp_path, 2) as world:
        _, lost = fill_and_lose(world, tmp_path, "hash")
        with following(world, tmp_path / "backups", keyspaces=["shop"]) as moment:
            with world.client(keyspace="shop", timeout=60) as db:
                db.put(lost[0], "later")
            moment()
            world.admin.restore_backup(tmp_path / "backups", lost=True, keyspace="shop")
            until(lambda: any("end here" in each.warning for each in moment.reports))
            moment()
            assert "follow_stopped" not in codes()
        [warning] = [each.warning for each in moment.reports if "end here" in each.warning]
        assert "`backup restore --lost` has put back keys" in warning
        assert "follow_stopped" in codes()
