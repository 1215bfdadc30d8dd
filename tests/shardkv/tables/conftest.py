import pytest

from shardkv_node.engine import Engine


@pytest.fixture
def engine(tmp_path):
    with Engine.open(tmp_path / "store", durability="os") as opened:
        yield opened


@pytest.fixture
def options(shared_cluster):
    """The arguments for clients of one new keyspace."""
    return {"addresses": shared_cluster.address, "keyspace": shared_cluster.new_keyspace(shards=3)}
