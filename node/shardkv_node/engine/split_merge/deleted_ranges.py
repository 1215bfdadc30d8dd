"""Which saved keys the deletes of ranges since a loss hide (F8). Pure.

Invariant: a delete hides keys only in the tokens of the shard that carried it out. After an error, it
may never have reached a neighbor with which that shard has merged since.
"""

from collections.abc import Iterable, Sequence
from itertools import groupby

from shardkv.wire.spans import Span, overlap
from shardkv_node.engine.writes.hidden_keys import DeletedRange


def keys_and_hash_tokens(keys: Span, tokens: Span) -> tuple[Span | None, Span]:
    """Describe those of the keys that have these tokens, which in a range keyspace are keys too."""
    return (overlap(keys, tokens), (0, None)) if isinstance(tokens[0], bytes) else (keys, tokens)


def in_tokens(loss_term: int, keys: Span, tokens: Span) -> DeletedRange | None:
    """Describe a delete of these keys in a shard with these tokens. None: the shard can have none of them."""
    own, hash_tokens = keys_and_hash_tokens(keys, tokens)
    return None if own is None else DeletedRange(loss_term, own, hash_tokens)


def deleted_at(hash_token: int, deletes: Sequence[DeletedRange]) -> list[Span]:
    """Return the keys that were deleted in the shards of this token, in order."""
    return _united(each.keys for each in deletes if overlap(each.hash_tokens, (hash_token, hash_token + 1)))


def shares_of(hash_tokens: Span, deletes: Sequence[DeletedRange]) -> list[Span]:
    """Cut these tokens into the fewest parts in each of which the same keys were deleted."""
    bounds = {at for each in deletes for at in each.hash_tokens if at is not None}
    points = sorted(at for at in {hash_tokens[0], *bounds} if overlap(hash_tokens, (at, at + 1)))
    starts = [next(same) for _, same in groupby(points, lambda at: deleted_at(at, deletes))]
    return [*zip(starts, [*starts[1:], hash_tokens[1]], strict=True)]


def _united(spans: Iterable[Span]) -> list[Span]:
    """A long delete, or the trimming of a log, leaves thousands of spans that touch."""
    united: list[Span] = []
    for start, stop in sorted(spans, key=lambda span: span[0]):
        if not united or (united[-1][1] is not None and united[-1][1] < start):
            united.append((start, stop))
        elif united[-1][1] is not None and (stop is None or united[-1][1] < stop):
            united[-1] = united[-1][0], stop
    return united
