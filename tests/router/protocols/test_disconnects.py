"""A client that disconnects: an outage drops its writes, and a healthy cluster runs all that it has sent."""

import json
import signal
import socket
from contextlib import ExitStack, contextmanager

import pytest
from redis import ConnectionPool, Redis

from shardkv.base.system import reset_on_close
from shardkv.errors import ShardKVError
from tests.router.protocols.conftest import FAST
from tests.router.protocols.outages import restarts_held
from tests.router.protocols.peers import NIL, JsonPeer, RedisPeer, pack
from tests.worlds.cluster import cluster_world, frozen
from tests.worlds.waiting import until

PATIENT = FAST + "[router]\ncommand_timeout_ms = 60_000\npark_ms = 60_000\n"
INCREMENT = "return redis.call('incr', KEYS[1])"
ABANDONED = [
    ["INCR a", "INCR b", "SET c 1"],
    ["SET a 1", "SET b 1"],
    ["GET a", "INCR a"],
    ["APPEND a x"],
    ["MSET a 1 b 1"],
    ["MULTI", "INCR a", "INCR b", "EXEC"],
    [["EVAL", INCREMENT, 1, "a"]],
    [["EVAL", "redis.call('keys', 'x*') redis.call('set', 'd', 1)", 0]],
    ["DEL kept"],
    ["SELECT 1", "FLUSHDB"],
]


def wait_for_parked(world, count):
    with world.client() as db:
        until(lambda: db.status()["router"]["parked"] >= count)


def scans(world):
    with world.client() as db:
        return db.status()["router"]["requests"]["scan"]


def wait_until_alone(world):
    """Wait until the router has ended all connections but the test's own, and that for this query."""
    with world.client() as db:
        until(lambda: db.status()["router"]["connections"] <= 2)


def started(world, *commands):
    """Return a connection on which the router has received these commands."""
    peer = RedisPeer(world.address)
    peer.send(b"".join(map(pack, ["PING", *commands])))
    assert peer.read() == "+PONG"
    return peer


@contextmanager
def outage(world, node="node-1"):
    """The router knows that the node is down. A client that closes its side still gets the reply to a read."""
    with ExitStack() as stack:
        with restarts_held(world):
            world.kill(node)
            reader = stack.enter_context(started(world, "GET missing", "TTL missing"))
            reader.socket.shutdown(socket.SHUT_WR)
            wait_for_parked(world, 1)
            yield
        assert [reader.read(), reader.read()] == [NIL, -2]


@contextmanager
def one_node(tmp_path):
    with (
        cluster_world(tmp_path, "--nodes", "1", "--routers", "1", config=PATIENT) as world,
        RedisPeer(world.address) as redis,
    ):
        yield world, redis


def test_an_outage_drops_the_writes_of_clients_that_have_left(tmp_path):
    with one_node(tmp_path) as (world, redis):
        redis.pipeline("SELECT 1", "SET kept 1", "SELECT 0", "SET kept 1")
        scans_before = scans(world)
        with outage(world):
            for commands in ABANDONED:
                for is_reset in (False, True):
                    with started(world, *commands) as peer:
                        if commands[0] == "MULTI":
                            assert [peer.read() for _ in range(3)][-1] == "+QUEUED"
                        if is_reset:
                            reset_on_close(peer.socket)
            with started(world) as peer:
                peer.send(pack("SET lone 1"))
            half_closed = started(world, "INCR a", "ECHO later")
            half_closed.socket.shutdown(socket.SHUT_WR)
            redis.send(pack("INCR stayed"))
            until(lambda: scans(world) >= scans_before + 2, what="workers for the scripts")
        with half_closed:
            assert "the write was dropped" in half_closed.read() and half_closed.stream.read() == b""
        assert redis.read() == 1
        wait_until_alone(world)
        assert redis.pipeline("KEYS *", "SELECT 1", "KEYS *") == [[b"kept", b"stayed"], "+OK", [b"kept"]]


@pytest.mark.long
def test_clients_that_share_a_commit_or_a_frame_lose_only_their_own_writes(tmp_path):
    script = ["EVAL", INCREMENT, 1, "hot"]
    with one_node(tmp_path) as (world, redis), ExitStack() as stack:
        with outage(world):
            scripts = [stack.enter_context(started(world, script)) for _ in range(9)]
            setters = [stack.enter_context(started(world)) for _ in range(9)]
            with frozen(world, "router-1"):  # so that they arrive in one tick
                for number, peer in enumerate(setters):
                    peer.send(pack(["SET", number, 1]))
            redis("PING")
            for peer in scripts[1::2] + setters[1::2]:
                peer.__exit__()
        assert sorted(peer.read() for peer in scripts[::2]) == [1, 2, 3, 4, 5]
        assert [peer.read() for peer in setters[::2]] == ["+OK"] * 5
        for peer in scripts[::2] + setters[::2]:  # their outage is over, so it drops nothing more
            peer.send(pack("INCR after") * 3)
        stack.close()
        wait_until_alone(world)
        assert redis("MGET hot after") == [b"5", b"30"]
        assert redis("KEYS ?") == [b"0", b"2", b"4", b"6", b"8"]


@pytest.mark.long
def test_a_write_that_died_with_its_node_is_sent_again_only_for_a_client_that_waits(tmp_path):
    with one_node(tmp_path) as (world, redis), ExitStack() as stack:
        redis("SET ready 1")
        peers = [stack.enter_context(started(world)) for _ in range(12)]
        with restarts_held(world):
            world.kill("node-1", number=signal.SIGSTOP)
            with frozen(world, "router-1"):  # so that they arrive in one tick
                for number, peer in enumerate(peers):
                    if number < 4:
                        peer.send(pack(["INCR", number]))
                    else:  # lone ones share a frame, and pipelines a write id
                        peer.send(pack(["SET", number, 1]) + (pack(["SET", f"{number}+", 1]) if number >= 8 else b""))
            half_closed = stack.enter_context(started(world, "INCR half", "ECHO later"))
            half_closed.socket.shutdown(socket.SHUT_WR)
            commit = started(world, "MSET a 1 b 1")
            assert [redis("PING"), redis("PING")] == ["+PONG"] * 2  # the router has sent all by now
            world.kill("node-1")
            wait_for_parked(world, 1)
            for peer in [*peers[1::2], commit]:
                peer.__exit__()
        assert [peer.read() for peer in peers[::2]] == [1, 1, *["+OK"] * 4]
        assert "may or may not have been applied" in half_closed.read() and half_closed.stream.read() == b""
        stack.close()
        wait_until_alone(world)
        assert redis("KEYS *") == b"0 10 10+ 2 4 6 8 8+ a b ready".split()


@pytest.mark.long
def test_a_frozen_node_is_no_outage_at_first(tmp_path):
    with one_node(tmp_path) as (world, redis):
        redis("SET ready 1")
        with frozen(world, "node-1"):
            for commands in [["INCR n"], ["INCR n"], ["APPEND text x"], ["MULTI", "INCR m", "EXEC"]]:
                started(world, *commands).__exit__()
        until(lambda: redis("MGET n text m") == [b"2", b"x", b"1"])


@pytest.mark.long
def test_json_lines_still_wait_for_a_client_that_closes_its_side(tmp_path):
    with one_node(tmp_path) as (world, redis), JsonPeer(world.address) as netcat:
        with outage(world):
            netcat.send(b'{"command": "put", "key": "netcat", "value": "1"}\n')
            netcat.socket.shutdown(socket.SHUT_WR)
            with JsonPeer(world.address) as peer:
                peer.send(b'{"command": "put", "key": "reset", "value": "1"}\n' * 2)
                wait_for_parked(world, 3)
                reset_on_close(peer.socket)
        assert netcat.read()["status"] == "ok"
        assert redis("KEYS *") == [b"netcat"]


@pytest.mark.long
def test_the_outage_of_one_node_drops_no_write_to_another(tmp_path):
    with (
        cluster_world(tmp_path, "--nodes", "2", "--routers", "1", config=PATIENT) as world,
        RedisPeer(world.address) as redis,
    ):
        keys = [f"key{number}" for number in range(20)]
        with restarts_held(world):
            world.kill("node-1")
            with started(world, *(["GET", key] for key in keys)):
                wait_for_parked(world, 1)
            for key in keys:
                started(world, ["INCR", key], ["INCR", key]).__exit__()
        wait_until_alone(world)
        assert set(redis("MGET", *keys)) == {b"2", NIL}


@pytest.mark.long
def test_a_primary_without_enough_replicas_is_an_outage_too(tmp_path):
    options = "--nodes", "3", "--replicas", "3", "--routers", "1"
    with cluster_world(tmp_path, *options, config=PATIENT) as world, RedisPeer(world.address) as redis:
        keys = [f"key{number}" for number in range(20)]
        with restarts_held(world), world.client(timeout=0.5) as db:
            world.kill("node-1", "node-2")
            until(lambda: all(is_refused(db, key) for key in keys), timeout_s=60)
            for key in keys:
                started(world, ["INCR", key]).__exit__()
        wait_until_alone(world)
        assert redis("MGET", *keys) == [NIL] * len(keys)


def is_refused(db, key):
    try:
        db.delete(key)
    except ShardKVError as error:
        return error.retriable
    return False


@pytest.mark.parametrize("is_reset", [False, True], ids=["closed", "reset"])
def test_a_healthy_cluster_runs_all_that_it_has_received(world, redis, is_reset):
    commands = ["SELECT 1", *["INCR n", "APPEND text x", ["EVAL", INCREMENT, 1, "n"]] * 30, "SET done 1"]
    with started(world, *commands) as peer:
        if is_reset:
            reset_on_close(peer.socket)
    lines = [json.dumps({"command": "put", "key": "sent", "value": f"{is_reset} {number}"}) for number in range(50)]
    with JsonPeer(world.address) as peer, world.client() as db:
        peer.send("\n".join([*lines, ""]).encode())
        peer.read()
        if is_reset:
            reset_on_close(peer.socket)
        peer.__exit__()
        until(lambda: db.get("sent") == f"{is_reset} 49".encode())
    until(lambda: redis("GET done") == b"1")
    assert redis.pipeline("GET n", "STRLEN text") == [b"60", 30]


def test_it_does_so_even_after_unread_replies_have_paused_the_pipeline(world, redis):
    redis(["SET", "large", "x" * 1_000_000])
    with started(world, "SELECT 1", *["GET large", "INCR n"] * 40):
        until(lambda: int(redis("INCRBY n 0")) >= 17, what="a quarter of output_bytes_max")
    until(lambda: redis("GET n") == b"40")


def test_the_retries_of_redis_py_are_those_of_the_manual():
    for client, retries in [
        (Redis(), 10),
        (Redis.from_url("redis://"), 0),
        (Redis(connection_pool=ConnectionPool()), 0),
    ]:
        connection = client.connection_pool.make_connection()  # it does not connect
        assert (connection.retry.get_retries(), connection.socket_timeout) == (retries, 5)
