"""The calls of a snapshot, without I/O. Its reads are the client's ordinary ones, each in an envelope that names it."""

import math
from collections.abc import Callable, Sequence
from typing import Any

from shardkv.base.units import Ttl, ms_to_seconds, to_seconds
from shardkv.client.core.arguments import Decode
from shardkv.client.core.calls import ClientCall, CountCall, PageCall, ReadCall, call_frame
from shardkv.client.core.scan import RowsOf
from shardkv.client.core.scan_many import ManyPagesCall
from shardkv.errors import InvalidArgument, RemoteProtocolError
from shardkv.limits import Limits
from shardkv.wire.checks import to_bounds
from shardkv.wire.frames import Call, RawAnswer, Reply, Request, Values
from shardkv.wire.messages import NOTHING, Op, ScanRequest, decode_any, raw
from shardkv.wire.scan_many import ScanMany
from shardkv.wire.snapshot import KEEP_MS_MAX, InSnapshot, OpenedSnapshot, OpenSnapshot, SnapshotName
from shardkv.write_batch import Text


def open_call(
    start: Text, stop: Text | None, prefix: Text | None, keep: Ttl, limits: Limits, *, spare: bool = False
) -> ClientCall:
    """Build the call that takes a snapshot. Its result is an `OpenedSnapshot`."""
    low, high = to_bounds(start, stop, prefix, limits)
    keep_s = to_seconds(keep)
    if isinstance(keep_s, bool) or not isinstance(keep_s, int | float) or not 0 < keep_s <= KEEP_MS_MAX / 1000:
        raise InvalidArgument(f"keep must be above 0 and at most {KEEP_MS_MAX // 1000} seconds, got {keep!r}.")
    request = OpenSnapshot(low, high if high is None else max(low, high), math.ceil(keep_s * 1000), bool(spare))
    return ClientCall(Op.OPEN_SNAPSHOT, request, OpenedSnapshot.decode)


def close_call(name: SnapshotName) -> ClientCall:
    return ClientCall(Op.IN_SNAPSHOT, InSnapshot(name, NOTHING), decode_any)


def renew_call(name: SnapshotName) -> ClientCall:
    return ClientCall(Op.IN_SNAPSHOT, InSnapshot(name, raw(call_frame(Op.PING, NOTHING))), decode_any)


def bounds_in(
    name: SnapshotName, start: Text, stop: Text | None, prefix: Text | None, limits: Limits
) -> tuple[bytes, bytes | None]:
    """Return the range of a read. A bound that is left out is the snapshot's. Raises InvalidArgument, InvalidRange."""
    low, high = to_bounds(start, stop, prefix, limits)
    if not prefix:
        first, end = low or name.start, name.stop if high is None else high
        if end is None or first <= end:
            low, high = first, end
    name.check_range(low, high)
    return low, high if high is None else max(low, high)


def ttls_of[Out: (bytes, str)](decode: Decode[Out], decode_value: Callable[[bytes], Any]) -> RowsOf[Any]:
    """Return a function that builds rows of (key, value, TTL in seconds at the moment of the snapshot)."""

    def row(key: bytes, value: bytes, ttl_ms: int) -> tuple[Out, Any, float]:
        return decode(key), decode_value(value), ms_to_seconds(ttl_ms)

    return lambda page, keys: map(row, keys, page.values or (), page.ttls or (), strict=False)


def reads_in(name: SnapshotName, calls: Sequence[ReadCall]) -> list[ReadCall]:
    """Return the same reads, of a snapshot. Raises InvalidArgument for a key outside its range."""
    for call in calls:
        name.check_keys(call.rows.keys)
    return [_SnapshotRead(name, call) for call in calls]


def _envelope(name: SnapshotName, request: Request) -> Request:
    return Call(0, 0, 0, None, Op.IN_SNAPSHOT, raw(InSnapshot(name, raw(request))))


class _SnapshotRead(ReadCall):
    may_go_direct = False

    def __init__(self, name: SnapshotName, call: ReadCall) -> None:
        super().__init__(call.rows)
        self._name = name

    def request(self) -> Request:
        return _envelope(self._name, super().request())

    def on_reply(self, reply: Reply) -> None:
        if type(reply) is not RawAnswer:
            raise RemoteProtocolError("A call was answered with rows.")
        super().on_reply(Values.decode(reply.payload))


class SnapshotPage(PageCall):
    def __init__(self, name: SnapshotName, scan: ScanRequest) -> None:
        super().__init__(scan)
        self.may_go_direct = False
        self._name = name

    def request(self) -> Request:
        return _envelope(self._name, super().request())


class SnapshotPages(ManyPagesCall):
    may_go_direct = False

    def __init__(self, name: SnapshotName, request: ScanMany) -> None:
        super().__init__(request)
        self._name = name

    def request(self) -> Request:
        return _envelope(self._name, super().request())


class SnapshotCount(CountCall):
    def __init__(self, name: SnapshotName, start: bytes, stop: bytes | None) -> None:
        super().__init__(start, stop, partial=False)
        self.may_go_direct = False
        self._name = name

    def request(self) -> Request:
        return _envelope(self._name, super().request())
