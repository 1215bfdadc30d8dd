"""The short way of a plain get or put gives what the usual way gives, and hands over to it at any point."""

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
    """A client whose next call on the key "k" takes the short way. `usual` lists the calls that do not."""
    with shared_cluster.client(keyspace=shared_cluster.new_keyspace(), timeout=60) as client:
        client.usual, run_one = [], client._run_one
        monkeypatch.setattr(
            client, "_run_one", lambda call, timeout: [client.usual.append(call), run_one(call, timeout)]
        )

        def is_short():
            client.usual.clear()
            client.put("k", "first")
            return not client.usual

        until(is_short)
        yield client


def fail_once(monkeypatch, outcome, *, is_sent):
    request = BlockingConnection.request_small

    def failing(connection, frame, deadline):
        monkeypatch.setattr(BlockingConnection, "request_small", request)
        if is_sent:
            request(connection, frame, deadline)
        return outcome()

    monkeypatch.setattr(BlockingConnection, "request_small", failing)


def test_plain_calls_take_it_and_all_others_the_usual_way(db):
    version = db.put(b"k", b"second", ttl=500)
    assert (db.get("k"), db.usual) == (b"second", [])
    assert db.get("k", with_version=True) == (b"second", version)
    assert 400 < db.ttl("k") <= 500
    for error, call in [(InvalidKey, lambda: db.get("")), (InvalidArgument, lambda: db.put("k", None))]:
        with pytest.raises(error):
            call()
    db.close()
    with pytest.raises(ClientClosed):
        db.get("k")


def test_any_valid_text_takes_it(db):
    def is_short():
        db.usual.clear()
        db.put("clé", "café")
        return (db.get("clé"), db.usual) == ("café".encode(), [])

    until(is_short, timeout_s=10)  # the key may be on another node
    for call in (lambda: db.get("\ud800"), lambda: db.put("\ud800", ""), lambda: db.put("k", "\ud800")):
        with pytest.raises(InvalidArgument, match="not valid text"):
            call()


def test_a_put_whose_answer_is_lost_is_applied_once(db, monkeypatch):
    applied = []

    def lose():
        applied.append(db.get("k", with_version=True))
        return ConnectionLost("Lost.", sent=True)

    fail_once(monkeypatch, lose, is_sent=True)
    assert [(b"second", db.put("k", "second"))] == applied


def test_a_call_that_its_node_refuses_goes_through_a_router(db, monkeypatch):
    for call, result in [(lambda: db.put("k", "second") > 0, True), (lambda: db.get("k"), b"second")]:
        fail_once(monkeypatch, lambda: refused(0, 0, StaleEpoch("Moved.")), is_sent=False)
        assert call() == result


def test_the_next_put_supersedes_one_that_was_interrupted(db, monkeypatch):
    def interrupt():
        raise KeyboardInterrupt

    fail_once(monkeypatch, interrupt, is_sent=False)
    with pytest.raises(KeyboardInterrupt):
        db.put("k", "may still arrive")
    session = db._sessions._unknown[b"k"]
    db.put("k", "second")
    assert db.usual[-1].rows.sessions == session.id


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
