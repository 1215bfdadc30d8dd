"""`KVClient`: the client class of the single-node store that shardkv succeeds. See docs/json-lines.md."""

from collections.abc import Sequence
from typing import Any, Self

from shardkv.client.blocking.client import Client
from shardkv.errors import BatchTooLarge, ShardKVError
from shardkv.json_values import decode_key, decode_value, encode_key, encode_value
from shardkv.transport.address import format_address
from shardkv.write_batch import WriteBatch


class KVClient:
    """A client with string keys and JSON values. It connects on first use. Failed calls raise ShardKVError."""

    def __init__(self, host: str = "localhost", port: int = 7400, timeout: float = 30.0) -> None:
        self.host = host
        self.port = port
        self.timeout = timeout
        self._client: Client[bytes] | None = None

    def __enter__(self) -> Self:
        self.connect()
        return self

    def __exit__(self, *_: object) -> None:
        self.disconnect()

    @property
    def _db(self) -> Client[bytes]:
        if self._client is None:
            self._client = Client(format_address(self.host, self.port), timeout=self.timeout)
        return self._client

    def connect(self) -> None:
        """Connect now. Raises ConnectionError if no router answers."""
        try:
            self._db.ping()
        except ShardKVError as error:
            self.disconnect()
            raise ConnectionError(str(error)) from error

    def disconnect(self) -> None:
        """Close the connections. A later call opens new ones."""
        client, self._client = self._client, None
        if client is not None:
            client.close()

    def ping(self) -> bool:
        """Return whether a router answers."""
        try:
            self._db.ping()
        except ShardKVError:
            return False
        return True

    def put(self, key: str, value: Any) -> bool:
        """Store a string, or any other JSON value but None. Returns True."""
        self._db.put(encode_key(key), encode_value(value))
        return True

    def get(self, key: str) -> Any:
        """Return the value of a key, or None if it does not exist."""
        stored = self._db.get(name := encode_key(key))
        return None if stored is None else decode_value(name, stored)

    def get_range(self, start_key: str, end_key: str) -> list[tuple[str, Any]]:
        """Return (key, value) of every key from `start_key` to `end_key`, both included, in key order."""
        start, last = encode_key(start_key), encode_key(end_key)
        rows = self._db.get_range(start, last) if start <= last else ()
        return [(decode_key(key), decode_value(key, stored)) for key, stored in rows]

    def batch_put(self, keys: Sequence[str], values: Sequence[Any], *, atomic: bool = True) -> bool:
        """Store `values[i]` under `keys[i]`. Returns True. Raises ValueError if the lengths differ.

        It stores all values or none. More than fit in a batch are sent in steps, and an error then counts those stored.
        `atomic`: as in `Client.write`.
        """
        if len(keys) != len(values):
            raise ValueError(f"Keys and values must have the same length, not {len(keys)} and {len(values)}.")
        batch = WriteBatch()
        batch.put_many(map(encode_key, keys), map(encode_value, values))
        try:
            self._db.write(batch, atomic=atomic)
        except BatchTooLarge:
            self._db.batch_put(batch.keys, batch.values)
        return True

    def delete(self, key: str) -> bool:
        """Delete a key. Returns True, also if it did not exist."""
        self._db.delete(encode_key(key))
        return True
