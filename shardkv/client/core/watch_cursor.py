"""The cursor of a watch, and the check of the arguments from which its first one is made.

cursor = as for scans, with the body [2, cluster id, keyspace, start, stop, keep_ms, `ready` is due, parts, reader]
"""

import msgspec

from shardkv.base.units import Ttl, to_seconds
from shardkv.client.core.scan import unpack_cursor
from shardkv.errors import InvalidArgument
from shardkv.limits import Limits
from shardkv.wire.checks import check_keys, to_bounds
from shardkv.wire.spans import Span
from shardkv.wire.watch import WatchPart, WatchRequest, check_watch
from shardkv.write_batch import Text, pack_text


class WatchCursor(msgspec.Struct, array_like=True, frozen=True, tag=2):
    cluster_id: str | None
    keyspace: str
    start: bytes
    stop: bytes | None
    keep_ms: int
    is_ready_due: bool
    parts: list[WatchPart]
    reader: bytes = b""
    """The `reader` of its `WatchRequest`. Only `backup follow` sets it. Cursors stored up to 0.4.0 have none."""


_decode_cursor = msgspec.msgpack.Decoder(WatchCursor).decode


def decode_watch_cursor(text: str, keyspace: str) -> WatchCursor:
    """Raises InvalidArgument."""
    cursor: WatchCursor = unpack_cursor(text, _decode_cursor, keyspace=keyspace, of="watch")
    return cursor


def plan_watch(
    key: Text | None,
    start: Text,
    stop: Text | None,
    prefix: Text | None,
    *,
    initial: bool,
    cursor: str | None,
    keep: Ttl,
    keyspace: str,
    limits: Limits,
) -> WatchCursor:
    """Return where a watch starts. Raises InvalidArgument, InvalidRange and the errors of a key."""
    low, high = _to_keys(key, start, stop, prefix, limits)
    if cursor is None:
        first = WatchPart(None, None, frontier=low if initial else None)
        found = WatchCursor(None, keyspace, low, high, _to_keep_ms(keep), bool(initial), [first])
    elif initial:
        raise InvalidArgument("The cursor already defines whether rows are listed.", hint="Omit initial.")
    else:
        found = decode_watch_cursor(cursor, keyspace)
        # A narrower cursor is refused too: the watch would miss changes of the other keys.
        if (low, high) != (found.start, found.stop):
            raise InvalidArgument(
                "The cursor belongs to a watch of other keys.",
                hint="Pass the key or range of that watch along with the cursor, or start a new watch without one.",
            )
    check_watch(WatchRequest(found.start, found.stop, found.parts, False, found.keep_ms, 0, 0), limits)  # noqa: FBT003
    return found


def _to_keys(key: Text | None, start: Text, stop: Text | None, prefix: Text | None, limits: Limits) -> Span:
    """Return the keys that the arguments name."""
    if key is None:
        return to_bounds(start, stop, prefix, limits)
    if start not in (b"", "") or stop is not None or prefix is not None:
        raise InvalidArgument("A watch takes a key or a range, not both.", hint="Omit start, stop and prefix.")
    check_keys([low := pack_text(key, "key")], limits)
    return low, low + b"\0"


def _to_keep_ms(keep: Ttl) -> int:
    seconds = to_seconds(keep)
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not 0 <= seconds < 1e12:
        raise InvalidArgument(f"`keep` must be from 10 seconds to 7 days, got {keep!r}.")
    return round(seconds * 1000)
