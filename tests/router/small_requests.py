"""Small requests of many callers, sent to a router's inside at one moment."""

from itertools import count

from shardkv.limits import DEFAULT_LIMITS
from shardkv_router.client_request import ClientRequest
from shardkv_router.combining import Combiner
from tests.router.world import Caller, read, write

NUMBERS = count(1)


def gets(*keys):
    return read(*keys, apart=True)


def sets(*keys):
    return write(*keys, number=next(NUMBERS))


def send(world, *frames, timeout_s=60, combiner=None):
    now, callers = world.loop.time(), [Caller(rows, DEFAULT_LIMITS) for rows in frames]
    requests = [ClientRequest(caller, caller.rows, now + timeout_s, "default", now) for caller in callers]
    world.forwarder.place((combiner or Combiner(DEFAULT_LIMITS)).combine(requests, now))
    return callers
