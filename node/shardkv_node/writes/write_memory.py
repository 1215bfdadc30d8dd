"""`WriteMemory`: finds memory for the reply to a pop, and keeps writes that cannot proceed out of the memory of others.

Some such writes are set aside in their pool. The values of further ones wait in a file, and return in order. Without
disk space, or memory for their keys, those writes are refused.

Invariant: a write that it delays or refuses has had no effect.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import msgspec

from shardkv.base.spill import SpillFile
from shardkv.errors import Overloaded, StorageError
from shardkv.transport.serving.admission.load_limits import overloaded
from shardkv.transport.serving.admission.memory_budget import MemoryGrant
from shardkv.transport.serving.server_connection import OpenRequest, ServerConnection
from shardkv.wire.checks import POP
from shardkv.wire.frames import Write, encode
from shardkv.wire.transactions import is_commit
from shardkv_node.engine.store import Store
from shardkv_node.engine.write_admission import SLOWED
from shardkv_node.ownership import Ownership
from shardkv_node.writes.claims.queue import Claim, Purpose
from shardkv_node.writes.committer import Committer
from shardkv_node.writes.write_frames import is_shared

POP_KINDS = (POP, bytes((POP,)))
RETRY_AFTER_S = 0.5
REVIEW_S = 0.02
_SLOWED_SHARD = "a slowed shard"


@dataclass(slots=True, eq=False)
class _SpilledWrite:
    opened: OpenRequest
    frame: Write
    grant: MemoryGrant
    values: SpillFile
    kept_bytes: int
    """The memory of its keys and rows, which stay."""


class WriteMemory:
    """The write memory of a node. Frames need rows with routes. `handle` gets the writes that return from a spill."""

    def __init__(
        self, store: Store, ownership: Ownership, committer: Committer, handle: Callable[[list[OpenRequest]], None]
    ) -> None:
        self._store = store
        self._ownership = ownership
        self._committer = committer
        self._handle = handle
        self._loop = asyncio.get_running_loop()
        self._spilled: dict[_SpilledWrite, None] = {}
        self._returning: Write | None = None
        self._is_scheduled = False

    def reserve_pop(self, opened: OpenRequest, frame: Write) -> bool:
        """Take memory for the present value of the key, as `reserve_reply` does."""
        size = 0
        if (tablet := self._ownership.tablets.get((frame.routes or [0])[0])) is not None:
            with suppress(StorageError):  # the write meets it again, and may leave it to a healthy replica
                size = self._store.value_bytes(tablet, frame.keys[0])
        return opened.reserve_reply(size) and self.admits(opened, frame)

    def admits(self, opened: OpenRequest, frame: Write) -> bool:
        """Keep a write that has to wait out of the way. False: it is spilled. Raises Overloaded."""
        connection = opened.connection
        if frame.id not in connection.memory.frames and frame.id not in connection.memory.replies:
            return True
        obstacle = self._obstacle_of(connection, frame)
        if not obstacle:
            return True
        is_next = frame is self._returning or not self._spilled
        if is_next and connection.may_stall(frame.id):
            return True
        if self._spill(opened, frame, obstacle):
            return False
        may_refuse = obstacle != _SLOWED_SHARD and connection.peer is not None and connection.peer.may_be_put_off
        if not connection.may_stall(frame.id) and may_refuse:
            raise _refusal(obstacle)
        return True

    def _spill(self, opened: OpenRequest, frame: Write, obstacle: str) -> bool:
        grant = opened.connection.memory.frames.get(frame.id)
        if grant is None or grant.pool.spill_space is None or frame is self._returning:
            return False
        kept_bytes = max(0, grant.size - sum(map(len, frame.values)))
        if 2 * kept_bytes > grant.size:  # most of it would stay
            return False
        if kept_bytes + sum(write.kept_bytes for write in self._spilled) > grant.pool.limit:
            return False
        if (values := grant.pool.spill_space.store(encode(frame.values))) is None:
            return False
        frame.values = [b""] * len(frame.values)
        grant.release()
        opened.connection.memory.spilled_bytes += len(values)
        write = _SpilledWrite(opened, frame, grant, values, kept_bytes)
        self._spilled[write] = None
        opened.wait(partial(self._refuse, write, _refusal(obstacle)))
        self._schedule_review()
        return True

    def _schedule_review(self) -> None:
        if self._spilled and not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_later(REVIEW_S, self._review)

    def _review(self) -> None:
        self._is_scheduled = False
        for write in [*self._spilled]:
            connection, grant = write.opened.connection, write.grant
            if connection.closed:
                self._remove(write)
            elif not grant.on_invited and self._may_return(write):
                grant.pool.wait(grant, len(write.values), connection, partial(self._on_invited, write))
        self._schedule_review()

    def _may_return(self, write: _SpilledWrite) -> bool:
        is_next = write is next(iter(self._spilled)) and write.grant.pool.fits_aside(len(write.values))
        return is_next or not self._obstacle_of(write.opened.connection, write.frame)

    def _on_invited(self, write: _SpilledWrite) -> None:
        write.grant.release()
        if not self._may_return(write):
            return
        self._remove(write)
        try:
            write.frame.values = msgspec.msgpack.decode(bytes(write.values))
        except StorageError as error:
            write.opened.fail(error)
            return
        write.grant.pool.resize(write.grant, len(write.values) + write.kept_bytes)
        self._returning = write.frame
        self._handle([write.opened])
        self._returning = None

    def _refuse(self, write: _SpilledWrite, refusal: Overloaded) -> None:
        self._remove(write)
        write.opened.fail(refusal)

    def _remove(self, write: _SpilledWrite) -> None:
        del self._spilled[write]
        write.opened.resume()
        write.opened.connection.memory.spilled_bytes -= len(write.values)

    def _obstacle_of(self, connection: ServerConnection, frame: Write) -> str:
        """Return what a write would wait for, or ""."""
        held = self._committer.held_tablets()
        queues = self._committer.claims.queues
        if not held and not queues:
            return ""
        tablets = {self._ownership.tablets.get(route, 0) for route in {*(frame.routes or ())}}
        reasons = {held.get(tablet) for tablet in tablets}
        if is_shared(connection, frame):  # its rows wait long only if all do
            return "" if None in reasons else _SLOWED_SHARD if SLOWED in reasons else "a stalled shard"
        if reasons - {None, SLOWED}:
            return "a stalled shard"
        if SLOWED in reasons:
            return _SLOWED_SHARD
        if is_commit(frame):  # the claims may be its own
            return ""
        keys = {*frame.keys}
        for tablet in tablets & queues.keys():
            if queues[tablet].blocks_write(Claim(Purpose.WRITE, tablet, exclusive=keys)):
                return "the lock of a transaction"
        return ""


def _refusal(obstacle: str) -> Overloaded:
    refusal = overloaded(f"Too many large writes already wait for {obstacle}.", retry_after_s=RETRY_AFTER_S)
    refusal.detail["stalled"] = True
    return refusal
