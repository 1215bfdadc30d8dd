"""A command that succeeds has harmed nothing. commands.py has the steps and the checks."""

from random import Random

import pytest

from shardkv import Admin
from tests.cases import seeds
from tests.model.commands import KEYSPACE, STEPS, PipelineBatch
from tests.worlds.cluster import cluster_world

KEYSPACES = ({"shards": 3}, {"partition": "range"}, {"shards": 2, "max_bytes": 1 << 30, "cache": True})


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(0, long=6))
def test_commands_in_random_order_keep_every_layer_equal_to_its_model(seed, tmp_path):
    pytest.importorskip("pyarrow")
    random, options = Random(seed), KEYSPACES[seed % len(KEYSPACES)]
    (tmp_path / "cluster").mkdir()
    with cluster_world(tmp_path / "cluster", "--nodes", "2", "--shards", "1") as world:
        with Admin(world.address, timeout=60) as admin:
            admin.create_keyspace(KEYSPACE, **options)
        with world.client(keyspace=KEYSPACE, timeout=60) as db:
            run = PipelineBatch(world, db, tmp_path, random, is_cache="cache" in options)
            steps = STEPS + random.choices(STEPS, k=30)
            run.run(random.sample(steps, len(steps)))
    print(run.outcomes)
