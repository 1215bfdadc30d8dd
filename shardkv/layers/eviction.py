"""Warns of a table or a queue in a keyspace that evicts, where any of its keys can vanish without an error."""

from __future__ import annotations

import logging

from shardkv.layers.contexts import StoreContext


class _WarnedOfEviction(set[str]):
    """The tables and queues of which a store has warned."""


def warn_of_eviction(context: StoreContext, log: logging.Logger, kind: str, name: str) -> None:
    """Log a warning, once for each client, if its keyspace evicts. `kind`: "table", "queue" or "log".

    It makes no request, so call it with every write. The flag comes with the routes: a client has none in its first 20
    calls or with `direct=False`, and the routers of 0.5.0 omit it.
    """
    if not context.evicts():
        return
    warned = context.state(_WarnedOfEviction)
    subject = f"The {kind} {name}"
    if subject not in warned:
        warned.add(subject)
        log.warning(
            "%s is in a keyspace that evicts, so it loses data when that is full. "
            "Use another keyspace, or run `shardkv keyspace set NAME --no-cache --when-full refuse`.",
            subject,
        )
