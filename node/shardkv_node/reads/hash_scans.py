"""`HashScanTime`: the CPU time of scans that read all shards of a hash keyspace, for a note in the status."""

from collections import defaultdict
from collections.abc import Callable, Sequence
from time import thread_time

from shardkv.topology.documents import ShardDocument


class HashScanTime:
    """The scan time of one node. It counts the attempts of the steps, but not their fetches and replies."""

    def __init__(self) -> None:
        self._seconds: defaultdict[str, float] = defaultdict(float)

    def timed[T](self, read: Callable[[], T], shards: Sequence[ShardDocument | None]) -> Callable[[], T]:
        """Return `read`, which counts its time if these are several shards of a hash keyspace."""
        if len(shards) < 2 or (shard := shards[0]) is None or isinstance(shard.start, bytes):
            return read

        def timed_read() -> T:
            started_at = thread_time()
            try:
                return read()
            finally:
                self._seconds[shard.keyspace] += thread_time() - started_at

        return timed_read

    def take(self) -> dict[str, float]:
        """Return the seconds since the last call, by keyspace."""
        seconds, self._seconds = self._seconds, defaultdict(float)
        return seconds
