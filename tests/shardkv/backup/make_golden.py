"""`python -m tests.shardkv.backup.make_golden DIRECTORY` writes the golden backups of a new format."""

import json
import sys
import tempfile
import time
from pathlib import Path

from tests.shardkv.backup.world import cluster, contents, fill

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
    (location / "lock").unlink()
    location.with_suffix(".json").write_text(json.dumps(expected) + "\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
