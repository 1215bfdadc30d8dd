"""Partial results, with the shards that are missing from them, the affected key ranges, and the reasons."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Self

from shardkv.errors import InvalidArgument, ShardKVError, from_wire
from shardkv.public import public
from shardkv.topology.documents import HASH_TOKENS
from shardkv.wire.messages import ShardProblem

FAIL, PARTIAL = "fail", "partial"
"""The values of `on_shard_error`."""


@public("shardkv")
@dataclass(frozen=True, slots=True)
class Missing:
    """The keys of one shard in [start, stop), which were not read. `stop` None: no end.

    A partial result also skips keys that a transaction has kept locked for a second, which happens when a node dies in
    the middle of a commit. A scan or count then lists only these keys as missing.
    """

    shard: int
    """The id of the shard."""
    start: bytes
    """The first key of the range."""
    stop: bytes | None
    """The key before which the range ends; None: the end of the keyspace."""
    tokens: tuple[int, int] | None
    """In a hash keyspace, the half-open token range of the shard: only keys whose token
    (`shardkv.topology.tokens.hash_token`) is in this range are missing. None in a range keyspace, and for keys that
    a transaction has locked."""
    error: ShardKVError
    """Why they could not be read."""


@public("shardkv")
class PartialDict[Key, Value](dict[Key, Value]):
    """A dict of the keys that could be read. A key that does not exist has the value None; unread keys are absent."""

    __slots__ = ("missing",)

    def __init__(self, items: Iterable[tuple[Key, Value]] = (), missing: Sequence[Missing] = ()) -> None:
        super().__init__(items)
        self.missing: list[Missing] = list(missing)
        """Shards with requested keys that could not be read, each shard once. Empty: all keys were read."""


@public("shardkv")
class PartialCount(int):
    """The number of keys in the shards that could be counted."""

    missing: list[Missing]
    """Keys that were not counted. Empty: the count is complete."""

    def __new__(cls, count: int = 0, missing: Sequence[Missing] = ()) -> Self:
        made = super().__new__(cls, count)
        made.missing = list(missing)
        return made


def missing_of(problem: ShardProblem, start: bytes, stop: bytes | None) -> Missing:
    """Return the keys that a page covering [start, stop) lacks because of `problem`."""
    error = from_wire(problem.code, problem.message, problem.detail, problem.hint)
    low, high = problem.detail.get("start"), problem.detail.get("stop")
    if isinstance(low, bytes):
        end = high if isinstance(high, bytes) else None
        ends = [bound for bound in (stop, end) if bound is not None]
        return Missing(problem.shard, max(start, low), min(ends, default=None), None, error)
    tokens = (low, high if isinstance(high, int) else HASH_TOKENS) if isinstance(low, int) else (0, HASH_TOKENS)
    return Missing(problem.shard, start, stop, tokens, error)


def add_missing(known: list[Missing], more: Missing) -> None:
    """Add `more` to `known`. Adjacent ranges of the same shard are merged."""
    for index, other in enumerate(known):
        if other.shard != more.shard:
            continue
        if other.stop is not None and other.stop == more.start:
            known[index] = replace(other, stop=more.stop)
            return
        if more.stop is not None and more.stop == other.start:
            known[index] = replace(other, start=more.start)
            return
    known.append(more)


def wants_partial(on_shard_error: object) -> bool:
    """Return whether a call may skip unavailable shards. Raises InvalidArgument."""
    if on_shard_error not in (FAIL, PARTIAL):
        raise InvalidArgument(f'on_shard_error must be "{FAIL}" or "{PARTIAL}", got {on_shard_error!r}.')
    return on_shard_error == PARTIAL
