"""A router in this process, and the command line run against it."""

from collections.abc import Iterator

import pytest
import redis

from tests.shardkv.cli.redis_source import PASSWORD, redis_server, run
from tests.shardkv.client.dict_router import DictRouter


@pytest.fixture
def router(monkeypatch: pytest.MonkeyPatch) -> Iterator[DictRouter]:
    with DictRouter() as running:
        monkeypatch.setenv("SHARDKV_ROUTER", running.address)
        yield running


@pytest.fixture
def source(tmp_path):
    """The URL of database 3 of a server with a password, and a client of it."""
    with (
        redis_server(tmp_path, "--requirepass", PASSWORD) as port,
        redis.Redis("127.0.0.1", port, 3, PASSWORD) as client,
    ):
        yield f"redis://:{PASSWORD}@127.0.0.1:{port}/3", client


@pytest.fixture
def target(shared_cluster):
    """A function that imports into a new keyspace, and a client of that."""
    keyspace = shared_cluster.new_keyspace(shards=2)
    with shared_cluster.client(keyspace=keyspace) as db:
        yield lambda *words: run("--router", shared_cluster.address, "--keyspace", keyspace, "import", *words), db


@pytest.fixture
def importer(shared_cluster, tmp_path, monkeypatch, capsys):
    """Runs `import` in an empty folder, into a new keyspace."""
    from tests.shardkv.cli.importing_world import Importer

    monkeypatch.chdir(tmp_path)
    with shared_cluster.client(keyspace=shared_cluster.new_keyspace(shards=2), timeout=60) as db:
        yield Importer(shared_cluster, db, capsys)
