import pytest

from shardkv_node.engine import Engine


@pytest.fixture(scope="package")
def keyspace(shared_cluster):
    return shared_cluster.new_keyspace(shards=2)


@pytest.fixture
def connect(shared_cluster, keyspace):
    """Returns new clients of an empty keyspace. Each stands for another process."""
    clients = []

    def connect(**options):
        clients.append(shared_cluster.client(keyspace=keyspace, **{"timeout": 60} | options))
        return clients[-1]

    connect().delete_range(all=True)
    yield connect
    for client in clients:
        client.close()


@pytest.fixture
def engine(tmp_path):
    with Engine.open(tmp_path / "store", durability="os", workers=0) as engine:
        yield engine


@pytest.fixture(params=["client", "engine"])
def db(request):
    return request.getfixturevalue("connect")() if request.param == "client" else request.getfixturevalue("engine")
