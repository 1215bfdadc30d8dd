"""`BackupService`: answers the BACKUP and RESTORE calls of PROTOCOL.md.

Invariants: a connection has at most one barrier or upload, which ends with it, or with the first call that fails. Its
calls run one at a time.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from time import monotonic
from typing import Any

from shardkv.errors import InvalidArgument
from shardkv.limits import MIB
from shardkv.transport.loop import Tasks
from shardkv.transport.serving.server import Handler, reply_with
from shardkv.transport.serving.server_connection import OpenRequest, ServerConnection
from shardkv.wire import backup as wire
from shardkv.wire.frames import Call
from shardkv.wire.messages import Op
from shardkv_node.backup.pins import FollowerPins, Pins, PrimaryPins
from shardkv_node.backup.replica_pins import BackupReplicas
from shardkv_node.backup.upload import Upload
from shardkv_node.engine.compaction.picker import is_worth_merging
from shardkv_node.engine.store import Store
from shardkv_node.replication.replication import Replication
from shardkv_node.runtime.node_context import NodeContext

_Answer = Callable[[ServerConnection, Call], Awaitable[Any]]

BYTES_MIN = 1024 * 1024
SHARE_MIN = 0.05
"""Less data than either of these is not worth waiting for."""
WAIT_S = 2.0
POLL_INTERVAL_S = 0.05


class BackupService:
    """`handlers` are for the node's server. `saved` waits until the node has acted on a revision and saved it."""

    def __init__(self, context: NodeContext, replication: Replication, saved: Callable[[int], Awaitable[None]]) -> None:
        self._context = context
        self._replicas = BackupReplicas(context, replication)
        self._saved = saved
        self._piece_bytes = min(MIB, context.limits.frame_bytes_max // 2)
        self._sessions: dict[ServerConnection, Pins | Upload] = {}
        self._running: dict[ServerConnection, asyncio.Task[Any] | None] = {}
        self._tasks = Tasks()
        answers: dict[Op, _Answer] = {
            Op.BACKUP_PREPARE: lambda connection, call: prepare(context.store),
            Op.BACKUP_TABLES: self._list_tables,
            Op.BACKUP_PIN: self._pin,
            Op.BACKUP_PIN_FOLLOWER: self._pin_follower,
            Op.BACKUP_RESUME: lambda connection, call: self._session(connection, PrimaryPins).resume(),
            Op.BACKUP_SHARD: self._describe,
            Op.BACKUP_READ: self._read,
            Op.RESTORE_BEGIN: self._begin,
            Op.RESTORE_WRITE: self._write,
            Op.RESTORE_INSTALL: self._install,
        }
        self.handlers: dict[Op, Handler] = {op: partial(self._on_request, answer) for op, answer in answers.items()}

    def _on_request(self, answer: _Answer, opened: OpenRequest, call: Call) -> None:
        self._tasks.start(reply_with(opened, self._run(answer, opened.connection, call)))

    async def _run(self, answer: _Answer, connection: ServerConnection, call: Call) -> Any:
        if connection in self._running:
            raise InvalidArgument("The previous call of this backup or restore is not answered yet.")
        self._running[connection] = asyncio.current_task()
        try:
            return None if connection.closed else await answer(connection, call)
        except BaseException:
            self._end_session(connection)
            raise
        finally:
            del self._running[connection]

    def on_gone(self, connection: ServerConnection) -> None:
        if (task := self._running.get(connection)) is not None:
            task.cancel()
        self._end_session(connection)

    async def close(self) -> None:
        for connection in list(self._sessions):
            self.on_gone(connection)
        self._tasks.cancel()
        await self._tasks.wait()

    def _session[T: (Pins, PrimaryPins, Upload)](self, connection: ServerConnection, kind: type[T]) -> T:
        session = self._sessions.get(connection)
        if not isinstance(session, kind):
            raise InvalidArgument("This call must follow a BACKUP_PIN or RESTORE_BEGIN on the same connection.")
        return session

    def _end_session(self, connection: ServerConnection) -> None:
        session = self._sessions.pop(connection, None)
        if isinstance(session, Pins):
            session.close()
        elif session is not None:
            self._tasks.start(session.remove_files())

    async def _pin(self, connection: ServerConnection, call: Call) -> wire.BackupPinned:
        self._end_session(connection)
        connection.has_priority = True  # the writes that it holds must not delay its BACKUP_RESUME
        self._sessions[connection] = barrier = PrimaryPins(
            self._context, self._replicas, wire.BackupPin.decode(call.payload)
        )
        return await barrier.pin()

    async def _list_tables(self, connection: ServerConnection, call: Call) -> wire.ListedTables:
        connection.has_priority = True  # a BACKUP_PIN_FOLLOWER may be next, for which the primaries hold their writes
        return self._replicas.list_tables(wire.ListTables.decode(call.payload).shards)

    async def _pin_follower(self, connection: ServerConnection, call: Call) -> wire.BackupPinned:
        self._end_session(connection)
        self._sessions[connection] = pins = FollowerPins(self._context)
        return await pins.pin(self._replicas, wire.FollowerPin.decode(call.payload))

    async def _describe(self, connection: ServerConnection, call: Call) -> wire.PinnedShard:
        return await self._session(connection, Pins).describe(wire.BackupShard.decode(call.payload).shard)

    def _count_piece(self, connection: ServerConnection, call: Call) -> None:
        """Take a piece and its copy from the budget. It does not wait, since an operator's calls go first."""
        connection.memory.count_reply(call.id, 2 * self._piece_bytes)

    async def _read(self, connection: ServerConnection, call: Call) -> wire.BackupPiece:
        self._count_piece(connection, call)
        return await self._session(connection, Pins).read(wire.BackupRead.decode(call.payload), self._piece_bytes)

    async def _begin(self, connection: ServerConnection, call: Call) -> int:
        self._end_session(connection)
        request = wire.RestoreBegin.decode(call.payload)
        await self._saved(request.revision)
        self._sessions[connection] = upload = Upload(self._context, request)
        return self._piece_bytes if await upload.begin() else 0

    async def _write(self, connection: ServerConnection, call: Call) -> None:
        self._count_piece(connection, call)
        await self._session(connection, Upload).write(wire.RestoreWrite.decode(call.payload))

    async def _install(self, connection: ServerConnection, call: Call) -> None:
        await self._session(connection, Upload).install()
        self._end_session(connection)


async def prepare(store: Store) -> bool:
    """Get a store ready for a backup, for up to WAIT_S. Return whether it is worth calling this again.

    A dump is copied every time, so large memtables are flushed. A store that has become idle after many writes is about
    to rewrite its tables, so that is awaited. One that is still written to never comes to rest, and is not waited for.
    """
    noticeable = max(BYTES_MIN, SHARE_MIN * store.catalog.files.size_bytes)
    end, segment, is_quiet = monotonic() + WAIT_S, store.log.segment.number, True

    def needs_flush() -> bool:
        return store.log.segment.number == segment and store.groups.active_bytes >= noticeable

    def flush() -> None:
        if needs_flush() and store.admission.refusal() is None:
            store.freezer.flush_soon()

    def is_busy() -> bool:
        return needs_flush() or not store.maintenance.flushed or (is_quiet and _bytes_to_merge(store) >= noticeable)

    while store.admission.refusal() is None and is_busy():
        if monotonic() >= end:
            return is_quiet
        store.groups.between_groups(flush)
        store.tick()
        before = store.groups.active_bytes
        await asyncio.sleep(POLL_INTERVAL_S)
        is_quiet = is_quiet and store.groups.active_bytes in (0, before)
    return False


def _bytes_to_merge(store: Store) -> int:
    now_ms = store.time_ms()
    return sum(
        meta.size
        for number, tablet in store.catalog.state.tablets.items()
        if not tablet.records_of and (number in store.compactor.full or is_worth_merging(tablet.levels, now_ms))
        for level in tablet.levels
        for meta in level
    )
