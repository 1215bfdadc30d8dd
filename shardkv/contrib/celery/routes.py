"""Where a message goes: the bindings of exchanges, and the mailboxes that serve temporary queues.

A task queue is a shardkv queue of the same name. A queue that is exclusive or auto-deleted, as for `celery inspect` and
events, is a mailbox instead. Its bindings and messages have TTLs, so a killed process leaves nothing behind.

Stored format 1, with percent-encoded names:

    celery-binding:{EXCHANGE}:QUEUE:ROUTING_KEY   a `StoredBinding`, as JSON
    celery-mail:{QUEUE}:TIME:RANDOM               a message

Every mailbox is also bound to `amq.default`, for publishers that know only its name.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Mapping
from typing import Any
from urllib.parse import quote

import msgspec

from shardkv.client.blocking.client import Client

DEFAULT_EXCHANGE = "amq.default"
BINDING_TTL_MIN_S = 60.0
"""Celery asks for 10 seconds. A worker would then miss commands after each longer outage."""


class MailboxTerms(msgspec.Struct, frozen=True):
    """The lifetimes of a mailbox's keys, in seconds."""

    binding_ttl: float
    message_ttl: float

    @classmethod
    def from_arguments(cls, arguments: Mapping[str, Any]) -> MailboxTerms:
        """Convert the arguments of a queue, which are in milliseconds."""
        binding_ttl = max((arguments.get("x-expires") or 0) / 1000, BINDING_TTL_MIN_S)
        return cls(binding_ttl=binding_ttl, message_ttl=(arguments.get("x-message-ttl") or 0) / 1000 or binding_ttl)


class StoredBinding(msgspec.Struct, frozen=True):
    """The binding of a queue to an exchange."""

    exchange: str
    exchange_type: str
    routing_key: str
    queue: str
    mailbox: MailboxTerms | None = None

    @property
    def key(self) -> str:
        return f"{_exchange_prefix(self.exchange)}{quote(self.queue)}:{quote(self.routing_key)}"


def default_binding(queue: str, mailbox: MailboxTerms | None = None) -> StoredBinding:
    return StoredBinding(DEFAULT_EXCHANGE, "direct", routing_key=queue, queue=queue, mailbox=mailbox)


def _exchange_prefix(exchange: str) -> str:
    return f"celery-binding:{{{quote(exchange)}}}:"


_decode_binding = msgspec.json.Decoder(StoredBinding).decode


class BindingTable:
    """The bindings in a keyspace. Nothing is cached: a reply must reach a queue that was bound a moment ago."""

    def __init__(self, db: Client[bytes]) -> None:
        self._db = db

    def add(self, binding: StoredBinding) -> None:
        """Store a binding, or renew it."""
        ttl = None if binding.mailbox is None else binding.mailbox.binding_ttl
        self._db.put(binding.key, msgspec.json.encode(binding), ttl=ttl)

    def remove(self, bindings: list[StoredBinding]) -> None:
        self._db.delete_many([binding.key for binding in bindings])

    def of_exchange(self, exchange: str) -> list[StoredBinding]:
        return [_decode_binding(value) for _, value in self._db.scan(prefix=_exchange_prefix(exchange))]

    def mailbox_terms(self, queue: str) -> MailboxTerms | None:
        """Return None unless the queue is a mailbox."""
        value = self._db.get(default_binding(queue).key)
        return None if value is None else _decode_binding(value).mailbox


class MessageBox:
    """The messages of a mailbox. Each goes to at most one reader, and has no lease."""

    def __init__(self, db: Client[bytes], queue: str, terms: MailboxTerms) -> None:
        self.prefix = f"celery-mail:{{{quote(queue)}}}:"
        self.terms = terms
        self._db = db

    def put(self, payload: bytes, ttl: float | None = None) -> None:
        """Store a message, for at most `ttl` seconds."""
        key = f"{self.prefix}{time.time_ns():016x}:{secrets.token_hex(8)}"
        self._db.put(key, payload, ttl=min(ttl or self.terms.message_ttl, self.terms.message_ttl))

    def pop(self) -> bytes | None:
        """Remove the oldest message, and return it."""
        while keys := list(self._db.scan(prefix=self.prefix, keys_only=True, limit=1)):
            if (payload := self._db.pop(keys[0])) is not None:
                return payload
        return None

    def count(self) -> int:
        return self._db.count(prefix=self.prefix)

    def purge(self) -> int:
        return self._db.delete_range(prefix=self.prefix)
