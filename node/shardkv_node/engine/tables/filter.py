"""The filter of a table: rejects most keys that are absent, and never one that is present.

A blocked Bloom filter with blocks of one 64-bit word (Putze, Sanders, Singler: "Cache-, Hash- and Space-Efficient
Bloom Filters", 2007): a key sets four bits of one word, so a lookup is one hash, one index and one mask.

    h    = xxh3-64(key), seed 0
    high = (h >> 32) * multiplier mod 2**32
    word = high * number of words >> 32
    bits = h & 63, h >> 6 & 63, h >> 12 & 63, h >> 18 & 63 of that word

Stored as little-endian u64 words. No words means no filter: every key may be present. With 10 bits per key, about 2 of
100 absent keys pass. Stored filters depend on the formula: changing it needs a new filter format.

    format 1   multiplier 1. The words are in the partition block. Releases up to 0.6.0 wrote it
    format 2   multiplier 0x9E3779B1. A filter block, never compressed, has the body: 02 words

A hash shard is a range of the same hash. So in format 1 all its keys choose the same few words, which then pass every
key. The multiplier, about 2**32 divided by the golden ratio, spreads any range over all words.
"""

import sys
from array import array
from collections.abc import Sequence
from functools import cache

from xxhash import xxh3_64_intdigest

FORMAT = b"\x02"
"""First byte of a filter block's body. No data block starts with it, which walk.py relies on."""
MULTIPLIER = 0x9E3779B1

_WORD_BITS = 64

EVERY_KEY = array("Q", [(1 << _WORD_BITS) - 1])
"""Stands in for a filter without words."""

hash_of = xxh3_64_intdigest


@cache
def _bit_pairs() -> list[int]:
    """Return for each 12 bits of hash the word with the two bits that they select. Created at first use: 4,096 ints."""
    return [(1 << (x & 63)) | (1 << (x >> 6)) for x in range(4096)]


def build(hashes: Sequence[int], bits_per_key: int, multiplier: int = MULTIPLIER) -> array[int]:
    """Return the words of the filter over the keys with these hashes (see `hash_of`). Empty if there are none, or no
    bits."""
    count = -(-len(hashes) * bits_per_key // _WORD_BITS)
    words = [0] * count  # an array creates an int at each access: a list is 12% faster
    if count:
        pairs = _bit_pairs()
        for h in hashes:
            low = h & 0xFFFFFF
            words[((h >> 32) * multiplier & 0xFFFFFFFF) * count >> 32] |= pairs[low & 4095] | pairs[low >> 12]
    return array("Q", words)


def to_bytes(words: array[int]) -> bytes:
    if sys.byteorder == "big":
        words = words[:]
        words.byteswap()
    return words.tobytes()


def from_bytes(data: bytes) -> array[int]:
    """Decode the words of a filter. Raises `ValueError` if the size is not a multiple of 8."""
    words = array("Q")
    words.frombytes(data)
    if sys.byteorder == "big":
        words.byteswap()
    return words[:]  # without the spare capacity that `frombytes` allocates


def from_body(body: bytes) -> array[int]:
    """Decode the body of a filter block to at least one word. Raises `ValueError`."""
    if not body.startswith(FORMAT):
        raise ValueError("it is no filter block")
    return from_bytes(body[1:]) or EVERY_KEY
