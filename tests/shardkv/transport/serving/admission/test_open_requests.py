"""Requests that wait are set aside, so that they keep no later ones of their connection from being read."""

from types import SimpleNamespace

from shardkv.limits import MIB, Limits
from shardkv.transport.serving.admission.open_requests import ASIDE_FACTOR, OpenRequests
from shardkv.transport.serving.meter import Meter
from shardkv.transport.serving.usage import Usage
from shardkv.wire.frames import Call, Read, Values
from shardkv.wire.messages import NOTHING, Op

SLOTS = 32


class Connection:
    def __init__(self, *, ordered=False):
        self.requests = OpenRequests(Limits(client_requests_in_flight_max=SLOTS), Meter(lambda: "test").record)
        self.requests.set_limits(client=True, ordered=ordered)
        self.handshake = SimpleNamespace(usage=Usage(0))
        self._count = 0

    def fill(self, *, reads=False, size=10):
        """Start requests up to a limit, and return their number."""
        before = self._count
        while not self.requests.at_limit(1):
            self._count += 1
            request = Read(self._count, 0, 0, 1, [b"k"]) if reads else Call(self._count, 0, 0, 1, Op.CLAIM, NOTHING)
            self.requests.start(self, request, size, deadline=1.0)
        return self._count - before

    def answer(self, count, size=10):
        for request_id in [*self.requests.by_id][:count]:
            assert self.requests.finish(Values(request_id, 0, []), size)

    def stall(self, *, answers=0):
        self.requests.start_stall_check()
        self.answer(answers)
        self.requests.set_aside_if_stalled()


def test_a_stalled_connection_gets_its_slots_back_a_limited_number_of_times():
    connection = Connection()
    for _ in range(1 + ASIDE_FACTOR):
        assert connection.fill() == SLOTS
        connection.stall()
    assert connection.fill() == 0
    assert len(connection.requests.expired(2.0)) == 16 * SLOTS, "they keep their deadlines"
    connection.answer(16 * SLOTS)
    assert connection.fill() == SLOTS


def test_a_flood_that_is_being_served_stays_limited():
    connection = Connection()
    connection.fill()
    connection.stall(answers=2)
    assert connection.fill() == 2


def test_an_ordered_connection_keeps_its_order():
    connection = Connection(ordered=True)
    assert connection.fill() == 1
    connection.stall()
    assert connection.fill() == 0


def test_requests_that_are_set_aside_keep_their_share_of_memory():
    connection = Connection()
    assert connection.fill(size=16 * MIB) == 4
    connection.stall()
    assert connection.fill() == 0


def test_reads_that_are_set_aside_count_with_the_size_of_real_replies():
    connection = Connection()
    assert connection.fill(reads=True) == 16
    connection.stall()
    assert connection.fill(reads=True) == 16, "the first guess does not count"
    connection.answer(32, size=4 * MIB)
    assert connection.fill(reads=True) == 5
    connection.stall()
    assert connection.fill(reads=True) == 0
