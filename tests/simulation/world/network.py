"""The network: ordered streams between machines. A cut holds data back, as TCP does; a reset loses it."""

import asyncio
import errno
import socket
from collections import Counter, deque
from contextlib import contextmanager
from unittest.mock import patch

from tests.simulation.world import scheduler, threads
from tests.simulation.world.scheduler import rng
from tests.simulation.world.threads import OPERATOR

latency_s = 0.002
"""Of nearly all messages, at most."""
SLOW_SHARE = 0.002
delays_s = {}
"""By source and target: the additional delay of a slow link."""
bytes_per_s = {}
"""By source: the bandwidth that all its connections share."""
_sending_until = {}
received_bytes_per_s = {}
"""By target: the bandwidth of each of its connections, on which data arrives in pieces."""
PIECE_BYTES = 7000

lost_replies = {}
"""By machine: the chance that a connection breaks in place of a reply to a client or a router."""

_listeners, _pipes, _sockets = {}, {}, {}
_cuts = Counter()
_stalled = {}
_late_rules = []
"""Calls that get a pipe and its next data, and return whether they have sent that."""
_mended = threads.Waiters()


def latency():
    return 0.0001 + latency_s * rng.random() if rng.random() > SLOW_SHARE else rng.uniform(0.01, 0.2)


def without_slow_messages():
    """Return a context, or a decorator, for the steps of a story that must win a race."""
    return patch(f"{__name__}.SLOW_SHARE", 0)


def is_cut(source, target):
    """`None` in a cut stands for every other machine."""
    return bool(_cuts) and ((source, target) in _cuts or (source, None) in _cuts or (None, target) in _cuts)


def is_hindered(source, target):
    """Whether a fault holds up some of the messages from one machine to another."""
    return is_cut(source, target) or opened_by(source, target) in _cuts or (source, target) in delays_s


def opened_by(caller, server):
    """Return the cut that stops the connections which one machine opens to another, as a firewall does."""
    return caller, server, "opened"


def cut(pairs):
    _cuts.update(pairs)


def mend(pairs):
    global _cuts
    _cuts -= Counter(pairs)
    _mended.wake()
    stalled = list(_stalled)
    _stalled.clear()
    for pipe in stalled:
        pipe.peer.loop.call_soon(pipe.deliver)


def peers_of(name):
    """Return the machines and programs that have a connection with a machine."""
    return {pipe.peer.loop.name for pipe in _pipes if pipe.loop.name == name}


def reset(name):
    """Break the connections of a machine, and lose what is in flight."""
    for pipe in [pipe for pipe in _pipes if name in (pipe.loop.name, pipe.peer.loop.name)]:
        pipe.in_flight.clear()
        pipe.close()


@contextmanager
def late_request(part, sources, target, delay_s):
    """Delay the next request that contains `part`, and break its connection on the side of the sender.

    `sources`: the names of the senders. `target`: how the name of the receiver starts. Gives a list, which gets the
    time of the arrival.
    """
    arrivals = []

    def rule(pipe, data):
        is_request = not pipe.is_accepted and pipe.loop.name in sources and pipe.peer.loop.name.startswith(target)
        if arrivals or not is_request or part not in data:
            return False
        arrivals.append(pipe.send_late(data, delay_s))
        return True

    _late_rules.append(rule)
    try:
        yield arrivals
    finally:
        _late_rules.remove(rule)


@contextmanager
def late_answers(machines, seconds):
    """Delay all that these machines send to the calling program."""
    pairs = [(name, scheduler.current().name) for name in machines]
    delays_s.update(dict.fromkeys(pairs, seconds))
    try:
        yield
    finally:
        for pair in pairs:
            del delays_s[pair]


async def reach(source, target):
    """Wait for one message to arrive."""
    await asyncio.sleep(latency())
    while is_cut(source, target):
        await asyncio.sleep(0.25)


async def create_server(loop, factory, hosts, port, **options):
    return _Listener(loop, port, factory)


async def create_connection(loop, factory, host, port, **options):
    await reach(loop.name, host)
    await reach(host, loop.name)
    while opened_by(loop.name, host) in _cuts:
        await asyncio.sleep(0.25)
    protocol = factory()
    return _connect(loop, host, port, protocol), protocol


class _Listener:
    def __init__(self, loop, port, factory):
        self.loop, self.address, self.factory, self.sockets = loop, (loop.name, port), factory, [self]
        _listeners[self.address] = self

    def getsockname(self):
        return self.address

    def close(self):
        self.factory = None


def is_listening(host, port):
    listener = _listeners.get((host, port))
    return listener is not None and not listener.loop.dead and listener.factory is not None


def _connect(loop, host, port, protocol):
    if not is_listening(host, port):
        raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
    listener = _listeners[host, port]
    mine, theirs = _Pipe(loop, (loop.name, next(scheduler.serial))), _Pipe(listener.loop, (host, port))
    mine.peer, theirs.peer, theirs.is_accepted = theirs, mine, True
    mine.firewall = theirs.firewall = opened_by(loop.name, host)
    listener.loop.call_soon(lambda factory=listener.factory: theirs.open(factory()))
    mine.open(protocol)
    return mine


class _Pipe(asyncio.Transport):
    """One end of a connection."""

    def __init__(self, loop, address):
        self.loop, self.address, self.protocol, self.peer = loop, address, None, None
        self.closing, self.reading, self.is_accepted = False, True, False
        self.in_flight, self._last_at = deque(), 0
        self.firewall = None
        """The cut that stops both directions of this connection."""
        _pipes[self] = loop.on_kill[self.close] = None

    def open(self, protocol):
        self.protocol = protocol
        protocol.connection_made(self)

    def get_extra_info(self, name, default=None):
        return {"sockname": self.address, "peername": self.peer.address}.get(name, default)

    def is_closing(self):
        return self.closing

    def get_write_buffer_size(self):
        return 0

    def set_write_buffer_limits(self, high=None, low=None):
        pass

    def set_protocol(self, protocol):
        self.protocol = protocol

    def pause_reading(self):
        self.reading = False

    def resume_reading(self):
        self.reading = True
        self.loop.call_soon(self.peer.deliver)

    def writelines(self, parts):
        self.write(b"".join(parts))

    def write(self, data):
        chance = self.is_accepted and lost_replies.get(self.loop.name)
        if chance and not self.peer.loop.name.startswith(("node", "meta")) and rng.random() < chance:
            self.close()
        data = bytes(data)
        if not (_late_rules and any(rule(self, data) for rule in _late_rules)):
            self._send(data)

    def send_late(self, data, delay_s):
        """Close now. The peer gets the data late, and learns of the end later still. Returns when the data arrives."""
        self._last_at = arrives_at = max(self._last_at, scheduler.peek() + delay_s)
        self._send(data)
        self._last_at += delay_s
        self.close()
        return arrives_at

    def write_eof(self):
        self._send(None)

    def _send(self, data):
        if not self.closing and not self.loop.dead:
            delay_s = latency() + delays_s.get((self.loop.name, self.peer.loop.name), 0)
            if data and (name := self.loop.name) in bytes_per_s:
                _sending_until[name] = (
                    max(_sending_until.get(name, 0), scheduler.peek()) + len(data) / bytes_per_s[name]
                )
                delay_s += _sending_until[name] - scheduler.peek()
            self._last_at = max(self._last_at, scheduler.peek() + delay_s)
            rate = data and received_bytes_per_s.get(self.peer.loop.name)
            for piece in [data[at : at + PIECE_BYTES] for at in range(0, len(data), PIECE_BYTES)] if rate else [data]:
                self._last_at += len(piece) / rate if rate else 0
                self.in_flight.append((self._last_at, piece))
                self.peer.loop.call_at(self._last_at, self.deliver)

    def deliver(self):
        """Runs in the receiver."""
        peer, in_flight = self.peer, self.in_flight
        if _cuts and (is_cut(self.loop.name, peer.loop.name) or self.firewall in _cuts):
            _stalled[self] = None
            return
        while in_flight and in_flight[0][0] <= scheduler.peek() and peer.reading and not peer.closing:
            data = in_flight.popleft()[1]
            if data is None:
                peer.close()
            else:
                peer.protocol.data_received(data)

    def close(self):
        if not self.closing:
            self._send(None)
            self.closing = True
            del _pipes[self], self.loop.on_kill[self.close]
            self.loop.call_soon(lambda: self.protocol.connection_lost(None))

    abort = close


class BlockingSocket(asyncio.Protocol):
    """For `Admin` and `Client`. Waiting blocks the calling thread; in the story, it runs the scheduler."""

    family = socket.AF_INET

    def __init__(self, address, deadline):
        loop = scheduler.current() or scheduler.Loop(OPERATOR)
        if not _mended.wait(deadline - scheduler.peek(), lambda: not is_cut(loop.name, address[0])):
            raise TimeoutError("timed out")
        self._data, self._ended, self._timeout_s, self._number = bytearray(), False, 1, next(scheduler.serial)
        self.waiters = threads.Waiters()
        self._pipe = _connect(loop, *address, self)
        _sockets[self._number] = self

    def data_received(self, data):
        self._data += data
        self.waiters.wake()

    def connection_lost(self, error):
        self._ended = True
        self.waiters.wake()

    def is_ready(self):
        return bool(self._data) or self._ended

    def settimeout(self, seconds):
        self._timeout_s = seconds

    def fileno(self):
        return -1 if self._pipe is None else self._number

    def getsockname(self):
        return OPERATOR, self._number

    getpeername = getsockname

    def send(self, data):
        self._pipe.write(data)
        return len(data)

    def recv_into(self, room):
        if not self.waiters.wait(self._timeout_s, self.is_ready):
            raise TimeoutError
        count = min(len(room), len(self._data))
        room[:count], self._data[:count] = self._data[:count], b""
        return count

    def shutdown(self, how):
        if self._pipe is not None:
            self._pipe.close()

    def close(self):
        if self._pipe is not None:
            self._pipe.close()
        self._pipe = None


def wait_ready(numbers, timeout_s, *, writing=False):
    [number] = numbers
    return writing or _sockets[number].waiters.wait(timeout_s, _sockets[number].is_ready)
