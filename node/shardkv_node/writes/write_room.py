"""`WriteRoom`: finds memory for the reply to a pop, and keeps writes that cannot proceed out of the memory of others.

Invariant: a write that it delays or refuses has had no effect.
"""

from __future__ import annotations

from contextlib import suppress

from shardkv.errors import StorageError
from shardkv.transport.admission import overloaded
from shardkv.transport.server_connection import ServerConnection
from shardkv.wire.checks import POP
from shardkv.wire.frames import Write
from shardkv.wire.transactions import is_commit
from shardkv_node.engine.store import Store
from shardkv_node.engine.write_admission import SLOWED
from shardkv_node.ownership import Ownership
from shardkv_node.writes.claims.queue import Claim, Purpose
from shardkv_node.writes.committer import Committer
from shardkv_node.writes.write_frames import is_shared

POP_KINDS = (POP, bytes((POP,)))
RETRY_AFTER_S = 0.5


class WriteRoom:
    """Its methods require frames whose rows have routes."""

    def __init__(self, store: Store, ownership: Ownership, committer: Committer) -> None:
        self._store = store
        self._ownership = ownership
        self._committer = committer

    def reserve_pop(self, connection: ServerConnection, frame: Write, deadline: float | None) -> bool:
        """Take room for the present value of the key, as `reserve_reply` does."""
        size = 0
        if (tablet := self._ownership.tablets.get((frame.routes or [0])[0])) is not None:
            with suppress(StorageError):  # the write meets it again, and may leave it to a healthy replica
                size = self._store.value_bytes(tablet, frame.keys[0])
        return connection.reserve_reply(frame, deadline, size)

    def check(self, connection: ServerConnection, frame: Write) -> None:
        """Set the memory of a write aside if it has to wait. Raises Overloaded if too much waits already."""
        if frame.id not in connection.memory.frames and frame.id not in connection.memory.replies:
            return
        obstacle = self._obstacle_of(connection, frame)
        if obstacle and not connection.may_stall(frame.id) and connection.peer and connection.peer.may_be_put_off:
            refusal = overloaded(f"Too many large writes already wait for {obstacle}.", retry_after_s=RETRY_AFTER_S)
            refusal.detail["stalled"] = True
            raise refusal

    def _obstacle_of(self, connection: ServerConnection, frame: Write) -> str:
        """Return what a write would wait for, or "". Writes to a shard that is only slowed keep moving."""
        stalled = {tablet for tablet, reason in self._committer.held_tablets().items() if reason != SLOWED}
        queues = self._committer.claims.queues
        if not stalled and not queues:
            return ""
        tablets = {self._ownership.tablets.get(route, 0) for route in {*(frame.routes or ())}}
        if is_shared(connection, frame):  # its rows wait long only if all do
            return "a stalled shard" if tablets <= stalled else ""
        if tablets & stalled:
            return "a stalled shard"
        if is_commit(frame):  # the claims may be its own
            return ""
        keys = {*frame.keys}
        for tablet in tablets & queues.keys():
            if any(map(Claim(Purpose.WRITE, tablet, exclusive=keys).clash, queues[tablet].obstacles_to_writes())):
                return "the lock of a transaction"
        return ""
