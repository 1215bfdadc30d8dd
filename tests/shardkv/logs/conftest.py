import pytest

from tests.worlds.forms import clients_in, parametrize_form


def pytest_generate_tests(metafunc):
    parametrize_form(metafunc)


@pytest.fixture(scope="package")
def keyspace(shared_cluster):
    return shared_cluster.new_keyspace("hash", shards=3)


@pytest.fixture
def connect(shared_cluster, keyspace, form):
    with clients_in(form) as connect:
        yield lambda **options: connect(shared_cluster.address, **{"keyspace": keyspace, "timeout": 60} | options)


@pytest.fixture
def db(connect):
    return connect(codec="json")


@pytest.fixture
def log(db, request):
    return db.log(request.node.name)
