"""The settings of the result backend, and a warning for each setting of Celery's Redis backend that has no effect.

None is refused, because a program may use the same settings for Redis.
"""

import logging
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from typing import Any

from shardkv.base.log_events import event

log = logging.getLogger(__name__)

OPTIONS = "result_backend_transport_options"
HONORED = ("timeout", "global_keyprefix", "result_chord_ordered", "retry_policy")
"""Celery itself reads `global_keyprefix`."""

_RETRIES = f"The client retries until `timeout` in {OPTIONS}. For more, set result_backend_always_retry."
_ADDRESS = "Put the routers, the keyspace and the login into the URL of result_backend."
_CONNECTIONS = "The client manages its connections. Remove it."
ADVICE_FOR_OPTIONS = {
    "additional_connection_errors": _RETRIES,
    "master_name": _ADDRESS,
    "min_other_sentinels": _ADDRESS,
    "sentinel_kwargs": _ADDRESS,
    "visibility_timeout": "Workers renew the leases of their tasks. Remove it.",
}
ADVICE_FOR_SETTINGS = {
    "redis_backend_credential_provider": _ADDRESS,
    "redis_backend_health_check_interval": _CONNECTIONS,
    "redis_backend_use_ssl": "For TLS, use a shardkvs:// URL.",
    "redis_client_name": _CONNECTIONS,
    "redis_db": _ADDRESS,
    "redis_host": _ADDRESS,
    "redis_max_connections": _CONNECTIONS,
    "redis_password": _ADDRESS,
    "redis_port": _ADDRESS,
    "redis_retry_on_timeout": _RETRIES,
    "redis_socket_connect_timeout": _RETRIES,
    "redis_socket_keepalive": _CONNECTIONS,
    "redis_socket_timeout": _RETRIES,
    "redis_username": _ADDRESS,
}
CELERY_DEFAULTS = {"redis_socket_timeout": 120.0}
"""Celery's defaults that are not false."""


@dataclass(frozen=True)
class ResultOptions:
    timeout_s: float | None
    """None: the default, which depends on the caller."""
    is_chord_ordered: bool


def read_options(conf: Any) -> ResultOptions:
    """Return the options in an app's configuration, and warn of those that have no effect."""
    options = conf.result_backend_transport_options or {}
    for name, advice in _without_effect(conf, options):
        _warn_once(name, advice)
    policy = options.get("retry_policy") or {}
    return ResultOptions(
        timeout_s=options.get("timeout", policy.get("timeout")),
        is_chord_ordered=bool(options.get("result_chord_ordered", True)),
    )


def _without_effect(conf: Any, options: dict[str, Any]) -> Iterator[tuple[str, str]]:
    for name in options:
        if name not in HONORED:
            yield f"{OPTIONS}.{name}", ADVICE_FOR_OPTIONS.get(name, f"The options are {', '.join(HONORED)}.")
    for name in options.get("retry_policy") or {}:
        if name != "timeout" or "timeout" in options:
            yield f"{OPTIONS}.retry_policy.{name}", _RETRIES
    for name, advice in ADVICE_FOR_SETTINGS.items():
        value = conf.get(name)
        if value and value != CELERY_DEFAULTS.get(name):
            yield name, advice


@cache
def _warn_once(name: str, advice: str) -> None:
    """Celery creates a backend for each thread."""
    log.warning(event("result_option_has_no_effect", option=name, hint=advice))
