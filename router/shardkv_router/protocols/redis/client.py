"""The state of a Redis client, and the commands about its connection."""

from __future__ import annotations

import re
from math import ceil
from time import time_ns
from typing import Any

from shardkv.errors import AuthError
from shardkv.limits import Limits
from shardkv.transport.address import format_address
from shardkv.wire.hello import WRONG_LOGIN
from shardkv_router.protocols.backend import ProtocolBackend
from shardkv_router.protocols.login import PeerLogin
from shardkv_router.protocols.redis.database import DATABASES, Database
from shardkv_router.protocols.redis.limits import limit_of
from shardkv_router.protocols.redis.multi import Multi
from shardkv_router.protocols.redis.parser import Words
from shardkv_router.protocols.redis.patterns import Pattern
from shardkv_router.protocols.redis.replies import OK, SYNTAX, RedisError, Verbatim, shown, to_integer, wrong_arity
from shardkv_router.protocols.redis.subscriber import RedisSubscriber
from shardkv_router.protocols.steps import Steps, wait_for
from shardkv_router.protocols.text_connection import TextConnection, idle_timeout_ms

REDIS_VERSION = "7.0.15"
"""The version whose replies these follow. Clients choose their commands by it."""
CONFIG_PATTERNS_MAX = 64

_NAME = re.compile(rb"[!-~]{0,1024}")


class RedisConnectionState:
    """What a connection has selected and announced."""

    link: TextConnection

    def __init__(self, backend: ProtocolBackend, limits: Limits, login: PeerLogin) -> None:
        self.login = login
        self.server = backend.redis
        self.id = next(backend.connection_ids)
        self.db = Database(backend, limits, login, 0)
        self.multi = Multi(limits)
        self.protocol = 2
        self.labels = {b"name": b"", b"lib-name": b"", b"lib-ver": b""}
        self.has_quit = False
        self.subscriber = RedisSubscriber(self)

    @property
    def only_listens(self) -> bool:
        """Whether it is subscribed in RESP2, where the reply to another command would look like a message."""
        return self.subscriber.count > 0 and self.protocol == 2

    def answer_ping(self, words: Words) -> bytes | str | list[bytes]:
        """PING [text]"""
        reply = ping(self, words)
        return [b"pong", b"".join(words[1:])] if self.only_listens else reply

    def hello(self, words: Words) -> Steps[dict[bytes, Any]]:
        """HELLO [protocol [AUTH user password] [SETNAME name]]"""
        protocol, at = self.protocol, 2
        if len(words) > 1:
            protocol = to_integer(words[1], "Protocol version is not an integer or out of range")
        if protocol not in (2, 3):
            raise RedisError("unsupported protocol version", "NOPROTO")
        while at < len(words):
            if words[at].upper() == b"AUTH" and at + 2 < len(words):
                yield from self.auth(words[at : at + 3])
                at += 3
            elif words[at].upper() == b"SETNAME" and at + 1 < len(words):
                self.set_name(words[at : at + 2])
                at += 2
            else:
                raise RedisError(f"Syntax error in HELLO option '{shown(words[at])}'")
        if self.login.is_needed:
            raise no_login()
        self.protocol = protocol
        return {
            b"server": b"redis",
            b"version": REDIS_VERSION.encode(),
            b"proto": protocol,
            b"id": self.id,
            b"mode": b"standalone",
            b"role": b"master",
            b"modules": [],
        }

    def auth(self, words: Words) -> Steps[str]:
        """AUTH [user] password. In a cluster without users, `default` is as in a Redis without passwords."""
        if len(words) > 3:
            raise RedisError(SYNTAX)
        user, guard = words[1] if len(words) == 3 else b"default", self.login.guard
        if user != b"default" or guard.requires_users or guard.has_user("default"):
            try:
                yield from self.login.log_in(user, words[-1])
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

    def select(self, words: Words) -> str:
        """SELECT number"""
        number = to_integer(words[1])
        if not 0 <= number < DATABASES:
            raise RedisError("DB index is out of range")
        self.db = Database(self.db.backend, self.db.limits, self.login, number)
        return OK

    def quit(self, words: Words) -> str:
        """QUIT"""
        self.has_quit = True
        return OK

    def set_name(self, words: Words) -> str:
        """CLIENT SETNAME name"""
        return self._set_label(b"name", words[-1])

    def set_info(self, words: Words) -> str:
        """CLIENT SETINFO LIB-NAME | LIB-VER text"""
        if words[2].lower() not in (b"lib-name", b"lib-ver"):
            raise RedisError(f"Unrecognized option '{shown(words[2])}'")
        return self._set_label(words[2].lower(), words[3])

    def _set_label(self, label: bytes, text: bytes) -> str:
        if not _NAME.fullmatch(text):
            raise RedisError("Client names cannot contain spaces, newlines or special characters.")
        self.labels[label] = text
        return OK

    def description(self) -> bytes:
        """Return the line of CLIENT INFO and CLIENT LIST."""
        link, multi = self.link, self.multi
        fields = {
            "id": self.id,
            "addr": format_address(*link.remote_address),
            "laddr": format_address(*link.local_address),
            "name": self.labels[b"name"].decode(),
            "age": int(link.age_s),
            "idle": int(link.idle_s),
            "flags": ("P" * link.is_subscribed + "x" * multi.is_open) or "N",
            "db": self.db.number,
            "sub": len(self.subscriber.channels),
            "psub": len(self.subscriber.patterns),
            "multi": multi.queued_count if multi.is_open else -1,
            "user": self.login.user or "default",
            "resp": self.protocol,
            "lib-name": self.labels[b"lib-name"].decode(),
            "lib-ver": self.labels[b"lib-ver"].decode(),
            "router": self.server.me().name,
        }
        return " ".join(f"{name}={value}" for name, value in fields.items()).encode() + b"\n"

    def list_clients(self, words: Words) -> Steps[Verbatim]:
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
        clients = yield from wait_for(self.server.all_clients)
        lines = [line for user, line in clients if user == self.login.user or self.login.may_monitor]
        if option == b"TYPE":
            lines = [line for line in lines if (b" flags=P" in line) == (words[3].lower() == b"pubsub")]
        return Verbatim(b"".join(line for line in lines if ids is None or line.partition(b" ")[0] in ids))

    def config_get(self, words: Words) -> dict[bytes, bytes]:
        """CONFIG GET pattern [pattern ...]: the settings that tools ask for."""
        if len(words) - 2 > CONFIG_PATTERNS_MAX:
            raise wrong_arity(b"config|get")
        limit = limit_of(self.db)
        settings = {
            b"save": b"",
            b"appendonly": b"yes",
            b"databases": b"%d" % DATABASES,
            b"maxmemory": b"%d" % limit.maxmemory,
            b"maxmemory-policy": limit.policy.encode(),
            b"timeout": b"%d" % (ceil(idle_timeout_ms(self.db.limits) / 1000)),
            b"maxclients": b"%d" % self.db.limits.connections_max,
        }
        return {name: settings[name] for word in words[2:] for name in Pattern(word.lower()).select(list(settings))}


def no_login() -> RedisError:
    return RedisError("Authentication required.", "NOAUTH")


def ping(_: object, words: Words) -> bytes | str:
    """PING [text]; ECHO text"""
    if len(words) > 2:
        raise wrong_arity(words[0])
    return words[1] if len(words) == 2 else "PONG"


def time(_: object, words: Words) -> list[bytes]:
    """TIME"""
    return [b"%d" % part for part in divmod(time_ns() // 1000, 1_000_000)]
