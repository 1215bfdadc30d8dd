"""Turns off the shorter ways beside the general one. Everything must hold with and without each."""

from shardkv.client.blocking import fast_path
from shardkv.transport.serving import frame_connection
from shardkv_router.protocols.redis import group_commit, request_coalescing


def _take_no_fast_path():
    fast_path.get = lambda *_: fast_path.ORDINARY


TURN_OFF = {
    "no_gets_at_once": frame_connection.READ_STARTS.clear,
    "no_fast_path": _take_no_fast_path,
    "no_redis_coalescing": lambda: setattr(request_coalescing, "CALLS_MAX", 0),
    "no_redis_group_commit": lambda: setattr(group_commit, "KEYS_MAX", 0),
}
"""By feature."""
