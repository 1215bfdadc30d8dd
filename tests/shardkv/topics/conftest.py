import pytest

from tests.worlds.forms import clients_in, parametrize_form


def pytest_generate_tests(metafunc):
    parametrize_form(metafunc)


@pytest.fixture(scope="package")
def keyspace(shared_cluster):
    return shared_cluster.new_keyspace("range", shards=3)


@pytest.fixture
def db(shared_cluster, keyspace, form):
    with clients_in(form) as connect:
        yield connect(shared_cluster.address, keyspace=keyspace, timeout=60)
