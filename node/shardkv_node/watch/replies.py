"""Sends the replies to WATCH once that is safe (W7), and keeps the memory for them bounded (W14).

The replies of a tick share one sync of the log and one round trip to the followers. They do not pass the `ReadGate`,
which neither syncs nor knows calls that count against no limit of their connection.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from shardkv.errors import ShardFenced, ShardKVError, UnavailableError
from shardkv.transport.loop import tick_of
from shardkv.transport.serving.server_connection import ServerConnection
from shardkv.wire.frames import LARGE_BYTES
from shardkv.wire.watch import PAGE_BYTES_MAX, WatchAnswer
from shardkv_node.engine.store import Store
from shardkv_node.ownership import ServingPeriod
from shardkv_node.writes.committer import Committer

HELD_BYTES_MAX = 16 * PAGE_BYTES_MAX
MEMORY_CHECK_INTERVAL_S = 0.02


@dataclass(slots=True, eq=False)
class ReplyDraft:
    """A reply, and what must happen before it is sent."""

    send: Callable[[WatchAnswer | ShardKVError], None]
    content: WatchAnswer | ShardKVError
    size: int = 0
    needs_sync: bool = False
    unconfirmed: list[ServingPeriod] = field(default_factory=list)
    """Replicated shards of which this node must still be the primary."""


class Replies:
    """The held replies of one node."""

    def __init__(self, store: Store, committer: Committer) -> None:
        self._store, self._committer = store, committer
        self._loop = asyncio.get_running_loop()
        self._tick = tick_of(self._loop)
        self._round: list[ReplyDraft] = []
        self._held_bytes = 0
        self._without_memory: list[tuple[ServerConnection, Callable[[], None]]] = []

    def has_memory(self, connection: ServerConnection) -> bool:
        """Return whether a page may be built now."""
        pool = connection.memory.reply_pool
        # Most pages are small, so they do not wait behind large replies. But only one large page is then held.
        held_max = LARGE_BYTES if pool.is_short else min(HELD_BYTES_MAX, pool.limit // 4)
        return connection.writable and self._held_bytes < held_max

    def wait_for_memory(self, connection: ServerConnection, resume: Callable[[], None]) -> None:
        if not self._without_memory:
            self._loop.call_later(MEMORY_CHECK_INTERVAL_S, self._check_memory)
        self._without_memory.append((connection, resume))

    def _check_memory(self) -> None:
        waiting, self._without_memory = self._without_memory, []
        for connection, resume in waiting:
            if self.has_memory(connection):
                resume()
            elif not connection.closed:
                self.wait_for_memory(connection, resume)

    def submit(self, draft: ReplyDraft) -> None:
        if not draft.needs_sync and not draft.unconfirmed:
            draft.send(draft.content)
            return
        if not self._round:
            self._tick.defer(self._sync)
        self._round.append(draft)
        self._held_bytes += draft.size

    def _sync(self) -> None:
        drafts, self._round = self._round, []
        if any(draft.needs_sync for draft in drafts):
            self._store.log.sync_soon(partial(self._confirm, drafts))
        else:
            self._confirm(drafts, None)

    def _confirm(self, drafts: list[ReplyDraft], sync_error: ShardKVError | None) -> None:
        if sync_error is not None:
            for draft in drafts:
                draft.content = UnavailableError(f"The node could not sync its log: {sync_error.message}")
        for alike in self._committer.lanes.by_followers(drafts, _unconfirmed_tablets):  # S9
            if tablets := {tablet for draft in alike for tablet in _unconfirmed_tablets(draft)}:
                self._committer.replicas.confirm(tablets, partial(self._release, alike))
            else:
                self._release(alike, confirmed=False)

    def _release(self, drafts: list[ReplyDraft], confirmed: bool) -> None:  # noqa: FBT001 - a callback
        for draft in drafts:
            self._held_bytes -= draft.size
            if all(confirmed and period.is_open for period in draft.unconfirmed):
                draft.send(draft.content)
            else:
                draft.send(ShardFenced("The other replicas of the shard did not confirm the read."))


def _unconfirmed_tablets(draft: ReplyDraft) -> list[int]:
    return [period.tablet for period in draft.unconfirmed if period.is_open]
