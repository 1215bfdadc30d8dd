"""Celery's broker: a kombu transport on shardkv queues.

A message is kombu's usual JSON envelope. In a task queue, it is a job with the message's priority, which is due at its
ETA. The job's lease is renewed from the moment it is taken until it is acknowledged or rejected, or its channel closes.

Invariant: a forked child never settles or deletes what its parent consumes.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cached_property, partial
from typing import Any
from urllib.parse import quote

from amqp.protocol import queue_declare_ok_t
from kombu.transport import base, virtual
from kombu.utils import json
from kombu.utils.uuid import uuid

from shardkv import Queue, QueueJob
from shardkv.client.blocking.client import Client
from shardkv.contrib.celery.consumers import OUTAGES, Delivery, Inbox, JobSettler, JobTaker, MailboxReader
from shardkv.contrib.celery.routes import BindingTable, MailboxTerms, MessageBox, StoredBinding, default_binding
from shardkv.contrib.celery.urls import split_password, with_password
from shardkv.contrib.clients import shared_client
from shardkv.errors import InvalidArgument
from shardkv.version import __version__

DEFAULT_LEASE_S = 30.0
DEFAULT_TIMEOUT_S = 15.0
"""Longer than a failover. After a timeout, Celery publishes again, and the task may then run twice."""

Envelope = dict[str, Any]


@dataclass
class Subscription:
    """One consumer of one queue."""

    queue: str
    callback: Callable[[Any], object]
    no_ack: bool
    reader: MailboxReader | None = None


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
        self._settler = JobSettler(connection.queue)
        self._prefetch_count = 0
        self._taker: JobTaker | None = None

    # Queues and bindings

    def prepare_queue_arguments(self, arguments: dict[str, Any], **options: Any) -> Any:
        return base.to_rabbitmq_queue_arguments(arguments, **options)

    def queue_declare(self, queue: str | None = None, passive: bool = False, **options: Any) -> Any:
        transport = self._transport
        queue = queue or f"amq.gen-{uuid()}"
        if passive:
            self._settler.flush(transport.timeout_s)
            box = transport.mailbox(queue)
            return queue_declare_ok_t(queue, transport.queue(queue).counts().ready if box is None else box.count(), 0)
        if options.get("exclusive") or options.get("auto_delete"):
            terms = MailboxTerms.from_arguments(options.get("arguments") or {})
            transport.declare_mailbox(queue, terms, is_exclusive=bool(options.get("exclusive")))
        else:
            transport.declared[queue] = None
        return queue_declare_ok_t(queue, 0, 0)  # every publisher declares, and counting takes as long as the queue is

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
        return [self._table_row(binding) for binding in self._transport.bindings.of_exchange(exchange)]

    def _table_row(self, binding: StoredBinding) -> Any:
        exchange_type = self.exchange_types[binding.exchange_type]
        return exchange_type.prepare_bind(binding.queue, binding.exchange, binding.routing_key, None)

    def queue_purge(self, queue: str, **_: Any) -> int:
        box = self._transport.mailbox(queue)
        return self._transport.queue(queue).purge() if box is None else box.purge()

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **_: Any) -> None:
        if if_empty and self.queue_declare(queue, passive=True).message_count:
            return
        self._transport.unbind(self._transport.bindings_of(queue))
        self.queue_purge(queue)

    def exchange_delete(self, exchange: str, **_: Any) -> None:
        self._transport.unbind(self._transport.bindings.of_exchange(exchange))
        self.state.exchanges.pop(exchange, None)

    # Publishing

    def basic_publish(self, message: Envelope, exchange: str, routing_key: str, **_: Any) -> None:
        self._inplace_augment_message(message, exchange, routing_key)
        payload = json.dumps(message).encode()
        for queue, box in self._destinations(exchange, routing_key).items():
            if box is None:
                priority = self._get_message_priority(message)
                self._transport.queue(queue).put(payload, delay=_delay_s(message), priority=priority)
            else:
                box.put(payload, ttl=float(message["properties"].get("expiration") or 0) / 1000)

    def _destinations(self, exchange: str, routing_key: str) -> dict[str, MessageBox | None]:
        """Return the queues that get a message, each with its mailbox if it is one."""
        transport = self._transport
        if not exchange:
            return {routing_key: transport.mailbox(routing_key)}
        found: dict[str, MessageBox | None] = {}
        for binding in transport.bindings.of_exchange(exchange):
            exchange_type = self.exchange_types[binding.exchange_type]
            if exchange_type.lookup([self._table_row(binding)], exchange, routing_key or "", None):
                terms = binding.mailbox
                found[binding.queue] = None if terms is None else MessageBox(transport.db, binding.queue, terms)
        return found

    # Consuming

    def basic_qos(self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False) -> None:
        self._prefetch_count = prefetch_count
        if self._taker is not None:
            self._taker.set_prefetch_count(prefetch_count)

    def basic_consume(self, queue: str, no_ack: bool, callback: Any, consumer_tag: str, **_: Any) -> None:
        transport = self._transport
        box = transport.mailbox(queue)
        subscription = Subscription(queue, callback, no_ack)
        with self._lock:
            self._subscriptions[consumer_tag] = subscription
            if box is None:
                self._update_taker()
            else:
                subscription.reader = MailboxReader(
                    transport.db,
                    box,
                    transport.inbox,
                    on_message=lambda payload: self._on_arrival([Delivery(queue, mail=payload)]),
                    renew=partial(transport.renew_bindings, queue),
                )

    def basic_cancel(self, consumer_tag: str) -> None:
        if self._pid != os.getpid():
            return
        with self._lock:
            subscription = self._subscriptions.pop(consumer_tag, None)
            if subscription is None:
                return
            if subscription.reader is None:
                self._update_taker()
            if self._subscription_of(subscription.queue) is None:
                for delivery in [each for each in self._undelivered if each.queue == subscription.queue]:
                    self._leave_inbox(delivery)
                    self._requeue(delivery)
        if subscription.reader is not None:
            subscription.reader.stop(self._transport.timeout_s)

    def _update_taker(self) -> None:
        if self._taker is None:
            self._taker = JobTaker(self._transport.inbox, self._transport.lease_s, self._on_taken)
            self._taker.set_prefetch_count(self._prefetch_count)
        names = {each.queue: None for each in self._subscriptions.values() if each.reader is None}
        self._taker.set_queues([self._transport.queue(name) for name in names])

    def _subscription_of(self, queue: str) -> Subscription | None:
        return next((each for each in self._subscriptions.values() if each.queue == queue), None)

    def _on_taken(self, jobs: list[QueueJob[bytes]]) -> None:
        self._on_arrival([Delivery(job.queue, job) for job in jobs])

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
        if (box := transport.mailbox(queue)) is not None:
            payload = box.pop()
            return None if payload is None else Delivery(queue, mail=payload)
        job = transport.queue(queue).take(lease=transport.lease_s)
        if job is None:
            return None
        job.keep()
        return Delivery(queue, job, is_prefetched=False)

    def _to_message(self, delivery: Delivery, *, no_ack: bool) -> Any:
        """Return None for a payload that is no message. A job with one becomes a dead letter."""
        try:
            envelope = json.loads(delivery.mail if delivery.job is None else delivery.job.payload)
            properties = envelope["properties"]
            properties["delivery_tag"] = uuid()  # a message may come back while its last delivery is still held
            if delivery.job is not None:
                properties["delivery_info"]["redelivered"] = delivery.job.attempt > 1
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
            self._settler.finish(delivery.job)
        self._on_settled(delivery)

    def _requeue(self, delivery: Delivery) -> None:
        if delivery.job is not None:
            self._settler.run(delivery.job.release)
        elif (box := self._transport.mailbox(delivery.queue)) is not None:
            self._settler.run(partial(box.put, delivery.mail))
        self._on_settled(delivery)

    def _fail(self, delivery: Delivery, reason: str, *, retry: bool = False) -> None:
        if delivery.job is not None:
            self._settler.run(partial(delivery.job.fail, reason, retry=retry))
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
        super().close()


def _delay_s(message: Envelope) -> float:
    """Return the seconds until a task's ETA. Like Celery's workers, this takes a time without a zone as UTC."""
    try:
        eta = datetime.fromisoformat(message["headers"]["eta"])
    except (KeyError, TypeError, ValueError):
        return 0.0  # the worker reports an invalid one
    return max(eta.replace(tzinfo=eta.tzinfo or UTC).timestamp() - time.time(), 0.0)


class ShardKVTransport(virtual.Transport):
    """One kombu connection. All those of a process share a client."""

    Channel = ShardKVChannel
    driver_type = "shardkv"
    driver_name = "shardkv"
    can_parse_url = True
    connection_errors = (*virtual.Transport.connection_errors, *OUTAGES)
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset(["direct", "topic", "fanout"])
    )

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        if len(client.alt) > 1:
            raise InvalidArgument(
                "The broker URL has a semicolon, or is a list.",
                hint="Separate routers with commas: shardkv://HOST:PORT,HOST:PORT. In a password, write %3B.",
            )
        if client.ssl and not client.hostname.startswith("shardkvs:"):
            raise InvalidArgument("broker_use_ssl does not apply to shardkv.", hint="For TLS, use a shardkvs:// URL.")
        # `celery inspect stats` shows the connection's host name, and omits only its password.
        client.hostname, password = split_password(client.hostname)
        client.password = password or client.password
        settings = client.transport_options
        self.lease_s = float(settings.get("lease", DEFAULT_LEASE_S))
        self.timeout_s = float(settings.get("timeout", DEFAULT_TIMEOUT_S))
        self._max_attempts = settings.get("max_attempts")
        self._queues: dict[str, Queue[bytes]] = {}
        self._start_in_this_process()

    def _start_in_this_process(self) -> None:
        """Set what a forked child must not share with its parent."""
        self._pid = os.getpid()
        self._loop: Any = None
        with suppress(AttributeError):
            del self.inbox
        self.channels.clear()
        self._avail_channels.clear()
        self.declared: dict[str, MessageBox | None] = {}
        """The queues that this connection has declared, each with its mailbox if it is one."""
        self._exclusive: set[str] = set()
        self._bound: dict[str, StoredBinding] = {}
        """The bindings that this connection has added, by key."""

    @cached_property
    def db(self) -> Client[bytes]:
        client = self.client
        return shared_client(client.hostname, user=client.userid, password=client.password, timeout=self.timeout_s)

    @cached_property
    def bindings(self) -> BindingTable:
        return BindingTable(self.db)

    @cached_property
    def inbox(self) -> Inbox:
        return Inbox()

    def driver_version(self) -> str:
        return __version__

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        url, _ = split_password(self.client.hostname)
        if not self.client.password or "@" not in url:
            return url
        return with_password(url, quote(self.client.password, safe="") if include_password else mask)

    # Queues and bindings

    def queue(self, name: str) -> Queue[bytes]:
        if name not in self._queues:
            # The option `max_attempts` counts every lease that has ended, also those of prefetched tasks.
            counting: dict[str, Any] = {} if self._max_attempts is None else {"max_interruptions": 0}
            self._queues[name] = self.db.queue(name, max_attempts=self._max_attempts, backoff=0, **counting)
        return self._queues[name]

    def mailbox(self, queue: str) -> MessageBox | None:
        """Return None for a task queue."""
        if queue in self.declared:
            return self.declared[queue]
        terms = self.bindings.mailbox_terms(queue)
        return None if terms is None else MessageBox(self.db, queue, terms)

    def declare_mailbox(self, queue: str, terms: MailboxTerms, *, is_exclusive: bool) -> None:
        box = MessageBox(self.db, queue, terms)
        if is_exclusive and queue not in self._exclusive:
            box.purge()  # a restarted worker must not obey a `shutdown` that was meant for its predecessor
            self._exclusive.add(queue)
        self.declared[queue] = box
        self.bind(default_binding(queue, terms))

    def bind(self, binding: StoredBinding) -> None:
        self.bindings.add(binding)
        self._bound[binding.key] = binding

    def unbind(self, bindings: list[StoredBinding]) -> None:
        for binding in bindings:
            self._bound.pop(binding.key, None)
        self.bindings.remove(bindings)

    def bindings_of(self, queue: str) -> list[StoredBinding]:
        """Return the bindings of a queue that this connection has added."""
        return [binding for binding in list(self._bound.values()) if binding.queue == queue]

    def renew_bindings(self, queue: str) -> None:
        for binding in self.bindings_of(queue):
            self.bindings.add(binding)

    # The connection

    def verify_connection(self, connection: Any) -> bool:
        """Have kombu connect again in a forked child. Its pools notice only the forks of `multiprocessing`."""
        return self._pid == os.getpid()

    def establish_connection(self) -> Any:
        if self._pid != os.getpid():
            self._start_in_this_process()
        self.db.ping(timeout=self.client.connect_timeout or None)
        return super().establish_connection()

    def close_connection(self, connection: Any) -> None:
        super().close_connection(connection)
        if self._pid != os.getpid():
            return
        if self._loop is not None and self.inbox.fileno() in self._loop.readers:
            self._loop.remove_reader(self.inbox.fileno())
        if "inbox" in vars(self):
            self.inbox.close()
            del self.inbox
        with suppress(*OUTAGES):  # they expire anyway
            self.unbind([binding for queue in self._exclusive for binding in self.bindings_of(queue)])

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        if not self.inbox.deliver_one(timeout):
            raise TimeoutError

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        self._loop = loop
        loop.add_reader(self.inbox.fileno(), self.inbox.deliver_all)
