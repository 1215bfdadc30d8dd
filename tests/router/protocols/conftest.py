from __future__ import annotations

import pytest

from tests.router.protocols.peers import RedisPeer
from tests.worlds.cluster import cluster_world

FAST = '[engine]\ndurability = "os"\n'


@pytest.fixture(scope="package")
def world(tmp_path_factory):
    """Not the shared cluster, because these protocols write to the keyspace `default`."""
    with cluster_world(tmp_path_factory.mktemp("protocols"), "--nodes", "2", "--routers", "2", config=FAST) as running:
        yield running


@pytest.fixture
def redis(world):
    """A Redis connection to the empty database 1."""
    with RedisPeer(world.address) as peer:
        assert peer.pipeline("SELECT 1", "SET a 1", "FLUSHDB") == ["+OK"] * 3
        yield peer
