"""kombu's channel: declarations, publishing, and the delivery of what `consumers.py` and `listeners.py` have received.

In a task queue, a message is a job with the message's priority, which is due at its ETA. The job's lease is renewed
from the moment it is taken until it is acknowledged or rejected, or its channel closes.

Invariant: a forked child never settles or deletes what its parent consumes.
"""

import atexit
import os
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cached_property, partial
from typing import Any, Self
from weakref import WeakSet

from amqp.protocol import queue_declare_ok_t
from kombu.transport import base, virtual
from kombu.utils import json
from kombu.utils.uuid import uuid

from shardkv.contrib.celery import workers
from shardkv.contrib.celery.consumers import Delivery, JobSettler, JobTaker, MailboxReader, order_of, to_deliveries
from shardkv.contrib.celery.listeners import TopicListener, whole_mail
from shardkv.contrib.celery.parts import MessageParts
from shardkv.contrib.celery.publisher import OutgoingMessage, publish_to_exchange, publish_to_queue
from shardkv.contrib.celery.routes import MailboxTerms, MessageBox, StoredBinding
from shardkv.errors import InvalidArgument
lazy from shardkv.contrib.celery.transport import ShardKVTransport

Envelope = dict[str, Any]

_channels: WeakSet[ShardKVChannel] = WeakSet()


class DeclaredQueue(queue_declare_ok_t):
    """The answer to `queue_declare`, which counts the messages only if they are asked for.

    Every publisher declares its queue, and counting takes as long as the queue is.
    """

    _count: Callable[[], int]

    def __new__(cls, queue: str, count: Callable[[], int]) -> Self:
        self: Self = super().__new__(cls, queue, 0, 0)
        self._count = count
        return self

    @cached_property
    def message_count(self) -> int:
        return self._count()

    def __iter__(self) -> Iterator[Any]:
        return iter((self.queue, self.message_count, self.consumer_count))

    def __getitem__(self, index: Any) -> Any:
        return self.queue if index == 0 else (*self,)[index]  # kombu reads the name of an anonymous queue this way

    def __repr__(self) -> str:
        return repr(queue_declare_ok_t(*self))

    def __reduce__(self) -> tuple[Any, ...]:
        return queue_declare_ok_t, (*self,)


@dataclass
class Subscription:
    """One consumer of one queue."""

    queue: str
    callback: Callable[[Any], object]
    no_ack: bool
    reader: MailboxReader | None = None
    listener: TopicListener | None = None

    @property
    def takes_jobs(self) -> bool:
        return self.reader is None and self.listener is None


class ShardKVChannel(virtual.Channel):
    """Replaces the polling and the in-memory acknowledgements of kombu's virtual channel."""

    max_priority = 255

    def __init__(self, connection: ShardKVTransport, **options: Any) -> None:
        super().__init__(connection, **options)
        self._transport = connection
        self._pid = os.getpid()
        self._subscriptions: dict[str, Subscription] = {}
        self._lock = threading.RLock()
        """Guards `_subscriptions` and `_undelivered` against the threads that take messages."""
        self._undelivered: dict[Delivery, None] = {}
        self._unacknowledged: dict[str, Delivery] = {}
        self._settler = JobSettler(connection.stored_queue)
        self._prefetch_count = 0
        self._taker: JobTaker | None = None
        _channels.add(self)

    # Queues and bindings

    def prepare_queue_arguments(self, arguments: dict[str, Any], **options: Any) -> Any:
        return base.to_rabbitmq_queue_arguments(arguments, **options)

    def queue_declare(self, queue: str | None = None, passive: bool = False, **options: Any) -> Any:
        transport = self._transport
        queue = queue or f"amq.gen-{uuid()}"
        if passive:
            return queue_declare_ok_t(queue, self._backlog(queue), 0)
        if options.get("exclusive") or options.get("auto_delete"):
            terms = MailboxTerms.from_arguments(options.get("arguments") or {})
            transport.declare_mailbox(queue, terms, is_exclusive=bool(options.get("exclusive")))
        else:
            transport.declared[queue] = None
        return DeclaredQueue(queue, partial(self._backlog, queue))

    def _backlog(self, queue: str) -> int:
        transport = self._transport
        self._settler.flush(transport.timeout_s)
        box = transport.listener(queue) or transport.mailbox(queue)
        return transport.queue(queue).counts().ready if box is None else box.count()

    def queue_bind(self, queue: str, exchange: str | None = None, routing_key: str = "", *_: Any, **__: Any) -> None:
        self._transport.bind(self._binding(queue, exchange, routing_key))

    def queue_unbind(self, queue: str, exchange: str | None = None, routing_key: str = "", *_: Any, **__: Any) -> None:
        self._transport.unbind([self._binding(queue, exchange, routing_key)])

    def _binding(self, queue: str, exchange: str | None, routing_key: str) -> StoredBinding:
        exchange = exchange or "amq.direct"
        box = self._transport.mailbox(queue)
        return StoredBinding(
            exchange=exchange,
            exchange_type=self.typeof(exchange).type,
            routing_key=routing_key or "",
            queue=queue,
            mailbox=None if box is None else box.terms,
        )

    def get_table(self, exchange: str) -> list[Any]:
        prefix = self._transport.options.prefix
        rows = map(self._table_row, self._transport.bindings.of_exchange(exchange))
        return [(routing_key, pattern, queue.removeprefix(prefix)) for routing_key, pattern, queue in rows]

    def _table_row(self, binding: StoredBinding) -> Any:
        exchange_type = self.exchange_types[binding.exchange_type]
        return exchange_type.prepare_bind(binding.queue, binding.exchange, binding.routing_key, None)

    def queue_purge(self, queue: str, **_: Any) -> int:
        transport = self._transport
        if (box := transport.listener(queue) or transport.mailbox(queue)) is not None:
            return box.purge()
        count = transport.queue(queue).purge_waiting()
        MessageParts(transport.db, transport.queue(queue).name).sweep()
        return count

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **_: Any) -> None:
        if if_empty and self.queue_declare(queue, passive=True).message_count:
            return
        self._transport.unbind(self._transport.bindings_of(queue))
        if not self._transport.close_listener(queue):
            self.queue_purge(queue)

    def exchange_delete(self, exchange: str, **_: Any) -> None:
        self._transport.unbind_exchange(exchange)
        self.state.exchanges.pop(exchange, None)

    # Publishing

    def basic_publish(self, message: Envelope, exchange: str, routing_key: str, **_: Any) -> None:
        self._inplace_augment_message(message, exchange, routing_key)
        outgoing = OutgoingMessage(
            payload=json.dumps(message).encode(),
            priority=self._get_message_priority(message),
            delay_s=_delay_s(message),
            ttl_s=float(message["properties"].get("expiration") or 0) / 1000,
        )
        if exchange:
            publish_to_exchange(self._transport, exchange, partial(self._matches, routing_key or ""), outgoing)
        else:
            publish_to_queue(self._transport, routing_key, outgoing)

    def _matches(self, routing_key: str, binding: StoredBinding) -> bool:
        exchange_type = self.exchange_types[binding.exchange_type]
        return bool(exchange_type.lookup([self._table_row(binding)], binding.exchange, routing_key, None))

    # Consuming

    def basic_qos(self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False) -> None:
        self._prefetch_count = prefetch_count
        if self._taker is not None:
            self._taker.set_prefetch_count(prefetch_count)

    def basic_consume(self, queue: str, no_ack: bool, callback: Any, consumer_tag: str, **_: Any) -> None:
        transport = self._transport
        listener = transport.listener(queue)
        box = transport.mailbox(queue) if listener is None else None
        subscription = Subscription(queue, callback, no_ack, listener=listener)
        with self._lock:
            self._subscriptions[consumer_tag] = subscription
            if box is not None:
                subscription.reader = self._start_reader(queue, box)
            elif listener is None:
                self._update_taker()
        if listener is not None:
            inbox = transport.inbox
            deliver = partial(self._deliver_from, listener, consumer_tag)
            listener.attach(consumer_tag, lambda count: inbox.post(*[deliver] * count))

    def _start_reader(self, queue: str, box: MessageBox) -> MailboxReader:
        transport = self._transport

        def on_message(payload: bytes) -> None:
            self._on_arrival([Delivery(queue, payload=payload)])

        return MailboxReader(transport.db, box, transport.inbox, on_message, partial(transport.renew_bindings, queue))

    def basic_cancel(self, consumer_tag: str) -> None:
        if self._pid != os.getpid():
            return
        with self._lock:
            subscription = self._subscriptions.pop(consumer_tag, None)
            if subscription is None:
                return
            if subscription.takes_jobs:
                self._update_taker()
            if self._subscription_of(subscription.queue) is None:
                for delivery in [each for each in self._undelivered if each.queue == subscription.queue]:
                    self._leave_inbox(delivery)
                    self._requeue(delivery)
        if subscription.listener is not None:
            subscription.listener.detach(consumer_tag)
        if subscription.reader is not None:
            subscription.reader.stop(self._transport.timeout_s)

    def _update_taker(self) -> None:
        transport = self._transport
        if self._taker is None:
            renewer = self._settler.renewer = transport.new_renewer()
            self._taker = JobTaker(
                transport.db, transport.options, transport.stored_queue, transport.inbox, renewer, self._on_arrival
            )
            self._taker.set_prefetch_count(self._prefetch_count)
        self._taker.set_queues(list({each.queue: None for each in self._subscriptions.values() if each.takes_jobs}))

    def _subscription_of(self, queue: str) -> Subscription | None:
        return next((each for each in self._subscriptions.values() if each.queue == queue), None)

    def _on_arrival(self, deliveries: list[Delivery]) -> None:
        """Hand messages to the connection's thread. Runs in the thread that took them."""
        with self._lock:
            self._undelivered.update(dict.fromkeys(deliveries))
            for delivery in deliveries:
                if self._subscription_of(delivery.queue) is None:
                    self._leave_inbox(delivery)
                    self._requeue(delivery)
        self._transport.inbox.post(*(partial(self._deliver, delivery) for delivery in deliveries))

    def _leave_inbox(self, delivery: Delivery) -> None:
        del self._undelivered[delivery]
        if delivery.job is not None and self._taker is not None:
            self._taker.on_delivered()

    def _deliver(self, delivery: Delivery) -> bool:
        with self._lock:
            subscription = self._subscription_of(delivery.queue)
            if subscription is None or delivery not in self._undelivered:
                return False
            self._leave_inbox(delivery)
        return self._call_back(subscription, delivery)

    def _deliver_from(self, listener: TopicListener, consumer_tag: str) -> bool:
        subscription = self._subscriptions.get(consumer_tag)
        if subscription is None or (payload := listener.pop()) is None:
            return False
        return self._call_back(subscription, Delivery(subscription.queue, payload=payload, listener=listener))

    def _call_back(self, subscription: Subscription, delivery: Delivery) -> bool:
        message = self._to_message(delivery, no_ack=subscription.no_ack)
        if message is None:
            return False
        subscription.callback(message)
        return True

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> Any:
        while (delivery := self._get_delivery(queue)) is not None:
            if (message := self._to_message(delivery, no_ack=no_ack)) is not None:
                return message
        return None

    def _get_delivery(self, queue: str) -> Delivery | None:
        transport = self._transport
        with self._lock:
            for delivery in self._undelivered:
                if delivery.queue == queue:
                    self._leave_inbox(delivery)
                    return delivery
        self._settler.flush(transport.timeout_s)  # a message that was just requeued
        if (listener := transport.listener(queue)) is not None:
            payload = listener.pop()
            return None if payload is None else Delivery(queue, payload=payload, listener=listener)
        if (box := transport.mailbox(queue)) is not None:
            payload = box.pop()
            return None if payload is None else Delivery(queue, payload=whole_mail(transport.db, payload))
        order = order_of([queue], transport.options)
        for name in order.next_order(time.monotonic()):
            if (job := transport.stored_queue(name).take(lease=transport.options.lease_s)) is not None:
                job.keep()
                for delivery in to_deliveries(transport.db, order, [job]):
                    delivery.is_prefetched = False
                    return delivery
        return None

    def _to_message(self, delivery: Delivery, *, no_ack: bool) -> Any:
        """Return None for a payload that is no message. A job with one becomes a dead letter."""
        if delivery.payload is None and delivery.parts is not None:
            self._fail(delivery, "A part of this large message was deleted.")
            return None
        try:
            envelope = json.loads(delivery.job.payload if delivery.job and not delivery.parts else delivery.payload)
            properties = envelope["properties"]
            properties["delivery_tag"] = uuid()  # a message may come back while its last delivery is still held
            properties.pop(workers.RECEIPT, None)  # a program may have published the properties of a delivery
            if delivery.job is not None:
                properties["delivery_info"]["redelivered"] = delivery.job.attempt > 1
                delivery.has_receipt = workers.acknowledges_early((envelope.get("headers") or {}).get("task"))
                if delivery.has_receipt:
                    properties[workers.RECEIPT] = workers.receipt_of(delivery.job)
            message = self.Message(envelope, channel=self)
        except (ValueError, TypeError, KeyError, AttributeError, InvalidArgument) as error:
            self._fail(delivery, f"The payload is not a Celery message: {error!r}")
            return None
        if no_ack:
            self._finish(delivery)
        else:
            self._unacknowledged[message.delivery_tag] = delivery
        return message

    # Settling. Any thread may do that.

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        tags = list(self._unacknowledged) if multiple and delivery_tag in self._unacknowledged else [delivery_tag]
        for tag in tags[: tags.index(delivery_tag) + 1]:
            if (delivery := self._unacknowledged.pop(tag, None)) is not None:
                self._finish(delivery)

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        delivery = self._unacknowledged.pop(delivery_tag, None)
        if delivery is None:
            return
        if requeue and delivery.job is None:
            self._requeue(delivery)
        else:
            # Unlike a release, this counts the attempt, so the next delivery is marked as redelivered.
            self._fail(delivery, "The worker rejected the message.", retry=requeue)

    def basic_recover(self, requeue: bool = False) -> None:
        for tag in list(self._unacknowledged):
            if (delivery := self._unacknowledged.pop(tag, None)) is not None:
                self._requeue(delivery)

    def _finish(self, delivery: Delivery) -> None:
        if delivery.job is not None:
            self._settler.finish(delivery.job, has_receipt=delivery.has_receipt)
            if delivery.parts is not None:
                parts = MessageParts(self._transport.db, delivery.job.queue)
                self._settler.run(partial(parts.delete_if_unused, delivery.parts.id))
        self._on_settled(delivery)

    def _requeue(self, delivery: Delivery) -> None:
        if delivery.job is not None:
            self._settler.run(delivery.job.release, delivery.job)
        elif delivery.payload is not None and delivery.listener is not None:
            delivery.listener.put_back(delivery.payload)
        elif delivery.payload is not None and self._transport.mailbox(delivery.queue) is not None:
            message = OutgoingMessage(delivery.payload, priority=0, delay_s=0, ttl_s=0)
            self._settler.run(partial(publish_to_queue, self._transport, delivery.queue, message))
        self._on_settled(delivery)

    def _fail(self, delivery: Delivery, reason: str, *, retry: bool = False) -> None:
        if delivery.job is not None:
            self._settler.run(partial(delivery.job.fail, reason, retry=retry), delivery.job)
        self._on_settled(delivery)

    def _on_settled(self, delivery: Delivery) -> None:
        if delivery.job is not None and delivery.is_prefetched and self._taker is not None:
            self._taker.on_settled()

    def close(self) -> None:
        """Put the unacknowledged messages back, and wait until all acknowledgements are stored."""
        if not self.closed and self._pid == os.getpid():
            for consumer_tag in list(self._subscriptions):
                self.basic_cancel(consumer_tag)
            if self._taker is not None:
                self._taker.join(self._transport.timeout_s)
            self.basic_recover()
            self._settler.flush(self._transport.timeout_s)
            self._settler.close()
            if self._settler.renewer is not None:
                self._settler.renewer.close()
        super().close()


@atexit.register
def _close_consumers() -> None:
    """`celery migrate` exits without closing. Its last acknowledgements would be lost, and its messages stay held."""
    for channel in list(_channels):
        if channel._taker is not None:
            channel.close()


def _delay_s(message: Envelope) -> float:
    """Return the seconds until a task's ETA. Like Celery's workers, this takes a time without a zone as UTC."""
    try:
        eta = datetime.fromisoformat(message["headers"]["eta"])
    except KeyError, TypeError, ValueError:
        return 0.0  # the worker reports an invalid one
    return max(eta.replace(tzinfo=eta.tzinfo or UTC).timestamp() - time.time(), 0.0)
