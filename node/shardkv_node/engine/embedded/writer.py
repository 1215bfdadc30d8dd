"""Write operations of an embedded engine, for many threads.

Invariant: every write passes through `GroupCommit`, so it is as durable as the `durability` option says when its call
returns.
"""

import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, cast, overload

from shardkv.base.forks import SAME_PROCESS
from shardkv.base.units import DEFAULT_TIMEOUT_S, Ttl, Ttls, seconds_to_ms, to_timeout_s, to_ttl_ms
from shardkv.errors import InvalidArgument
from shardkv.limits import Limits
from shardkv.transactions.arguments import to_keys, to_put_ttl_ms
from shardkv.transactions.blocking import drive
from shardkv.transactions.buffered_write import BufferedWrite
from shardkv.transactions.inner_writes import RUNNING, check_inner_writes
from shardkv.transactions.retries import Retries
from shardkv.wire.checks import check_bounded, check_keys, check_limit, check_values, to_amount, to_expected
from shardkv.write_batch import Text, WriteBatch, pack_text
from shardkv_node.engine.embedded.fast_path import StoreGate
from shardkv_node.engine.embedded.group_commit import GroupCommit
from shardkv_node.engine.embedded.reader import EngineReader, pack_bounds, pair_columns
from shardkv_node.engine.embedded.transactions import (
    EngineBackend,
    EngineParts,
    inner_writes_of,
    send_nothing,
)
from shardkv_node.engine.rows.columns import DELETE, NO_EXPIRY, PUT, PUT_EXPIRING, expand_kinds, pack_u64
from shardkv_node.engine.store import Store
from shardkv_node.engine.writes.write_request import WriteRequest

RANGE_BATCH_KEYS = 1000
"""Keys that `delete_range` removes with one write."""


class EngineWriter[Value = bytes, In = Text](EngineReader[Value]):
    """The write operations. `Engine` sets the attributes."""

    _store: Store
    _gate: StoreGate
    _commits: GroupCommit
    _parts: EngineParts
    _scope: object
    _in_child: bool
    _value_bytes_max: int
    _transaction_limits: Limits

    def put(
        self,
        key: Text,
        value: In,
        *,
        ttl: Ttl | None = None,
        if_absent: bool = False,
        if_version: int | None = None,
        keep_ttl: bool = False,
    ) -> int:
        """Store `value` under `key` and return its new version (see `get_versioned`).

        `ttl`: expire the key after this many seconds; by default it never expires, even if it had a TTL before.
        `keep_ttl`: keep the expiry of the key, if it has one.
        `if_absent`: write only if the key does not exist. `if_version`: write only if it has this version.

        Raises `ConditionFailed` if the condition does not hold.
        """
        data: Any = value if self._codec is None else self._codec.encode(value)
        if (
            type(key) is type(data) is bytes
            and ttl is None
            and if_version is None
            and not (if_absent or keep_ttl or RUNNING.get())
            and 0 < len(key) <= self._key_bytes_max
            and len(data) <= self._value_bytes_max
            and SAME_PROCESS[0]
            and not self._in_child
        ):
            version = self._commits.put(key, data)
            if version:
                return version
        packed, values = self._pack(key), [pack_text(data, "value")]
        check_values(values, self._limits)
        write = WriteRequest(self._tablet, [packed], PUT, values)
        if if_absent or if_version is not None:
            write.conditions = [(packed, to_expected(if_version, if_absent=if_absent))]
        if keep_ttl:  # a commit can depend on the row that it replaces
            change = BufferedWrite(PUT, values[0], to_put_ttl_ms(ttl, keep_ttl=True))
            retries = self._retries(EngineBackend(self._parts), None)
            return cast(int, drive(retries.write({packed: change}, dict(write.conditions or ())), send_nothing))
        if ttl is not None:
            self._set_expiry(write, to_ttl_ms(ttl))
        self._submit(write)
        return write.version

    @overload
    def delete(self, key: Text, *, if_version: int | None = ...) -> bool: ...

    @overload
    def delete(self, key: Text, other: Text, /, *more: Text) -> int: ...

    def delete(self, key: Text, *more: Text, if_version: int | None = None) -> bool | int:
        """Delete `key` and return whether it existed. With several keys: delete all in one step, return how many did.

        `if_version`: delete the key only if it has this version; see `put`.
        """
        keys = list(dict.fromkeys(map(self._pack, (key, *more))))
        write = WriteRequest(self._tablet, keys, DELETE, [b""] * len(keys), want_existed=True)
        if if_version is not None:
            if more:
                raise InvalidArgument(
                    "if_version works with one key only.", hint="Use write with if_versions for several."
                )
            write.conditions = [(keys[0], to_expected(if_version))]
        self._submit(write)
        existed = sum(write.existed or ())
        return existed if more else existed == 1

    @overload
    def pop(self, key: Text) -> Value | None: ...

    @overload
    def pop[Default](self, key: Text, default: Default) -> Value | Default: ...

    def pop(self, key: Text, default: object = None) -> object:
        """Delete `key` and return the value it had, in one step; or `default` if the key does not exist."""
        write = WriteRequest(self._tablet, [self._pack(key)], DELETE, [b""], want_existed=True, pops=True)
        self._submit(write)
        return default if write.popped is None else self._decode(write.popped)

    def incr(
        self,
        key: Text,
        by: int = 1,
        *,
        ttl: Ttl | None = None,
        ttl_if_new: Ttl | None = None,
    ) -> int:
        """Add `by`, which may be negative, to the number stored under `key`, in one step; return the sum.

        A number is the decimal text of a signed 64-bit integer, as `str(number)` makes it. A key that does not exist
        counts from 0. By default the key keeps its TTL. `ttl`: expire the key this many seconds from now. `ttl_if_new`:
        do so only if this call creates the key.

        Raises `InvalidNumber` if the value is not a 64-bit integer or the sum would overflow.
        """
        by = to_amount(by)
        if ttl is not None and ttl_if_new is not None:
            raise InvalidArgument("Pass ttl or ttl_if_new, not both.")
        write = WriteRequest(
            self._tablet, [self._pack(key)], PUT, [b""], want_existed=True, add=by, keeps_expiry=ttl is None
        )
        self._set_expiry(write, to_ttl_ms(ttl))
        if ttl_if_new is not None:
            write.initial_expiry = self._expiry_in(to_ttl_ms(ttl_if_new))
        self._submit(write)
        return int(write.values[0])

    def expire(self, key: Text, seconds: Ttl) -> bool:
        """Expire `key` this many seconds from now; return whether it exists. The key gets a new version."""
        return self._change_ttl(key, seconds_to_ms(seconds))

    def persist(self, key: Text) -> bool:
        """Remove the TTL of `key`, so that it never expires; return whether it exists. See `expire`."""
        return self._change_ttl(key, 0)

    def _change_ttl(self, key: Text, ttl_ms: int) -> bool:
        write = WriteRequest(self._tablet, [self._pack(key)], PUT, [b""], want_existed=True, keeps_value=True)
        self._set_expiry(write, ttl_ms)
        self._submit(write)
        return bool(write.existed and write.existed[0])

    def write(self, batch: WriteBatch[In], *, if_versions: Mapping[Any, int] | None = None, atomic: bool = True) -> int:
        """Apply all operations of a batch atomically and in order; return their version.

        `if_versions`: apply it only if each of these keys, in the batch or not, has this version (0: does not exist).
        Raises `ConditionFailed` otherwise. An empty batch checks nothing and returns 0. `atomic`: accepted as by the
        clients; every batch of an engine is atomic.
        """
        if not isinstance(batch, WriteBatch):
            raise InvalidArgument(f"Expected a WriteBatch, got {type(batch).__name__}.")
        if if_versions is not None and not isinstance(if_versions, Mapping):
            raise InvalidArgument(f"if_versions must be a dict of keys and versions, not {type(if_versions).__name__}.")
        if not len(batch):
            self._check_usable()
            return 0
        if self._codec is not None:
            batch.require_codec()
        keys, values = list(batch.keys), list(batch.values)
        check_keys(keys, self._limits)
        check_values(values, self._limits)
        write = WriteRequest(self._tablet, keys, batch.kinds, values)
        if ttls_ms := batch.ttls_ms:
            self._set_expiries(write, ttls_ms)
        if if_versions:
            write.conditions = [(self._pack(key), to_expected(version)) for key, version in if_versions.items()]
        self._submit(write)
        return write.version

    @contextmanager
    def batch(self, *, if_versions: Mapping[Any, int] | None = None, atomic: bool = True) -> Iterator[WriteBatch[In]]:
        """Collect puts and deletes, and apply all of them at the end of the block:

            with engine.batch() as batch:
                batch.put("user:1", "Alice")
                batch.delete("user:2")

        An exception in the block applies none. `if_versions`, `atomic`: as in `write`.
        """
        self._check_usable()
        batch: WriteBatch[Any] = WriteBatch(codec=self._codec)
        yield batch
        self.write(batch, if_versions=if_versions)

    def put_many(self, items: Iterable[tuple[Text, In]] | Mapping[Any, Any], *, ttl: Ttl | None = None) -> int:
        """Store a mapping, or pairs, atomically; return their version. `ttl`: as in `put`, for all of them."""
        if isinstance(items, Mapping):
            return self.batch_put(items.keys(), items.values(), ttl=ttl)
        return self.batch_put(*pair_columns(items), ttl=ttl)

    def batch_put(self, keys: Iterable[Text], values: Iterable[In], *, ttl: Ttls | None = None) -> int:
        """`put_many` of two lists of the same length. `ttl`: for all keys, or a list with one for each key."""
        batch: WriteBatch[Any] = WriteBatch(codec=self._codec)
        batch.put_many(keys, values, ttl=ttl)
        return self.write(batch)

    def delete_many(self, keys: Iterable[Text]) -> int:
        """Delete all keys in one step; return how many existed."""
        given = to_keys(keys)
        return int(self.delete(*given)) if given else 0

    def _set_expiry(self, write: WriteRequest, ttl_ms: int) -> None:
        """Expire all keys of the write, whose operations are puts, after this time; 0: never."""
        if ttl_ms:
            write.kinds, write.expiries = PUT_EXPIRING, self._expiry_in(ttl_ms)

    def _set_expiries(self, write: WriteRequest, ttls_ms: list[int]) -> None:
        """Expire each key of the write after its own time; 0: never."""
        if len(set(ttls_ms)) == 1:
            self._set_expiry(write, ttls_ms[0])
            return
        by_ttl = {ttl_ms: self._expiry_in(ttl_ms) for ttl_ms in set(ttls_ms)}
        rows = zip(ttls_ms, expand_kinds(write.kinds, len(ttls_ms)), strict=True)
        write.kinds = bytes([PUT_EXPIRING if ttl_ms else kind for ttl_ms, kind in rows])
        write.expiries = pack_u64([by_ttl[ttl_ms] for ttl_ms in ttls_ms])

    def _expiry_in(self, ttl_ms: int) -> int:
        """Return the expiry of a key that is written now; 0 for a TTL of 0."""
        self._check_usable()
        with self._mutex, self._gate:
            return self._store.time_ms() + ttl_ms if ttl_ms else NO_EXPIRY

    def delete_range(
        self,
        start: Text = b"",
        stop: Text | None = None,
        *,
        prefix: Text | None = None,
        limit: int | None = None,
        all: bool = False,
    ) -> int:
        """Delete the keys of [start, stop), or those that begin with `prefix`; return how many were deleted.

        `limit`: delete at most this many, the lowest keys first. `all`: allow a range without start or stop, or an
        empty prefix, which otherwise raise `InvalidRange`.

        The deletion is not atomic: it deletes up to `RANGE_BATCH_KEYS` keys at a time. If it fails, call it again to
        continue. A key that is written during the call may or may not be deleted.
        """
        check_bounded(start, stop, prefix, open_wanted=all)
        low, high = pack_bounds(start, stop, prefix)
        limit = check_limit(limit)
        removed = 0
        for page in self._pages(low, high, limit, reverse=False, keys_only=True):
            for first in range(0, len(page.keys), RANGE_BATCH_KEYS):
                keys = page.keys[first : first + RANGE_BATCH_KEYS]
                write = WriteRequest(self._tablet, keys, DELETE, [b""] * len(keys), want_existed=True)
                self._submit(write)
                removed += sum(write.existed or ())
        return removed

    def _submit(self, write: WriteRequest) -> None:
        self._check_usable()
        if RUNNING.get():
            check_inner_writes(self._scope, inner_writes_of(write))
        self._commits.submit(write)

    def _retries(self, backend: EngineBackend, timeout: float | None) -> Retries:
        self._check_usable()
        return Retries(backend, self._transaction_limits, to_timeout_s(timeout, DEFAULT_TIMEOUT_S), time.monotonic)
