"""Turns off the shorter ways beside the general one. Everything must hold with and without each."""

from shardkv.client.blocking import lone_calls
from shardkv.transport.serving import frame_connection
from shardkv_router.protocols.redis import convoys, crowds


def _take_no_lone_calls():
    lone_calls.get = lone_calls.put = lambda *_: lone_calls.ORDINARY


TURN_OFF = {
    "no_gets_at_once": frame_connection.READ_STARTS.clear,
    "no_lone_calls": _take_no_lone_calls,
    "no_redis_crowds": lambda: setattr(crowds, "CALLS_MAX", 0),
    "no_convoys": lambda: setattr(convoys, "KEYS_MAX", 0),
}
"""By feature."""
