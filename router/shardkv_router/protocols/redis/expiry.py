"""The Redis commands that read and set the expiry of a key. Pure."""

from math import inf

from shardkv.base.units import TTL_MS_MAX, in_range
from shardkv_router.protocols.redis.parser import Words
from shardkv_router.protocols.redis.replies import RedisError, shown, to_integer
from shardkv_router.protocols.redis.workspace import Workspace

EXPIRED = -1
UNITS_MS = {b"EX": 1000, b"PX": 1, b"EXAT": 1000, b"PXAT": 1}
_OPTION_OF = {b"EXPIRE": b"EX", b"PEXPIRE": b"PX", b"EXPIREAT": b"EXAT", b"PEXPIREAT": b"PXAT"}


def to_ttl_ms(command: bytes, option: bytes, word: bytes, now_ms: int, *, positive: bool = True) -> int:
    """Convert the time of an option such as EX to a TTL, or to EXPIRED. Raises RedisError."""
    given_ms = to_integer(word) * UNITS_MS[option]
    at_ms = given_ms if option.endswith(b"AT") else now_ms + given_ms
    if (positive and given_ms <= 0) or not in_range(given_ms) or not in_range(at_ms):
        raise RedisError(f"invalid expire time in '{shown(command).lower()}' command")
    return min(at_ms - now_ms, TTL_MS_MAX) if at_ms > now_ms else EXPIRED


def ttl_of_expire(words: Words, now_ms: int) -> int:
    """Return the TTL that EXPIRE or one of its variants sets."""
    return to_ttl_ms(words[0], _OPTION_OF[words[0].upper()], words[2], now_ms, positive=False)


def expire(workspace: Workspace, words: Words) -> bool:
    """EXPIRE, PEXPIRE, EXPIREAT, PEXPIREAT key time [NX | XX | GT | LT]"""
    for word in words[3:]:
        if word.upper() not in (b"NX", b"XX", b"GT", b"LT"):
            raise RedisError(f"Unsupported option {shown(word)}")
    options = set(map(bytes.upper, words[3:]))
    if b"NX" in options and len(options) > 1:
        raise RedisError("NX and XX, GT or LT options at the same time are not compatible")
    if {b"GT", b"LT"} <= options:
        raise RedisError("GT and LT options at the same time are not compatible")
    new_ms = ttl_of_expire(words, workspace.now_ms)
    row = workspace.get(words[1])
    old_ms = row.ttl_ms or inf
    holds = {b"NX": old_ms == inf, b"XX": old_ms != inf, b"GT": new_ms > old_ms, b"LT": new_ms < old_ms}
    if row.value is None or not all(holds[option] for option in options):
        return False
    workspace.put(words[1], row.value, new_ms)
    return True


def persist(workspace: Workspace, words: Words) -> bool:
    """PERSIST key"""
    row = workspace.get(words[1])
    if row.value is None or not row.ttl_ms:
        return False
    workspace.put(words[1], row.value)
    return True


def pttl(workspace: Workspace, words: Words) -> int:
    """PTTL key"""
    row = workspace.peek(words[1])
    return -2 if row.value is None else row.ttl_ms or -1


def ttl(workspace: Workspace, words: Words) -> int:
    """TTL key"""
    ttl_ms = pttl(workspace, words)
    return ttl_ms if ttl_ms < 0 else (ttl_ms + 500) // 1000


def expiretime(workspace: Workspace, words: Words) -> int:
    """EXPIRETIME, PEXPIRETIME key"""
    ttl_ms = pttl(workspace, words)
    if ttl_ms < 0:
        return ttl_ms
    return (workspace.now_ms + ttl_ms + 500) // 1000 if words[0].upper() == b"EXPIRETIME" else workspace.now_ms + ttl_ms
