import contextlib

import pytest

from shardkv import Client


@pytest.fixture
def url(shared_cluster):
    """The URL of an empty keyspace."""
    return f"shardkv://{shared_cluster.address}/{shared_cluster.either_keyspace(shards=2)}"


@pytest.fixture
def new_world(tmp_path):
    """Create a `CeleryWorld` from a URL and settings."""
    from tests.shardkv.contrib.celery_world import CeleryWorld

    with contextlib.ExitStack() as stack:
        yield lambda url, **settings: stack.enter_context(contextlib.closing(CeleryWorld(url, tmp_path, **settings)))


@pytest.fixture
def db(url):
    with Client(url, timeout=60) as client:
        yield client


@pytest.fixture
def connect(url):
    """Create a kombu connection with these transport options."""
    from kombu import Connection

    from shardkv.contrib.celery import register

    register()
    with contextlib.ExitStack() as stack:
        yield lambda **options: stack.enter_context(Connection(url, transport_options={"timeout": 60, **options}))
