"""Takes the keys of dropped ranges out of the dump of a saved shard (F14). Pure."""

from bisect import bisect_left
from collections import deque
from collections.abc import Iterator, Sequence

import msgspec
import zstandard

from shardkv.backup.location.changes_format import encode_frame
from shardkv.backup.location.format import BackupDamage
from shardkv.limits import MIB
from shardkv.topology.documents import KeyRange
from shardkv.wire.frames import encode

SLICE_BYTES_MAX = 256 * MIB
"""A slice of a dump that claims more is not unpacked."""
NUMBER_BYTES = 8

_Rows = tuple[list[bytes], int | bytes, int | bytes, int | bytes, list[bytes]]
"""The engine's `Columns`: sorted keys, kinds, versions, expiries and values. An int applies to all rows."""
_decode_slice = msgspec.msgpack.Decoder(tuple[int, bool, _Rows]).decode


def clipped_dump(frames: Iterator[bytes], dropped: Sequence[KeyRange]) -> Iterator[bytes]:
    """Yield the chunks of a dump that has these compressed slices, without the dropped keys. Raises BackupDamage."""
    index = 0
    for frame in frames:
        try:
            if not 0 <= zstandard.frame_content_size(frame) <= SLICE_BYTES_MAX:
                raise ValueError("its size is invalid")
            _, is_hidden, rows = _decode_slice(zstandard.decompress(frame))
        except (msgspec.MsgspecError, zstandard.ZstdError, ValueError, RecursionError) as error:
            deque(frames, maxlen=0)  # if the file is damaged, the check at its end names it
            raise BackupDamage(f"A slice of a dump is invalid: {error}.") from None
        for keys in dropped:
            rows = _without(rows, *keys)
        if rows[0]:
            yield encode_frame(encode((index, is_hidden, rows)))
            index += 1


def _without(rows: _Rows, start: bytes, stop: bytes | None) -> _Rows:
    keys, kinds, versions, expiries, values = rows
    low = bisect_left(keys, start)
    high = len(keys) if stop is None else bisect_left(keys, stop)

    def cut(column: int | bytes, width: int) -> int | bytes:
        return column if isinstance(column, int) else column[: width * low] + column[width * high :]

    del keys[low:high], values[low:high]
    return keys, cut(kinds, 1), cut(versions, NUMBER_BYTES), cut(expiries, NUMBER_BYTES), values
