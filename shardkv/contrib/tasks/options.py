"""The OPTIONS of a backend in the setting TASKS."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from django.core.exceptions import ImproperlyConfigured

from shardkv.base.units import to_seconds
from shardkv.client.blocking.client import Client
from shardkv.client.core.connection_settings import timeout_in
from shardkv.contrib.clients import shared_client
from shardkv.errors import ConfigError, InvalidArgument

OWN_OPTIONS = ("location", "prefix", "result_ttl")
CLIENT_OPTIONS = (
    "keyspace",
    "timeout",
    "user",
    "password",
    "ca_file",
    "cluster_id",
    "client_name",
    "direct",
    "connections_max",
    "limits",
)
DEFAULT_PREFIX = "tasks"
DEFAULT_RESULT_TTL_S = 7 * 86_400
DEFAULT_TIMEOUT_S = 10.0
"""Longer than a failover, but far below the limit of a web request."""


@dataclass(frozen=True)
class TaskOptions:
    db: Client[bytes]
    prefix: str
    result_ttl_s: float


def to_task_options(alias: str, given: Mapping[str, Any]) -> TaskOptions:
    """Check the options without connecting. Raises ImproperlyConfigured."""
    where = f"TASKS[{alias!r}]['OPTIONS']"
    for name in given:
        if name not in OWN_OPTIONS + CLIENT_OPTIONS:
            raise ImproperlyConfigured(f"{where} cannot have {name!r}. Use {', '.join(OWN_OPTIONS + CLIENT_OPTIONS)}.")
    prefix = given.get("prefix", DEFAULT_PREFIX)
    if not isinstance(prefix, str) or not prefix:
        raise ImproperlyConfigured(f"The prefix in {where} must be a string that is not empty, got {prefix!r}.")
    ttl = given.get("result_ttl", DEFAULT_RESULT_TTL_S)
    ttl_s = to_seconds(ttl)
    if type(ttl_s) not in (int, float) or not 0 < ttl_s < math.inf:
        raise ImproperlyConfigured(f"The result_ttl in {where} must be a positive number of seconds, got {ttl!r}.")
    location = given.get("location")
    client_options = {"timeout": timeout_in(location) or DEFAULT_TIMEOUT_S}
    client_options |= {name: given[name] for name in CLIENT_OPTIONS if name in given}
    try:
        db = shared_client(tuple(location) if isinstance(location, list) else location, **client_options)
    except (InvalidArgument, ConfigError) as error:
        raise ImproperlyConfigured(f"{where} is invalid: {error}") from error
    return TaskOptions(db=db, prefix=prefix, result_ttl_s=ttl_s)
