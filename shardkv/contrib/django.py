"""A cache backend for Django: `"BACKEND": "shardkv.contrib.django.ShardKVCache"`. See docs/web-applications.md.

Stored format 1: the key is the option `prefix` and Django's key. The value is a 64-bit integer in decimal, or a pickle.

Invariant: no call touches a key outside the prefix.
"""

from __future__ import annotations

import pickle
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from shardkv.contrib.clients import shared_client
from shardkv.errors import ConditionFailed, ConfigError, InvalidArgument
from shardkv.transactions.blocking import Transaction
from shardkv.units import format_number, in_range, parse_number

DEFAULT_PREFIX = "django:"
CLIENT_OPTIONS = ("keyspace", "timeout", "user", "password", "ca_file", "direct", "connections_max", "limits")
OWN_OPTIONS = ("prefix", "serializer")
CULLING_OPTIONS = ("MAX_ENTRIES", "CULL_FREQUENCY")
"""Django reads these for every backend. They have no effect here: keys leave only by their timeout."""


class PickleSerializer:
    """The default serializer. Integers stay decimal text, which the shell and other programs can read."""

    def dumps(self, value: Any) -> bytes:
        if type(value) is int and in_range(value):
            return format_number(value)
        return pickle.dumps(value, protocol=5)  # fixed, so that servers with different Pythons can share a cache

    def loads(self, data: bytes) -> Any:
        number = parse_number(data)
        return pickle.loads(data) if number is None else number


class ShardKVCache(BaseCache):
    """Django's cache API on a keyspace. Django creates one for each thread or request; they share one client."""

    def __init__(self, location: str | Sequence[str], params: dict[str, Any]) -> None:
        super().__init__(params)
        options = params.get("OPTIONS", {})
        if unknown := sorted(set(options) - {*CLIENT_OPTIONS, *OWN_OPTIONS, *CULLING_OPTIONS}):
            raise ImproperlyConfigured(
                f"The OPTIONS of a shardkv cache have no {unknown[0]!r}. Use {', '.join(OWN_OPTIONS + CLIENT_OPTIONS)}."
            )
        self._prefix = options.get("prefix", DEFAULT_PREFIX)
        if not isinstance(self._prefix, str) or not self._prefix:
            raise ImproperlyConfigured(
                f"The prefix of a shardkv cache must be a string that is not empty, got {self._prefix!r}. "
                "clear() deletes every key that starts with it."
            )
        serializer = options.get("serializer", PickleSerializer)
        if isinstance(serializer, str):
            serializer = import_string(serializer)
        self._serializer = serializer() if callable(serializer) else serializer
        addresses = location if isinstance(location, str) else tuple(location)
        client_options = {name: options[name] for name in CLIENT_OPTIONS if name in options}
        try:
            self._db = shared_client(addresses or None, **client_options)
        except (InvalidArgument, ConfigError) as error:
            raise ImproperlyConfigured(f"The LOCATION or OPTIONS of a shardkv cache are invalid: {error}") from error

    def get_backend_timeout(self, timeout: Any = DEFAULT_TIMEOUT) -> float | None:
        """Return the TTL in seconds: None for a key that never expires, 0 for one that expires at once."""
        if timeout is DEFAULT_TIMEOUT:
            timeout = self.default_timeout
        return None if timeout is None else max(0.0, float(timeout))

    def _key(self, key: Any, version: int | None) -> str:
        return f"{self._prefix}{self.make_and_validate_key(key, version=version)}"

    # One key

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        data = self._db.get(self._key(key, version))
        return default if data is None else self._serializer.loads(data)

    def has_key(self, key: Any, version: int | None = None) -> bool:
        return self._db.exists(self._key(key, version))

    def set(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        stored_key = self._key(key, version)
        ttl = self.get_backend_timeout(timeout)
        if ttl == 0:
            self._db.delete(stored_key)
        else:
            self._db.put(stored_key, self._serializer.dumps(value), ttl=ttl)

    def add(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        stored_key = self._key(key, version)
        ttl = self.get_backend_timeout(timeout)
        if ttl == 0:
            return not self._db.exists(stored_key)
        try:
            self._db.put(stored_key, self._serializer.dumps(value), ttl=ttl, if_absent=True)
        except ConditionFailed:
            return False
        return True

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        stored_key = self._key(key, version)
        ttl = self.get_backend_timeout(timeout)
        if ttl is None:
            return self._db.persist(stored_key)
        return self._db.expire(stored_key, ttl) if ttl else self._db.delete(stored_key)

    def delete(self, key: Any, version: int | None = None) -> bool:
        return self._db.delete(self._key(key, version))

    def incr(self, key: Any, delta: Any = 1, version: int | None = None) -> Any:
        """Add `delta` atomically, and keep the expiry. Raises ValueError if the key does not exist."""
        stored_key = self._key(key, version)

        # The client's `incr` would recreate a key that has just expired, and that one would never expire.
        def add_delta(tx: Transaction[bytes]) -> Any:
            data = tx.get(stored_key)
            if data is None:
                raise ValueError(f"The cache has no key {key!r}.")
            total = self._serializer.loads(data) + delta
            tx.put(stored_key, self._serializer.dumps(total), keep_ttl=True)
            return total

        return self._db.transact(add_delta)

    # Many keys

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        names = {self._key(key, version): key for key in keys}
        found = self._db.get_many(names)
        return {names[key]: self._serializer.loads(data) for key, data in found.items() if data is not None}

    def set_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        ttl = self.get_backend_timeout(timeout)
        if ttl == 0:
            self.delete_many(data, version)
        else:
            rows = {self._key(key, version): self._serializer.dumps(value) for key, value in data.items()}
            self._db.put_many(rows, ttl=ttl)
        return []

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        self._db.delete_many([self._key(key, version) for key in keys])

    def clear(self) -> None:
        """Delete every key with this cache's prefix."""
        self._db.delete_range(prefix=self._prefix)

    # Django builds these from `aget` and `aset`, which would lose increments, and send a request for each key. Like its
    # other async calls, they run in the request's thread: pickling a QuerySet uses that thread's database connection.

    async def aincr(self, key: Any, delta: Any = 1, version: int | None = None) -> Any:
        return await sync_to_async(self.incr)(key, delta, version)

    async def ahas_key(self, key: Any, version: int | None = None) -> bool:
        return await sync_to_async(self.has_key)(key, version)

    async def aget_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        return await sync_to_async(self.get_many)(keys, version)

    async def aset_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        return await sync_to_async(self.set_many)(data, timeout, version)

    async def adelete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        await sync_to_async(self.delete_many)(keys, version)
