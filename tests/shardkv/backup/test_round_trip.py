"""Backups of a running cluster, and their restore."""

import json
import os
import time

import pytest

from shardkv.backup import verify_backups
from shardkv.backup.cluster import NodeLink
from shardkv.cli.main import main
from shardkv.errors import InvalidArgument, StorageError
from shardkv.wire.messages import Op
from shardkv_node.engine.store import QUIET_S
from tests.shardkv.backup.make_golden import YEAR_2100, as_json
from tests.shardkv.backup.world import GOLDEN, KINDS, check_sequence, cluster, contents, fill, flip, sequence, wait_only
from tests.worlds.waiting import until


def test_the_golden_backup_is_restored_exactly(world):
    restored = world.admin.restore_backup(GOLDEN, settings=True)
    assert [(each.name, each.replicas) for each in restored.keyspaces] == [("hashed", 3), ("ranged", 1)]
    assert [[each.in_sync for each in shard.replicas] for shard in world.admin.shards("hashed")] == [[True] * 3] * 2
    assert world.admin.settings().jobs_kept == 77
    for name, rows in json.loads(GOLDEN.with_suffix(".json").read_text()).items():
        assert as_json(contents(world, name)) == rows
        with world.client(keyspace=name) as db:
            assert db.put("new", "x") >> 40 > 65_536
    with world.client(keyspace="hashed") as db:
        assert time.time() + db.ttl("until-2100") == pytest.approx(YEAR_2100, abs=30)


def test_replace_brings_back_values_and_versions_and_never_reuses_a_version(world, tmp_path):
    admin, location = world.admin, tmp_path / "backups"
    fill(world, "default")
    expected, made = contents(world, "default"), admin.create_backup(location)
    assert admin.status().last_backup.id == made.id
    assert {path.stat().st_mode & 0o077 for path in (location, *location.rglob("*"))} == {0}
    with world.client(timeout=60) as db:
        for _ in range(2):
            highest = max(db.put(f"later-{number}", "x") for number in range(10))
            with pytest.raises(InvalidArgument, match="--replace"):
                admin.restore_backup(location)
            admin.restore_backup(location, replace=True)
            assert contents(world, "default") == expected
            assert min(db.put(f"later-{number}", "x") for number in range(10)) > highest
    wait_only(world, "default")


def test_a_backup_copies_only_what_the_location_lacks(world, tmp_path):
    fill(world, "default")
    first, second = (world.admin.create_backup(tmp_path) for _ in range(2))
    assert second.copied_bytes < first.copied_bytes / 10
    table = min(tmp_path.glob("tables/*/*"))
    for harm, full in ((type(table).unlink, False), (flip, True)):
        harm(table)
        world.admin.create_backup(tmp_path, full=full)
        assert verify_backups(tmp_path).ok


def test_a_backup_is_one_moment_although_pins_are_late(world, tmp_path, monkeypatch):
    def late(link, op, *args, send=NodeLink.send, **options):
        time.sleep(0.06 if op == Op.BACKUP_PIN else 0)
        send(link, op, *args, **options)

    world.admin.create_keyspace("replicated", shards=3, replicas=3)
    monkeypatch.setattr(NodeLink, "send", late)
    keyspaces = ["default", "replicated"]
    with sequence(world, keyspaces) as written:
        cuts = [(len(written), world.admin.create_backup(tmp_path).id) for _ in range(2)]
    check_sequence(world, tmp_path, cuts, keyspaces)


@pytest.mark.long
def test_a_hold_ends_without_the_command_and_its_barrier_is_not_used(world, tmp_path, monkeypatch):
    def stall_once(link, op, *args, send=NodeLink.send, **options):
        if op == Op.BACKUP_RESUME and not stalled:
            stalled.append(len(written) + 20)
            until(lambda: len(written) >= stalled[0])
        send(link, op, *args, **options)

    stalled = []
    monkeypatch.setattr(NodeLink, "send", stall_once)
    with sequence(world, ["default"]) as written:
        made = world.admin.create_backup(tmp_path)
    check_sequence(world, tmp_path, [(stalled[0], made.id)], ["default"])


def test_a_damaged_backup_replaces_nothing(world, golden):
    for name in ("hashed", "ranged"):
        world.admin.create_keyspace(name, shards=1)
        with world.client(keyspace=name) as db:
            db.put("precious", "x")
    for kind in KINDS:
        path = min(golden.glob(kind))
        flip(path)
        with pytest.raises(StorageError, match=path.name):
            world.admin.restore_backup(golden, replace=True)
        flip(path)
        assert [*contents(world, "hashed"), *contents(world, "ranged")] == [b"precious"] * 2
        for staging in [each.name for each in world.admin.keyspaces() if each.state == "being made"]:
            assert f"keyspace drop {staging}" in " ".join(world.admin.status().advice)
            world.admin.drop_keyspace(staging)
    wait_only(world, "default", "hashed", "ranged")


def test_a_keyspace_that_gets_data_during_the_restore_is_kept(world):
    with world.client() as db, pytest.raises(InvalidArgument, match="has data"):
        world.admin.restore_backup(GOLDEN, keyspace="ranged", as_name="default", on_progress=lambda _: db.put("a", ""))
    assert [*contents(world, "default")] == [b"a"]


def test_only_a_keyspace_that_is_replaced_on_purpose_keeps_fewer_replicas(world, capsys):
    selection = ["--router", world.addresses[0], "--keyspace", "hashed"]
    restore = [*selection, "backup", "restore", str(GOLDEN), "--json", "--as"]
    assert main([*restore, "default"]) == 0
    printed = capsys.readouterr()
    assert [(each["name"], each["replicas"]) for each in json.loads(printed.out)["keyspaces"]] == [("default", 3)]
    world.admin.create_keyspace("single", shards=1, replicas=1)
    assert main([*restore, "single", "--replace", "--yes"]) == 0
    assert "keyspace set single --replicas 3" in capsys.readouterr().err


@pytest.mark.long
def test_a_backup_right_after_a_load_is_a_base_for_the_next(tmp_path):
    config = '[engine]\nmemtable_bytes_max = "2M"\n'
    with cluster(tmp_path, 1, config) as world, world.client(timeout=60) as db:
        for batch in range(12):
            db.put_many({f"{number}-{batch}": os.urandom(1000) for number in range(1000)})
        world.admin.create_backup(tmp_path / "backups")
        db.put_many({f"{number}-0": os.urandom(1000) for number in range(120)})
        time.sleep(QUIET_S + 5)  # the node must find nothing to rewrite
        second = world.admin.create_backup(tmp_path / "backups")
    assert second.copied_bytes < 0.15 * second.bytes


def test_wrong_choices_change_nothing(world):
    for options in ({"id": "9"}, {"keyspace": "x"}, {"as_name": "x"}, {"replicas": 5}, {"rate_bytes_s": -1}):
        with pytest.raises(InvalidArgument):
            world.admin.restore_backup(GOLDEN, **options)
    wait_only(world, "default")


@pytest.mark.long
def test_another_cluster_gets_large_values_and_higher_fencing_numbers(world, tmp_path):
    location = tmp_path / "backups"
    world.admin.create_keyspace("replicated", shards=3, replicas=3)
    fill(world, "replicated", rows=5, size=3_000_000)
    fill(world, "default")
    expected = {name: contents(world, name) for name in ("default", "replicated")}
    started = time.monotonic()
    assert world.admin.create_backup(location, rate_bytes_s=10**7).bytes / (time.monotonic() - started) < 1.1e7
    with world.client() as db, db.lock("report", ttl=30) as lock:
        fence = lock.fence
    with cluster(tmp_path / "other", 1, config="") as other:
        other.admin.restore_backup(location)
        other.kill("node-1")
        other.restart("node-1")
        assert {name: contents(other, name) for name in expected} == expected
        with other.client() as db, db.lock("report", ttl=30) as lock:
            assert lock.fence > fence


@pytest.mark.long
def test_a_swap_of_many_shards_takes_several_transactions(world, tmp_path):
    admin = world.admin
    admin.create_keyspace("wide", shards=230)
    fill(world, "wide")
    expected = contents(world, "wide")
    admin.create_backup(tmp_path)
    admin.restore_backup(tmp_path, keyspace="wide", replace=True)
    assert contents(world, "wide") == expected
    first, second = admin.shards("wide")[:2]
    assert admin.wait_job(admin.merge_shards(first.id, second.id).id).state == "done"
    assert contents(world, "wide") == expected
    wait_only(world, "default", "wide")


@pytest.mark.long
def test_a_shard_between_two_long_keys_is_restored(world, tmp_path):
    start, stop = b"b" * 60_000, b"c" * 60_000
    world.admin.create_keyspace("ranged", partition="range", split_at=[start])
    world.admin.wait_job(world.admin.split_shard(world.admin.shards("ranged")[-1].id, at=stop).id)
    fill(world, "ranged", rows=3)
    world.admin.create_backup(tmp_path)
    [restored] = world.admin.restore_backup(tmp_path, keyspace="ranged", as_name="copy").keyspaces
    assert restored.shards == 3
    assert contents(world, "copy") == contents(world, "ranged")
