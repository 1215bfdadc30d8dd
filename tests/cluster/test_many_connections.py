"""A blocking client stays direct when its threads need more connections than one node may have."""

import contextlib
import resource
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest

from shardkv.base.system import has_spare_descriptors
from shardkv.client.blocking import transport
from tests.worlds.cluster import cluster_world
from tests.worlds.direct import KEYS, goes_direct
from tests.worlds.waiting import until


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    with cluster_world(tmp_path_factory.mktemp("connections"), "--nodes", "6", "--shards", "12") as found:
        yield found


def open_connections(db):
    return [one for one in list(db._transport._nodes._connections) if not one.closed]


@pytest.mark.long
def test_eight_threads_reach_six_nodes_without_a_router(world):
    with world.client(timeout=30) as db, ThreadPoolExecutor(8) as threads:

        def read():
            list(threads.map(db.get_many, [KEYS] * 400))

        until(lambda: goes_direct(db, read), what="400 calls that reach no router")
        assert len(open_connections(db)) > 32


@pytest.mark.long
@pytest.mark.parametrize(
    ("connections_max", "spare", "expected"), [(None, True, 6 * 2), (None, False, 2), (3, True, 3)]
)
def test_the_limits_on_connections_to_nodes(world, monkeypatch, connections_max, spare, expected):
    monkeypatch.setattr(transport, "CONNECTIONS_DEFAULT", 2)
    monkeypatch.setattr(transport, "has_spare_descriptors", lambda: spare)
    with world.client(timeout=30, connections_max=connections_max) as db, ThreadPoolExecutor(8) as threads:

        def read():
            list(threads.map(db.get_many, [KEYS] * 100))
            return len(open_connections(db))

        until(lambda: read() >= expected)
        assert [read() for _ in range(3)] == [expected] * 3


def test_half_of_the_descriptors_are_left_to_the_program(tmp_path):
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    half = psutil.Process().num_fds() + 20
    with contextlib.ExitStack() as stack:
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        resource.setrlimit(resource.RLIMIT_NOFILE, (2 * half, limits[1]))
        opened = []
        while has_spare_descriptors():
            opened.append(stack.enter_context((tmp_path / "file").open("w")).fileno())
    assert half - 10 < max(opened) < half
