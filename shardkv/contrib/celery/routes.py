"""Where a message goes: the bindings of exchanges, and the mailboxes that serve temporary queues.

A task queue is a shardkv queue of the same name. A queue that is exclusive or auto-deleted is a mailbox instead, or
for Celery's commands, replies and events, a `TopicListener`. Their keys have TTLs, so a killed process leaves nothing.

Stored format 2, with percent-encoded names, each of which starts with `global_keyprefix`:

    celery-binding:{EXCHANGE}:QUEUE:ROUTING_KEY   a `StoredBinding`, as JSON
    celery-mail:{QUEUE}:TIME:RANDOM               a message

Every mailbox is also bound to `amq.default`, for publishers that know only its name.

Format 1, of 0.4.0, ignores `global_keyprefix`, and its bindings end after the field `mailbox`. Those of task queues
never expire, so a program with a prefix *inherits* the ones that are stored without it.
"""

import logging
import secrets
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any
from urllib.parse import quote

import msgspec
from msgspec.structs import replace

from shardkv.base.log_events import event
from shardkv.client.blocking.client import Client
from shardkv.errors import ConditionFailed

log = logging.getLogger(__name__)

FORMAT = 2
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
    format: int = 1
    topic: str = ""
    """A listener's topic, which publishers use instead of the mailbox."""
    is_copy: bool = False
    """Whether it repeats another site's binding without the prefix, as 0.10.0 stores them. Publishers skip it."""

    @property
    def key(self) -> str:
        return f"{exchange_prefix(self.exchange)}{quote(self.queue)}:{quote(self.routing_key)}"


def default_binding(queue: str, mailbox: MailboxTerms | None = None) -> StoredBinding:
    return StoredBinding(DEFAULT_EXCHANGE, "direct", routing_key=queue, queue=queue, mailbox=mailbox)


def exchange_prefix(exchange: str) -> str:
    return f"celery-binding:{{{quote(exchange)}}}:"


_decode_binding = msgspec.json.Decoder(StoredBinding).decode


class BindingTable:
    """The bindings of one site. Nothing is cached: a reply must reach a queue that was bound a moment ago.

    Arguments have the names that the program uses. Results have the stored ones, with the prefix.
    """

    def __init__(self, db: Client[bytes], prefix: str, *, inherits: bool) -> None:
        self._db = db
        self._prefix = prefix
        self._inherits = inherits

    def add(self, binding: StoredBinding) -> None:
        ttl = None if binding.mailbox is None else binding.mailbox.binding_ttl
        row = self._row(binding)
        self._db.put(row.key, msgspec.json.encode(row), ttl=ttl)
        if self._inherits and binding.mailbox is None:
            self._adopt(binding.key)

    def renew(self, binding: StoredBinding, is_wanted: Callable[[], bool]) -> None:
        """Restart the TTL of a binding. If it has expired, as in a long freeze or outage, say so and store it again.

        `is_wanted` tells whether it should still exist: another thread may have removed it.
        """
        terms = binding.mailbox
        if terms is None or self._db.expire(self._row(binding).key, terms.binding_ttl):
            return
        if is_wanted():
            reason = "Its binding had expired, so publishers have skipped it."
            log.warning(event("messages_missed", exchange=binding.exchange, queue=binding.queue, reason=reason))
            self.add(binding)

    def _adopt(self, key: str) -> None:
        """End the inheritance of a task queue's old binding. It never expires, and other sites must stop using it."""
        value, version = self._db.get(key, (None, 0), with_version=True)
        if value is not None and (old := _decode_binding(value)).format < FORMAT and old.mailbox is None:
            with suppress(ConditionFailed):
                self._db.put(key, msgspec.json.encode(replace(old, format=FORMAT)), if_version=version)

    def remove(self, bindings: list[StoredBinding]) -> None:
        self._db.delete_many([self._row(binding).key for binding in bindings])

    def clear(self, exchange: str) -> None:
        self._db.delete_many([row.key for row in self.of_exchange(exchange)])

    def _row(self, binding: StoredBinding) -> StoredBinding:
        prefix = self._prefix
        return replace(binding, exchange=prefix + binding.exchange, queue=prefix + binding.queue, format=FORMAT)

    def of_exchange(self, exchange: str) -> list[StoredBinding]:
        return [row for row in self._scan(self._prefix + exchange) if not row.is_copy]

    def inherited(self, exchange: str, own: list[StoredBinding]) -> list[StoredBinding]:
        """Return the bindings of task queues in format 1 that no binding in `own` has replaced."""
        if not self._inherits:
            return []
        replaced = {row.queue for row in own}
        old = [row for row in self._scan(exchange) if row.format < FORMAT and row.mailbox is None]
        return [row for row in old if self._prefix + row.queue not in replaced]

    def _scan(self, exchange: str) -> list[StoredBinding]:
        return [_decode_binding(value) for _, value in self._db.scan(prefix=exchange_prefix(exchange))]

    def mailbox(self, queue: str) -> MessageBox | None:
        """Return None unless the queue is a mailbox."""
        row = self._get(self._row(default_binding(queue)).key)
        return None if row is None or row.mailbox is None else MessageBox(self._db, row.queue, row.mailbox)

    def _get(self, key: str) -> StoredBinding | None:
        value = self._db.get(key)
        return None if value is None else _decode_binding(value)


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
