"""Arithmetic of half-open ranges. It imports nothing, because the workers of the engine use it too."""

from typing import Any

Span = tuple[Any, Any]
"""A half-open range of keys or of hash tokens. Its end is None if it has none."""


def common_prefix(keys: list[bytes]) -> bytes:
    """Return the longest prefix of all these keys."""
    first, last = min(keys, default=b""), max(keys, default=b"")
    for at, byte in enumerate(first):
        if byte != last[at]:
            return first[:at]
    return first


def separator(below: bytes, above: bytes) -> bytes:
    """Return a shortest bound with `below` < bound <= `above`. Requires: `below` < `above`.

    Users who may read no key see the bounds of shards. If more keys lie between these two, the result is also a
    shortest bound between its own neighbors, since they have the same common prefix. So samples are enough.
    """
    return above[: len(common_prefix([below, above])) + 1]


def next_prefix(prefix: bytes) -> bytes | None:
    """Return the smallest key above all keys that start with `prefix`, or None if there is none."""
    kept = prefix.rstrip(b"\xff")
    return kept[:-1] + bytes((kept[-1] + 1,)) if kept else None


def prefix_of_range(start: bytes, stop: bytes | None) -> bytes:
    """Return the longest prefix of `start` that all keys in [start, stop) have."""
    shared = b"" if stop is None else common_prefix([start, stop])
    longer = start[: len(shared) + 1]
    if next_prefix(longer) != stop:
        return shared
    rest = start[len(longer) :]
    return longer + rest[: len(rest) - len(rest.lstrip(b"\xff"))]


def is_one_key(start: bytes, stop: bytes | None) -> bool:
    """Return whether `start` is the only key in [start, stop)."""
    return stop == start + b"\0"


def overlap(one: Span, other: Span) -> Span | None:
    """Return what two spans have in common; None: nothing."""
    low = max(one[0], other[0])
    high = other[1] if one[1] is None else one[1] if other[1] is None else min(one[1], other[1])
    return (low, high) if high is None or low < high else None


def contains(outer: Span, inner: Span) -> bool:
    return bool(outer[0] <= inner[0] and (outer[1] is None or (inner[1] is not None and inner[1] <= outer[1])))


def outside(span: Span, hole: Span) -> list[Span]:
    """Return what is left of a span without the hole: up to two spans, in order."""
    common = overlap(span, hole)
    if common is None:
        return [span]
    return [piece for piece in ((span[0], common[0]), (common[1], span[1])) if piece[0] not in (piece[1], None)]
