import pytest

from tests.router.protocols.peers import RedisPeer
from tests.worlds.cluster import cluster_world

FAST = '[engine]\ndurability = "os"\n'
PATIENT = "[router]\ncommand_timeout_ms = 60_000\n"


@pytest.fixture(scope="package")
def world(tmp_path_factory):
    """Not the shared cluster, because these protocols write to the keyspace `default`."""
    options = ("--nodes", "2", "--routers", "2", "--lua")
    with cluster_world(tmp_path_factory.mktemp("protocols"), *options, config=FAST + PATIENT) as running:
        yield running


@pytest.fixture
def redis(world):
    """A Redis connection to the empty database 1."""
    with RedisPeer(world.address) as peer:
        assert peer.pipeline("SELECT 1", "SET a 1", "FLUSHDB") == ["+OK"] * 3
        yield peer
