"""`Digest`: a checksum of all entries of a metadata store, which is updated with each change.

A follower asks for the changes since a revision. If the store was restored in the meantime, that revision may belong to
another history, and the follower would combine the two. Its digest then differs from that of the store.
"""

from collections.abc import Iterable

from xxhash import xxh3_64_intdigest

from shardkv.wire.messages import MetaEntry


class Digest:
    """The exclusive or of the hashes of all entries. It is part of the protocol; see META_WATCH."""

    def __init__(self) -> None:
        self.value = 0
        self._hashes: dict[str, int] = {}

    def update(self, entries: Iterable[MetaEntry]) -> None:
        for entry in entries:
            self.value ^= self._hashes.pop(entry.key, 0)
            if entry.value is not None:
                self._hashes[entry.key] = xxh3_64_intdigest(entry.key.encode() + entry.value, seed=entry.revision)
                self.value ^= self._hashes[entry.key]
