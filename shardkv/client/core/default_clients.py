"""Lets the pytest plugin point the clients that got no address at the cluster of a test, also those made at import."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial, wraps
from typing import Any, cast
from weakref import WeakValueDictionary

from shardkv.client.core.cluster_bond import ClusterBond

_CLIENTS: WeakValueDictionary[int, Any] = WeakValueDictionary()


def noting_default_clients[Init: Callable[..., None]](init: Init) -> Init:
    """Let a constructor remember its arguments, if it gets no address outside a test."""

    @wraps(init)
    def noting(self: Any, addresses: object = None, **options: Any) -> None:
        kind = type(self)  # tracing changes it
        init(self, addresses, **options)
        if addresses is None and not ClusterBond.is_in_test:
            self._as_created = kind, partial(init, **options)
            _CLIENTS[id(self)] = self

    return cast(Init, noting)


def default_clients() -> list[Any]:
    return [client for client in _CLIENTS.values() if not client._closed]


@contextmanager
def created_again(client: Any) -> Iterator[None]:
    """Give a client the state that it would get now, for the block. Its tables and queues follow it."""
    _ = client._raw  # its views need the copy that this creates, also those that outlive the block
    earlier = type(client), vars(client)
    kind, init = client._as_created
    client.__class__, client.__dict__ = kind, vars(client).copy()  # it keeps the attributes of a subclass
    try:
        init(client)
        yield
    finally:
        client.__class__, client.__dict__ = earlier
