"""Celery's commands, replies and events, on topics. Each listener gets every message, and reading writes nothing.

Stored format 1: a topic as in `shardkv.topics.format`, whose key has `celery-` in front. So the grant for the prefix
`celery` covers it. Its name is that of the exchange with `global_keyprefix`, a slash, and the binding's routing key.

    celery-topic:{celeryev/#}:message

Only a listener's first binding uses a topic. Further ones name a mailbox that is new for each listener, and that it
watches together with the topic. It leaves those messages to expire.

Invariant: a listener gets no message from before its first binding, and shares none with another of the same name.
"""

import logging
import secrets
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from celery import current_app
from msgspec.structs import replace

from shardkv.base.log_events import event
from shardkv.base.outages import OutagePolicy
from shardkv.base.retrying import next_pause_s
from shardkv.client.blocking.client import Client
from shardkv.contrib.celery.envelopes import reference_in
from shardkv.contrib.celery.outages import OUTAGES, retried, storage_as_outage
from shardkv.contrib.celery.parts import MessageParts
from shardkv.contrib.celery.routes import BindingTable, MailboxTerms, MessageBox, StoredBinding
from shardkv.errors import CursorExpired, ShardKVError, UnsupportedFormat
from shardkv.topics.format import TTL_MS, decode_value, encode_value, key_of
from shardkv.wire.spans import next_prefix

log = logging.getLogger(__name__)

KEEP_MIN_S = 60.0
"""How far a listener may fall behind, unless its queue has a longer `message_ttl`. Busy events fill the history."""
KEEP_MAX_S = 3600.0
BUFFERED_MAX = 1000
"""With this many messages waiting for the consumer, a listener leaves further ones in the history."""


def is_control_name(name: str) -> bool:
    """Return whether an exchange or queue is one of those that kombu creates for commands and their replies."""
    return name.endswith(".pidbox")


def is_event_binding(binding: StoredBinding) -> bool:
    if binding.exchange_type != "topic":
        return False
    if binding.exchange == "celeryev" or binding.queue.startswith("celeryev."):
        return True
    return bool(binding.exchange == current_app.conf.event_exchange)


def topic_name(stored_exchange: str, routing_key: str) -> str:
    return f"{stored_exchange}/{routing_key}"


def topic_key(topic: str) -> bytes:
    return b"celery-" + key_of(topic.encode())


def publish(db: Client[bytes], topic: str, payload: bytes) -> None:
    db.put(topic_key(topic), encode_value([("bytes", payload)]), ttl=TTL_MS / 1000)


class TopicListener:
    """Collects the messages of one temporary queue in this process, from its first binding on.

    Like a mailbox, it expires once it has had no consumer for `binding_ttl`.
    """

    def __init__(self, db: Client[bytes], table: BindingTable, prefix: str, queue: str, terms: MailboxTerms) -> None:
        self._db = db
        self._table = table
        self._prefix = prefix
        self._terms = terms
        self._keep_s = min(max(terms.message_ttl, KEEP_MIN_S), KEEP_MAX_S)
        self._renewal_interval_s = terms.binding_ttl / 3
        # Publishers skip a listener without a binding, so that must outlast each pause from which it can catch up.
        self._stored_terms = replace(terms, binding_ttl=max(terms.binding_ttl, self._keep_s + self._renewal_interval_s))
        self._own_name = f"{queue}.{secrets.token_hex(8)}"
        self._bindings: dict[str, StoredBinding] = {}
        """By the key that they would have under the name of the queue."""
        self._topic = ""
        self._changed = threading.Condition()
        self._messages: deque[bytes | Exception] = deque()
        self._consumers: dict[str, Callable[[int], None]] = {}
        self._used_at = time.monotonic()
        self._watches: Any = None
        """The thread works for as long as this is the object that it was started with."""

    @property
    def has_consumers(self) -> bool:
        return bool(self._consumers)

    def bind(self, binding: StoredBinding) -> None:
        """Receive the messages that are published after this returns."""
        row = self._bindings.get(binding.key)
        if row is None:
            routing_key = "" if binding.exchange_type == "fanout" else binding.routing_key
            topic = topic_name(self._prefix + binding.exchange, routing_key)
            self._topic = self._topic or topic
            # Further bindings use the mailbox, or a message that matches two of them could arrive twice.
            topic = topic if topic == self._topic else ""
            row = replace(binding, queue=self._own_name, mailbox=self._stored_terms, topic=topic)
            self._bindings[binding.key] = row
        self._start()
        self._table.add(row)

    def unbind(self, binding: StoredBinding) -> None:
        if (row := self._bindings.pop(binding.key, None)) is not None:
            self._table.remove([row])

    def attach(self, consumer_tag: str, on_news: Callable[[int], None]) -> None:
        """Call `on_news` with the number of messages that have become ready for `pop`. Any thread may do that."""
        with self._changed:
            self._consumers[consumer_tag] = on_news
            on_news(len(self._messages))
        if self._watches is None:
            self._start()
            self._renew()

    def detach(self, consumer_tag: str) -> None:
        with self._changed:
            self._consumers.pop(consumer_tag, None)
            self._used_at = time.monotonic()

    def pop(self) -> bytes | None:
        """Remove the oldest message, and return it. Raises the error that has stopped the listener."""
        with self._changed:
            self._used_at = time.monotonic()
            message = self._messages.popleft() if self._messages else None
            if len(self._messages) == BUFFERED_MAX - 1:
                self._changed.notify_all()
        if isinstance(message, Exception):
            raise message
        return message

    def put_back(self, message: bytes) -> None:
        with self._changed:
            self._messages.appendleft(message)
            self._announce(1)

    def count(self) -> int:
        return len(self._messages)

    def purge(self) -> int:
        with self._changed:
            count = len(self._messages)
            self._messages.clear()
            self._changed.notify_all()
        return count

    def close(self) -> None:
        self._stop()
        with suppress(*OUTAGES), storage_as_outage():  # they expire anyway
            self._table.remove(list(self._bindings.values()))

    def _start(self) -> None:
        self._used_at = time.monotonic()
        if self._watches is not None:
            return
        key = topic_key(self._topic)
        mail = MessageBox(self._db, self._prefix + self._own_name, self._terms).prefix.encode()
        spans = [(key, key + b"\0"), (mail, next_prefix(mail))]
        self._watches = self._db._watch_set(spans, keep=self._keep_s, timeout=None)
        threading.Thread(target=self._run, args=[self._watches], name="shardkv-celery-listen", daemon=True).start()

    def _stop(self) -> None:
        with self._changed:
            watches = self._watches
            self._watches = None
            self.purge()
        if watches is not None:
            watches.close()

    def _run(self, watches: Any) -> None:
        renew_at = time.monotonic() + self._renewal_interval_s
        policy = OutagePolicy()
        try:
            while watches is self._watches:
                self._receive(watches, until=renew_at)
                if time.monotonic() >= renew_at and watches is self._watches:
                    try:
                        renew_at = time.monotonic() + self._renewal_interval_s
                        self._renew_or_expire()
                    except ShardKVError as error:
                        renew_at = time.monotonic() + next_pause_s(policy, error)
        except Exception as error:  # noqa: BLE001
            if watches is self._watches:
                self._stop()
                self._add([error])

    def _receive(self, watches: Any, until: float) -> None:
        with self._changed:
            if not self._changed.wait_for(lambda: len(self._messages) < BUFFERED_MAX, until - time.monotonic()):
                return
        messages = []
        for change in watches.poll(max(until - time.monotonic(), 0)):
            messages += self._messages_in(change)
        if messages and watches is self._watches:
            self._add(messages)

    def _messages_in(self, change: Any) -> list[bytes | Exception]:
        if isinstance(change, CursorExpired):
            log.warning(event("messages_missed", topic=self._topic, reason=change.message))
            return []
        if change.kind != "put":
            return []
        payloads = [change.value]
        if change.key == topic_key(self._topic):
            try:
                payloads = [payload for _, payload in decode_value(change.key, change.value)]
            except UnsupportedFormat as error:
                log.warning(event("messages_missed", topic=self._topic, reason=error.message))
                return []
        return [whole_mail(self._db, payload) for payload in payloads]

    def _renew_or_expire(self) -> None:
        with self._changed:
            if not self._consumers and time.monotonic() > self._used_at + self._terms.binding_ttl:
                self._stop()
                return
        self._renew()

    def _renew(self) -> None:
        for key, row in list(self._bindings.items()):
            self._table.renew(row, is_wanted=partial(self._is_bound, key))

    def _is_bound(self, key: str) -> bool:
        return self._watches is not None and key in self._bindings

    def _add(self, messages: list[bytes | Exception]) -> None:
        with self._changed:
            self._messages.extend(messages)
            self._announce(len(messages))

    def _announce(self, count: int) -> None:
        for on_news in self._consumers.values():
            on_news(count)


def whole_mail(db: Client[bytes], payload: bytes) -> bytes:
    """Replace a reference by the message. If its parts have expired, it stays, and the channel drops it."""
    reference = reference_in(payload)
    if reference is None:
        return payload
    whole = retried(lambda: MessageParts(db, "").read(reference), "read")
    if whole is None:
        log.warning(event("messages_missed", reason="The parts of a large message have expired."))
    return whole or payload
