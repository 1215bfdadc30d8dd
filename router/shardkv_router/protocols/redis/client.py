"""The commands about a connection: its protocol, login, database and name."""

import re
from math import ceil
from time import time_ns
from typing import Any

from shardkv.errors import AuthError
from shardkv.wire.hello import WRONG_LOGIN, other_account
from shardkv_router.protocols.redis.database import DATABASES
from shardkv_router.protocols.redis.limits import limit_of
from shardkv_router.protocols.redis.parser import Words
from shardkv_router.protocols.redis.patterns import Pattern
from shardkv_router.protocols.redis.replies import OK, SYNTAX, RedisError, Verbatim, shown, to_integer, wrong_arity
from shardkv_router.protocols.redis.state import RedisConnectionState
from shardkv_router.protocols.redis.subscriber import unsubscribe
from shardkv_router.protocols.steps import Steps, wait_for
from shardkv_router.protocols.text_connection import idle_timeout_ms

REDIS_VERSION = "7.0.15"
"""The version whose replies these follow. Clients choose their commands by it."""
CONFIG_PATTERNS_MAX = 64

_NAME = re.compile(rb"[!-~]{0,1024}")


def answer_ping(client: RedisConnectionState, words: Words) -> bytes | str | list[bytes]:
    """PING [text]"""
    reply = ping(client, words)
    return [b"pong", b"".join(words[1:])] if client.only_listens else reply


def hello(client: RedisConnectionState, words: Words) -> Steps[dict[bytes, Any]]:
    """HELLO [protocol [AUTH user password] [SETNAME name]]"""
    protocol, at = client.protocol, 2
    if len(words) > 1:
        protocol = to_integer(words[1], "Protocol version is not an integer or out of range")
    if protocol not in (2, 3):
        raise RedisError("unsupported protocol version", "NOPROTO")
    while at < len(words):
        if words[at].upper() == b"AUTH" and at + 2 < len(words):
            yield from auth(client, words[at : at + 3])
            at += 3
        elif words[at].upper() == b"SETNAME" and at + 1 < len(words):
            set_name(client, words[at : at + 2])
            at += 2
        else:
            raise RedisError(f"Syntax error in HELLO option '{shown(words[at])}'")
    if client.login.is_needed:
        raise no_login(client)
    client.protocol = protocol
    return {
        b"server": b"redis",
        b"version": REDIS_VERSION.encode(),
        b"proto": protocol,
        b"id": client.id,
        b"mode": b"standalone",
        b"role": b"master",
        b"modules": [],
    }


def auth(client: RedisConnectionState, words: Words) -> Steps[str]:
    """AUTH [user] password. In a cluster without users, `default` is as in a Redis without passwords."""
    if len(words) > 3:
        raise RedisError(SYNTAX)
    user, guard = words[1] if len(words) == 3 else b"default", client.login.guard
    if user != b"default" or client.login.peer.requires_users or guard.has_user("default"):
        try:
            yield from client.login.log_in(user, words[-1])
        except AuthError as error:
            is_wrong = error.message == WRONG_LOGIN
            reason = "invalid username-password pair or user is disabled." if is_wrong else error.message
            raise RedisError(reason, "WRONGPASS") from None
    elif len(words) == 2:
        raise RedisError(
            "AUTH <password> called without any password configured for the default user. "
            "Are you sure your configuration is correct?"
        )
    return OK


def select(client: RedisConnectionState, words: Words) -> str:
    """SELECT number"""
    number = to_integer(words[1])
    if not 0 <= number < DATABASES:
        raise RedisError("DB index is out of range")
    client.db = client.db.other(number)
    return OK


def quit_(client: RedisConnectionState, words: Words) -> str:
    """QUIT"""
    client.has_quit = True
    return OK


def reset(client: RedisConnectionState, words: Words) -> Steps[str]:
    """RESET: return to the state of a new connection."""
    client.multi.reset()
    for command in (b"UNSUBSCRIBE", b"PUNSUBSCRIBE"):
        yield from unsubscribe(client, [command])
    client.db, client.protocol = client.db.other(0), 2
    _set_label(client, b"name", b"")
    client.login.guard.log_out(client.login.peer)
    return "RESET"


def set_name(client: RedisConnectionState, words: Words) -> str:
    """CLIENT SETNAME name"""
    return _set_label(client, b"name", words[-1])


def set_info(client: RedisConnectionState, words: Words) -> str:
    """CLIENT SETINFO LIB-NAME | LIB-VER text"""
    if words[2].lower() not in (b"lib-name", b"lib-ver"):
        raise RedisError(f"Unrecognized option '{shown(words[2])}'")
    return _set_label(client, words[2].lower(), words[3])


def _set_label(client: RedisConnectionState, label: bytes, text: bytes) -> str:
    if not _NAME.fullmatch(text):
        raise RedisError("Client names cannot contain spaces, newlines or special characters.")
    client.labels[label] = text
    client.login.peer.client_name = client.labels[b"name"].decode()
    return OK


def list_clients(client: RedisConnectionState, words: Words) -> Steps[Verbatim]:
    """CLIENT LIST [TYPE type | ID id [id ...]]. Without the right `monitor`, only the user's own connections."""
    option, ids = words[2].upper() if len(words) > 2 else b"", None
    if option == b"TYPE" and len(words) == 4:
        if words[3].lower() not in (b"normal", b"master", b"replica", b"slave", b"pubsub"):
            raise RedisError(f"Unknown client type '{shown(words[3])}'")
        if words[3].lower() not in (b"normal", b"pubsub"):
            return Verbatim()
    elif option == b"ID" and len(words) > 3:
        ids = {b"id=%d" % to_integer(word, "Invalid client ID") for word in words[3:]}
    elif len(words) > 2:
        raise RedisError(SYNTAX)
    clients = yield from wait_for(client.server.all_clients)
    lines = [line for user, line in clients if user == client.login.user or client.login.may_monitor]
    if option == b"TYPE":
        lines = [line for line in lines if (b" flags=P" in line) == (words[3].lower() == b"pubsub")]
    return Verbatim(b"".join(line for line in lines if ids is None or line.partition(b" ")[0] in ids))


def config_get(client: RedisConnectionState, words: Words) -> dict[bytes, bytes]:
    """CONFIG GET pattern [pattern ...]: the settings that tools ask for."""
    if len(words) - 2 > CONFIG_PATTERNS_MAX:
        raise wrong_arity(b"config|get")
    limit = limit_of(client.db)
    settings = {
        b"save": b"",
        b"appendonly": b"yes",
        b"databases": b"%d" % DATABASES,
        b"maxmemory": b"%d" % limit.maxmemory,
        b"maxmemory-policy": limit.policy.encode(),
        b"timeout": b"%d" % (ceil(idle_timeout_ms(client.db.limits) / 1000)),
        b"maxclients": b"%d" % client.db.limits.connections_max,
    }
    return {name: settings[name] for word in words[2:] for name in Pattern(word.lower()).select(list(settings))}


def no_login(client: RedisConnectionState) -> RedisError:
    reason = f" {other_account()}" if client.login.has_other_account else ""
    return RedisError(f"Authentication required.{reason}", "NOAUTH")


def ping(_: object, words: Words) -> bytes | str:
    """PING [text]; ECHO text"""
    if len(words) > 2:
        raise wrong_arity(words[0])
    return words[1] if len(words) == 2 else "PONG"


def time(_: object, words: Words) -> list[bytes]:
    """TIME"""
    return [b"%d" % part for part in divmod(time_ns() // 1000, 1_000_000)]
