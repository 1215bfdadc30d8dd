import pytest

from shardkv.tables.aio import inserts as async_inserts
from shardkv.tables.blocking import inserts
from shardkv_node.engine import Engine
from tests.worlds.forms import clients_in, parametrize_form


def pytest_generate_tests(metafunc):
    """The battery also runs each test of a store with clients that always guess that their records are new."""
    parametrize_form(metafunc, ["engine"])
    if {"engine", "options"} & {*metafunc.fixturenames}:
        forced = pytest.param(True, id="guessing", marks=pytest.mark.long)
        metafunc.parametrize("always_guesses", [pytest.param(False, id=pytest.HIDDEN_PARAM), forced], indirect=True)


@pytest.fixture(autouse=True)
def always_guesses(request, monkeypatch):
    if getattr(request, "param", False):
        for module in (inserts, async_inserts):
            monkeypatch.setattr(module, "NEW_RECORDS_MIN", 0)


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
    return {"addresses": shared_cluster.address, "keyspace": shared_cluster.either_keyspace(shards=3)}
