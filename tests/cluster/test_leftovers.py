"""What a call leaves behind when its client is gone: a popped value, or a step of a range delete."""

import os
import signal
import time

import pytest

from shardkv import Admin
from shardkv.client.blocking.connection import BlockingConnection
from shardkv.limits import DEFAULT_LIMITS
from shardkv.wire.frames import Call
from shardkv.wire.hello import Identity
from shardkv.wire.messages import DeleteRange, Op, raw
from tests.worlds.cluster import cluster_world
from tests.worlds.waiting import until

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    with cluster_world(tmp_path_factory.mktemp("leftovers"), "--nodes", "1", "--routers", "1") as found:
        yield found


def test_compaction_frees_the_values_that_clients_popped(world):
    for _ in range(20):
        with world.client() as db:
            db.put("job", os.urandom(100_000))
            assert len(db.pop("job")) == 100_000
    with Admin(world.address) as admin:
        until(lambda: admin.compact()[0].bytes_after < 100_000, what="the popped values are freed")


def test_a_paused_router_drops_an_abandoned_delete_without_a_session(world):
    deadline, me = time.monotonic() + 60, Identity("client", "test")
    with world.client() as db:
        db.put("cart:1", "kept")
        connection = BlockingConnection.open(
            ("127.0.0.1", world.port), me=me, keyspace="default", limits=DEFAULT_LIMITS, deadline=deadline
        )
        connection.request(Call(0, 0, 0, None, Op.PING, raw(None)), deadline)
        world.kill("router-1", number=signal.SIGSTOP)
        try:
            connection.send(
                [Call(0, 0, 0, None, Op.DELETE_RANGE, raw(DeleteRange(b"cart:", b"cart;", None)))], deadline
            )
            connection.close()
        finally:
            world.kill("router-1", number=signal.SIGCONT)
        for _ in range(50):  # each write waits for the ones before it
            db.put("other", "x")
        assert db.get("cart:1") == b"kept"
