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

import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NoReturn, Self, cast, overload

from shardkv.base.data_directory import real_directory
from shardkv.base.forks import SAME_PROCESS, call_on_fork, notice_fork
from shardkv.base.git_ignore import STORE_NAMES, ignore_in_git
from shardkv.base.units import Ttl, plain_number
from shardkv.errors import ConfigError, InvalidArgument, ShardKVError, StoreClosed
from shardkv.layers.blocking import RawStore
from shardkv.layers.contexts import StoreContext
from shardkv.layers.views import LayerView
from shardkv.limits import Limits
from shardkv.locks.lock import Lock
from shardkv.locks.queues import LockQueues
from shardkv.public import public
from shardkv.queues.blocking.queue import Queue
from shardkv.queues.blocking.store import names_of_queues
from shardkv.tables.blocking.client import TableStore
from shardkv.tables.table import Table
from shardkv.transactions.arguments import Conversion
from shardkv.transactions.blocking import Transaction
from shardkv.transactions.blocking_loop import TransactionLoop
from shardkv.transactions.reports import OnAttempt
from shardkv.value_codec import Codec, CodecName, to_codec
from shardkv.write_batch import Text
from shardkv_node.engine.embedded.fast_path import StoreGate
from shardkv_node.engine.embedded.group_commit import GroupCommit
from shardkv_node.engine.embedded.maintenance import EngineMaintenance
from shardkv_node.engine.embedded.reader import EngineSnapshot, pack_path
from shardkv_node.engine.embedded.transactions import (
    EngineBackend,
    EngineParts,
    limits_of,
    send_nothing,
)
from shardkv_node.engine.embedded.writer import EngineWriter
from shardkv_node.engine.files.vfs import OsVfs, Vfs, reported
from shardkv_node.engine.options import Options
from shardkv_node.engine.readable_store import StoreSnapshot
from shardkv_node.engine.store import Store

LABEL = b"default"
TICK_S = 1.0


@public("shardkv_node.engine")
class Engine[Value = bytes, In = Text](EngineWriter[Value, In], EngineMaintenance):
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
    def open[Item](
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
        options = {name: plain_number(value) for name, value in options.items()}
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
            self._has = self._store.tablets.find(self._tablet).exists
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
        """A view of this engine with bytes as values."""
        if self._codec is None:
            return cast(RawStore, self)
        # A fork may be noticed in the middle of a call, which changes these three in the engine, but not in its copy.
        view = LayerView(
            self,
            _codec=None,
            _check_usable=self._check_usable,
            _find=lambda key: self._find(key),
            _has=lambda key: self._has(key),
        )
        return cast(RawStore, view)

    def __repr__(self) -> str:
        return f"<Engine in {self.directory!r}{' closed' if self._closed else ''}>"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    # --- layers ---

    def table[Record](self, table: Table[Record]) -> TableStore[Record]:
        """Return the records of a table in this store; see `shardkv.Client.table`. It has no `watch`."""
        return TableStore(table, self._raw)

    def lock(self, name: Text, *, ttl: Ttl, wait: float | None = None, auto_extend: bool | None = None) -> Lock:
        """Return a lock for the threads of this program, kept in the store; see `shardkv.Client.lock`."""
        return Lock(self, name, ttl=ttl, wait=wait, auto_extend=auto_extend)

    def queue[Payload = Any](
        self,
        name: str,
        *,
        max_attempts: int | None = 5,
        backoff: Ttl = 1,
        backoff_max: Ttl = 3600,
        max_interruptions: int | None = None,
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

    def _ask_lock_position(self, key: bytes, waiter: bytes, waited_s: float | None) -> int:
        return self._lock_waiters.ask(key, waiter, waited_s, is_free=not self.exists(key))

    def _has_loss(self, start: bytes, stop: bytes) -> bool:
        return False

    # --- transactions ---

    def transact[Result, *Arguments](
        self,
        function: Callable[[Transaction[bytes, Value, In], *Arguments], Result],
        /,
        *args: *Arguments,
        timeout: float | None = None,
        on_attempt: OnAttempt | None = None,
    ) -> Result:
        """Call `function(tx, *args)` as a transaction, and return its result; see `shardkv.Client.transact`.

        From the third attempt on, the writes of other threads wait for it, for at most 2 seconds.
        """
        backend = EngineBackend(self._parts)
        try:
            return self._attempts(backend, timeout, on_attempt).run(function, *args)
        except BaseException:
            backend.release()  # an interrupt may have kept the attempt from doing it
            raise

    def transaction(
        self, *, timeout: float | None = None, on_attempt: OnAttempt | None = None
    ) -> TransactionLoop[bytes, Value, In]:
        """Return a transaction for a `with` block, or its attempts for a loop; see `shardkv.Client.transaction`."""
        return self._attempts(EngineBackend(self._parts), timeout, on_attempt)

    def append(self, prefix: Text, value: In, *, ttl: Ttl | None = None) -> bytes:
        """Store `value` at the end of the log `prefix`, and return its key; see `shardkv.Client.append`."""
        return self.transact(lambda tx: tx.append(prefix, value, ttl=ttl)).key

    def _attempts(
        self, backend: EngineBackend, timeout: float | None, on_attempt: OnAttempt | None
    ) -> TransactionLoop[bytes, Value, In]:
        conversion = Conversion(bytes, self._decode, self._codec)
        return TransactionLoop(self._retries(backend, timeout), send_nothing, conversion, self, on_attempt)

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

    # --- closing ---

    def close(self) -> None:
        """Complete the writes in flight, sync, and release the directory. Any thread can call it, also twice."""
        notice_fork()
        if self._in_child:
            return
        with self._mutex, self._gate:
            if self._closed:
                return
            self._closed = True
            self._find = self._has = self._raise_closed
            self._stopped.set()
            self._commits.close()
        self._store.stop_background()
        with self._mutex, self._gate:
            self._store.close()

    def on_fork(self) -> None:
        """Disable the engine in a forked child."""
        self._in_child = True
        self._find = self._has = self._raise_closed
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

    def _raise_closed(self, key: bytes) -> Any:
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


class LockWaiters:
    """The threads that wait for the locks of an engine; see `shardkv.locks.queues`. Any thread may call its methods."""

    def __init__(self) -> None:
        self._mutex = threading.RLock()
        self._queues = LockQueues()
        self._wakeups: dict[bytes, threading.Event] = {}

    def ask(self, key: bytes, waiter: bytes, waited_s: float | None, *, is_free: bool) -> int:
        """Return the position of a waiter. With `waited_s` None, remove it."""
        with self._mutex:
            if waited_s is None:
                self._queues.leave(key, waiter, is_free=is_free)
                self._wakeups.pop(waiter, None)
                return 0
            position = self._queues.ask(key, waiter, waited_s, is_free=is_free, now=time.monotonic())
            if position and waiter not in self._wakeups:
                self._wakeups[waiter] = threading.Event()
            return position

    def pause(self, waiter: bytes, seconds: float) -> None:
        """Sleep for this long, or until the waiter is next."""
        if wakeup := self._wakeups.get(waiter):
            wakeup.wait(seconds)
            wakeup.clear()

    def on_release(self, key: bytes) -> None:
        """Wake the first waiter of a lock."""
        with self._mutex:
            if wakeup := self._wakeups.get(self._queues.first(key) or b""):
                wakeup.set()
