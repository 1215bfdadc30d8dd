"""The table of Redis commands: those that are served, and the reasons why others are not."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from shardkv_router.protocols.redis import client as connection
from shardkv_router.protocols.redis import counters, expiry, publishing, scans, shortcuts, strings, subscriber
from shardkv_router.protocols.redis.client import ping, time
from shardkv_router.protocols.redis.database import Database
from shardkv_router.protocols.redis.info import info
from shardkv_router.protocols.redis.parser import Words
from shardkv_router.protocols.redis.patterns import Pattern
from shardkv_router.protocols.redis.replies import OK, SYNTAX, RedisError, Verbatim, shown, wrong_arity
from shardkv_router.protocols.redis.scripts import commands as scripts
from shardkv_router.protocols.redis.state import RedisConnectionState
from shardkv_router.protocols.redis.transaction import OnWorkspace
from shardkv_router.protocols.steps import Steps


class Command(NamedTuple):
    """How a command runs. Outside a MULTI, the last of its three functions that is set runs it."""

    arity: int
    """Number of words, with the name. Negative: at least this many."""
    on_workspace: OnWorkspace | None = None
    """Only a command that has this can be queued in a MULTI."""
    on_database: Callable[[Database, Words], Steps[Any]] | None = None
    on_client: Callable[[RedisConnectionState, Words], Any] | None = None
    """Returns a result, or steps."""
    writes: bool = False
    one_key: bool = False
    """Whether its second word is its only key, however many words follow."""
    immediate: bool = False
    """Whether it runs at once inside a MULTI."""


_COMMANDS = {
    b"GET": Command(2, strings.get),
    b"MGET": Command(-2, strings.mget),
    b"STRLEN": Command(2, strings.strlen),
    b"GETRANGE": Command(4, strings.getrange, one_key=True),
    b"EXISTS TOUCH": Command(-2, strings.exists),
    b"TYPE": Command(2, strings.type_),
    b"MEMORY|USAGE": Command(-3, strings.memory_usage),
    b"SET": Command(-3, strings.set_, writes=True, one_key=True),
    b"SETEX PSETEX": Command(4, strings.setex, writes=True, one_key=True),
    b"SETNX": Command(3, strings.msetnx, writes=True, one_key=True),
    b"MSET": Command(-3, strings.mset, writes=True),
    b"MSETNX": Command(-3, strings.msetnx, writes=True),
    b"GETSET": Command(3, strings.getset, writes=True, one_key=True),
    b"GETDEL": Command(2, strings.getdel, writes=True),
    b"GETEX": Command(-2, strings.getex, writes=True, one_key=True),
    b"APPEND": Command(3, strings.append, writes=True, one_key=True),
    b"SETRANGE": Command(4, strings.setrange, writes=True, one_key=True),
    b"COPY": Command(-3, strings.copy, shortcuts.copy, writes=True),
    b"RENAME RENAMENX": Command(3, strings.rename, writes=True),
    b"DEL UNLINK": Command(-2, strings.delete, shortcuts.delete, writes=True),
    b"DELIFEQ": Command(3, strings.delifeq, writes=True, one_key=True),
    b"INCR DECR": Command(2, counters.incr, shortcuts.incr, writes=True),
    b"INCRBY DECRBY": Command(3, counters.incr, shortcuts.incr, writes=True, one_key=True),
    b"INCRBYFLOAT": Command(3, counters.incrbyfloat, writes=True, one_key=True),
    b"EXPIRE PEXPIRE EXPIREAT PEXPIREAT": Command(-3, expiry.expire, shortcuts.expire, writes=True, one_key=True),
    b"PERSIST": Command(2, expiry.persist, writes=True),
    b"TTL": Command(2, expiry.ttl),
    b"PTTL": Command(2, expiry.pttl),
    b"EXPIRETIME PEXPIRETIME": Command(2, expiry.expiretime),
    b"RANDOMKEY": Command(1, on_database=scans.randomkey),
    b"SCAN": Command(-2, on_database=scans.scan),
    b"SCANRANGE": Command(-3, on_database=scans.scanrange),
    b"KEYS": Command(2, on_database=scans.keys),
    b"DBSIZE": Command(1, on_database=scans.dbsize),
    b"FLUSHDB": Command(-1, on_database=scans.flushdb, writes=True),
    b"MULTI": Command(1, on_client=lambda client, _: client.multi.begin(), immediate=True),
    b"EXEC": Command(
        1,
        on_client=lambda client, _: client.multi.execute(
            client.db, partial(publishing.execute_and_publish, scripts.execute_multi, client)
        ),
        immediate=True,
        writes=True,
    ),
    b"DISCARD": Command(1, on_client=lambda client, _: client.multi.discard(), immediate=True),
    b"WATCH": Command(-2, on_client=lambda client, words: client.multi.watch(client.db, words[1:]), immediate=True),
    b"UNWATCH": Command(1, lambda *_: OK, on_client=lambda client, _: client.multi.reset()),
    b"EVAL EVALSHA": Command(-3, scripts.queued, on_client=scripts.evaluate, writes=True),
    b"EVAL_RO EVALSHA_RO": Command(-3, scripts.queued, on_client=scripts.evaluate),
    b"SCRIPT|LOAD": Command(3, on_client=scripts.load),
    b"SCRIPT|EXISTS": Command(-3, on_client=scripts.exists),
    b"SCRIPT|FLUSH": Command(-2, on_client=scripts.flush),
    b"PUBLISH": Command(3, publishing.queued, writes=True),  # outside a MULTI, the session runs it
    b"SUBSCRIBE PSUBSCRIBE": Command(-2, on_client=subscriber.subscribe),
    b"UNSUBSCRIBE PUNSUBSCRIBE": Command(-1, on_client=subscriber.unsubscribe),
    b"PUBSUB|CHANNELS": Command(-2, on_client=publishing.list_channels),
    b"PUBSUB|NUMSUB": Command(-2, on_client=publishing.count_subscribers),
    b"PUBSUB|NUMPAT": Command(2, on_client=publishing.count_patterns),
    b"PING": Command(-1, ping, on_client=connection.answer_ping),
    b"ECHO": Command(2, ping, on_client=ping),
    b"TIME": Command(1, time, on_client=time),
    b"QUIT": Command(-1, on_client=connection.quit_, immediate=True),
    b"RESET": Command(1, on_client=connection.reset, immediate=True),
    b"HELLO": Command(-1, on_client=connection.hello),
    b"AUTH": Command(-2, on_client=connection.auth),
    b"SELECT": Command(2, on_client=connection.select),
    b"CLIENT|SETNAME": Command(3, on_client=connection.set_name),
    b"CLIENT|GETNAME": Command(2, on_client=lambda client, _: client.labels[b"name"] or None),
    b"CLIENT|SETINFO": Command(4, on_client=connection.set_info),
    b"CLIENT|ID": Command(2, on_client=lambda client, _: client.id),
    b"CLIENT|INFO": Command(2, on_client=lambda client, _: Verbatim(client.description())),
    b"CLIENT|LIST": Command(-2, on_client=connection.list_clients),
    b"CONFIG|GET": Command(-3, on_client=connection.config_get),
    b"INFO": Command(-1, on_client=info),
    b"COMMAND": Command(1, on_client=lambda *_: []),
    b"COMMAND|DOCS": Command(-2, on_client=lambda *_: {}),
    b"COMMAND|COUNT": Command(2, on_client=lambda *_: len(_NAMES)),
    b"COMMAND|LIST": Command(-2, on_client=lambda _, words: _list_commands(words)),
}
COMMANDS: dict[bytes, Command] = {name: command for names, command in _COMMANDS.items() for name in names.split()}
"""By name; a subcommand is named as in CLIENT|ID."""
_NAMES: set[bytes] = {name.partition(b"|")[0] for name in COMMANDS}
_GROUPS = {name.partition(b"|")[0] for name in COMMANDS if b"|" in name}

_REASONS = {
    "shardkv has no Redis functions. Send the Lua script with EVAL.": b"FUNCTION FCALL FCALL_RO",
    "every channel is sharded. Use PUBLISH and SUBSCRIBE.": b"SPUBLISH SSUBSCRIBE SUNSUBSCRIBE",
    "shardkv stores only strings, and no hashes, lists, sets, streams or other data types.": (
        b"HDEL HEXISTS HGET HGETALL HINCRBY HINCRBYFLOAT HKEYS HLEN HMGET HMSET HRANDFIELD HSCAN HSET HSETNX HSTRLEN "
        b"HVALS BLMOVE BLMPOP BLPOP BRPOP BRPOPLPUSH LINDEX LINSERT LLEN LMOVE LMPOP LPOP LPOS LPUSH LPUSHX LRANGE "
        b"LREM LSET LTRIM RPOP RPOPLPUSH RPUSH RPUSHX SADD SCARD SDIFF SDIFFSTORE SINTER SINTERCARD SINTERSTORE "
        b"SISMEMBER SMEMBERS SMISMEMBER SMOVE SORT SPOP SRANDMEMBER SREM SSCAN SUNION SUNIONSTORE BZMPOP BZPOPMAX "
        b"BZPOPMIN ZADD ZCARD ZCOUNT ZDIFF ZINCRBY ZINTER ZINTERSTORE ZLEXCOUNT ZMPOP ZMSCORE ZPOPMAX ZPOPMIN ZRANGE "
        b"ZRANGEBYLEX ZRANGEBYSCORE ZRANK ZREM ZREMRANGEBYLEX ZREMRANGEBYRANK ZREMRANGEBYSCORE ZREVRANGE "
        b"ZREVRANGEBYSCORE ZREVRANK ZSCAN ZSCORE ZUNION ZUNIONSTORE XACK XADD XAUTOCLAIM XCLAIM XDEL XGROUP XINFO XLEN "
        b"XPENDING XRANGE XREAD XREADGROUP XREVRANGE XTRIM PFADD PFCOUNT PFMERGE GEOADD GEODIST GEOPOS GEOSEARCH "
        b"BITCOUNT BITFIELD BITOP BITPOS GETBIT SETBIT"
    ),
    "it would delete the data of all clients. Use FLUSHDB on a database from 1 to 15.": b"FLUSHALL",
    "the router finds the shards. Connect as to a single Redis server.": b"CLUSTER SENTINEL",
}
_REFUSED = {name: reason for reason, names in _REASONS.items() for name in names.split()}


def _list_commands(words: Words) -> list[bytes]:
    """COMMAND LIST [FILTERBY PATTERN pattern | FILTERBY MODULE name | FILTERBY ACLCAT category]"""
    names = sorted(map(bytes.lower, {*_NAMES, *COMMANDS}))
    if len(words) == 2:
        return names
    if len(words) != 5 or words[2].upper() != b"FILTERBY" or words[3].upper() not in (b"PATTERN", b"MODULE", b"ACLCAT"):
        raise RedisError(SYNTAX)
    if words[3].upper() == b"ACLCAT":
        raise RedisError("shardkv has no categories of commands. Filter by PATTERN.")
    return Pattern(words[4].lower()).select(names) if words[3].upper() == b"PATTERN" else []


def is_redis_command(name: bytes) -> bool:
    """Return whether this is the name of a command that is served, or refused with a reason."""
    return name.upper() in _NAMES or name.upper() in _REFUSED


def find_command(words: Words) -> Command:
    """Return the command for these words. Raises RedisError if there is none, or their number is wrong."""
    name = words[0].upper()
    if name in _REFUSED:
        raise RedisError(f"{shown(name)} is not supported: {_REFUSED[name]}")
    if name not in _NAMES:
        start = "".join(f"'{shown(word)}' " for word in words[1:32])[:256]
        raise RedisError(f"unknown command '{shown(words[0])}', with args beginning with: {start}")
    if name in _GROUPS and len(words) > 1:
        name += b"|" + words[1].upper()
        if name not in COMMANDS:
            raise RedisError(f"unknown subcommand '{shown(words[1])}'. shardkv does not support it.")
    command = COMMANDS.get(name)
    if command is None or (len(words) != command.arity and not 0 < -command.arity <= len(words)):
        raise wrong_arity(name)
    return command
