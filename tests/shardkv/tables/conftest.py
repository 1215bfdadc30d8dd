import pytest

from shardkv_node.engine import Engine
from tests.worlds.forms import clients_in, parametrize_form


def pytest_generate_tests(metafunc):
    parametrize_form(metafunc, ["engine"])


@pytest.fixture
def form():
    """For tests that request `engine` at run time, and so are not parametrized."""
    return "engine"


@pytest.fixture
def engine(request, form, tmp_path):
    """An engine needs no cluster. It has no asyncio form, so there a client takes its place."""
    if form == "asyncio":
        with clients_in(form) as connect:
            yield connect(**request.getfixturevalue("options"), timeout=60)
        return
    with Engine.open(tmp_path / "store", durability="os") as opened:
        yield opened


@pytest.fixture
def options(shared_cluster):
    """The arguments for clients of one new keyspace."""
    return {"addresses": shared_cluster.address, "keyspace": shared_cluster.new_keyspace(shards=3)}
