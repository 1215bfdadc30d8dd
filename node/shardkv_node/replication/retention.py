"""How much of its replication log a node keeps for other replicas (S11, S13, S16).

No safety depends on it: a replica that the log cannot bring up to date fetches a snapshot.
"""

import asyncio
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from math import inf
from time import monotonic

from shardkv.control.planning.disks import AMPLE
from shardkv.errors import StorageError
from shardkv.limits import MIB
from shardkv.servers.config import NodeSection
from shardkv.topology.documents import ShardDocument
from shardkv_node.replication.core.state import NodeState
from shardkv_node.replication.follower_lag import FollowerLag
from shardkv_node.replication.log_holds import COPY_BYTES_MIN, tablet_disk_bytes
from shardkv_node.runtime.failpoints import failpoint
from shardkv_node.runtime.node_context import NodeContext

MEASURED_BYTES_PER_S = 16 * 1024 * MIB
"""The tablets are measured once a second, or once a minute if they have a terabyte."""


class Retention:
    """Deletes the segments that a node does not keep. `given`: as in `Config`.

    A limit that is not set applies only on a disk without room to spare. Otherwise the log is as long as is useful.
    """

    def __init__(self, context: NodeContext, node: NodeState, settings: NodeSection, given: frozenset[str]) -> None:
        self._context = context
        self._node = node
        self._segments = node.storage.segments
        self._settings = settings
        self._lag = FollowerLag(node)
        self._bytes_grow = "node.replication_log_bytes" not in given
        self._age_grows = "node.replication_log_ms" not in given
        self._tablet_sizes: dict[int, int] = {}
        """By shard."""
        self._measure_at = 0.0
        self._expired: deque[str] = deque()
        """The files that are yet to be deleted, oldest first."""
        self._expired_bytes = 0
        self._deleting: asyncio.Task[None] | None = None

    def trim(self, elapsed_s: float) -> None:
        """Expire the segments beyond the limits, and start to delete them. Call it about once a second."""
        segments, size = self._segments, self._segments.size
        self._lag.review()
        with suppress(StorageError):
            self._expired += segments.expire(elapsed_s, *(self._limits() if segments.closed else (0, 0, 0)))
        self._expired_bytes += size - segments.size
        if self._expired and self._deleting is None:
            self._deleting = asyncio.get_running_loop().create_task(self._delete())

    def close(self) -> None:
        """Stop deleting. The next start finds the remaining files."""
        if self._deleting is not None:
            self._deleting.cancel()

    def _limits(self) -> tuple[int, float, int]:
        """Return the arguments of `Segments.expire`. Raises StorageError."""
        segments, store, vfs = self._segments, self._context.store, self._context.vfs
        spare_bytes = vfs.free_bytes(segments.directory) + self._expired_bytes - 2 * store.options.disk_reserve_bytes
        available_bytes = segments.size + spare_bytes
        bytes_max, age_s_max = self._settings.replication_log_bytes, self._settings.replication_log_ms / 1000
        if not _are_all_in_sync(self._node):
            self._measure_tablets()
            # With less than AMPLE of a disk, placement avoids it, and later the status warns. A split needs room for
            # a whole copy of its shard, and so does a snapshot.
            disk_bytes = vfs.file_system(segments.directory).size_bytes
            ample_bytes = available_bytes - max([int(AMPLE * disk_bytes), *self._tablet_sizes.values()])
            if self._bytes_grow:
                bytes_max = max(bytes_max, ample_bytes)
            if self._age_grows and segments.size <= ample_bytes:
                age_s_max = inf
        # Even a transfer, or a limit that is set, gets only half of the room, so that no write is refused for the log.
        held_bytes_max = available_bytes // 2 if self._node.storage.chains else 0
        useful_bytes = useful_log_bytes(self._node, self._tablet_sizes, self._lag)
        return min(bytes_max, useful_bytes), age_s_max, held_bytes_max

    def _measure_tablets(self) -> None:
        """A large node does this less often, since it blocks the event loop for a time that grows with its tables."""
        chains = self._node.storage.chains.values()
        if monotonic() >= self._measure_at or any(chain.shard not in self._tablet_sizes for chain in chains):
            self._tablet_sizes = {chain.shard: tablet_disk_bytes(self._context.store, chain.tablet) for chain in chains}
            self._measure_at = monotonic() + sum(self._tablet_sizes.values()) / MEASURED_BYTES_PER_S

    async def _delete(self) -> None:
        """One file at a time: thousands may expire at once, and changes of shards need the same threads."""
        while self._expired:
            with suppress(StorageError):  # the next start tries again
                await self._context.in_thread(partial(self._segments.vfs.remove, self._expired[0]))
            share = self._expired_bytes // len(self._expired)  # segments have about the same size
            self._expired_bytes -= share
            self._expired.popleft()
            failpoint("log.trimmed")
        self._deleting = None


def useful_log_bytes(node: NodeState, sizes: Mapping[int, int], lag: FollowerLag) -> int:
    """Return how much of the log is worth keeping to save full copies. `sizes`: by shard.

    Followers keep it too, because one of them may be the primary by the time that an absent replica returns.
    """
    segments = node.storage.segments
    if _are_all_in_sync(node):
        # The last closed segment covers the moment until this node learns that a replica has left the ISR.
        last = next(reversed(segments.closed.values()), None)
        return segments.size - segments.closed_bytes + (last.size if last else 0)
    # Before its first view, a node cannot tell which of its shards have a replica that is behind.
    in_sync = {shard for shard, replica in node.replicas.items() if _is_in_sync(replica.document)}
    copy_bytes = sum(size for shard, size in sizes.items() if shard not in in_sync)
    return max(COPY_BYTES_MIN, copy_bytes, lag.needed_bytes(sizes, COPY_BYTES_MIN))


def _are_all_in_sync(node: NodeState) -> bool:
    """Before its first view, a node has no replicas, and cannot tell."""
    documents = [replica.document for replica in node.replicas.values()]
    return bool(documents) and all(map(_is_in_sync, documents))


def _is_in_sync(document: ShardDocument) -> bool:
    return len(document.isr) == len(document.replicas)
