"""Stores a message in the task queues, mailboxes and topics that its exchange and routing key select."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from shardkv.contrib.celery import listeners
from shardkv.contrib.celery.envelopes import marked
from shardkv.contrib.celery.parts import MessageParts, store_in_any_size
from shardkv.contrib.celery.routes import MessageBox, StoredBinding, exchange_prefix
lazy from shardkv.contrib.celery.transport import ShardKVTransport


class OutgoingMessage(NamedTuple):
    """A message, and what its envelope says about its delivery."""

    payload: bytes
    priority: int
    delay_s: float
    ttl_s: float
    """In a mailbox; 0: that of the mailbox."""


def publish_to_queue(transport: ShardKVTransport, queue: str, message: OutgoingMessage) -> None:
    box = transport.mailbox(queue)
    if box is None:
        _put_job(transport, transport.options.prefix + queue, message, is_marked=True)
    else:
        _put_mail(transport, [box], set(), message)


def publish_to_exchange(
    transport: ShardKVTransport, exchange: str, matches: Callable[[StoredBinding], bool], message: OutgoingMessage
) -> None:
    stored_exchange = transport.options.prefix + exchange
    own = transport.guarded(exchange_prefix(stored_exchange), partial(transport.bindings.of_exchange, exchange))
    inherited = transport.guarded(exchange_prefix(exchange), partial(transport.bindings.inherited, exchange, own))
    topics = set()
    if listeners.is_control_name(exchange) and not exchange.startswith("reply."):
        # The binding of a worker that was stalled may have expired, but it must still hear of revocations.
        topics.add(listeners.topic_name(stored_exchange, ""))
    by_queue: dict[str, StoredBinding] = {}
    for binding in filter(matches, [*own, *inherited]):
        if binding.topic or binding.queue not in by_queue:
            by_queue[binding.queue] = binding
    boxes = []
    for queue, binding in by_queue.items():
        if binding.topic:
            topics.add(binding.topic)
        elif binding.mailbox is not None:
            boxes.append(MessageBox(transport.db, queue, binding.mailbox))
        else:
            # Without the mark, this site's workers take it from an inherited queue too.
            _put_job(transport, queue, message, is_marked=binding not in inherited)
    _put_mail(transport, boxes, topics, message)


def _put_job(transport: ShardKVTransport, stored_name: str, message: OutgoingMessage, *, is_marked: bool) -> None:
    queue = transport.stored_queue(stored_name)

    def store(part_bytes: int | None) -> None:
        put: Callable[..., object]
        if part_bytes is None:
            put = partial(queue.put, marked(message.payload) if is_marked else message.payload)
        else:
            parts = MessageParts(transport.db, stored_name, part_bytes)
            put = partial(parts.put_job, message.payload, is_marked=is_marked)
        transport.guarded(queue._keys.move.decode(), partial(put, delay=message.delay_s, priority=message.priority))

    store_in_any_size(message.payload, store)


def _put_mail(transport: ShardKVTransport, boxes: list[MessageBox], topics: set[str], message: OutgoingMessage) -> None:
    db = transport.db

    def store(part_bytes: int | None) -> None:
        payload = message.payload
        if part_bytes is not None:
            ttl_s = max((box.terms.message_ttl for box in boxes), default=0)
            payload = MessageParts(db, "", part_bytes).put_expiring(payload, ttl_s)
        payload = marked(payload)
        for topic in topics:  # first, since their values are the largest: a refusal precedes every delivery
            transport.guarded(listeners.topic_key(topic).decode(), partial(listeners.publish, db, topic, payload))
        for box in boxes:
            transport.guarded(box.prefix, partial(box.put, payload, ttl=message.ttl_s))

    if boxes or topics:
        store_in_any_size(message.payload, store)
