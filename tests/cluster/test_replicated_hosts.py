"""Three replicas on three hosts with a real etcd: lost hosts, partitions, and a primary that was deposed unawares."""

import itertools
import signal
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack

import pytest

from shardkv import Client
from shardkv.errors import DeadlineExceeded, OutcomeUnknown, UnavailableError
from tests.worlds.hosts import CLIENT, NODE_PORT, ROUTER_PORT
from tests.worlds.hot_keys import linearizable
from tests.worlds.replicated_hosts import READY_TIMEOUT_S, is_out_of_sync, replicated_hosts
from tests.worlds.rivals import rivals
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

REVEALING = {
    "get": lambda db: db.get("old"),
    "get of a missing key": lambda db: db.get("new"),
    "scan": lambda db: list(db.scan()),
    "count": lambda db: db.count(),
    "delete_range without keys": lambda db: db.delete_range(prefix="new"),
    "failed condition": lambda db: db.put("old", "again", if_absent=True),
}


@pytest.fixture
def cluster(tmp_path, request):
    with replicated_hosts(tmp_path, **getattr(request, "param", {})) as (world, admin):
        yield world, admin
        assert {shard.state for shard in admin.verify()} == {"equal"}


def test_the_host_with_the_leader_of_etcd_is_lost(cluster):
    world, admin = cluster
    with rivals(world.addresses) as wait_for_round, linearizable(world):
        leader = world.etcd_leader()
        host, node = world.host_of(leader), leader.replace("etcd", "node")
        processes = world.on(host)
        world.net.cut(host)
        world.kill(*processes)
        wait_for_round()
        until(lambda: is_out_of_sync(admin, node))
        world.net.mend(host)
        for name in processes:
            world.restart(name)
        admin.wait_ready(timeout=READY_TIMEOUT_S)
    assert "snapshot_installed" not in world.log(node)


@pytest.mark.parametrize("cluster", [{"routers": [4]}], indirect=True, ids=["router apart"])
def test_partitions_in_one_direction(cluster):
    """The router has a host of its own: it serves no shard whose primary it alone cannot reach."""
    world, admin = cluster
    host, *others, router = world.hosts
    partitions = [
        [(host, others[0], None)],
        [(other, host, None) for other in others],
        [(host, other, NODE_PORT) for other in others],
        [(other, host, NODE_PORT) for other in (*others, router, CLIENT)],
        [(one, other, NODE_PORT) for one, other in itertools.pairwise([host, *others, host])],
    ]
    with rivals(world.addresses) as wait_for_round, linearizable(world):
        for links in partitions:
            with ExitStack() as stack:
                for link in links:
                    stack.enter_context(world.net.blocked(*link))
                wait_for_round()
            admin.wait_ready(timeout=READY_TIMEOUT_S)


def test_a_deposed_primary_that_clients_reach_reveals_nothing(cluster):
    """It is frozen during the takeover, so it still believes that it leads when it finds the requests."""
    world, admin = cluster
    admin.create_keyspace("one", shards=1)
    node = admin.shards("one")[0].node
    host, near = world.host_of(node), f"{world.address(node)}:{ROUTER_PORT}"
    far = [address for address in world.addresses if address != near]
    with (
        Client(near, keyspace="one", timeout=5, direct=False, retry_writes=False) as stale,
        Client(far, keyspace="one", timeout=30) as db,
        ThreadPoolExecutor(len(REVEALING)) as pool,
    ):
        stale.put("old", "value")
        world.signal(node, signal.SIGSTOP)
        for other in set(world.hosts) - {host}:
            world.net.part(host, other)
        db.put("new", "value")
        db.delete("old")
        calls = {kind: pool.submit(call, stale) for kind, call in REVEALING.items()}
        assert not wait(calls.values(), timeout=0.5).done
        world.signal(node, signal.SIGCONT)
        for kind, call in calls.items():
            assert isinstance(call.exception(), UnavailableError | DeadlineExceeded | OutcomeUnknown), kind
        for other in set(world.hosts) - {host}:
            world.net.join(host, other)
        admin.wait_ready(timeout=READY_TIMEOUT_S)
        assert dict(stale.scan(timeout=30)) == {b"new": b"value"}
