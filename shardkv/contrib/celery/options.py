"""`broker_transport_options`: the options that shardkv honors, and a warning for each other one.

None is refused, because kombu's transports ignore unknown options, and programs share them between brokers.
"""

import logging
from collections.abc import Mapping
from functools import cache
from typing import Any, NamedTuple

from shardkv.base.log_events import event
from shardkv.errors import InvalidArgument

log = logging.getLogger(__name__)

DEFAULT_LEASE_S = 30.0
DEFAULT_TIMEOUT_S = 15.0
"""Longer than a failover. After a timeout, Celery publishes again, and the task may then run twice."""
ORDER_STRATEGIES = ("round_robin", "priority", "sorted")


class BrokerOptions(NamedTuple):
    """The options of one connection. `ShardKVTransport` describes them."""

    lease_s: float
    timeout_s: float
    max_attempts: int | None
    prefix: str
    inherits: bool
    """Whether it also serves the tasks of format 1, stored without the prefix. False if there is no prefix."""
    order_strategy: str


_OWN = {"lease", "timeout", "max_attempts", "global_keyprefix", "inherit_unprefixed"}
_OF_KOMBU = {
    "body_encoding",
    "callback",
    "connect_retries_timeout",
    "errback",
    "interval_max",
    "interval_start",
    "interval_step",
    "max_retries",
    "retry_errors",
}
"""Kombu honors these for every transport. It also copies the retry policy of a publisher into the options."""
_ALWAYS = {
    "ack_emulation": True,
    "confirm_publish": True,
    "deadletter_queue": None,
    "fanout_patterns": False,
    "fanout_prefix": True,
    "retry_on_timeout": True,
    "socket_timeout": None,
}
"""The values that describe what shardkv does anyway."""
_ADVICE = {
    "Workers renew the leases of their tasks. The option `lease` sets when those of a lost worker return.": [
        "ack_emulation",
        "unacked_index_key",
        "unacked_key",
        "unacked_mutex_expire",
        "unacked_mutex_key",
        "unacked_restore_interval",
        "unacked_restore_limit",
        "unacked_restore_throttle",
        "visibility_timeout",
    ],
    "The option `timeout` limits each call, and broker_connection_timeout each attempt to connect.": [
        "retry_on_timeout",
        "socket_connect_timeout",
        "socket_timeout",
    ],
    "The client manages the connections of a process, and replaces silent ones.": [
        "client_name",
        "health_check_interval",
        "max_connections",
        "reauth_check_interval",
        "socket_keepalive",
        "socket_keepalive_options",
    ],
    "A queue has the priorities 0 to 255. Unlike on Redis, higher ones run first.": ["priority_steps", "sep"],
    "A fanout exchange ignores routing keys. To filter, use a topic exchange.": ["fanout_patterns"],
    "To keep sites apart, use `global_keyprefix` or separate keyspaces.": ["fanout_prefix"],
    "Workers do not poll: a new task wakes them.": ["polling_interval"],
    "A message that matches no binding is dropped.": ["deadletter_queue"],
    "Failover needs no Sentinel. List the routers in the URL, separated by commas.": [
        "master_name",
        "min_other_sentinels",
        "sentinel_fanout_compat",
        "sentinel_kwargs",
    ],
    f"It can be one of {', '.join(ORDER_STRATEGIES)}.": ["queue_order_strategy"],
}


def to_options(given: Mapping[str, Any], url_timeout_s: float | None = None) -> BrokerOptions:
    """Read the options, and warn of those without effect. Raises InvalidArgument."""
    for name, value in list(given.items()):
        if not _is_honored(name, value):
            _warn_once(name)
    prefix = given.get("global_keyprefix") or ""
    inherits = given.get("inherit_unprefixed", True)
    if not isinstance(inherits, bool):
        raise InvalidArgument(f"The broker option inherit_unprefixed must be True or False, not {inherits!r:.60}.")
    strategy = given.get("queue_order_strategy")
    return BrokerOptions(
        lease_s=float(given.get("lease", DEFAULT_LEASE_S)),
        timeout_s=float(given.get("timeout", url_timeout_s or DEFAULT_TIMEOUT_S)),
        max_attempts=given.get("max_attempts"),
        prefix=prefix.decode() if isinstance(prefix, bytes) else str(prefix),
        inherits=inherits and bool(prefix),
        order_strategy=str(strategy) if strategy in ORDER_STRATEGIES else "round_robin",
    )


def _is_honored(name: str, value: object) -> bool:
    if name == "queue_order_strategy":
        return value in ORDER_STRATEGIES
    return name in _OWN or name in _OF_KOMBU or (name in _ALWAYS and value == _ALWAYS[name])


@cache
def _warn_once(name: str) -> None:
    """Log, because `warnings.warn` would stop the programs that turn warnings into errors."""
    advice = next((text for text, names in _ADVICE.items() if name in names), "shardkv does not know it.")
    hint = f"{advice} Remove it from broker_transport_options."
    log.warning(event("broker_option_has_no_effect", option=name, hint=hint))
