"""`python -m tests.shardkv.backup.make_golden DIRECTORY` writes the golden backups of a new format.

For a directory named `changes-N`, it writes the golden changes. For `encrypted-N`, it encrypts them.
"""

import json
import os
import sys
import tempfile
import time
from contextlib import suppress
from functools import partial
from pathlib import Path

from shardkv.backup.location.key_file import KEY_VARIABLE, with_key
from shardkv.backup.location.repository import open_objects
from shardkv.backup.times import format_time
from tests.shardkv.backup.world import Interrupted, cluster, contents, fill, write_key

YEAR_2100 = 4_102_444_800


def as_json(rows):
    return {key.hex(): [value.hex(), version] for key, (value, version) in rows.items()}


def main(location):
    with tempfile.TemporaryDirectory() as directory, cluster(Path(directory), 3) as world:
        admin = world.admin
        admin.drop_keyspace("default")
        admin.create_keyspace("hashed", shards=2, replicas=3)
        admin.create_keyspace("ranged", partition="range", shards=1)
        for name in ("hashed", "ranged"):
            fill(world, name, rows=20, size=4)
        admin.wait_job(admin.split_shard(admin.shards("ranged")[0].id, at=b"key-00010").id)
        admin.change_settings(jobs_kept=77)
        admin.create_backup(location)
        with world.client(keyspace="hashed") as db:
            db.put("until-2100", "x", ttl=YEAR_2100 - time.time())
            db.delete("key-00003")
            expected = {name: as_json(contents(world, name)) for name in ("hashed", "ranged")}
            db.put("expired", "x", ttl=5)
        admin.create_backup(location)
    for name in ("lock", ".gitignore"):
        (location / name).unlink()
    location.with_suffix(".json").write_text(json.dumps(expected) + "\n")


def with_changes(location, is_encrypted=False):
    """Two backups with a split between them; then a drop, a user and a new keyspace.

    Each run of `follow` ends with a moment in which nothing has changed.
    """
    expected = {}

    def store_moment():
        stored = []
        with suppress(Interrupted):
            admin.follow_backup(location, every=0.5, on_progress=partial(stop_at_moment, stored))
        expected[format_time(stored[-1])] = {name: as_json(contents(world, name)) for name in ("hashed", "ranged")}

    def stop_at_moment(stored, progress):
        if progress.stored_ms:
            stored.append(progress.stored_ms)
        if len(stored) == 2:
            raise Interrupted

    with tempfile.TemporaryDirectory() as directory, cluster(Path(directory), 1) as world:
        admin = world.admin
        admin.drop_keyspace("default")
        admin.create_keyspace("hashed", shards=2)
        admin.create_keyspace("ranged", partition="range", shards=1)
        with world.client(keyspace="hashed") as hashed, world.client(keyspace="ranged") as ranged:
            hashed.put_many({"kept": "1", "deleted": "2", "counter": "3"})
            ranged.put_many({"a": "1", "z": "2"})
            if is_encrypted:  # so that there is every kind of object
                admin.compact()
            store_moment()
            hashed.delete("deleted"), hashed.incr("counter"), hashed.put(b"\xff\0", b"")
            hashed.put("until-2100", "x", ttl=YEAR_2100 - time.time())
            admin.wait_job(admin.split_shard(admin.shards("ranged")[0].id, at=b"m").id)
            ranged.transact(lambda tx: (tx.add("a", 5), tx.add("z", -5)))
            store_moment()
            ranged.put("before the backup", "x")
            admin.create_backup(location)
            ranged.delete("a")
            store_moment()
            hashed.put("expired", "x", ttl=0.01), hashed.incr("counter"), time.sleep(0.1)
            store_moment()
            admin.add_user("added")
            admin.wait_job(admin.drop_range("hashed", "counter", "l").id)
            hashed.put("dropped and written", "x")
            admin.drop_keyspace("ranged")
            admin.create_keyspace("ranged", partition="range", shards=1)
            ranged.put("in no backup", "x")
            with open_objects(with_key(location, None)).locked():
                store_moment()
    for path in [*location.glob("*lock*"), location / ".gitignore"]:
        path.rmdir() if path.is_dir() else path.unlink()
    location.with_suffix(".json").write_text(json.dumps(expected) + "\n")


def encrypted(location):
    with tempfile.TemporaryDirectory() as directory:
        os.environ[KEY_VARIABLE] = str(write_key(Path(directory, "key")))
        with_changes(location, is_encrypted=True)


if __name__ == "__main__":
    target = Path(sys.argv[1])
    {"changes": with_changes, "encrypted": encrypted}.get(target.name.partition("-")[0], main)(target)
