import pytest


@pytest.fixture(scope="package")
def keyspace(shared_cluster):
    return shared_cluster.new_keyspace(shards=3)


@pytest.fixture
def db(shared_cluster, keyspace):
    with shared_cluster.client(keyspace=keyspace, timeout=60) as client:
        yield client
