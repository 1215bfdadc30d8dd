"""The state of a Redis client, and the commands about its connection and about the server."""

from __future__ import annotations

import re
from contextlib import suppress
from time import time_ns
from typing import Any

from shardkv import __version__
from shardkv.errors import AuthError
from shardkv.limits import Limits
from shardkv_router.protocols.backend import Backend
from shardkv_router.protocols.login import PeerLogin
from shardkv_router.protocols.redis.database import DATABASES, Database
from shardkv_router.protocols.redis.multi import Multi
from shardkv_router.protocols.redis.parser import Words
from shardkv_router.protocols.redis.patterns import Pattern
from shardkv_router.protocols.redis.replies import OK, SYNTAX, RedisError, Verbatim, shown, to_integer, wrong_arity
from shardkv_router.protocols.redis.scans import dbsize
from shardkv_router.protocols.steps import Steps

REDIS_VERSION = "7.0.15"
"""The version whose replies these follow. Clients choose their commands by it."""
CONFIG_PATTERNS_MAX = 64

_NAME = re.compile(rb"[!-~]{0,1024}")
_SECTIONS = {
    "Server": [f"redis_version:{REDIS_VERSION}", f"shardkv_version:{__version__}", "redis_mode:standalone"],
    "Memory": ["maxmemory:0", "maxmemory_policy:noeviction"],
    "Persistence": ["loading:0"],
    "Replication": ["role:master"],
    "Cluster": ["cluster_enabled:0"],
}


class Client:
    """What a connection has selected and announced."""

    def __init__(self, backend: Backend, limits: Limits, login: PeerLogin) -> None:
        self.login = login
        self.id = next(backend.connection_ids)
        self.db = Database(backend, limits, login, 0)
        self.multi = Multi(limits)
        self.protocol = 2
        self.labels = {b"name": b"", b"lib-name": b"", b"lib-ver": b""}
        self.has_quit = False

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
                reason = error.message if error.hint else "invalid username-password pair or user is disabled."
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

    def describe(self, words: Words) -> Verbatim:
        """CLIENT INFO"""
        labels = b" ".join(map(b"=".join, self.labels.items()))
        return Verbatim(b"id=%d %b db=%d resp=%d\n" % (self.id, labels, self.db.number, self.protocol))

    def config_get(self, words: Words) -> dict[bytes, bytes]:
        """CONFIG GET pattern [pattern ...]: the settings that tools ask for."""
        if len(words) - 2 > CONFIG_PATTERNS_MAX:
            raise wrong_arity(b"config|get")
        settings = {
            b"save": b"",
            b"appendonly": b"yes",
            b"databases": b"%d" % DATABASES,
            b"maxmemory": b"0",
            b"maxmemory-policy": b"noeviction",
            b"timeout": b"%d" % (self.db.limits.idle_timeout_ms // 1000),
        }
        return {name: settings[name] for word in words[2:] for name in Pattern(word.lower()).select(list(settings))}


def no_login() -> RedisError:
    return RedisError("Authentication required.", "NOAUTH")


def info(db: Database, words: Words) -> Steps[Verbatim]:
    """INFO [section ...]. Clients send it when they connect, so only INFO KEYSPACE counts keys."""
    wanted = {shown(word).title() for word in words[1:]}
    everything = not wanted or wanted & {"All", "Default", "Everything"}
    sections = {name: lines for name, lines in _SECTIONS.items() if everything or name in wanted}
    if "Keyspace" in wanted:
        sections["Keyspace"] = []
        for number in range(DATABASES):
            with suppress(AuthError):
                if size := (yield from dbsize(Database(db.backend, db.limits, db.login, number), words)):
                    sections["Keyspace"].append(f"db{number}:keys={size}")
    return Verbatim("\r\n".join("\r\n".join([f"# {name}", *lines, ""]) for name, lines in sections.items()).encode())


def ping(_: object, words: Words) -> bytes | str:
    """PING [text]; ECHO text"""
    if len(words) > 2:
        raise wrong_arity(words[0])
    return words[1] if len(words) == 2 else "PONG"


def time(_: object, words: Words) -> list[bytes]:
    """TIME"""
    return [b"%d" % part for part in divmod(time_ns() // 1000, 1_000_000)]
