"""`WriteBatch`: puts and deletes that are applied together, in the order they were added.

`Engine.write` and `Client.write` apply a batch atomically, and also check its sizes. The operations are stored as
columns, like on the wire and in the log, so that encoding a batch is a single step.
"""

from collections.abc import Iterable, Sequence
from typing import Any, cast, overload

from shardkv.base.units import Ttl, Ttls, to_ttl_ms
from shardkv.errors import BatchTooLarge, InvalidArgument
from shardkv.limits import Limits
from shardkv.public import public
from shardkv.value_codec import Codec, CodecName, to_codec

PUT = 1
DELETE = 2

Text = str | bytes | bytearray | memoryview


@public("shardkv")
class WriteBatch[In = Text]:
    """A batch of puts and deletes. Strings are stored as UTF-8. Not thread-safe.

    `codec`: the codec of the client or engine that will write the batch, if it has one.
    """

    __slots__ = ("_codec", "_deletes", "_ttls_ms", "keys", "values")

    @overload
    def __init__(self: WriteBatch[Text], *, codec: None = ...) -> None: ...
    @overload
    def __init__(self: WriteBatch[Any], *, codec: CodecName) -> None: ...
    @overload
    def __init__[Item](self: WriteBatch[Item], *, codec: Codec[Item]) -> None: ...
    def __init__(self, *, codec: CodecName | Codec[Any] | None = None) -> None:
        self._codec = None if codec is None else to_codec(codec)
        self._ttls_ms: dict[int, int] = {}
        """The TTLs of the puts that have one, by index."""
        self.keys: list[bytes] = []
        self.values: list[bytes] = []
        """One value for each operation; b"" for a delete."""
        self._deletes: list[int] = []
        """Indexes of the deletes."""

    def __setstate__(self, state: tuple[None, dict[str, Any]]) -> None:
        """Load a pickle. It may have neither a codec nor TTLs."""
        self._codec, self._ttls_ms = None, {}
        for name, value in state[1].items():
            setattr(self, name, value)

    def __len__(self) -> int:
        """Return the number of operations."""
        return len(self.keys)

    @property
    def kinds(self) -> int | bytes:
        """PUT or DELETE if all operations are of that kind, else one byte for each operation."""
        if not self._deletes:
            return PUT
        if len(self._deletes) == len(self.keys):
            return DELETE
        kinds = bytearray((PUT,)) * len(self.keys)
        for index in self._deletes:
            kinds[index] = DELETE
        return bytes(kinds)

    @property
    def ttls_ms(self) -> list[int] | None:
        """The TTL of each operation in milliseconds, with 0 for none. None if no put has one."""
        return [self._ttls_ms.get(index, 0) for index in range(len(self.keys))] if self._ttls_ms else None

    def require_codec(self) -> None:
        """Raise InvalidArgument if the batch has values that no codec has encoded."""
        if self._codec is None and len(self._deletes) < len(self.keys):
            raise InvalidArgument(
                "The batch has no codec, so its values could not be read back.",
                hint="Pass the same codec to WriteBatch(codec=...), or use the method batch().",
            )

    def put(self, key: Text, value: In, *, ttl: Ttl | None = None) -> None:
        """Add a put. `ttl`: expire the key this long after the batch is written.

        Raises InvalidArgument, and then adds nothing.
        """
        data: object = value if self._codec is None else self._codec.encode(value)
        if not (type(key) is bytes and type(data) is bytes):
            key, data = pack_text(key, "key"), pack_text(data, "value")
        if ttl is not None:
            self._ttls_ms[len(self.keys)] = to_ttl_ms(ttl)
        self.keys.append(key)
        self.values.append(data)

    def put_many(self, keys: Iterable[Text], values: Iterable[In], *, ttl: Ttls | None = None) -> None:
        """Add a put of `values[i]` under `keys[i]` for each key. `ttl`: for all keys, or a list with one for each.

        Raises InvalidArgument, and then adds nothing.
        """
        packed_keys = pack_texts(keys, "key")
        packed_values = pack_texts(values, "value") if self._codec is None else self._codec.encode_many(values)
        if len(packed_keys) != len(packed_values):
            raise InvalidArgument(f"Got {len(packed_keys)} keys but {len(packed_values)} values.")
        if ttl is not None:
            self._ttls_ms.update(enumerate(ttl_column(ttl, len(packed_keys)), len(self.keys)))
        self.keys += packed_keys
        self.values += packed_values

    def delete(self, key: Text) -> None:
        """Add a delete. The key need not exist."""
        packed = pack_text(key, "key")
        self._deletes.append(len(self.keys))
        self.keys.append(packed)
        self.values.append(b"")

    def clear(self) -> None:
        """Remove all operations, so that the batch can be reused."""
        self.keys = []
        self.values = []
        self._deletes = []
        self._ttls_ms = {}


class BoundedBatch(WriteBatch[Any]):
    """The batch of a client's `batch()`. It raises BatchTooLarge as soon as no request could hold it.

    The operation that exceeds a limit stays in it, so the batch is refused whole even if the program catches the error.
    `counts_keys_once`: as in a transaction, only the last operation on each key counts.
    """

    __slots__ = ("_bytes", "_counts_keys_once", "_is_refused", "_last_bytes", "_last_sizes", "_limits")

    def __init__(self, limits: Limits, codec: Codec[Any] | None, *, counts_keys_once: bool) -> None:
        super().__init__(codec=codec)
        self._limits = limits
        self._counts_keys_once = counts_keys_once
        self.clear()

    def clear(self) -> None:
        super().clear()
        self._bytes = self._last_bytes = 0
        self._last_sizes: dict[bytes, int] = {}
        """The size of the last operation on each key; `_last_bytes` is their sum. Empty until a limit is exceeded."""
        self._is_refused = False

    def put(self, key: Text, value: Any, *, ttl: Ttl | None = None) -> None:
        start = self._require_open()
        super().put(key, value, ttl=ttl)
        self._count(start, len(self.keys[-1]) + len(self.values[-1]))

    def put_many(self, keys: Iterable[Text], values: Iterable[Any], *, ttl: Ttls | None = None) -> None:
        start = self._require_open()
        super().put_many(keys, values, ttl=ttl)
        self._count(start, sum(map(len, self.keys[start:])) + sum(map(len, self.values[start:])))

    def delete(self, key: Text) -> None:
        start = self._require_open()
        super().delete(key)
        self._count(start, len(self.keys[-1]))

    def _require_open(self) -> int:
        """Return the index of the next operation. Raises BatchTooLarge."""
        if self._is_refused:
            raise BatchTooLarge(
                f"The batch exceeds the limit of {self._limits.operations_max} operations and "
                f"{self._limits.frame_bytes_max} bytes. Nothing of it will be written.",
                detail={"count": len(self.keys), "bytes": self._bytes},
                hint="That limit also holds with atomic=False. Use several batches, or put_many and delete_many, which "
                "are split as needed but are not atomic.",
            )
        return len(self.keys)

    def _count(self, start: int, size: int) -> None:
        """Count the operations from `start` on, which have `size` bytes. Raises BatchTooLarge."""
        self._bytes += size
        count_max, bytes_max = self._limits.operations_max, self._limits.frame_bytes_max
        if len(self.keys) <= count_max and self._bytes <= bytes_max:
            return
        start = start if self._last_sizes else 0
        for key, value in zip(self.keys[start:], self.values[start:], strict=True):
            self._last_bytes += len(key) + len(value) - self._last_sizes.get(key, 0)
            self._last_sizes[key] = len(key) + len(value)
        if not self._counts_keys_once or len(self._last_sizes) > count_max or self._last_bytes > bytes_max:
            self._is_refused = True
            self._require_open()
        if len(self.keys) > 2 * count_max or self._bytes > 2 * bytes_max:
            self._drop_overwritten()

    def _drop_overwritten(self) -> None:
        kept = sorted({key: index for index, key in enumerate(self.keys)}.values())
        deletes, ttls_ms = {*self._deletes}, self._ttls_ms
        self._deletes = [new for new, old in enumerate(kept) if old in deletes]
        self._ttls_ms = {new: ttls_ms[old] for new, old in enumerate(kept) if old in ttls_ms}
        self.keys, self.values = [self.keys[old] for old in kept], [self.values[old] for old in kept]
        self._bytes, self._last_bytes, self._last_sizes = self._last_bytes, 0, {}


def ttl_column(ttl: Ttls, count: int) -> list[int]:
    """Return the TTL of each of `count` keys in milliseconds. Raises InvalidArgument."""
    if not isinstance(ttl, Sequence) or isinstance(ttl, str | bytes):
        return [to_ttl_ms(cast(Ttl, ttl))] * count
    if len(ttl) != count:
        raise InvalidArgument(f"Got {count} keys but {len(ttl)} TTLs.")
    return list(map(to_ttl_ms, ttl))


def pack_text(text: object, what: str) -> bytes:
    """Convert a key or value to bytes. `what`: its name for the error. Raises InvalidArgument."""
    if type(text) is bytes:
        return text
    if isinstance(text, str):
        try:
            return text.encode()
        except UnicodeEncodeError as error:
            raise InvalidArgument(f"A {what} is not valid text: {error.reason} at character {error.start}.") from None
    if isinstance(text, bytes | bytearray | memoryview):
        return bytes(text)
    hint = 'Encode it first, or use a codec such as codec="json".' if what == "value" else "Encode it first."
    raise InvalidArgument(f"A {what} must be str or bytes, not {type(text).__name__}.", hint=hint)


def pack_texts(texts: Iterable[object], what: str) -> list[bytes]:
    """Convert several keys or values to a new list of bytes. See `pack_text`."""
    texts_list = list(texts)
    if set(map(type, texts_list)) <= {bytes}:
        return cast(list[bytes], texts_list)
    return [pack_text(text, what) for text in texts_list]
