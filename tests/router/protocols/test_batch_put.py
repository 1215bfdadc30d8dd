"""`batch_put` of JSON lines and of `KVClient`, and `shardkv batch`, store all their values or none."""

import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from shardkv import Admin, KeyspaceFull
from shardkv.compat import KVClient
from tests.router.protocols.peers import JsonPeer
from tests.worlds.cluster import cluster_world, shardkv
from tests.worlds.waiting import until

KEYS = [f"key{number}" for number in range(20)]
TOO_MUCH = ["x" * 120_000] + ["new"] * 19
OPERATIONS_MAX = 100


def refuses_too_much(peer):
    reply = peer("put", key="probe", value=TOO_MUCH[0])
    peer("delete", key="probe")
    return reply["status"] == "error"


@pytest.fixture(scope="module")
def small(tmp_path_factory):
    """A cluster whose keyspace `default` has no room for TOO_MUCH."""
    config = f"[limits]\noperations_max = {OPERATIONS_MAX}\n[router]\ncommand_timeout_ms = 60_000\n"
    with cluster_world(tmp_path_factory.mktemp("batch_put"), "--nodes", "1", config=config) as world:
        with Admin(world.address) as admin, JsonPeer(world.address) as peer:
            admin.set_size("default", 100_000)
            until(lambda: refuses_too_much(peer))
        yield world


@pytest.fixture
def db(small):
    with small.client(decode_responses=True) as client:
        client.delete_range(all=True)
        yield client


def test_json_lines(small, db):
    with JsonPeer(small.address) as peer:
        assert "no room" in peer("batch_put", keys=KEYS, values=TOO_MUCH)["message"]
        assert db.count() == 0
        assert peer("batch_put", keys=[*KEYS, KEYS[0]], values=[*KEYS, "last"])["status"] == "ok"
        assert [*db.get_many(KEYS).values()] == ["last", *KEYS[1:]]


def test_the_client_of_the_single_node_store(small, db):
    with KVClient(port=int(small.address.rpartition(":")[2])) as client:
        with pytest.raises(KeyspaceFull, match="atomic=False"):
            client.batch_put(KEYS, TOO_MUCH)
        assert db.count() == 0
        with pytest.raises(KeyspaceFull):
            client.batch_put(KEYS, TOO_MUCH, atomic=False)
        assert db.count() > 0


def test_more_than_a_batch_holds_is_written_in_steps_and_a_failure_says_so(small, db):
    keys = [f"many{number}" for number in range(OPERATIONS_MAX + 1)]
    with JsonPeer(small.address) as peer, KVClient(port=peer.socket.getpeername()[1]) as client:
        reply = peer("batch_put", keys=keys, values=[*keys[1:], TOO_MUCH[0]])
        assert "Some keys may have been written" in reply["message"]
        assert client.batch_put(keys, keys)
    assert db.count() == len(keys)


def test_concurrent_lines_with_the_same_keys_all_succeed(small, db):
    def write(number):
        with JsonPeer(small.address) as peer:
            keys = KEYS[number:]
            return {peer("batch_put", keys=keys, values=[str(number)] * len(keys))["status"] for _ in range(5)}

    with ThreadPoolExecutor(8) as pool:
        assert [*pool.map(write, range(8))] == [{"ok"}] * 8
    assert len({*db.get_many(KEYS[7:]).values()}) == 1


def test_the_command(small, db):
    words = [word for pair in zip(KEYS, TOO_MUCH, strict=True) for word in pair]
    for options in [], ["--no-atomic"]:
        done = subprocess.run(
            shardkv("--router", small.address, "batch", *options, *words), capture_output=True, text=True, check=False
        )
        assert done.returncode and "no room" in done.stderr
        assert ("--no-atomic" in done.stderr, db.count() == 0) == (not options, not options)
