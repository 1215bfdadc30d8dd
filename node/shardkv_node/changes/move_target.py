"""`MoveTarget`: fetches a shard from its owner, and commits the move.

In each round, the owner pins the tablet. The target fetches its memtables and files (except files that it has from an
earlier round), installs them as a staging tablet, and applies the tail of new writes in batches. If the connection
breaks or the owner's tail buffer overflows, a new round starts. When little is missing, the target requests the fence,
applies the remaining writes, compares counts and hash with the owner, syncs its log, and sends the commit.

Invariants: the commit is sent only once the staging is complete, compared and on disk. After the fence was requested,
no new round starts: the change is committed or aborted, because the shard is unavailable in the meantime.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable, Iterator
from functools import partial
from itertools import pairwise
from time import monotonic
from typing import Any

import google_crc32c

from shardkv.control.node_steps import JoinChange
from shardkv.data_directory import open_private
from shardkv.errors import (
    Corruption,
    DeadlineExceeded,
    OutcomeUnknown,
    ShardUnavailable,
    StorageError,
    UnavailableError,
)
from shardkv.limits import Limits
from shardkv.system import sync_file
from shardkv.topology.documents import NodeDocument
from shardkv.transport.channel import Channel
from shardkv.transport.loop import Backoff
from shardkv.wire.hello import Identity
from shardkv.wire.messages import (
    MoveBegin,
    MoveBegun,
    MoveDump,
    MoveFence,
    MoveFenced,
    MoveFile,
    MoveNumbers,
    MovePiece,
    MoveSlice,
    MoveTail,
    MoveTailReply,
    Op,
)
from shardkv_node.changes.change_task import ChangeTask
from shardkv_node.changes.clock_shift import begin_with_shift
from shardkv_node.changes.failpoints import failpoint
from shardkv_node.changes.node_context import NodeContext
from shardkv_node.engine.files.vfs import OsVfs, reported
from shardkv_node.engine.tables.meta import TableMeta
from shardkv_node.engine.transfer.memtable_dump import decode_slice
from shardkv_node.engine.transfer.outgoing import decode_manifest
from shardkv_node.engine.transfer.staging import Staging, StagingImport
from shardkv_node.engine.transfer.tail import decode_tail

CALL_TIMEOUT_S = 10.0
PIECE_BYTES = 1024 * 1024
PIECES_IN_FLIGHT = 6
_PART = ".part"


class MoveClient:
    """The connection to the source of one move. Call `close` last.

    Every request names the change and, after `begin`, the round. Requests raise the error that the source returned; or
    UnavailableError, OutcomeUnknown or DeadlineExceeded without a reply: the target then starts a new round.
    """

    def __init__(self, node: NodeDocument, step: JoinChange, *, me: Callable[[], Identity], limits: Limits) -> None:
        change = step.change
        self._move_id = (change.id, step.shards[0], change.source_incarnation, change.target_incarnation)
        self._source_incarnation = change.source_incarnation
        self._channel = Channel([node.address], me=me, expected=Identity("node", node.name), limits=limits)
        self._channel.start()
        self.address = node.address
        self._round = 0

    async def close(self) -> None:
        await self._channel.close()

    async def begin(self) -> MoveBegun:
        """Start a round: the source pins the shard."""
        self._round = 0
        begun = MoveBegun.decode(await self._call(Op.MOVE_BEGIN, MoveBegin))
        self._round = begun.round
        return begun

    async def file(self, name: str, offset: int, size: int) -> MovePiece:
        """Read a piece of a table file."""
        return MovePiece.decode(await self._call(Op.MOVE_FILE, MoveFile, name, offset, size))

    async def dump(self, index: int) -> bytes | None:
        """Read a slice of the pinned memtables. Returns None after the last one."""
        return MoveSlice.decode(await self._call(Op.MOVE_DUMP, MoveDump, index)).slice

    async def tail(self, after: int) -> MoveTailReply:
        """Read the writes since the pin, except the first `after`."""
        return MoveTailReply.decode(await self._call(Op.MOVE_TAIL, MoveTail, after))

    async def fence(self) -> int:
        """Fence the shard, and return the final number of writes since the pin."""
        return MoveFenced.decode(await self._call(Op.MOVE_FENCE, MoveFence)).added

    async def _call(self, op: Op, kind: type[MoveBegin], *fields: Any) -> Any:
        await self._channel.wait_connected(CALL_TIMEOUT_S)
        remote = self._channel.remote
        if remote is not None and remote.incarnation != self._source_incarnation:
            raise UnavailableError(
                f"{self._channel.label} has incarnation {remote.incarnation}; the change requires "
                f"{self._source_incarnation}."
            )
        message = kind(*self._move_id, self._round, *fields)
        return await self._channel.call(op, message, timeout_s=CALL_TIMEOUT_S)


class _File:
    """A file that is assembled from pieces. `put` and `finish` run in threads."""

    def __init__(self, directory: str, meta: TableMeta) -> None:
        self.meta = meta
        self._path = os.path.join(directory, meta.file_name)
        self.remaining_bytes = meta.size
        """Bytes not yet received."""

    def put(self, offset: int, size: int, piece: MovePiece) -> None:
        """Write one piece. Raises Corruption if it was damaged in transfer, or StorageError."""
        got = google_crc32c.value(piece.data)
        if len(piece.data) != size or got != piece.crc32c:
            raise Corruption(
                "A piece of a file was damaged in transfer",
                path=self._path,
                offset=offset,
                expected=f"{size} bytes, {piece.crc32c:08x}",
                got=f"{len(piece.data)} bytes, {got:08x}",
            )
        with reported("write", self._path), open(open_private(self._path + _PART, os.O_WRONLY), "wb") as file:
            file.seek(offset)
            file.write(piece.data)

    def finish(self) -> None:
        """Sync the complete file, and give it its final name."""
        with reported("finish", self._path):
            with open(self._path + _PART, "rb") as file:
                sync_file(file.fileno())
            os.rename(self._path + _PART, self._path)


def _make_directory(directory: str) -> None:
    """Create a directory and its parent. Raises StorageError."""
    vfs = OsVfs()
    vfs.make_dirs(os.path.dirname(directory))
    vfs.make_dirs(directory)


log = logging.getLogger(__name__)

FENCE_LAG_INITIAL_S = 0.03
"""The target requests the fence once it expects to apply the missing writes in less time than this."""
FENCE_LAG_MAX_S = 1.0
FENCE_LAG_DOUBLES_AFTER_S = 5.0
"""The allowed lag doubles each time this passes in the tail phase, up to FENCE_LAG_MAX_S, so that the move ends."""
STALL_POLL_INTERVAL_S = 0.01

_RETRIED = (UnavailableError, OutcomeUnknown, DeadlineExceeded)


class MoveTarget(ChangeTask):
    """The target of one move."""

    def __init__(self, context: NodeContext, step: JoinChange) -> None:
        super().__init__(context, step)
        self._label = step.stagings[0]
        self._shard = step.shards[0]
        self._directory = os.path.join(context.incoming, step.change.id)
        self._client: MoveClient | None = None
        self._staging: Staging | None = None
        self._fencing = False

    async def _carry_out(self) -> None:
        backoff = Backoff()
        try:
            while not self._stopped:
                try:
                    await self._round()
                    return
                except _RETRIED as error:
                    log.info("move_round_ended change=%s reason=%r", self.step.change.id, error.message)
                    if self._fencing:
                        raise
                await backoff.pause()
        finally:
            if self._client is not None:
                await self._client.close()

    # A round

    async def _round(self) -> None:
        self.progress.phase = "ship"
        self.progress.rounds += 1
        await self.pacing.wait_unpaused()
        client = await self._connect()
        reply, shift_ms = await begin_with_shift(client.begin, self._context.store.time_ms)
        failpoint("target.ship")
        manifest = decode_manifest(reply.manifest)
        if shift_ms:
            log.warning("clocks_differ source=%s ahead_ms=%d", self.step.source, -shift_ms)
        staging = self._context.store.incoming.begin_staging(
            self._directory, manifest, before=self._staging, shift_ms=shift_ms
        )
        try:
            await self._fetch_dump(client, staging)
            await self._fetch_files(client, staging)
        except BaseException:
            staging.abandon()
            raise
        await self._context.in_thread(staging.fetch, clean_up=staging.abandon)
        self._staging = await self._context.between_groups(
            partial(self._context.store.incoming.install_staging, staging, self._label, before=self._staging),
            unless=lambda: self._abandon_if_stopped(staging),
        )
        failpoint("target.staged")
        await self._apply_tail(client, self._staging)

    async def _connect(self) -> MoveClient:
        """Return a client for the current address of the source. Raises ShardUnavailable if it is not registered."""
        node = self._context.views.newest.nodes.get(self.step.source)
        if node is None:
            raise ShardUnavailable(f"Node {self.step.source} is not registered.")
        if self._client is not None and self._client.address != node.address:
            await self._client.close()
            self._client = None
        if self._client is None:
            self._client = MoveClient(node, self.step, me=self._context.me, limits=self._context.limits)
        return self._client

    async def _fetch_dump(self, client: MoveClient, staging: StagingImport) -> None:
        index = 0
        while (data := await client.dump(index)) is not None:
            staging.add_slice(decode_slice(data))
            self.progress.add(len(data))
            index += 1
            if staging.dump_bytes > self._context.store.options.memtable_bytes_max // 2:
                await self._context.in_thread(staging.write_dump, clean_up=staging.abandon)
            await self.pacing.wait_for(len(data))

    async def _fetch_files(self, client: MoveClient, staging: StagingImport) -> None:
        """Copy the table files that are absent, several pieces at a time.

        A file gets its final name only once it is complete and synced, so that later rounds can reuse it.
        """
        absent = staging.absent()
        self.progress.bytes_total = self.progress.bytes_done + sum(meta.size for meta in absent)
        await self._context.in_thread(partial(_make_directory, self._directory))
        absent.sort(key=lambda meta: -meta.size)  # so that the last pieces are of several files and arrive in parallel
        files = [_File(self._directory, meta) for meta in absent]
        pieces = ((file, offset) for file in files for offset in range(0, file.meta.size, PIECE_BYTES))
        try:
            async with asyncio.TaskGroup() as group:
                for _ in range(PIECES_IN_FLIGHT):
                    group.create_task(self._fetch_pieces(client, pieces))
        except ExceptionGroup as errors:  # the first one is the cause
            raise errors.exceptions[0] from None

    async def _fetch_pieces(self, client: MoveClient, pieces: Iterator[tuple[_File, int]]) -> None:
        for file, offset in pieces:
            size = min(PIECE_BYTES, file.meta.size - offset)
            await self.pacing.wait_for(size)
            piece = await client.file(file.meta.file_name, offset, size)
            await self._context.in_thread(partial(file.put, offset, size, piece))
            self.progress.add(size)
            file.remaining_bytes -= size
            if not file.remaining_bytes:
                await self._context.in_thread(file.finish)

    def _abandon_if_stopped(self, staging: StagingImport) -> bool:
        if self._stopped:
            staging.abandon()
        return self._stopped

    # The tail

    async def _apply_tail(self, client: MoveClient, staging: Staging) -> None:
        """Apply the tail until little is missing, then finish the move."""
        self.progress.phase = "tail"
        started, applied_before = monotonic(), staging.applied
        while True:
            await self.pacing.wait_unpaused()
            reply = await client.tail(staging.applied)
            await self._apply(staging, reply)
            failpoint("target.tail")
            elapsed_s = max(monotonic() - started, 1e-6)
            applied_per_s = max(staging.applied - applied_before, 1) / elapsed_s
            lag_max_s = min(FENCE_LAG_MAX_S, FENCE_LAG_INITIAL_S * 2 ** (elapsed_s // FENCE_LAG_DOUBLES_AFTER_S))
            if self.progress.lag <= lag_max_s * applied_per_s:
                break
        await self._finish(client, staging)

    async def _apply(self, staging: Staging, reply: MoveTailReply) -> None:
        batch = decode_tail(reply.batch)
        await self._wait_writable()
        await self._context.between_groups(
            partial(self._context.store.incoming.stage, staging, batch), unless=lambda: self._stopped
        )
        self.progress.lag = reply.added - staging.applied

    async def _wait_writable(self) -> None:
        """Wait until the store accepts more writes, as client writes do."""
        store = self._context.store
        while store.admission.stalled:
            await asyncio.sleep(STALL_POLL_INTERVAL_S)
        delay_s = store.admission.delay_s()
        if delay_s:
            await asyncio.sleep(delay_s)

    # Fence and commit

    async def _finish(self, client: MoveClient, staging: Staging) -> None:
        self.progress.phase = "fence"
        failpoint("target.fence")
        self._fencing = True
        times = [monotonic()]
        await client.fence()
        times.append(monotonic())
        numbers: MoveNumbers | None = None
        while numbers is None:
            reply = await client.tail(staging.applied)
            await self._apply(staging, reply)
            numbers = reply.numbers
        self._compare(staging, numbers)
        times.append(monotonic())
        await self._context.synced()
        times.append(monotonic())
        self.progress.phase = "commit"
        failpoint("target.commit")
        self._context.ownership.expect([self._shard], self.step.change.id)
        committed = await self._context.resolver.commit(self._shard, self.step.change.id, role="target")
        times.append(monotonic())
        log.info(
            "move_ended change=%s shard=%d committed=%s rounds=%d "
            "fence_ms=%.1f tail_ms=%.1f sync_ms=%.1f commit_ms=%.1f",
            self.step.change.id,
            self._shard,
            committed,
            self.progress.rounds,
            *(1000 * (after - before) for before, after in pairwise(times)),
        )

    def _compare(self, staging: Staging, theirs: MoveNumbers) -> None:
        """Raise StorageError if the versions, counts or hashes of the two nodes differ."""
        ours = MoveNumbers(staging.versions[False], staging.versions[True], *staging.digest.value)
        if ours != theirs:
            raise StorageError(f"The received shard differs from the source: got {ours}, expected {theirs}.")
