"""The rows that a client's calls write, for `shardkv.transactions.inner_writes`."""

from collections.abc import Iterator, Sequence
from itertools import repeat

from shardkv.client.core.calls import ClientCall, WriteCall
from shardkv.client.core.range_delete import DeleteRangeCall
from shardkv.transactions.inner_writes import InnerWrite, check_inner_range_delete, check_inner_writes
from shardkv.wire.frames import Write
from shardkv.wire.messages import Kind

_CREATING = frozenset((Kind.PUT, Kind.INCR))
_CHANGING = _CREATING | {Kind.DELETE, Kind.EXPIRE, Kind.POP}
_NO_KEYS = (Kind.HOME, Kind.RANGE)


def check_nested_calls(scope: object, calls: Sequence[ClientCall]) -> None:
    """Raise InvalidArgument if a call would make the transaction around it conflict with itself again."""
    for call in calls:
        if isinstance(call, WriteCall):
            check_inner_writes(scope, _writes_of(call.rows))
        elif isinstance(call, DeleteRangeCall):
            check_inner_range_delete(scope, *call.range)


def _writes_of(write: Write) -> Iterator[InnerWrite]:
    kinds = repeat(write.kinds) if isinstance(write.kinds, int) else write.kinds
    rows = list(zip(kinds, write.keys, write.expected or repeat(None), strict=False))
    conditions = {key: version for kind, key, version in rows if version is not None and kind not in _NO_KEYS}
    for kind, key, _ in rows:
        if kind in _CHANGING:
            yield InnerWrite(key, needs_key=kind not in _CREATING, if_version=conditions.get(key))
