"""The only copy of a shard keeps its TTLs when it moves between machines whose clocks are an hour apart."""

import random
import time
from functools import partial

import pytest

from shardkv import Admin
from tests.worlds.cluster import cluster_world
from tests.worlds.replicated import CLOCK_AHEAD, finish
from tests.worlds.waiting import until

TTL_S = 1800


@pytest.mark.long
def test_ttls_from_the_snapshot_and_from_the_log_keep_their_length(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(CLOCK_AHEAD)
    (tmp_path / "ahead").touch()
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with (
        cluster_world(tmp_path, "--nodes", "3", "--shards", "3", config="[router]\npark_ms = 30000\n") as world,
        Admin(world.address, timeout=60) as admin,
        world.client(timeout=30) as db,
    ):
        written = {}

        def write(prefix):
            for key in (f"{prefix}:{number}" for number in range(12)):  # in all shards
                before = time.monotonic()
                db.put(key, "v", ttl=TTL_S)
                written[key] = before, time.monotonic()

        def has_logged(node, event):
            return event in (world.data_dir / "logs" / f"{node}.log").read_text()

        def check():
            for key, (earliest, latest) in written.items():
                asked = time.monotonic()
                assert asked - latest - 1 < TTL_S - db.ttl(key) < time.monotonic() - earliest + 1, key

        db.put_many({f"ballast:{number}": random.randbytes(30_000) for number in range(100)})
        write("before")
        for source, target in (("node-1", "node-3"), ("node-3", "node-2")):
            job = admin.move_shard(1, target, rate_bytes_s=1)
            until(partial(has_logged, source, "move_round_started"), what="the snapshot is pinned")
            write(f"on the way to {target}")
            admin.set_job_rate(job.id, 0)
            finish(admin, job)
            write(f"on {target}")
            check()
            world.kill(target)
            check()
            assert has_logged(target, "clocks_differ")
