"""The directory of the metadata store is lost, right after shards moved and split, with all processes killed."""

import shutil
from pathlib import Path

import pytest

from tests.worlds.cluster import cluster_world
from tests.worlds.waiting import until


@pytest.mark.long
@pytest.mark.timeout(300)
def test_all_data_is_there_after_a_rebuild_that_follows_a_kill(tmp_path: Path) -> None:
    with cluster_world(tmp_path, "--nodes", "2", "--partition", "range", "--shards", "4") as world:
        rows = {b"%05d" % number: b"%d" % number for number in range(2000)}
        world.run("cluster", "settings", "auto_split=false")  # the commands name their shards
        with world.client(timeout=30) as db:
            db.put_many(rows)
            for command in (
                ("shard", "move", "1", "node-2"),
                ("shard", "split", "1", "--at", "00500"),
                ("shard", "move", "2", "node-1"),
            ):
                world.run(*command)
                rows[b"after " + " ".join(command).encode()] = b"1"
                db.put_many(rows)
        world.kill("launcher", "meta", "node-1", "node-2", "router-1")
        shutil.rmtree(world.data_dir / "meta")
        assert "made again from node-1, node-2" in world.run("meta", "rebuild", str(world.data_dir))
        world.start()
        with world.client(timeout=30) as db:
            until(lambda: dict(db.scan()) == rows, what="all rows")
            db.put_many(rows)
