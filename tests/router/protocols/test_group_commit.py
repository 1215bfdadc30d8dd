"""Callers of one key share a transaction, but neither their errors nor their connections."""

import signal
import socket
import struct
import time
from contextlib import ExitStack, contextmanager

import pytest

from shardkv import Client
from tests.router.protocols.peers import NIL_ARRAY, RedisPeer, pack
from tests.worlds.cluster import cluster_world
from tests.worlds.waiting import until

COUNT = "return redis.call('incr', KEYS[1])"
BLOCK = ["MULTI", "INCR hot", "EXPIRE hot 600", "EXEC"]
SCRIPT = [["EVAL", COUNT, 1, "hot"]]


@pytest.fixture
def callers(world, redis):
    with ExitStack() as stack:
        peers = [stack.enter_context(RedisPeer(world.address_of("router-1"))) for _ in range(12)]
        for peer in peers:
            peer("SELECT 1")
        yield peers


@contextmanager
def stopped_nodes(world):
    """Calls that are sent meanwhile are all in progress together."""
    try:
        for node in ("node-1", "node-2"):
            world.kill(node, number=signal.SIGSTOP)
        yield
    finally:
        for node in ("node-1", "node-2"):
            world.kill(node, number=signal.SIGCONT)


def send_each(world, peers, calls):
    """Return once the router has started them, in order."""
    with RedisPeer(world.address_of("router-1")) as other:
        for peer, commands in zip(peers, calls, strict=True):
            peer.send(b"".join(map(pack, commands)))
            other("PING")
            other("PING")


def last_replies(peers, calls):
    return [[peer.read() for _ in commands][-1] for peer, commands in zip(peers, calls, strict=True)]


def number_in(reply):
    return reply[0] if isinstance(reply, list) else reply


def test_blocks_and_scripts_share_commits_and_get_their_own_results(world, callers):
    calls = [BLOCK, SCRIPT, ["MULTI", *SCRIPT, "EXEC"]] * 4
    with Client(world.address_of("router-1"), timeout=60) as db:
        writes_before = db.status()["router"]["requests"]["write"]
        with stopped_nodes(world):
            send_each(world, callers, calls)
        assert sorted(map(number_in, last_replies(callers, calls))) == [*range(1, 13)]
        assert db.status()["router"]["requests"]["write"] - writes_before <= 8  # with those that meet a conflict


@pytest.mark.parametrize("keys", [["seen"], [*"abcdefg", "seen"]], ids=["at the home", "in another shard"])
def test_a_watch_gets_the_write_of_each_member(world, callers, keys):
    calls = [["MULTI", *(f"INCR {key}" for key in keys), "EXEC"]] * 12
    with world.client(keyspace="1", timeout=60) as db, db.watch("seen") as watch:
        with stopped_nodes(world):
            send_each(world, callers, calls)
        assert sorted(map(number_in, last_replies(callers, calls))) == [*range(1, 13)]
        for number, event in zip(range(1, 13), watch, strict=False):
            assert int(event.value) == number


def test_scripts_in_a_row_see_the_changes_of_those_before_them(world, callers):
    computed = "redis.call('incr', 'other') return redis.call('incr', KEYS[1])"
    failing = "redis.call('incr', KEYS[1]) error('no')"
    calls = [[["EVAL", source, 1, "hot"]] for source in [COUNT] * 4 + [failing, COUNT, computed, COUNT, computed]]
    with stopped_nodes(world):
        send_each(world, callers[:9], calls)
    replies = last_replies(callers[:9], calls)
    assert replies.pop(4).startswith("-ERR")
    assert sorted(replies) == [*range(1, 9)]
    assert callers[0]("MGET hot other") == [b"8", b"2"]


def test_a_member_that_fails_or_is_aborted_does_not_affect_the_others(world, callers):
    assert callers[4]("WATCH hot") == "+OK"
    too_long = ["EVAL", "redis.call('incr', KEYS[1]) redis.call('nosuch')", 1, "hot"]
    too_many = ["EVAL", "for i = 1, 20000 do redis.call('set', 'k' .. i, 1) end", 1, "hot"]
    calls = [BLOCK, BLOCK, BLOCK, [too_long], BLOCK, [too_many], SCRIPT]
    with stopped_nodes(world):
        send_each(world, callers[:7], calls)
    *counted, failed, aborted, refused, last = last_replies(callers[:7], calls)
    assert (failed[:4], aborted, refused[:4]) == ("-ERR", NIL_ARRAY, "-ERR")
    assert sorted(map(number_in, [*counted, last])) == [1, 2, 3, 4]
    assert callers[0].pipeline("GET hot", "DBSIZE") == [b"4", 1]


@pytest.mark.long
def test_a_script_that_runs_out_of_time_fails_alone(world, callers):
    calls = [SCRIPT, SCRIPT, SCRIPT, [["EVAL", "while true do end", 1, "hot"]], SCRIPT, BLOCK]
    with stopped_nodes(world):
        send_each(world, callers[:6], calls)
    replies = last_replies(callers[:6], calls)
    assert "CPU time" in replies.pop(3)
    assert sorted(map(number_in, replies)) == [1, 2, 3, 4, 5]


def test_the_others_get_their_results_when_the_first_connections_break(world, redis, callers):
    with ExitStack() as stack:
        leaving = [stack.enter_context(RedisPeer(world.address_of("router-1"))) for _ in range(3)]
        ids = [peer.pipeline("SELECT 1", "CLIENT ID")[1] for peer in leaving]
        with stopped_nodes(world):
            send_each(world, leaving + callers, [BLOCK] * 15)
            for peer in leaving:  # with unread replies, this resets the connection
                peer.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            stack.close()
            until(lambda: redis("CLIENT", "LIST", "ID", *ids) == b"")
    numbers = [*map(number_in, last_replies(callers, [BLOCK] * 12))]
    assert len(set(numbers)) == 12
    until(lambda: redis("GET hot") == b"15")


@pytest.mark.long
def test_a_frozen_node_costs_each_caller_only_one_timeout(tmp_path):
    """Clients set their own timeout by it, and cannot tell whether a command that takes longer was applied."""
    timeout_s = 3
    config = f"[router]\ncommand_timeout_ms = {1000 * timeout_s}\n"
    with cluster_world(tmp_path, "--nodes", "2", "--lua", config=config) as world, ExitStack() as stack:
        peers = [stack.enter_context(RedisPeer(world.address)) for _ in range(5)]
        later = stack.enter_context(RedisPeer(world.address))
        calls = [BLOCK, SCRIPT, BLOCK, SCRIPT, BLOCK]  # one alone, one in a commit group, and the others behind that
        assert peers[0](*SCRIPT[0]) == 1
        with stopped_nodes(world):
            send_each(world, peers, calls)
            # The router's own timers measure: this read fails between the callers' first timeout and a second one.
            time.sleep(timeout_s / 2)
            assert "node-" in later("GET cold")
        replies = last_replies(peers, calls)
        assert all("node-" in str(reply) for reply in replies), "a caller was still waiting when the nodes resumed"
        assert peers[0](*SCRIPT[0]) == 2
