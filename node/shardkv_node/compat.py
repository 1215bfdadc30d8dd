"""`StorageEngine`: the engine class of the single-node store that shardkv succeeds. See docs/json-lines.md."""

import os
from collections.abc import Sequence
from typing import Any, Self

from shardkv.json_values import decode_key, decode_value, encode_key, encode_value
from shardkv.limits import KIB, MIB
from shardkv_node.engine import Engine

ENTRY_BYTES = KIB
"""Assumed size of an entry: `Engine` limits its memtable in bytes."""
MEMTABLE_BYTES_MIN, MEMTABLE_BYTES_MAX = 64 * KIB, 256 * MIB


class StorageEngine:
    """An embedded store with string keys and JSON values. A write is on disk when it returns.

    `memtable_size`: about how many entries to keep in memory before a flush. Failed calls raise ShardKVError.
    """

    def __init__(self, data_dir: str | os.PathLike[str] = "./data", memtable_size: int = 1000) -> None:
        self.data_dir = data_dir
        self.memtable_size = memtable_size
        size = min(max(memtable_size * ENTRY_BYTES, MEMTABLE_BYTES_MIN), MEMTABLE_BYTES_MAX)
        self._engine = Engine.open(data_dir, memtable_bytes_max=size)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def put(self, key: str, value: Any) -> None:
        """Store a string, or any other JSON value but None."""
        self._engine.put(encode_key(key), encode_value(value))

    def get(self, key: str) -> Any:
        """Return the value of a key, or None if it does not exist."""
        stored = self._engine.get(name := encode_key(key))
        return None if stored is None else decode_value(name, stored)

    def get_range(self, start_key: str, end_key: str) -> list[tuple[str, Any]]:
        """Return (key, value) of every key from `start_key` to `end_key`, both included, in key order."""
        start, last = encode_key(start_key), encode_key(end_key)
        rows = self._engine.get_range(start, last) if start <= last else ()
        return [(decode_key(key), decode_value(key, stored)) for key, stored in rows]

    def batch_put(self, keys: Sequence[str], values: Sequence[Any]) -> None:
        """Store `values[i]` under `keys[i]`, all or none. Raises ValueError if the lengths differ."""
        if len(keys) != len(values):
            raise ValueError(f"Keys and values must have the same length, not {len(keys)} and {len(values)}.")
        self._engine.batch_put(list(map(encode_key, keys)), list(map(encode_value, values)))

    def delete(self, key: str) -> None:
        """Delete a key, if it exists."""
        self._engine.delete(encode_key(key))

    def close(self) -> None:
        """Close the store, so that it can be opened again."""
        self._engine.close()
