"""The interface of plyvel on top of `Engine`, so that plyvel's own tests can be run against it.

Thin on purpose: what the engine does not have is missing here, too, and the tests that want it fail.
"""

import functools
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from typing import Any

from shardkv import WriteBatch
from shardkv.errors import ConfigError, Corruption, InvalidArgument, ShardKVError, StorageError, StoreClosed
from shardkv_node.engine import Engine

Error, IOError, CorruptionError = ShardKVError, StorageError, Corruption

OPTIONS = {
    "write_buffer_size": "memtable_bytes_max",
    "lru_cache_size": "block_cache_bytes",
    "block_size": "block_bytes",
    "bloom_filter_bits": "filter_bits_per_key",
    "max_open_files": "open_files_max",
}
ALWAYS = {"paranoid_checks", "block_restart_interval"}
"""Options for what the engine does anyway."""
COMPRESSIONS = {"snappy": "lz4", None: "none"}


class IteratorInvalidError(Error):
    pass


def with_plyvels_errors[R](call: Callable[..., R]) -> Callable[..., R]:
    @functools.wraps(call)
    def translated(*args: Any, **options: Any) -> R:
        try:
            return call(*args, **options)
        except StoreClosed as error:
            raise RuntimeError(str(error)) from error
        except (InvalidArgument, ConfigError) as error:
            raise TypeError(str(error)) from error

    return translated


class Reader:
    """An engine or snapshot, or those of its keys that begin with `prefix`, which callers do not see."""

    def __init__(self, source: Any, prefix: bytes = b"") -> None:
        self._source = source
        self._prefix = prefix

    @with_plyvels_errors
    def get(self, key: Any, default: Any = None, verify_checksums: object = None, fill_cache: object = None) -> Any:
        return self._source.get(self._prefix + key if self._prefix else key, default)

    def iterator(self, **options: Any) -> Cursor:
        return Cursor(self._moment(), self._prefix, **options)

    def raw_iterator(self) -> RawCursor:
        return RawCursor(self._moment())

    def __iter__(self) -> Iterator[Any]:
        return self.iterator()

    def _moment(self) -> Any:
        return self._source


class Snapshot(Reader):
    def close(self) -> None:
        self._source.close()

    def __enter__(self) -> Snapshot:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class PrefixedDB(Reader):
    def __init__(self, db: Any, engine: Engine, prefix: bytes) -> None:
        super().__init__(engine, prefix)
        self.db = db

    @with_plyvels_errors
    def put(self, key: Any, value: Any, sync: bool = False) -> None:
        self._source.put(self._prefix + key if self._prefix else key, value)

    @with_plyvels_errors
    def delete(self, key: Any, sync: bool = False) -> None:
        self._source.delete(self._prefix + key if self._prefix else key)

    def write_batch(self, transaction: bool = False, sync: bool = False) -> Batch:
        return Batch(self._source, self._prefix, transaction=transaction)

    @with_plyvels_errors
    def snapshot(self) -> Snapshot:
        return Snapshot(self._source.snapshot(), self._prefix)

    def prefixed_db(self, prefix: bytes) -> PrefixedDB:
        return PrefixedDB(self.db, self._source, self._prefix + prefix)

    @with_plyvels_errors
    def _moment(self) -> Any:
        return self._source.snapshot()


class DB(PrefixedDB):
    @with_plyvels_errors
    def __init__(
        self,
        name: str,
        create_if_missing: bool = False,
        error_if_exists: bool = False,
        compression: str | None = "snappy",
        **options: Any,
    ) -> None:
        if compression not in COMPRESSIONS:
            raise ValueError(compression)
        packed = COMPRESSIONS[compression]
        ours = {OPTIONS[option]: value for option, value in options.items() if option not in ALWAYS}
        engine = Engine.open(name, upper_compression=packed, bottom_compression=packed, **ours)
        if error_if_exists if not engine.recovery.created else not create_if_missing:
            engine.close()
            raise Error(name)
        super().__init__(self, engine, b"")
        self.closed = False

    @property
    def name(self) -> str:
        return str(self._source.directory)

    def compact_range(self, start: object = None, stop: object = None) -> None:
        self._source.compact()

    def close(self) -> None:
        self._source.close()
        self.closed = True

    def __enter__(self) -> DB:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Batch:
    def __init__(self, engine: Engine, prefix: bytes, *, transaction: bool) -> None:
        self._engine = engine
        self._prefix = prefix
        self._transaction = transaction
        self._batch = WriteBatch()
        self.clear = self._batch.clear

    @with_plyvels_errors
    def put(self, key: bytes, value: Any) -> None:
        self._engine.get(b"closed?")
        self._batch.put(self._prefix + key, value)

    def delete(self, key: bytes) -> None:
        self._batch.delete(self._prefix + key)

    def append(self, other: Batch) -> None:
        self._batch.put_many(other._batch.keys, other._batch.values)

    def approximate_size(self) -> int:
        return len(self._batch)

    def write(self) -> None:
        self._engine.write(self._batch)

    def __enter__(self) -> Batch:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        if kind is None or not self._transaction:
            self.write()


class Cursor:
    """A place between two keys, from which scans lead in both directions."""

    def __init__(
        self,
        reads: Any,
        hidden: bytes,
        *,
        start: bytes | None = None,
        stop: bytes | None = None,
        prefix: bytes | None = None,
        reverse: bool = False,
        include_start: bool = True,
        include_stop: bool = False,
        include_key: bool = True,
        include_value: bool = True,
    ) -> None:
        if prefix is not None and (start, stop) != (None, None):
            raise TypeError("A prefix is a range.")
        self._reads = reads
        self._hidden = hidden
        self._within = hidden + (prefix or b"")
        self._low = self._within if start is None else hidden + start + (b"" if include_start else b"\0")
        self._high = None if stop is None else max(self._low, hidden + stop + (b"\0" if include_stop else b""))
        self._reverse = reverse
        self._shape = include_key, include_value
        self._closed = False
        self._at: bytes | None = self._high if reverse else self._low
        self._rows: Iterator[tuple[bytes, bytes]] | None = None
        self._upward = True

    def __iter__(self) -> Cursor:
        return self

    def __next__(self) -> Any:
        return self._step(upward=not self._reverse)

    def prev(self) -> Any:
        return self._step(upward=self._reverse)

    @with_plyvels_errors
    def _step(self, *, upward: bool) -> Any:
        self._check()
        if self._rows is None or upward != self._upward:
            start, stop = (self._at, self._high) if upward else (self._low, self._at)
            if start is None:  # after the last key
                raise StopIteration
            self._rows = self._reads.scan(start, stop, prefix=self._within, reverse=not upward)
            self._upward = upward
        key, value = next(self._rows)
        self._at = key + b"\0" if upward else key
        key = key[len(self._hidden) :]
        return {(True, True): (key, value), (True, False): key, (False, True): value}.get(self._shape)

    def seek(self, key: bytes) -> None:
        self._go(max(self._low, self._hidden + key))

    def seek_to_start(self) -> None:
        self._go(self._low)

    def seek_to_stop(self) -> None:
        self._go(self._high)

    def _go(self, at: bytes | None) -> None:
        self._check()
        self._at = at if self._high is None or at is None else min(at, self._high)
        self._rows = None

    def _check(self) -> None:
        if self._closed:
            raise RuntimeError("The iterator is closed.")

    def close(self) -> None:
        self._closed = True
        self._rows = None

    def __enter__(self) -> Cursor:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class RawCursor:
    """A row, or none."""

    def __init__(self, reads: Any) -> None:
        self._reads: Any = reads
        self._row: tuple[bytes, bytes] | None = None

    def _find(self, start: bytes = b"", stop: bytes | None = None, *, reverse: bool = False) -> None:
        self._check()
        self._row = next(self._reads.scan(start, stop, reverse=reverse, limit=1), None)

    def seek_to_first(self) -> None:
        self._find()

    def seek_to_last(self) -> None:
        self._find(reverse=True)

    def seek(self, key: bytes) -> None:
        self._find(key)

    def next(self) -> None:
        self._check()
        self._find(self.key() + b"\0")

    def prev(self) -> None:
        self._check()
        self._find(stop=self.key(), reverse=True)

    def valid(self) -> bool:
        self._check()
        return self._row is not None

    def key(self) -> bytes:
        return self._current()[0]

    def value(self) -> bytes:
        return self._current()[1]

    def _current(self) -> tuple[bytes, bytes]:
        if self._row is None:
            raise IteratorInvalidError("No row.")
        return self._row

    def _check(self) -> None:
        if self._reads is None:
            raise RuntimeError("The iterator is closed.")

    def close(self) -> None:
        self._reads = None

    def __enter__(self) -> RawCursor:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def repair_db(name: str) -> None:
    subprocess.run([sys.executable, "-m", "shardkv", "store", "repair", name], check=True)


def destroy_db(name: str) -> None:
    shutil.rmtree(name)
