import pytest

from shardkv_node.engine import Engine
from tests.worlds.forms import clients_in, parametrize_form


def pytest_generate_tests(metafunc):
    """A test with `db` also runs on an engine. One with `engine` has only that as its blocking form."""
    names = metafunc.fixturenames
    parametrize_form(metafunc, ["engine"] if "engine" in names else ["blocking", *["engine"] * ("db" in names)])


@pytest.fixture(scope="package")
def keyspace(shared_cluster):
    return shared_cluster.new_keyspace("range", shards=2)


@pytest.fixture
def connect(shared_cluster, keyspace, form):
    """Returns new clients of an empty keyspace. Each stands for another process."""
    with clients_in(form) as new_client:

        def connect(**options):
            return new_client(shared_cluster.address, keyspace=keyspace, **{"timeout": 60} | options)

        connect().delete_range(all=True)
        yield connect


@pytest.fixture
def db(request, form, tmp_path):
    if form == "engine":
        with Engine.open(tmp_path / "store", durability="os", workers=0) as engine:
            yield engine
    else:
        yield request.getfixturevalue("connect")()


@pytest.fixture
def engine(db):
    """An engine needs no cluster. It has no asyncio form, so there a client takes its place."""
    return db
