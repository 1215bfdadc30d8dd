"""One client for each cluster and process.

Frameworks create their backends for every thread or request, and rarely close them. A client for each would connect
and log in every time. A `Client` is safe under threads and forks, so they share one, which is never closed.
"""

from typing import Any

from shardkv.client.blocking.client import Client

_clients: dict[tuple[object, ...], Client[bytes]] = {}


def shared_client(addresses: str | tuple[str, ...] | None, **options: Any) -> Client[bytes]:
    """Return this process's client with these arguments. Raises InvalidArgument."""
    key = (addresses, *sorted(options.items()))
    client = _clients.get(key)
    if client is None:
        # No lock, which a fork could inherit while it is held. The loser of a race has not connected yet.
        client = _clients.setdefault(key, Client(addresses, **options))
    return client
