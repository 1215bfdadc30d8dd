"""The embedded engine: an ordered map of bytes to bytes inside a program, for many threads.

    with Engine.open("data") as engine:
        engine.put("user:1", "Alice")
        engine.get("user:1")                       # b"Alice"
        for key, value in engine.scan(prefix="user:"):
            ...

Invariants: when a call returns, its writes are as durable as the `durability` option says; the store is used only under
the mutex, except for `get`, which needs none; a forked child cannot use it, because the log and the lock
belong to the parent.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, Generic, NoReturn, Self, cast, overload

from shardkv.errors import ConfigError, InvalidArgument, ShardKVError, StoreClosed
from shardkv.layers.blocking import RawStore
from shardkv.layers.contexts import StoreContext
from shardkv.layers.views import LayerView
from shardkv.limits import Limits
from shardkv.locks.lock import Lock
from shardkv.platform.data_directory import real_directory
from shardkv.platform.forks import SAME_PROCESS, call_on_fork, notice_fork
from shardkv.platform.git_ignore import STORE_NAMES, ignore_in_git
from shardkv.queues.blocking.queue import Queue
from shardkv.queues.blocking.store import names_of_queues
from shardkv.queues.reports import Payload
from shardkv.tables.blocking.client import TableStore
from shardkv.tables.records import Record
from shardkv.tables.table import Table
from shardkv.transactions.arguments import Conversion, to_put_ttl_ms
from shardkv.transactions.backend import Arguments, Result
from shardkv.transactions.blocking import Transaction, TransactionLoop, drive
from shardkv.transactions.buffered_write import BufferedWrite
from shardkv.transactions.inner_writes import RUNNING, check_inner_writes
from shardkv.transactions.retries import Retries
from shardkv.units import DEFAULT_TIMEOUT_S, Ttl, Ttls, from_ttl_ms, seconds_to_ms, to_timeout_s, to_ttl_ms
from shardkv.value_codec import Codec, CodecName, Item, to_codec
from shardkv.wire.checks import check_bounded, check_keys, check_limit, check_values, to_amount
from shardkv.write_batch import In, Text, WriteBatch, pack_text
from shardkv_node.engine.embedded.fast_path import StoreGate
from shardkv_node.engine.embedded.group_commit import WAIT_S, GroupCommit
from shardkv_node.engine.embedded.lock_waiters import LockWaiters
from shardkv_node.engine.embedded.reader import (
    Default,
    EngineReader,
    EngineSnapshot,
    Value,
    as_keys,
    pack_bounds,
    pack_condition,
    pack_path,
    pair_columns,
)
from shardkv_node.engine.embedded.transactions import (
    EngineBackend,
    EngineParts,
    inner_writes_of,
    limits_of,
    send_nothing,
)
from shardkv_node.engine.files.vfs import OsVfs, Vfs, reported
from shardkv_node.engine.manifest.recovery import RecoveryReport
from shardkv_node.engine.options import Options
from shardkv_node.engine.readable_store import StoreSnapshot
from shardkv_node.engine.rows.columns import DELETE, NO_EXPIRY, PUT, PUT_EXPIRING, expand_kinds, pack_u64
from shardkv_node.engine.store import Store
from shardkv_node.engine.store_health import COMPACTION, FLUSH
from shardkv_node.engine.writes.write_request import WriteRequest

LABEL = b"default"
SYNCS_BEFORE_FREEZE = 4
"""Maximum number of syncs before a freeze. Each covers the writes during the previous one; on a disk slower than the
writers, this would never finish."""
REMOVAL_WAIT_S = 1.0
REMOVAL_POLL_S = 0.005
"""How long `flush` waits at most for the deletion of files, and how often it checks."""
TICK_S = 1.0
RANGE_BATCH_KEYS = 1000
"""Keys that `delete_range` removes with one write."""


class Engine(EngineReader[Value], Generic[Value, In]):
    """One ordered map of bytes to bytes, stored in a directory.

        with Engine.open("data") as engine:
            engine.put("user:1", "Alice")
            engine.get("user:1")                   # b"Alice"

    Keys and values are str (stored as UTF-8) or bytes; results are bytes. For many threads of one process.
    """

    @overload
    @classmethod
    def open(
        cls, directory: str | os.PathLike[str], *, vfs: Vfs | None = None, codec: None = None, **options: Any
    ) -> Engine: ...

    @overload
    @classmethod
    def open(
        cls, directory: str | os.PathLike[str], *, vfs: Vfs | None = None, codec: CodecName, **options: Any
    ) -> Engine[Any, Any]: ...

    @overload
    @classmethod
    def open(
        cls, directory: str | os.PathLike[str], *, vfs: Vfs | None = None, codec: Codec[Item], **options: Any
    ) -> Engine[Item, Item]: ...

    @classmethod
    def open(
        cls,
        directory: str | os.PathLike[str],
        *,
        vfs: Vfs | None = None,
        codec: CodecName | Codec[Any] | None = None,
        **options: Any,
    ) -> Engine[Any, Any]:
        """Open the store in `directory`, or create it if there is none. `options`: see `Options`.

        `codec`: "json", "msgpack", or an object with `encode` and `decode`, which converts every value.

        Raises `ConfigError`, `StoreLocked`, `Corruption`, `UnsupportedFormat`, `StorageError`.
        """
        unknown = sorted(set(options) - set(Options.__dataclass_fields__))
        if unknown:
            known = ", ".join(sorted(Options.__dataclass_fields__))
            raise ConfigError([f"Unknown option {name}. Valid: {known}." for name in unknown])
        return cls(pack_path(directory), Options(**options), vfs, codec)

    def __init__(
        self, directory: str, options: Options, vfs: Vfs | None, codec: CodecName | Codec[Any] | None = None
    ) -> None:
        self._codec = to_codec(codec)
        notice_fork()
        self.directory = directory
        if vfs is None or isinstance(vfs, OsVfs):
            with reported("find", directory):  # the working directory and links may change later
                directory = real_directory(directory)
        self._scope = object()
        """Tells its transactions from those of other stores."""
        self._lock_waiters = LockWaiters()
        self._layers = StoreContext(
            is_embedded=True,
            orders_lock_waiters=True,
            lock_wakeups=self._lock_waiters,
            key_bytes_max=options.key_bytes_max,
        )
        self._gate = StoreGate()
        self._mutex = self._gate.mutex
        self._progress = threading.Condition(self._mutex)
        """Notified when background work finishes."""
        self._pid = os.getpid()
        self._closed = self._in_child = False
        self._key_bytes_max = options.key_bytes_max
        self._value_bytes_max = options.value_bytes_max
        self._limits = Limits(
            key_bytes_max=options.key_bytes_max, value_bytes_max=options.value_bytes_max, operations_max=sys.maxsize
        )
        with self._mutex, self._gate:
            self._store = Store.open(directory, options, post=self._post, vfs=vfs)
            self._store.maintenance.on_progress = self._progress.notify_all
        if vfs is None:
            ignore_in_git(directory, STORE_NAMES)
        self._reads = self._store
        self._tablet = self._find_tablet()
        with self._mutex, self._gate:
            self._commits = GroupCommit(self._store, self._tablet, self._gate, self._progress)
            self._guard = self._commits.guard
            self._find, self._find_many = self._store.getters(self._tablet)
        self._parts = EngineParts(
            self._store, self._tablet, self._gate, self._commits, self._check_usable, self._pin, self._submit
        )
        self._transaction_limits = limits_of(self._limits)
        self._stopped = threading.Event()
        call_on_fork(self)
        if options.workers:  # without workers, compactions would run in this thread and block all others
            try:
                threading.Thread(target=self._tick, name="shardkv-tick", daemon=True).start()
            except RuntimeError:  # the system allows no more threads
                self.close()
                raise

    def _find_tablet(self) -> int:
        """Return the only tablet of the embedded store. Creates it if needed; if that fails, the store is closed."""
        store = self._store
        try:
            with self._mutex, self._gate:
                label_to_tablet = {label: number for number, label in store.tablets.labels.items()}
                return label_to_tablet[LABEL] if LABEL in label_to_tablet else store.tablets.create(LABEL)
        except BaseException:
            store.stop_background()  # without the mutex, as in `close`
            with self._mutex, self._gate:
                store.close()
            raise

    @property
    def _raw(self) -> RawStore:
        """This engine, with bytes as values."""
        if self._codec is None:
            return cast(RawStore, self)
        # A fork may be noticed in the middle of a call, which changes these two in the engine, but not in its copy.
        view = LayerView(self, _codec=None, _check_usable=self._check_usable, _find=lambda key: self._find(key))
        return cast(RawStore, view)

    def __repr__(self) -> str:
        return f"<Engine in {self.directory!r}{' closed' if self._closed else ''}>"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    # --- writing ---

    def put(
        self,
        key: Text,
        value: In,
        *,
        ttl: Ttl | None = None,
        ttl_ms: int | None = None,
        if_absent: bool = False,
        if_version: int | None = None,
        keep_ttl: bool = False,
    ) -> int:
        """Store `value` under `key` and return its new version (see `get_versioned`).

        `ttl`: expire the key after this many seconds; by default it never expires, even if it had a TTL before.
        `ttl_ms`: the same in milliseconds; `incr` and `put_many` accept it too.
        `keep_ttl`: keep the expiry of the key, if it has one.
        `if_absent`: write only if the key does not exist. `if_version`: write only if it has this version.

        Raises `ConditionFailed` if the condition does not hold.
        """
        if ttl_ms is not None:
            ttl = from_ttl_ms(ttl_ms, ttl)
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
            write.conditions = [pack_condition(packed, if_version, if_absent=if_absent)]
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
            write.conditions = [pack_condition(keys[0], if_version)]
        self._submit(write)
        existed = sum(write.existed or ())
        return existed if more else existed == 1

    @overload
    def pop(self, key: Text) -> Value | None: ...

    @overload
    def pop(self, key: Text, default: Default) -> Value | Default: ...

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
        ttl_ms: int | None = None,
    ) -> int:
        """Add `by`, which may be negative, to the number stored under `key`, in one step; return the sum.

        A number is the decimal text of a signed 64-bit integer, as `str(number)` makes it. A key that does not exist
        counts from 0. By default the key keeps its TTL. `ttl`: expire the key this many seconds from now. `ttl_if_new`:
        do so only if this call creates the key.

        Raises `InvalidNumber` if the value is not a 64-bit integer or the sum would overflow.
        """
        to_amount(by)
        if ttl_ms is not None:
            ttl = from_ttl_ms(ttl_ms, ttl)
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

    def lock(self, name: Text, *, ttl: Ttl, wait: float | None = None, auto_extend: bool = False) -> Lock:
        """Return a lock for the threads of this program, kept in the store; see `shardkv.Client.lock`."""
        return Lock(self, name, ttl=ttl, wait=wait, auto_extend=auto_extend)

    def queue(
        self,
        name: str,
        *,
        max_attempts: int | None = 5,
        backoff: Ttl = 1,
        backoff_max: Ttl = 3600,
        max_interruptions: int = 10,
        codec: CodecName | Codec[Payload] | None = None,
    ) -> Queue[Payload]:
        """Return a queue of jobs for the threads of this program, kept in the store; see `shardkv.Client.queue`."""
        return Queue(
            self._raw,
            name,
            max_attempts=max_attempts,
            backoff=backoff,
            backoff_max=backoff_max,
            max_interruptions=max_interruptions,
            codec=codec,
        )

    def queue_names(self) -> list[str]:
        """Return the names of the queues that have jobs or dead letters."""
        return names_of_queues(self._raw)

    def topic(self, *names: str, **options: object) -> NoReturn:
        """Raise InvalidArgument: topics are built on watches, which only a cluster has."""
        raise InvalidArgument(
            "An engine has no topics.", hint="Use a cluster and its Client, or engine.queue() for work between threads."
        )

    subscribe = topic

    def _ask_lock_turn(self, key: bytes, waiter: bytes, waited_s: float | None) -> int:
        return self._lock_waiters.ask(key, waiter, waited_s, is_free=not self.exists(key))

    def write(
        self, batch: WriteBatch[In], *, if_versions: Mapping[Any, int] | None = None, atomic: bool = False
    ) -> int:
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
            write.conditions = [pack_condition(self._pack(key), version) for key, version in if_versions.items()]
        self._submit(write)
        return write.version

    @contextmanager
    def batch(self, *, if_versions: Mapping[Any, int] | None = None, atomic: bool = False) -> Iterator[WriteBatch[In]]:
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

    def put_many(
        self, items: Iterable[tuple[Text, In]] | dict[Any, Any], *, ttl: Ttl | None = None, ttl_ms: int | None = None
    ) -> int:
        """Store all pairs atomically; return their version. `ttl`: as in `put`, for all of them."""
        if ttl_ms is not None:
            ttl = from_ttl_ms(ttl_ms, ttl)
        if isinstance(items, dict):
            return self.batch_put(items.keys(), items.values(), ttl=ttl)
        return self.batch_put(*pair_columns(items), ttl=ttl)

    def batch_put(self, keys: Iterable[Text], values: Iterable[In], *, ttl: Ttls | None = None) -> int:
        """`put_many` of two lists of the same length. `ttl`: for all keys, or a list with one for each key."""
        batch: WriteBatch[Any] = WriteBatch(codec=self._codec)
        batch.put_many(keys, values, ttl=ttl)
        return self.write(batch)

    def delete_many(self, keys: Iterable[Text]) -> int:
        """Delete all keys in one step; return how many existed."""
        given = list(as_keys(keys))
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
        check_limit(limit)
        removed = 0
        for page in self._pages(low, high, limit, reverse=False, keys_only=True):
            for first in range(0, len(page.keys), RANGE_BATCH_KEYS):
                keys = page.keys[first : first + RANGE_BATCH_KEYS]
                write = WriteRequest(self._tablet, keys, DELETE, [b""] * len(keys), want_existed=True)
                self._submit(write)
                removed += sum(write.existed or ())
        return removed

    # --- layers ---

    def table(self, table: Table[Record]) -> TableStore[Record]:
        """Return the records of a table in this store; see `shardkv.Client.table`. It has no `watch`."""
        return TableStore(table, self._raw)

    # --- transactions ---

    def transact(
        self,
        function: Callable[[Transaction[bytes, Value, In], *Arguments], Result],
        /,
        *args: *Arguments,
        timeout: float | None = None,
    ) -> Result:
        """Call `function(tx, *args)` as a transaction, and return its result; see `shardkv.Client.transact`.

        From the third attempt on, the writes of other threads wait for it, for at most 2 seconds.
        """
        backend = EngineBackend(self._parts)
        try:
            return self._attempts(backend, timeout).run(function, *args)
        except BaseException:
            backend.release()  # an interrupt may have kept the attempt from doing it
            raise

    def transaction(self, *, timeout: float | None = None) -> TransactionLoop[bytes, Value, In]:
        """Return the attempts of a transaction, for a loop; see `shardkv.Client.transaction`."""
        return self._attempts(EngineBackend(self._parts), timeout)

    def _attempts(self, backend: EngineBackend, timeout: float | None) -> TransactionLoop[bytes, Value, In]:
        conversion = Conversion(bytes, self._decode, self._codec)
        return TransactionLoop(self._retries(backend, timeout), send_nothing, conversion, self)

    def _retries(self, backend: EngineBackend, timeout: float | None) -> Retries:
        self._check_usable()
        return Retries(backend, self._transaction_limits, to_timeout_s(timeout, DEFAULT_TIMEOUT_S), time.monotonic)

    # --- reading ---

    def snapshot(self) -> EngineSnapshot[Value]:
        """Return a read-only view of the store as it is now:

            with engine.snapshot() as snapshot:
                snapshot.get("user:1")

        Close it after use: until then, it keeps files on disk and writes in memory.
        """
        return EngineSnapshot(self, self._pin())

    def _pin(self) -> StoreSnapshot:
        self._check_usable()
        with self._mutex, self._gate:
            if self._guard.stopped_by is not None:
                self._guard.wait_for_clock()
            snapshot = self._store.snapshot((self._tablet,))
            if self._guard.is_overdue():
                snapshot.close()
                with self._commits.paused():
                    snapshot = self._store.snapshot((self._tablet,))
            return snapshot

    # --- maintenance ---

    @property
    def recovery(self) -> RecoveryReport:
        """What happened at opening: whether the store was created, replayed writes, torn tails, deleted files."""
        return self._store.recovery

    def flush(self) -> None:
        """Write everything in memory to tables, and wait until it is done. Raises `StorageError`."""
        self._check_usable()
        with self._mutex, self._gate:
            self._flush()

    def compact(self) -> None:
        """Flush, then merge all tables into one level, and wait until it is done. Raises `StorageError`.

        This frees the disk space of overwritten, deleted and expired rows.
        """
        self._check_usable()
        with self._mutex, self._gate:
            self._flush()
            self._store.request_compaction()
            self._wait_for(lambda: not self._store.compactor.full, COMPACTION)

    def stats(self) -> dict[str, int]:
        """Return sizes, counters and times, for monitoring."""
        self._check_usable()
        with self._mutex, self._gate:
            return self._store.stats()

    def close(self) -> None:
        """Complete the writes in flight, sync, and release the directory. Any thread can call it, also twice."""
        notice_fork()
        if self._in_child:
            return
        with self._mutex, self._gate:
            if self._closed:
                return
            self._closed = True
            self._find = self._raise_closed
            self._stopped.set()
            self._commits.close()
        self._store.stop_background()
        with self._mutex, self._gate:
            self._store.close()

    def on_fork(self) -> None:
        """Disable the engine in a forked child."""
        self._in_child = True
        self._find = self._raise_closed
        self._store.forked()

    # --- internals ---

    def _tick(self) -> None:
        """Run `Store.tick` once a second, for retries and cleanup."""
        while not self._stopped.wait(TICK_S):
            with self._mutex, self._gate, self._commits.paused():
                if self._closed:
                    return
                self._parts.close_abandoned()
                with suppress(ShardKVError):  # the store keeps the error and refuses writes
                    self._store.tick()

    def _post(self, call: Callable[[], None]) -> None:
        with self._mutex, self._gate:
            call()
            self._progress.notify_all()

    def _submit(self, write: WriteRequest) -> None:
        self._check_usable()
        if RUNNING.get():
            check_inner_writes(self._scope, inner_writes_of(write))
        self._commits.submit(write)

    def _flush(self) -> None:
        """Freeze the memtables between two groups, then wait for their flush.

        A freeze syncs the rest of the log while all writes wait. So most of the log is synced before, and deletions of
        files, which would hold up that sync, may finish.
        """
        store = self._store
        frozen = store.flusher.frozen
        # With "interval", little is unsynced, and the next sync may be delayed.
        syncs_left = SYNCS_BEFORE_FREEZE if store.options.durability == "os" else 0
        patient_until = time.monotonic() + REMOVAL_WAIT_S
        while True:
            while store.freezer.rows and store.freezer.is_disk_busy and time.monotonic() < patient_until:
                self._gate.wait(self._progress, REMOVAL_POLL_S)
            with self._commits.paused():
                self._check_usable()
                may_freeze = not (frozen and store.freezer.rows)  # never more frozen than the options allow
                if may_freeze and (store.freezer.is_short() or not syncs_left):
                    store.freezer.flush()
                    break
                syncs_left -= may_freeze
            self._wait_for(lambda: not frozen and not store.log.syncing, FLUSH)
        self._wait_for(lambda: not store.groups.freezing, FLUSH)
        store.admission.require(deletes_only=True)  # the freeze may have failed
        last = frozen[-1] if frozen else None
        self._wait_for(lambda: last not in frozen, FLUSH)

    def _wait_for(self, met: Callable[[], bool], kind: str) -> None:
        """Wait for background work of this kind. Raises an error if it cannot finish."""
        store = self._store
        while not met():
            if self._closed:
                raise self._store.health.closed_error()
            problem = store.admission.refusal(deletes_only=True) or store.health.failing.get(kind)
            if problem is not None:
                raise problem
            self._gate.wait(self._progress, WAIT_S)

    def _raise_closed(self, key: bytes) -> None:
        self._check_usable()

    def _check_usable(self) -> None:
        if not SAME_PROCESS[0]:
            notice_fork()
        if self._closed:
            raise self._store.health.closed_error()
        if self._in_child:
            raise StoreClosed(
                f"The store at {self.directory} was opened by process {self._pid}; a forked child cannot use it.",
                hint="Open it after the fork, in one process only, or run a node and use a client.",
            )
