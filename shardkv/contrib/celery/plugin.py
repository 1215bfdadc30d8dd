"""Teaches kombu the shardkv URLs. Importing this module does that.

kombu has no entry points for transports, but it loads those for serializers before it reads any URL. So pyproject.toml
names `NO_SERIALIZER` there. Programs with other brokers load this too, in the middle of importing kombu, which catches
no error.

Invariant: it only adds two aliases, imports neither Celery nor a client, and raises nothing. The rest waits for the
first shardkv URL.
"""

from contextlib import suppress

from shardkv.contrib.celery import _SCHEMES, _TRANSPORT, register

NO_SERIALIZER = (None, None, "application/x-shardkv-none")
"""An encoder, a decoder and a content type. Without the first two, kombu can neither send nor accept it."""


def _load_transport() -> str:
    """kombu calls this at the first shardkv URL, which is before a worker sends `worker_init`."""
    register()
    return _TRANSPORT


with suppress(Exception):  # with a kombu that has changed, only a shardkv URL fails
    from kombu.transport import TRANSPORT_ALIASES

    for _scheme in _SCHEMES:
        TRANSPORT_ALIASES.setdefault(_scheme, _load_transport)
