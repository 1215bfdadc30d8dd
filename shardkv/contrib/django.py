"""A cache backend for Django: `"BACKEND": "shardkv.contrib.django.ShardKVCache"`. See docs/web-applications.md.

Stored format 1: the key is the option `prefix` and Django's key. The value is a 64-bit integer in decimal, or a pickle.

Invariant: no call touches a key outside the prefix.
"""

import logging
import math
import pickle
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, partial
from itertools import islice
from typing import Any
from weakref import WeakKeyDictionary

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from shardkv.base.globs import Glob
from shardkv.base.outages import is_outage
from shardkv.base.units import LEAST, MOST, format_number, in_range, parse_number
from shardkv.client.blocking.client import Client
from shardkv.contrib.clients import shared_client
from shardkv.contrib.django_lock import CacheLock
from shardkv.errors import ConditionFailed, ConfigError, InvalidArgument, InvalidNumber, KeyspaceFull, ShardKVError
from shardkv.transactions.blocking import Transaction

log = logging.getLogger(__name__)

DEFAULT_PREFIX = "django:"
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
OWN_OPTIONS = ("prefix", "serializer", "IGNORE_EXCEPTIONS")
CULLING_OPTIONS = ("MAX_ENTRIES", "CULL_FREQUENCY")
"""Django reads these for every backend. They have no effect here: the keyspace decides whether keys are evicted."""
KEYS_PER_DELETE = 1000
KEY_MARK = "Any-Key-7f3a9c"
"""Shows where the KEY_FUNCTION puts a key."""
SHORT_TIMEOUT_SHARE = 0.05
SHORT_PERIOD_S = 30.0
"""Only a call with the full timeout starts such a period. So it ends even on a cluster that is merely slow."""
FULL_WARNING_PAUSE_S = 30.0


class CacheOutages:
    """The recent failures of one client. With IGNORE_EXCEPTIONS, they turn an outage into quick misses. Thread-safe.

    After a call has waited in vain, the next ones get a short timeout. They are not skipped: other shards may be
    healthy, and a skipped write or delete would leave an outdated value there.
    """

    def __init__(self, timeout_s: float) -> None:
        self._short_timeout_s = timeout_s * SHORT_TIMEOUT_SHARE
        self._short_until = 0.0
        self._quiet_until = 0.0

    def attempt[Result](self, call: Callable[[float | None], Result], fallback: Result) -> Result:
        """Return the result of `call`, which takes a timeout, or `fallback` if the cluster is unavailable."""
        is_short = time.monotonic() < self._short_until
        try:
            return call(self._short_timeout_s if is_short else None)
        except KeyspaceFull as error:  # it came at once, so the next calls need no short timeout
            if time.monotonic() >= self._quiet_until:
                self._quiet_until = time.monotonic() + FULL_WARNING_PAUSE_S
                log.warning("cache_full reason=%r", error.message)
            return fallback
        except ShardKVError as error:
            if not is_outage(error):
                raise
            if not is_short and time.monotonic() >= self._short_until:
                self._short_until = time.monotonic() + SHORT_PERIOD_S
                log.warning("cache_unavailable reason=%r", error.message)
            return fallback


_of_clients: WeakKeyDictionary[Client[bytes], CacheOutages] = WeakKeyDictionary()


def outages_of(db: Client[bytes]) -> CacheOutages:
    """Django creates a cache for each thread or request, so the state belongs to their shared client."""
    return _of_clients.setdefault(db, CacheOutages(db._timeout_s))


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
    """Django's cache API on a keyspace. Django creates one for each thread or request; they share one client.

    `LOCATION` is a URL, or a list of routers. Django's error pages show it while `DEBUG` is on, so it is safer to pass
    a password in the option `password` or the variable `SHARDKV_PASSWORD`. `OPTIONS` can have:

    - `prefix`: the start of every stored key. `clear()` deletes exactly the keys with this prefix, whatever their
      `KEY_PREFIX`. Default: `"django:"`.
    - `serializer`: an object or class with `dumps` and `loads`, or its dotted path. Default: pickle.
    - `IGNORE_EXCEPTIONS`: treat an outage as a miss, as described below. Default: False.
    - `timeout`: seconds that a call waits for the cluster before it raises an error. Default: 5.
    - `keyspace`, `user`, `password`, `ca_file`, `cluster_id`, `client_name`, `direct`, `connections_max`, `limits`: as
    for `Client`.

    `TIMEOUT`, `KEY_PREFIX`, `VERSION` and `KEY_FUNCTION` work as with every backend. `MAX_ENTRIES` and `CULL_FREQUENCY`
    have no effect. To limit the size of the cache, use a keyspace that was created with `--cache`.

    `incr`, `decr`, `aincr` and `adecr` are exact with any number of threads and processes. They keep the key's expiry,
    and raise `ValueError` if the key is missing. A 64-bit integer is incremented in one step on its node, so callers
    never conflict. Other numbers need a transaction, in which the callers of one key take turns and can time out. So do
    all counters if the serializer does not store decimal text.

    The async calls, such as `aget`, work in any number of event loops. As with Django's own backends, they run in the
    request's thread, so they do not block the loop. A call with many keys makes one call of the client.

    With `IGNORE_EXCEPTIONS`, a call raises nothing if the cluster is unavailable, overloaded or full. Reads miss,
    `add`, `touch` and `delete` return False, `set_many` returns all its keys, and `incr` returns None. Locks still
    raise, and so do wrong arguments and missing rights. The first such call waits for `timeout`, and the logger
    `shardkv.contrib.django` warns with `cache_unavailable`. For the next 30 seconds, calls wait for only a twentieth of
    `timeout`. Healthy shards keep serving. A write for which the keyspace has no room only logs `cache_full`.

    These extensions of django-redis exist:

    - `ttl(key)` returns the seconds until the key expires: None if it never does, and 0 if it does not exist.
    - `keys(search)` and `delete_pattern(pattern)` list or delete the keys that match a pattern. They read only the keys
      that start with the text before its first wildcard. A `KEY_FUNCTION` must keep each key as it is.
    - `lock(key, timeout=None, blocking=True, blocking_timeout=None, thread_local=True)` returns a lock with `acquire`,
      `release`, `extend`, `reacquire`, `locked` and `owned`.

    Instead of `expire` and `persist`, use `touch`; instead of `set(nx=True)`, `add`; and instead of `iter_keys`,
    `keys`.

    A lock without a `timeout` is renewed while it is held, and is free 30 seconds after its holder has crashed. Waiters
    take turns and are woken, so `sleep` makes no difference. Instead of redis-py's `LockError`, catch
    `shardkv.LockHeld` if a `with` block cannot get the lock, and `shardkv.LockLost` if it has expired. Deleting its key
    frees a lock, and so does `clear()`. A full cache never evicts it.
    """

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
        ignores_outages = options.get("IGNORE_EXCEPTIONS", False)
        if ignores_outages not in (True, False):
            raise ImproperlyConfigured(f"IGNORE_EXCEPTIONS must be True or False, got {ignores_outages!r}.")
        self._outages = outages_of(self._db) if ignores_outages else None

    def get_backend_timeout(self, timeout: Any = DEFAULT_TIMEOUT) -> float | None:
        """Return the TTL in seconds: None for a key that never expires, 0 for one that expires at once."""
        if timeout is DEFAULT_TIMEOUT:
            timeout = self.default_timeout
        return None if timeout is None else max(0.0, float(timeout))

    def _key(self, key: Any, version: int | None) -> str:
        return f"{self._prefix}{self.make_and_validate_key(key, version=version)}"

    def _attempt[Result](self, call: Callable[[float | None], Result], in_outage: Result) -> Result:
        """Return the result of `call`, which takes a timeout. With IGNORE_EXCEPTIONS, an outage returns `in_outage`."""
        return call(None) if self._outages is None else self._outages.attempt(call, in_outage)

    # One key

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        stored_key = self._key(key, version)
        try:
            data = self._attempt(lambda wait: self._db.get(stored_key, timeout=wait), None)
        except ShardKVError as error:  # Django's sessions swallow it, and log the user out without a trace
            log.warning("cache_read_failed reason=%r", error.message)
            raise
        return default if data is None else self._serializer.loads(data)

    def has_key(self, key: Any, version: int | None = None) -> bool:
        stored_key = self._key(key, version)
        return self._attempt(lambda wait: self._db.exists(stored_key, timeout=wait), in_outage=False)

    def set(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        stored_key = self._key(key, version)
        ttl = self.get_backend_timeout(timeout)
        if ttl == 0:
            self._delete(stored_key)
        else:
            data = self._serializer.dumps(value)
            self._attempt(lambda wait: self._db.put(stored_key, data, ttl=ttl, timeout=wait), 0)

    def add(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        stored_key = self._key(key, version)
        ttl = self.get_backend_timeout(timeout)
        if ttl == 0:
            return not self._attempt(lambda wait: self._db.exists(stored_key, timeout=wait), in_outage=True)
        data = self._serializer.dumps(value)
        try:
            return (
                self._attempt(lambda wait: self._db.put(stored_key, data, ttl=ttl, if_absent=True, timeout=wait), 0) > 0
            )
        except ConditionFailed:
            return False

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        stored_key = self._key(key, version)
        ttl = self.get_backend_timeout(timeout)
        if ttl is None:
            return self._attempt(lambda wait: self._db.persist(stored_key, timeout=wait), in_outage=False)
        if ttl == 0:
            return self._delete(stored_key)
        return self._attempt(lambda wait: self._db.expire(stored_key, ttl, timeout=wait), in_outage=False)

    def delete(self, key: Any, version: int | None = None) -> bool:
        return self._delete(self._key(key, version))

    def _delete(self, stored_key: str) -> bool:
        return self._attempt(lambda wait: self._db.delete(stored_key, timeout=wait), in_outage=False)

    def incr(self, key: Any, delta: Any = 1, version: int | None = None) -> Any:
        """Add `delta` atomically, and keep the expiry. Raises ValueError if the key does not exist."""
        stored_key = self._key(key, version)
        try:
            return self._attempt(partial(self._incr, stored_key, delta), None)
        except ConditionFailed:
            raise ValueError(f"The cache has no key {key!r}.") from None

    def _incr(self, stored_key: str, delta: Any, wait: float | None) -> Any:
        """Raises ConditionFailed if the key does not exist. Recreated, it would never expire."""
        if type(delta) is int and in_range(delta) and self._stores_decimals:
            with suppress(InvalidNumber):  # the value is of another type
                return self._db._incr_existing(stored_key, delta, timeout=wait)

        def add_delta(tx: Transaction[bytes]) -> Any:
            data = tx.get(stored_key)
            if data is None:
                raise ConditionFailed("The key does not exist.")
            total = self._serializer.loads(data) + delta
            tx.put(stored_key, self._serializer.dumps(total), keep_ttl=True)
            return total

        return self._db.transact(add_delta, timeout=wait)

    @cached_property
    def _stores_decimals(self) -> bool:
        """Whether the serializer stores integers as the nodes count them."""
        with suppress(Exception):  # it may accept only other types
            return all(self._serializer.dumps(each) in (b"%d" % each, str(each)) for each in (LEAST, 7, MOST))
        return False

    # Many keys

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        names = {self._key(key, version): key for key in keys}
        found: dict[str, bytes | None] = self._attempt(lambda wait: self._db.get_many(names, timeout=wait), {})
        return {names[key]: self._serializer.loads(data) for key, data in found.items() if data is not None}

    def set_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        """Return the keys that may not have been stored: none, or in an ignored outage all."""
        ttl = self.get_backend_timeout(timeout)
        if ttl == 0:
            self.delete_many(data, version)
            return []
        rows = {self._key(key, version): self._serializer.dumps(value) for key, value in data.items()}

        def put_all(wait: float | None) -> list[Any]:
            self._db.put_many(rows, ttl=ttl, timeout=wait)
            return []

        return self._attempt(put_all, list(data))

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        stored_keys = [self._key(key, version) for key in keys]
        self._attempt(lambda wait: self._db.delete_many(stored_keys, timeout=wait), 0)

    def clear(self) -> None:
        """Delete every key with this cache's prefix. Shards with many of them drop whole files, as for FLUSHDB."""
        self._attempt(lambda wait: self._db._clear(self._prefix, wait), None)

    # The additions of django-redis

    def ttl(self, key: Any, version: int | None = None) -> int | None:
        """Return the seconds until a key expires, rounded up. None: it never does. 0: it does not exist."""
        stored_key = self._key(key, version)
        seconds = self._attempt(lambda wait: self._db.ttl(stored_key, timeout=wait), None)
        return None if seconds == math.inf else math.ceil(seconds or 0)

    def keys(self, search: str, version: int | None = None) -> list[str]:
        """Return the keys that match a pattern of Redis, such as "user:*", in order."""
        found = partial(self._matching, search, version, None)
        return self._attempt(lambda wait: [key.decode(errors="replace") for _, key in found(wait)], [])

    def delete_pattern(
        self, pattern: str, version: int | None = None, prefix: str | None = None, itersize: int | None = None
    ) -> int:
        """Delete the keys that match a pattern, and return their number. Not atomic.

        `prefix`: instead of KEY_PREFIX. `itersize`: the number of keys in each delete.
        """

        def delete_all(wait: float | None) -> int:
            stored_keys = (stored_key for stored_key, _ in self._matching(pattern, version, prefix, wait))
            deleted = 0
            while some := list(islice(stored_keys, itersize or KEYS_PER_DELETE)):
                deleted += self._db.delete_many(some, timeout=wait)
            return deleted

        return self._attempt(delete_all, 0)

    def _matching(
        self, pattern: str, version: int | None, key_prefix: str | None, wait: float | None
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield each key that matches, as it is stored and as the program has named it."""
        glob = Glob(pattern.encode())
        key_prefix = self.key_prefix if key_prefix is None else key_prefix
        example = self._prefix + self.key_func(KEY_MARK, key_prefix, self.version if version is None else version)
        if example.count(KEY_MARK) != 1:
            raise ImproperlyConfigured(
                "A cache can match patterns only if its KEY_FUNCTION keeps each key as it is, and adds text around it."
            )
        head, tail = example.encode().split(KEY_MARK.encode())
        for stored_key in self._db.scan(prefix=head + glob.prefix, keys_only=True, timeout=wait):
            key = stored_key[len(head) :].removesuffix(tail)
            if stored_key.endswith(tail) and glob.matches(key):
                yield stored_key, key

    def lock(
        self,
        key: Any,
        version: int | None = None,
        timeout: float | None = None,
        sleep: float = 0.1,
        blocking: bool = True,
        blocking_timeout: float | None = None,
        thread_local: bool = True,
    ) -> CacheLock:
        """Return a lock, which expires `timeout` seconds after it was taken. By default it is renewed while it is held.

        `sleep` is how often django-redis polls. Here a waiter is woken, so it needs no such interval.
        """
        return CacheLock(
            self._db,
            self._key(key, version),
            timeout=timeout,
            blocking=blocking,
            blocking_timeout=blocking_timeout,
            thread_local=thread_local,
        )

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
