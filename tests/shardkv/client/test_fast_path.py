"""The fast path of a plain get gives what the usual way gives, and hands over to it at any point."""

import random
import socket
import time
from types import SimpleNamespace

import pytest

from shardkv.client.blocking.connection import BlockingConnection
from shardkv.client.core.outcome import ConnectionLost
from shardkv.errors import ClientClosed, InvalidArgument, InvalidKey, StaleEpoch
from shardkv.limits import DEFAULT_LIMITS
from shardkv.wire.frames import Read, Values, encode, encode_frame, refused
from tests.worlds.interrupts import everywhere
from tests.worlds.waiting import until


@pytest.fixture
def db(shared_cluster, monkeypatch):
    """A client whose next get of the key "k" takes the fast path. `usual` lists the calls that do not."""
    with shared_cluster.client(keyspace=shared_cluster.new_keyspace(), timeout=60) as client:
        client.usual, run_one = [], client._run_one
        monkeypatch.setattr(
            client, "_run_one", lambda call, timeout: [client.usual.append(call), run_one(call, timeout)]
        )

        def is_short():
            client.usual.clear()
            return client.get("k") == b"first" and not client.usual

        client.put("k", "first")
        until(is_short)
        yield client


def fail_once(monkeypatch, outcome):
    request = BlockingConnection.request_small

    def failing(connection, frame, deadline):
        monkeypatch.setattr(BlockingConnection, "request_small", request)
        return outcome()

    monkeypatch.setattr(BlockingConnection, "request_small", failing)


def test_plain_gets_take_it_and_all_others_the_usual_way(db):
    assert (db.get(b"k"), db.usual) == (b"first", [])
    assert db.get("k", with_version=True)[0] == b"first" and db.usual
    with pytest.raises(InvalidKey):
        db.get("")
    db.close()
    with pytest.raises(ClientClosed):
        db.get("k")


def test_any_valid_text_takes_it(db):
    def is_short():
        db.usual.clear()
        return (db.get("clé"), db.usual) == ("café".encode(), [])

    db.put("clé", "café")
    until(is_short, timeout_s=10)  # the key may be on another node
    for call in (lambda: db.get("\ud800"), lambda: db.put("\ud800", ""), lambda: db.put("k", "\ud800")):
        with pytest.raises(InvalidArgument, match="not valid text"):
            call()


def test_a_call_that_its_node_refuses_goes_through_a_router(db, monkeypatch):
    fail_once(monkeypatch, lambda: refused(0, 0, StaleEpoch("Moved.")))
    assert db.get("k") == b"first"


def converse(seed, method):
    """Return what a request comes to on a socket that behaves at random, and all that was sent."""
    rng, sent, unread = random.Random(seed), bytearray(), bytearray()

    def send(data):
        if failure := rng.choice(failures):
            raise failure
        count = rng.choice(sizes)
        sent.extend(data[:count])
        return len(data[:count])

    def recv_into(room):
        if failure := rng.choice(failures):
            raise failure
        count = min(rng.choice(sizes), len(unread))
        room[:count], unread[:count] = unread[:count], b""
        return count

    def reply(number):
        return encode_frame(encode(Values(number, 0, [b"value"])))

    ours, theirs = socket.socketpair()
    with ours, theirs:
        connection = BlockingConnection(ours, "node", DEFAULT_LIMITS)
        connection.replaceable, connection._next_id = True, 5
        connection._sock = SimpleNamespace(
            send=send, recv_into=recv_into, setsockopt=lambda *_: None, fileno=ours.fileno
        )
        failures, sizes, unread[:] = [None], [999], reply(5)
        connection.request_small(Read(0, 0, 0, None, [b"first"]), time.monotonic() + 60)
        failures, sizes = [None] * 6 + [BlockingIOError(), ConnectionResetError("reset")], [999, 999, 9]
        unread[:] = rng.choice([reply(6)] * 3 + [reply(1) + reply(6), encode_frame(b"junk"), reply(6)[:7], b""])
        outcome = getattr(connection, method)(Read(0, 0, 0, None, [b"key"]), time.monotonic() + 60)
    return outcome, connection.usable, connection.silent, len(sent)


def test_a_small_request_ends_as_any_other_whatever_its_socket_does(monkeypatch):
    monkeypatch.setattr("shardkv.base.system.has_interval_timers", lambda: False)
    monkeypatch.setattr("shardkv.base.system.wait_ready", lambda *_, **__: False)
    results = [converse(seed, "request_small") for seed in range(400)]
    assert results == [converse(seed, "request") for seed in range(400)]
    assert {type(outcome) for outcome, *_ in results} == {Values, ConnectionLost}


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:unclosed", "ignore::pytest.PytestUnraisableExceptionWarning")
def test_a_call_that_is_interrupted_anywhere_disturbs_no_other(db):
    for step in everywhere(lambda: [db.put("k", "interrupted"), db.get("k")]):
        db.put("k", b"%d" % step)
        assert db.get("k") == b"%d" % step
    assert step > 30
