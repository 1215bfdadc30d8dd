import contextlib

import pytest


@pytest.fixture
def url(shared_cluster):
    """The URL of an empty keyspace."""
    return f"shardkv://{shared_cluster.address}/{shared_cluster.new_keyspace(shards=2)}"


@pytest.fixture
def new_world(tmp_path):
    """Create a `CeleryWorld` from a URL and settings."""
    from tests.shardkv.contrib.celery_world import CeleryWorld

    with contextlib.ExitStack() as stack:
        yield lambda url, **settings: stack.enter_context(contextlib.closing(CeleryWorld(url, tmp_path, **settings)))
