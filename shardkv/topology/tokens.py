"""Tokens: the position of a key in the token space of its keyspace, and the initial shards of a keyspace.

hash    token = xxh3-64 of the key, or of the part between the first `{` and the next `}` when that part is not
        empty: keys with the same `{tag}` always share a shard.
range   token = the key itself.

Invariant: these functions are part of the storage format. If they changed, existing keys would not be found.
"""

from collections.abc import Callable, Iterable, Sequence

from xxhash import xxh3_64_intdigest

from shardkv.topology.documents import FIRST_EPOCH, HASH_TOKENS, Partition, ShardDocument, TopologyBound

_LETTERS_AND_DIGITS = b"0123456789abcdefghijklmnopqrstuvwxyz"
_ALL = slice(None)
_TAG_START = ord("{")
"""An integer: with bytes on its left, `in` first raises and discards a TypeError."""


def hash_token(key: bytes) -> int:
    """Return the token of `key` in a hash keyspace: 0 <= token < 2**64."""
    if _TAG_START in key:
        key = _tag(key)
    return xxh3_64_intdigest(key)


def hash_tokens(keys: Sequence[bytes]) -> Iterable[int]:
    """Return the tokens of many keys in a hash keyspace, in order."""
    return map(hash_token if _TAG_START in b"".join(keys) else xxh3_64_intdigest, keys)


def are_within(keys: Sequence[bytes], start: int, stop: int | None) -> bool:
    """Return whether the tokens of all keys in a hash keyspace are in [start, stop). Requires at least one key."""
    tokens = [*hash_tokens(keys)]
    return min(tokens) >= start and (stop is None or max(tokens) < stop)


def _tag(key: bytes) -> bytes:
    open_at = key.find(b"{")
    close_at = key.find(b"}", open_at + 1)
    return key[open_at + 1 : close_at] if close_at > open_at + 1 else key


def tag_range(key: bytes) -> tuple[bytes, bytes] | None:
    """Return the range of the keys that equal this one up to the end of its `{tag}`. None: it has no tag."""
    open_at = key.find(b"{")
    close_at = key.find(b"}", open_at + 1)
    if open_at < 0 or close_at <= open_at + 1:
        return None
    return key[: close_at + 1], key[:close_at] + b"~"  # "}" + 1


def cuts_tag(bound: bytes) -> bool:
    """Return whether keys that are equal up to the end of their `{tag}` can be on both sides of a bound."""
    tag = tag_range(bound)
    return tag is not None and bound != tag[0]


def has_one_tag(start: bytes, stop: bytes | None) -> bool:
    """Return whether all keys in [start, stop) have the `{tag}` of `start`, because they share a prefix with it."""
    tag = tag_range(start)
    return tag is not None and stop is not None and stop <= tag[1]


TOKEN_OF: dict[Partition, Callable[[bytes], TopologyBound]] = {"hash": hash_token, "range": bytes}
TOKENS_OF: dict[Partition, Callable[[Sequence[bytes]], Iterable[TopologyBound]]] = {
    "hash": hash_tokens,
    "range": iter,
}


def initial_starts(partition: Partition, shards: int, split_at: list[bytes], part: slice = _ALL) -> list[TopologyBound]:
    """Return the first token of each shard of a new keyspace, in ascending order, from the lowest token.

    hash: `shards` equal ranges. range: split at the keys `split_at`, which gives len(split_at) + 1 shards; if it is
    empty, split evenly over prefixes of digits and lower-case letters. `part`: only these shards.
    """
    if partition == "hash":
        return [HASH_TOKENS * number // shards for number in range(shards)[part]]
    if split_at:
        return [*[b"", *filter(None, dict.fromkeys(sorted(split_at)))][part]]
    return [_alphanumeric_split_key(number, shards) if number else b"" for number in range(shards)[part]]


def _alphanumeric_split_key(number: int, shards: int) -> bytes:
    base = len(_LETTERS_AND_DIGITS)
    digits = 2 if shards <= base * base // 4 else 4
    position = base**digits * number // shards
    prefix = bytearray()
    for _ in range(digits):
        position, digit = divmod(position, base)
        prefix.insert(0, _LETTERS_AND_DIGITS[digit])
    return bytes(prefix)


def place_keyspace(
    name: str,
    partition: Partition,
    *,
    shards: int,
    split_at: list[bytes],
    nodes: Sequence[str],
    first_id: int,
    skip: int = 0,
    limit: int | None = None,
) -> list[ShardDocument]:
    """Return the shards of a new keyspace, placed round robin on `nodes`, of which there must be at least one.

    Ids start at `first_id`, which must be above every id ever used. `skip` and `limit` select some of the shards.
    """
    starts = initial_starts(partition, shards, split_at, slice(skip, None if limit is None else skip + limit + 1))
    stops = [*starts[1:], None]
    return [
        ShardDocument(
            id=first_id + number,
            keyspace=name,
            start=start,
            stop=stop,
            epoch=FIRST_EPOCH,
            node=nodes[number % len(nodes)],
            awaits_data=partition == "range" and bool(split_at),
        )
        for number, (start, stop) in enumerate(zip(starts[:limit], stops, strict=False), skip)
    ]
