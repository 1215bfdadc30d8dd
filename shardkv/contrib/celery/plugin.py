"""Teaches kombu the shardkv URLs. Importing this module does that.

kombu has no entry points for transports, but it loads those for serializers before it reads any URL. So pyproject.toml
names `NO_SERIALIZER` there. Programs with other brokers load this too, in the middle of importing kombu or Celery. It
therefore imports neither Celery nor a client, and changes nothing for other URLs.
"""

from __future__ import annotations

from typing import Any

from kombu.transport import TRANSPORT_ALIASES
from kombu.utils import url as kombu_urls

from shardkv.contrib.celery import register
from shardkv.contrib.celery.urls import masked

SCHEMES = ("shardkv", "shardkvs")
NO_SERIALIZER = (None, None, "application/x-shardkv-none")
"""An encoder, a decoder and a content type. Without the first two, kombu can neither send nor accept it."""

_sanitize_other_url = kombu_urls.sanitize_url


def _load_transport() -> str:
    """kombu calls this at the first shardkv URL, which is before a worker sends `worker_init`."""
    register()
    return "shardkv.contrib.celery.transport:ShardKVTransport"


def _sanitize_url(url: Any, mask: str = "**") -> Any:
    """Before 5.7, `celery report` and `inspect conf` have kombu parse the backend, which fails for several routers."""
    if isinstance(url, str) and url.partition("://")[0] in SCHEMES:
        return masked(url, mask)
    return _sanitize_other_url(url, mask)


TRANSPORT_ALIASES.update(dict.fromkeys(SCHEMES, _load_transport))
kombu_urls.sanitize_url = _sanitize_url
