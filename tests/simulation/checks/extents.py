"""`Extent`: the keys that a command or a fault concerns."""

import re
from dataclasses import dataclass, replace

from shardkv.topology.tokens import TOKEN_OF
from shardkv.wire.spans import next_prefix

TAG = re.compile(rb"[^{]*\{[^}]+\}")


@dataclass(frozen=True)
class Extent:
    """The keys that have `prefix`, and a token from `start` to `stop`. By default, all."""

    prefix: bytes = b""
    partition: str = "range"
    start: bytes | int = b""
    stop: bytes | int | None = None
    spared: frozenset = frozenset()
    """Keys that are left out."""

    @classmethod
    def of_shard(cls, topology, shard):
        partition = topology.keyspace_documents[shard.keyspace].partition
        return cls(partition=partition, start=shard.start, stop=shard.stop)

    def within(self, start, stop):
        """Return its part in a range of tokens."""
        stops = [each for each in (self.stop, stop) if each is not None]
        return replace(self, start=max(self.start, start), stop=min(stops, default=None))

    def covers(self, key):
        return key.startswith(self.prefix) and key not in self.spared and self._has_token(key)

    def _has_token(self, key):
        token = TOKEN_OF[self.partition](key)
        return self.start <= token and (self.stop is None or token < self.stop)

    def overlaps(self, start, stop):
        """Whether it can cover a key from `start` to `stop`."""
        spans = [(self.prefix, next_prefix(self.prefix) if self.prefix else None), (start, stop)]
        if self.partition == "range":
            spans.append((self.start, self.stop))
        elif (tag := TAG.match(start)) and stop is not None and stop <= next_prefix(tag[0]):
            return self._has_token(tag[0]) and Extent(self.prefix).overlaps(start, stop)
        first = max(start for start, _ in spans)
        return all(stop is None or first < stop for _, stop in spans)

    def overlaps_prefix(self, prefix):
        return self.overlaps(prefix, next_prefix(prefix) if prefix else None)


EVERYTHING = Extent()
