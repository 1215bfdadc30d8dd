"""One blocking connection: what is sent in pieces, and what its outcomes say when the time is over."""

import contextlib
import signal
import socket
import threading
import time
from collections.abc import Iterator

import msgspec
import pytest

from shardkv.client.blocking.connection import BlockingConnection
from shardkv.client.core.outcome import ConnectionLost
from shardkv.limits import DEFAULT_LIMITS
from shardkv.wire.frames import Answer, Call, FrameDecoder, RawAnswer, decode_request, encode, encode_frame
from shardkv.wire.hello import Identity
from shardkv.wire.messages import Op, decode_any, raw

LARGE = raw(bytes(8 << 20))
"""More than the kernel takes at once."""


@pytest.fixture
def pair() -> Iterator[tuple[BlockingConnection, socket.socket]]:
    ours, theirs = socket.socketpair()
    theirs.settimeout(20)
    connection = BlockingConnection(ours, "router", DEFAULT_LIMITS)
    yield connection, theirs
    connection.close()
    theirs.close()


def answer(peer: socket.socket, count: int) -> None:
    """Read so many requests, and answer them with the length of their payloads, the last one first."""
    decoder, heard = FrameDecoder(DEFAULT_LIMITS.frame_bytes_max), list[Call]()
    while len(heard) < count:
        heard += [one for body in decoder.feed(peer.recv(1 << 16)) if isinstance(one := decode_request(body), Call)]
    for request in reversed(heard):
        peer.sendall(encode_frame(encode(Answer(request.id, 1, len(decode_any(request.payload))))))


def ask(connection: BlockingConnection, payloads: list[msgspec.Raw], within_s: float) -> list[object]:
    """The answers, or what is said instead."""
    deadline = time.monotonic() + within_s
    calls = [Call(0, 0, 0, None, Op.STATUS, payload) for payload in payloads]
    outcomes = connection.exchange(calls, deadline) if len(calls) > 1 else [connection.request(calls[0], deadline)]
    return [decode_any(one.payload) if isinstance(one, RawAnswer) else one for one in outcomes]


@pytest.mark.parametrize("payloads", [[LARGE], [LARGE, raw(b"small")], [raw(b"small")]])
def test_what_the_kernel_does_not_take_at_once_is_sent_in_pieces(
    pair: tuple[BlockingConnection, socket.socket], payloads: list[msgspec.Raw]
) -> None:
    connection, peer = pair
    for _ in range(2):
        thread = threading.Thread(target=answer, args=(peer, len(payloads)))
        thread.start()
        assert ask(connection, payloads, 20) == [len(decode_any(payload)) for payload in payloads]
        thread.join()
    assert connection.usable and connection.quiet()


@pytest.mark.parametrize("count", [pytest.param(1, marks=pytest.mark.long), 2])
def test_what_a_peer_does_not_read_was_not_sent_at_the_deadline(
    pair: tuple[BlockingConnection, socket.socket], count: int
) -> None:
    connection, _ = pair
    lost = ask(connection, [raw(b"small")] * (count - 1) + [LARGE], 3)
    assert [(one.sent, one.timed_out) for one in lost if isinstance(one, ConnectionLost)] == [
        (True, True),
        (False, True),
    ][-count:]
    assert not connection.usable


@pytest.mark.parametrize("count", [1, 2])
def test_what_is_not_answered_may_have_been_done_at_the_deadline(
    pair: tuple[BlockingConnection, socket.socket], count: int
) -> None:
    connection, _ = pair
    lost = ask(connection, [raw(b"small")] * count, 0.1)
    assert [(one.sent, one.timed_out) for one in lost if isinstance(one, ConnectionLost)] == [(True, True)] * count
    assert not connection.usable


def test_nothing_is_sent_after_the_deadline(pair: tuple[BlockingConnection, socket.socket]) -> None:
    connection, peer = pair
    (lost,) = ask(connection, [raw(b"small")], 0)
    assert isinstance(lost, ConnectionLost)
    assert (lost.sent, lost.timed_out) == (False, True)
    peer.setblocking(False)
    with pytest.raises(BlockingIOError):
        peer.recv(1)


@pytest.mark.parametrize("reads", [False, True])
def test_signals_at_regular_times_do_not_put_the_deadline_off(
    pair: tuple[BlockingConnection, socket.socket], reads: bool
) -> None:
    connection, _ = pair
    count = 0

    def interrupted(*_: object) -> None:
        nonlocal count
        count += 1
        assert count < 1000, "still waiting after 20 s"

    before = signal.signal(signal.SIGALRM, interrupted)
    signal.setitimer(signal.ITIMER_REAL, 0.02, 0.02)
    try:
        (lost,) = ask(connection, [raw(b"k" if reads else bytes(8_000_000))], 0.2)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
    assert isinstance(lost, ConnectionLost)
    assert lost.timed_out


def full_listener(stack: contextlib.ExitStack) -> tuple[str, int]:
    """An address where nobody is told whether he is connected: the queue is full."""
    listener = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
    for _ in range(3):
        waiting = stack.enter_context(socket.socket())
        waiting.setblocking(False)
        waiting.connect_ex(listener.getsockname())
    return listener.getsockname()


def test_all_addresses_of_a_host_together_have_until_the_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    with contextlib.ExitStack() as stack:
        silent = [full_listener(stack) for _ in range(3)]
        found = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", where) for where in silent * 20]
        monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
        began = time.monotonic()
        with pytest.raises(TimeoutError):
            BlockingConnection.open(
                ("host.example", 7400),
                me=Identity("client", "test"),
                keyspace="default",
                limits=DEFAULT_LIMITS,
                deadline=began + 0.6,
            )
        assert 0.5 < time.monotonic() - began < 30, "not 0.6 s for each of them"


def test_the_deadline_holds_while_something_else_keeps_interrupting_the_wait() -> None:
    """SIGSTOP and SIGCONT do that too: either way, Python repeats the system call with its whole timeout."""

    def interrupt() -> None:
        while not ended.wait(0.03) and time.monotonic() < started_at + 10:
            signal.pthread_kill(waiter, signal.SIGUSR1)

    ended = threading.Event()
    waiter = threading.get_ident()
    started_at = time.monotonic()
    before = signal.signal(signal.SIGUSR1, lambda *_: None)
    thread = threading.Thread(target=interrupt)
    thread.start()
    ours, theirs = socket.socketpair()
    try:
        with ours, theirs:
            (lost,) = ask(BlockingConnection(ours, "node", DEFAULT_LIMITS), [raw(b"k")], 0.2)
    finally:
        ended.set()
        thread.join()
        signal.signal(signal.SIGUSR1, before)
    assert isinstance(lost, ConnectionLost) and lost.timed_out
    assert time.monotonic() < started_at + 10
