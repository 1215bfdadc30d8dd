"""Which saved keys the deletes of ranges since a loss hide (F8). Pure.

Invariant: a delete hides keys only in the tokens of the shard that carried it out. With a limit, or after an error, it
may never have reached a neighbor with which that shard has merged since.
"""

from collections.abc import Iterable, Sequence
from functools import reduce

from shardkv.wire.spans import Span, overlap
from shardkv_node.engine.writes.hidden_keys import DeletedRange


def keys_and_hash_tokens(keys: Span, tokens: Span) -> tuple[Span | None, Span]:
    """Describe those of the keys that have these tokens, which in a range keyspace are keys too."""
    return (overlap(keys, tokens), (0, None)) if isinstance(tokens[0], bytes) else (keys, tokens)


def deleted_in(hash_tokens: Span, deletes: Sequence[DeletedRange]) -> list[Span]:
    """Return the keys that were deleted in all of these tokens, in order."""
    shares = {each.hash_tokens for each in deletes}
    bounds = {at for share in shares for at in share if at is not None}
    points = [(at, at + 1) for at in {hash_tokens[0], *bounds} if overlap(hash_tokens, (at, at + 1))]
    by_point = (_united(each.keys for each in deletes if overlap(each.hash_tokens, point)) for point in points)
    return reduce(_common, by_point)


def _united(spans: Iterable[Span]) -> list[Span]:
    """A long delete, or the trimming of a log, leaves thousands of spans that touch."""
    united: list[Span] = []
    for start, stop in sorted(spans, key=lambda span: span[0]):
        if not united or (united[-1][1] is not None and united[-1][1] < start):
            united.append((start, stop))
        elif united[-1][1] is not None and (stop is None or united[-1][1] < stop):
            united[-1] = united[-1][0], stop
    return united


def _common(one: list[Span], other: list[Span]) -> list[Span]:
    """Both are in order, and so is the result."""
    common, left, right = list[Span](), 0, 0
    while left < len(one) and right < len(other):
        common += filter(None, [overlap(one[left], other[right])])
        if one[left][1] is not None and (other[right][1] is None or one[left][1] < other[right][1]):
            left += 1
        else:
            right += 1
    return common
