"""Celery on shardkv: a broker and a result backend. See docs/celery.md.

plugin.py          what kombu loads at its start, so that programs need no `register()`
transport.py       kombu's connection, with `options.py` and `outages.py`
channel.py         kombu's channel: declarations, deliveries and acknowledgements
publisher.py       stores a message, in the form of `envelopes.py`, and if it is large in `parts.py`
consumers.py       the threads that take, acknowledge and release messages, in the order of `queue_order.py`
listeners.py       commands, replies and events, on topics
workers.py         what happens only in a worker; `../lease_renewer.py` is its second process
routes.py          the stored bindings, and the mailboxes that serve temporary queues
results.py         the result backend, with `chords.py` and `result_options.py`
result_values.py   results of any size

Every program that uses kombu imports this file through `plugin.py`, so its imports are lazy.
"""

import sys
from typing import Any

lazy from celery.app.backends import BACKEND_ALIASES
lazy from celery.signals import worker_init
lazy from celery.worker.consumer import Mingle
lazy from kombu.transport import TRANSPORT_ALIASES

__all__ = ["register"]

_SCHEMES = ("shardkv", "shardkvs")
_TRANSPORT = "shardkv.contrib.celery.transport:ShardKVTransport"


def register() -> None:
    """Let Celery and kombu use `shardkv://` and `shardkvs://` URLs.

    Only a program without the entry points of an installed shardkv needs this, such as a frozen one.
    """
    for scheme in _SCHEMES:
        TRANSPORT_ALIASES[scheme] = _TRANSPORT
        BACKEND_ALIASES[scheme] = "shardkv.contrib.celery.results:ShardKVResultBackend"
    worker_init.connect(_allow_mingle)
    if "celery.worker.consumer" in sys.modules:  # a green worker loads its transport after `worker_init`
        _allow_mingle()


def _allow_mingle(**_: Any) -> None:
    """Have a new worker ask the others for the revoked tasks. Celery does that only with the brokers that it lists."""
    Mingle.compatible_transports = {*Mingle.compatible_transports, "shardkv"}
