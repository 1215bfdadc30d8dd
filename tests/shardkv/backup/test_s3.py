"""Backups on a real S3 server."""

import os
from unittest import mock

import pytest

from shardkv.backup import list_backups, prune_backups, unlock_backups, verify_backups
from shardkv.backup.location.changes_format import Stored
from shardkv.backup.location.key_file import KEY_VARIABLE, with_key
from shardkv.backup.location.repository import open_objects
from shardkv.backup.location.series import StoredChanges
from shardkv.backup.location.series_parts import series_in
from shardkv.errors import StorageError, StoreLocked
from tests.shardkv.backup.world import Interrupted, contents, fill, killed_at, states, write_key
from tests.worlds.following import following, restored
from tests.worlds.s3 import BUCKET, s3_server

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


@pytest.fixture(scope="module", autouse=True)
def server(tmp_path_factory):
    others = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
    with s3_server(tmp_path_factory.mktemp("s3")) as own, mock.patch.dict(os.environ, others | own, clear=True):
        yield


def test_all_commands_work_after_a_killed_one(world):
    location = f"s3://{BUCKET}/Zürich/prod 1/"
    fill(world, "default", rows=4, size=9_000_000)
    assert killed_at(9, world, "create", location)
    first, second = (world.admin.create_backup(location) for _ in range(2))
    assert second.copied_bytes < first.copied_bytes / 10
    assert states(location) == ["incomplete", "complete", "complete"]
    assert prune_backups(location, keep=1).kept == [second.id]
    assert verify_backups(location).ok
    world.admin.restore_backup(location, as_name="copy")
    assert contents(world, "copy") == contents(world, "default")
    objects = open_objects(location)
    objects.delete([min(objects.sizes("tables"))])
    assert states(location) == ["damaged"]


@pytest.mark.parametrize("kind", ["plain", "encrypted"])
def test_moments_are_stored_restored_and_pruned(world, tmp_path, monkeypatch, kind):
    location = f"s3://{BUCKET}/Zürich/followed {kind}/"
    if kind == "encrypted":
        monkeypatch.setenv(KEY_VARIABLE, str(write_key(tmp_path / "key")))
    with world.client(timeout=60) as db:
        with following(world, location) as moment:
            db.put_many({f"large-{number}": os.urandom(6_000_000) for number in range(4)} | {"user:1": "Ada"})
            early, rows = moment(), contents(world, "default")
            with pytest.raises(StoreLocked):
                world.admin.follow_backup(location)
        db.put_many({"user:1": "Oops", "user:2": "new"})
        with following(world, location) as moment:
            assert states(location) == ["complete"]
            world.admin.create_backup(location)
            late = moment()
            world.admin.restore_backup(location, at=early, prefix="user:")
        assert dict(db.scan(prefix="user:")) == {b"user:1": b"Ada"}
    assert restored(world, location, early) == rows
    assert prune_backups(location, keep=1).changes_bytes
    assert restored(world, location, late)[b"user:1"][0] == b"Oops"
    assert verify_backups(location).ok
    objects = open_objects(with_key(location, None))
    objects.delete([max(objects.sizes("changes"))])
    assert verify_backups(location, quick=True).damaged_changes


def test_a_lock_that_may_be_held_needs_unlock(world):
    location = f"s3://{BUCKET}/locks"
    objects = open_objects(location)
    with objects.locked(), pytest.raises(StoreLocked, match=str(os.getpid())):
        world.admin.create_backup(location)
    for lock in (b'{"host": "other", "pid": 99999999, "pid_space": "other", "token": ""}', b"damaged"):
        objects.write("lock", [lock])
        with pytest.raises(StoreLocked, match="backup unlock"):
            world.admin.create_backup(location)
        assert unlock_backups(location)
    with pytest.raises(StoreLocked):
        world.admin.create_backup(location, on_progress=lambda _: unlock_backups(location))
    assert states(location) == ["incomplete"]


@pytest.mark.parametrize("size", [10, 12_000_000])
def test_a_failed_write_keeps_the_old_object(size):
    def chunks():
        yield bytes(size)
        raise Interrupted

    objects = open_objects(f"s3://{BUCKET}")
    objects.write("file", [b"old"])
    with pytest.raises(Interrupted):
        objects.write("file", chunks())
    assert [*objects.read("file")] == [b"old"]


def test_a_wrong_key_is_explained(monkeypatch):
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    with pytest.raises(StorageError, match=r"signature.*AWS_SECRET_ACCESS_KEY"):
        list_backups(f"s3://{BUCKET}/any")


def test_a_listing_skips_to_a_part_of_each_series(monkeypatch):
    monkeypatch.setattr("shardkv.backup.location.s3.PAGE_NAMES", 5)
    objects, names = open_objects(f"s3://{BUCKET}/Zürich/parts 1"), [f"000001-20270131T020000Z.{n}" for n in (1, 10, 2)]
    for name in names:
        for number in range(1, 20):
            objects.write(Stored(name, number, size=1).name, [b"x"])
    assert series_in(objects) == names
    listed = StoredChanges(objects, dict.fromkeys(names, range(8, 15))).series
    assert listed == {name: [Stored(name, number, size=1) for number in range(8, 15)] for name in names}
