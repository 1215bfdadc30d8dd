"""Celery's broker: a kombu transport on shardkv queues and topics. It holds what the channels of a connection share."""

import os
from collections.abc import Callable
from contextlib import suppress
from functools import cache, cached_property, partial
from typing import Any
from urllib.parse import quote
from weakref import WeakValueDictionary

from kombu.transport import virtual

from shardkv import Queue
from shardkv.client.blocking.client import Client
from shardkv.client.core.connection_settings import timeout_in
from shardkv.contrib.celery import workers
from shardkv.contrib.celery.channel import ShardKVChannel
from shardkv.contrib.celery.consumers import Inbox
from shardkv.contrib.celery.listeners import TopicListener, is_control_name, is_event_binding
from shardkv.contrib.celery.options import to_options
from shardkv.contrib.celery.outages import OUTAGES, OutageBreaker, storage_as_outage
from shardkv.contrib.celery.routes import (
    BindingTable,
    MailboxTerms,
    MessageBox,
    StoredBinding,
    default_binding,
    exchange_prefix,
)
from shardkv.contrib.celery.urls import split_password, with_password
from shardkv.contrib.clients import shared_client
from shardkv.contrib.lease_renewer import LeaseRenewer
from shardkv.errors import InvalidArgument
from shardkv.version import __version__

_breaker_of = cache(OutageBreaker)
_event_queues: WeakValueDictionary[tuple[object, ...], ShardKVTransport] = WeakValueDictionary()
"""The connection that listens for each queue of events. Celery's receiver consumes on a clone of its connection."""


class ShardKVTransport(virtual.Transport):
    """Celery's broker, as one kombu connection. All connections of a process share a client.

    `broker_transport_options` can have:

    - `lease`: seconds until the tasks of a lost worker return. Keep it well above the time of a failover. Default: 30.
    - `max_attempts`: a task that was requeued or has lost its lease this many times becomes a dead letter. Tasks that a
      lost worker had only prefetched count too. Default: no limit.
    - `timeout`: seconds that a call waits for the cluster. Celery then retries by its own policy. Default: 15.
    - `global_keyprefix`: keeps the tasks, commands and events of several sites apart. With `shop:`, the Celery queue
      `celery` is the shardkv queue `shop:celery`. Default: none.
    - `inherit_unprefixed`: whether a program with a prefix also runs the tasks of an old format, which has no
      prefix. If there are none, False saves some requests. Default: True.
    - `queue_order_strategy`: with `"priority"`, a worker takes from the first of its queues that has a task; with
      `"sorted"`, in alphabetical order. Default: `"round_robin"`.

    `body_encoding` and kombu's options for connecting, such as `max_retries`, also work. Any other option has no
    effect, and each process logs `broker_option_has_no_effect` once, with advice on what replaces it.

    After `delay` has failed in an outage, its process checks the cluster before each write, and so fails within the 3
    seconds of Celery's retries. It stops checking 10 seconds after the last failure, and after a minute at most. Inside
    a worker, each retry waits for the whole timeout.

    With any pool but prefork, a task can stop all threads of its worker. So such a worker starts a second Python
    process, `shardkv.contrib.lease_renewer`. It renews the leases for as long as the worker exists and is not stopped
    by a signal or a debugger. A program that is bundled without an interpreter, as by PyInstaller, cannot start that
    process, and logs `lease_renewer_not_started`. If that process is frozen, the worker continues without it, and logs
    `lease_renewer_stalled` once it can no longer send to it.

    A message can have any size that fits into memory. One that is larger than a value, by default 16 MiB or about 12 MB
    of arguments, is stored in parts. They are deleted when the task is acknowledged. If you cancel the task with
    `shardkv queue`, a worker of the queue deletes them within about a minute. If a publisher dies halfway, that happens
    ten minutes later.

    Commands such as `revoke` and `inspect`, their replies, and events use topics, with keys that start with
    `celery-topic:`. Each worker gets every command that is sent after its start, even if several have the same name. A
    monitor such as Flower gets every event, unless it falls behind by a minute, or by `event_queue_ttl` if that is
    longer. For workers, the limit is `control_queue_ttl`, five minutes by default. Neither can exceed an hour. Beyond
    the limit, they log `messages_missed` and continue. While no monitor is running, events are not stored.

    Direct, topic and fanout exchanges work, and their bindings are stored. A message that matches no binding is
    dropped.

    Queues that are `exclusive` or `auto_delete`, as for `Broadcast`, have no leases, priorities or delays. As with
    RabbitMQ, consumers of the same name share their messages, which expire after `message_ttl`. Their bindings expire
    once they have had no consumer for `expires`, or for a minute if that is longer. A consumer that returns later logs
    `messages_missed`. Other queues ignore these two arguments.
    """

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
        self.options = to_options(client.transport_options, timeout_in(client.hostname))
        self.timeout_s = self.options.timeout_s
        workers.connect_signals()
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
        """The bindings that this connection has added, by key, except those of listeners."""
        self._listeners: dict[str, TopicListener] = {}

    @cached_property
    def db(self) -> Client[bytes]:
        return shared_client(self.client.hostname, **self._client_options())

    def _client_options(self) -> dict[str, Any]:
        return {"user": self.client.userid, "password": self.client.password, "timeout": self.options.timeout_s}

    @cached_property
    def bindings(self) -> BindingTable:
        return BindingTable(self.db, self.options.prefix, inherits=self.options.inherits)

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

    @storage_as_outage()
    def guarded[Result](self, place: str, call: Callable[[], Result]) -> Result:
        """Make a call of a publisher. No user waits for a worker, so that waits for the cluster in each retry."""
        return call() if workers.is_in_worker() else _breaker_of(self.db).call(place, call)

    def new_renewer(self) -> LeaseRenewer | None:
        """Return None if the threads of this process can always renew its leases."""
        if not workers.tasks_run_in_this_process():
            return None
        return LeaseRenewer(self.client.hostname, self._client_options(), self.options.lease_s)

    # Queues and bindings

    def queue(self, name: str) -> Queue[bytes]:
        return self.stored_queue(self.options.prefix + name)

    def stored_queue(self, name: str) -> Queue[bytes]:
        if name not in self._queues:
            # The option `max_attempts` counts every lease that has ended, also those of prefetched tasks.
            max_attempts = self.options.max_attempts
            counting: dict[str, Any] = {} if max_attempts is None else {"max_interruptions": 0}
            self._queues[name] = self.db.queue(name, max_attempts=max_attempts, backoff=0, **counting)
        return self._queues[name]

    def mailbox(self, queue: str) -> MessageBox | None:
        """Return None for a task queue."""
        if queue in self.declared:
            return self.declared[queue]
        place = exchange_prefix(self.options.prefix + default_binding(queue).exchange)
        return self.guarded(place, partial(self.bindings.mailbox, queue))

    @storage_as_outage()
    def declare_mailbox(self, queue: str, terms: MailboxTerms, *, is_exclusive: bool) -> None:
        box = self.declared[queue] = MessageBox(self.db, self.options.prefix + queue, terms)
        if is_control_name(queue):
            return  # its binding starts a listener, which has a mailbox of its own
        if is_exclusive and queue not in self._exclusive:
            box.purge()  # it must not get what was meant for its predecessor
            self._exclusive.add(queue)
        self.bind(default_binding(queue, terms))

    @storage_as_outage()
    def bind(self, binding: StoredBinding) -> None:
        if binding.mailbox is not None and (is_control_name(binding.queue) or is_event_binding(binding)):
            self._listener_for(binding.queue, binding.mailbox).bind(binding)
            return
        self.guarded(exchange_prefix(self.options.prefix + binding.exchange), partial(self.bindings.add, binding))
        self._bound[binding.key] = binding

    @storage_as_outage()
    def unbind(self, bindings: list[StoredBinding]) -> None:
        for binding in bindings:
            self._bound.pop(binding.key, None)
            if binding.queue in self._listeners:
                self._listeners[binding.queue].unbind(binding)
        self.bindings.remove(bindings)

    def unbind_exchange(self, exchange: str) -> None:
        self._bound = {key: binding for key, binding in self._bound.items() if binding.exchange != exchange}
        self.bindings.clear(exchange)

    def bindings_of(self, queue: str) -> list[StoredBinding]:
        """Return the bindings of a queue that this connection has added."""
        return [binding for binding in list(self._bound.values()) if binding.queue == queue]

    def renew_bindings(self, queue: str) -> None:
        for binding in self.bindings_of(queue):
            self.bindings.renew(binding, is_wanted=partial(self._bound.__contains__, binding.key))

    # Listeners

    def listener(self, queue: str) -> TopicListener | None:
        """Return None unless the queue is one of commands, replies or events, and this connection has bound it."""
        return self._listeners.get(queue)

    def _listener_for(self, queue: str, terms: MailboxTerms) -> TopicListener:
        if queue in self._listeners:
            return self._listeners[queue]
        listener = None
        if not is_control_name(queue):
            key = (self._pid, self.db, self.options.prefix, queue)
            if (declarer := _event_queues.get(key)) is not None:
                listener = declarer._hand_over(queue)
            _event_queues[key] = self
        self._listeners[queue] = listener or TopicListener(self.db, self.bindings, self.options.prefix, queue, terms)
        return self._listeners[queue]

    def _hand_over(self, queue: str) -> TopicListener | None:
        """Give up the listener of a queue with the messages that it has collected, unless it has a consumer."""
        listener = self._listeners.get(queue)
        return None if listener is None or listener.has_consumers else self._listeners.pop(queue, None)

    def close_listener(self, queue: str) -> bool:
        """Returns whether the queue had one."""
        listener = self._listeners.pop(queue, None)
        if listener is not None:
            listener.close()
        return listener is not None

    # The connection

    def verify_connection(self, connection: Any) -> bool:
        """Have kombu connect again in a forked child. Its pools notice only the forks of `multiprocessing`."""
        return self._pid == os.getpid()

    def establish_connection(self) -> Any:
        if self._pid != os.getpid():
            self._start_in_this_process()
        _breaker_of(self.db).ping(self.client.connect_timeout or None)
        return super().establish_connection()

    def close_connection(self, connection: Any) -> None:
        super().close_connection(connection)
        if self._pid != os.getpid():
            return
        for queue in list(self._listeners):
            self.close_listener(queue)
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
