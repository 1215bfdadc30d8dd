"""Celery on shardkv: a broker and a result backend. See docs/celery.md.

transport.py   kombu's interface: publishing, and the delivery of what `consumers.py` has taken
consumers.py   the threads that take, acknowledge and release messages
routes.py      the stored bindings, and the mailboxes that serve temporary queues
results.py     the result backend, with `chords.py`
"""

from __future__ import annotations

from typing import Any

from celery.app.backends import BACKEND_ALIASES
from celery.signals import worker_init
from kombu.transport import TRANSPORT_ALIASES

__all__ = ["register"]


def register() -> None:
    """Let Celery and kombu use `shardkv://` and `shardkvs://` URLs. Call this where the app is created."""
    for scheme in ("shardkv", "shardkvs"):
        TRANSPORT_ALIASES[scheme] = "shardkv.contrib.celery.transport:ShardKVTransport"
        BACKEND_ALIASES[scheme] = "shardkv.contrib.celery.results:ShardKVResultBackend"
    worker_init.connect(_allow_mingle)


def _allow_mingle(**_: Any) -> None:
    """Have a new worker ask the others for the revoked tasks. Celery does that only with the brokers that it lists."""
    from celery.worker.consumer import Mingle  # slow to import, and only workers need it

    Mingle.compatible_transports = {*Mingle.compatible_transports, "shardkv"}
