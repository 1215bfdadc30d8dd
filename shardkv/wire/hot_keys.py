"""The payloads of SAMPLE_KEYS, and `KeySample`, the bounded sample of which its answer is made.

One call samples for at most a second, and a client adds up as many calls as it likes. So no server keeps anything
between calls, a sample follows moves and splits, and it ends within a second of its client.
"""

from collections.abc import Callable, Iterable
from operator import itemgetter
from typing import Annotated

import msgspec

from shardkv.wire.frames import Message
from shardkv.wire.messages import Bounded, Name

WINDOW_MS_MAX = 1000
ANSWER_BYTES_MAX = 4 << 20
"""For all nodes together."""
ROW_BYTES = 64
"""What a row counts in addition to its key: more than its other fields take in an answer."""
CALL_BYTES = 2048
"""The weight of a call, in bytes. A node moves about this many in the time of one, so a sample serves both rankings."""


class SampleRequest(Message):
    """A request to sample the calls for the keys of a keyspace whose tokens are in [start, stop). Nil: no bound."""

    keyspace: Name
    start: int | bytes | None
    stop: int | bytes | None
    window_ms: Annotated[int, msgspec.Meta(ge=1, le=WINDOW_MS_MAX)]
    prefixes: Annotated[list[bytes], Bounded] | None = None
    """From a router: the prefixes of the keys that its client may read."""
    bytes_max: Annotated[int, msgspec.Meta(ge=0, le=ANSWER_BYTES_MAX)] = ANSWER_BYTES_MAX
    """From a router: this node's share of the answer."""
    keyspaces: dict[Name, Annotated[list[bytes], Bounded]] | None = None
    """Sample all keyspaces instead. Empty from a client; from a router, the `prefixes` of each that it may read."""


class KeyLoad(Message):
    """The calls for one key, and the bytes of key and values in them. Estimates need not be integers."""

    key: bytes
    shard: int
    reads: float
    writes: float
    size: float
    keyspace: str = ""
    is_range: bool = False
    """Whether these are the rows of counts and range deletes, which all start with `key`."""

    @property
    def weight(self) -> float:
        return (self.reads + self.writes) * CALL_BYTES + self.size

    def add(self, other: KeyLoad, factor: float = 1.0) -> None:
        self.reads += other.reads * factor
        self.writes += other.writes * factor
        self.size += other.size * factor


class SampleReply(Message):
    """The answer to SAMPLE_KEYS."""

    loads: list[KeyLoad]
    seconds: float
    """For how long it has sampled."""
    threshold: float
    """The `threshold` of the node's `KeySample`; from a router, the highest of its nodes."""
    silent: dict[str, str] = {}
    """From a router: the nodes whose keys are missing, with the reasons."""
    is_restricted: bool = False
    """From a router: whether its client may read only some keys of the keyspace."""
    conflicts: list[KeyLoad] = []
    """A separate sample, since conflicts are rare among the calls. Each counts as a write without bytes."""
    has_all_conflicts: bool = True
    """Always true."""
    knows_keyspaces: bool = False
    """Always true: the sender honors `keyspaces`. 0.11.0 reads it."""


class KeySample:
    """A random sample of loads, from which the sum for any set of keys can be estimated without bias.

    This is priority sampling (Duffield, Lund and Thorup): each load draws a priority, its weight divided by a random
    share, and the highest priorities stay. Unlike a table of counters, it also finds a hot prefix of cold keys.

    Invariant: it holds at most `rows_max` loads, and `bytes_max` of their keys with ROW_BYTES each.
    """

    def __init__(self, rows_max: int, bytes_max: int, random: Callable[[], float]) -> None:
        self._rows_max = rows_max
        self._bytes_max = bytes_max
        self._random = random
        self._kept: list[tuple[float, KeyLoad]] = []
        """With their priorities."""
        self._bytes = 0
        self.threshold = 0.0
        """The highest priority that was dropped. A lighter load stands for this much weight. 0: it has all loads."""

    def offer(self, weights: Iterable[float], load_at: Callable[[int], KeyLoad | None]) -> None:
        """Offer loads of these weights. `load_at` builds one that is drawn, by its place; None if it is not wanted."""
        random = self._random
        for place, weight in enumerate(weights):
            priority = weight / (1.0 - random())
            if priority > self.threshold and (load := load_at(place)) is not None:
                self._kept.append((priority, load))
                self._bytes += len(load.key) + ROW_BYTES
                if len(self._kept) > self._rows_max or self._bytes > self._bytes_max:
                    self._halve()

    def _halve(self) -> None:
        self._kept.sort(key=itemgetter(0), reverse=True)
        while len(self._kept) > self._rows_max // 2 or self._bytes > self._bytes_max // 2:
            self.threshold, load = self._kept.pop()
            self._bytes -= len(load.key) + ROW_BYTES

    def estimates(self) -> list[KeyLoad]:
        """Return the estimated load of each key in the sample."""
        by_key: dict[tuple[str, bytes, bool], KeyLoad] = {}
        for _, load in self._kept:
            name = load.keyspace, load.key, load.is_range
            if name not in by_key:
                by_key[name] = KeyLoad(load.key, load.shard, 0.0, 0.0, 0.0, load.keyspace, load.is_range)
            by_key[name].add(load, max(1.0, self.threshold / load.weight))
        return [*by_key.values()]
