"""`Download`: fetches one snapshot from another node into files that are ready to be installed.

Invariant: a file gets its final name only once it is complete and synced, so a later attempt can reuse it.
"""

import asyncio
import os
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Any

from shardkv.errors import DiskFull, ShardKVError
from shardkv.transport.channel import Channel
from shardkv.transport.loop import until_all
from shardkv.wire.messages import Op, decode_any
from shardkv_node.engine.files.vfs import NodeVfs
from shardkv_node.engine.tables.meta import TableMeta
from shardkv_node.engine.transfer.memtable_dump import decode_slice
from shardkv_node.engine.transfer.pin_manifest import decode_manifest
from shardkv_node.engine.transfer.staging import StagingImport
from shardkv_node.replication.links import Piece, piece_bytes
from shardkv_node.replication.log.records import Position
from shardkv_node.replication.tablet_source import SnapshotBegin, SnapshotBegun, SnapshotDump, SnapshotFile
from shardkv_node.runtime.clock_shift import measure_shift
from shardkv_node.runtime.failpoints import failpoint
from shardkv_node.runtime.node_context import NodeContext
from shardkv_node.runtime.pacing import ChangeProgress, Pacing

CALL_TIMEOUT_S = 10.0
PIECES_IN_FLIGHT = 6
SIGN_INTERVAL_S = 10.0
_PART = ".part"


class Download:
    """One attempt, over a connection of its own. All methods raise the errors of the source and of the disk."""

    def __init__(
        self,
        context: NodeContext,
        channel: Channel,
        directory: str,
        pacing: Pacing,
        progress: ChangeProgress | None = None,
    ) -> None:
        """`progress`: where it counts its bytes, if it shares `pacing` with other downloads."""
        self._context = context
        self._channel = channel
        self._directory = directory
        self._pacing = pacing
        self._rows_left = 0
        self._progress = progress or pacing.progress
        self.size: int | None = None
        """About how many bytes the snapshot takes, once that is known."""

    async def _call(self, op: Op, message: Any) -> Any:
        return await self._channel.call(op, message, timeout_s=CALL_TIMEOUT_S, is_bulk=True)

    async def clock_shift_ms(self) -> int:
        """Return how far this node's expiry clock is ahead of the source's."""
        await self._channel.wait_connected(CALL_TIMEOUT_S)
        return await measure_shift(self._source_time_ms, self._context.store.time_ms)

    async def _source_time_ms(self) -> int:
        return int(decode_any(await self._call(Op.SNAPSHOT_CLOCK, None)))

    async def run(self, request: SnapshotBegin, shift_ms: int) -> tuple[StagingImport, Position]:
        """Return the verified files, which the caller must install or abandon, and their position."""
        begun = SnapshotBegun.decode(await self._call(Op.SNAPSHOT_BEGIN, request))
        failpoint("target.ship")
        manifest = decode_manifest(begun.manifest)
        self.size = begun.size or sum(meta.size for meta in manifest.files.values())
        found = self._context.store.incoming.begin_staging(self._directory, manifest, shift_ms=shift_ms)
        try:
            await self._fetch_dump(found)
            await self._fetch_files(found)
            await self._verify(found)
        except BaseException:
            found.abandon()
            raise
        return found, begun.position

    async def _verify(self, found: StagingImport) -> None:
        signs = asyncio.get_running_loop().create_task(self._send_signs_of_progress())
        try:
            await self._context.in_thread(partial(found.fetch, self._note_rows_left), clean_up=found.abandon)
        finally:
            signs.cancel()

    async def _send_signs_of_progress(self) -> None:
        """Without requests, the source would take this copy for stalled, and stop keeping the log for it."""
        while True:
            rows_left = self._rows_left
            await asyncio.sleep(SIGN_INTERVAL_S)
            if self._rows_left != rows_left:
                with suppress(ShardKVError):
                    await self._source_time_ms()

    def _note_rows_left(self, rows: int) -> None:
        """Verifying a large shard takes longer than the controller waits for a move whose report stays the same."""
        self._progress.lag = self._rows_left = rows

    async def _fetch_dump(self, found: StagingImport) -> None:
        index = 0
        while data := await self._fetch_slice(index):
            found.add_slice(decode_slice(data))
            self._progress.add(len(data))
            self._require_disk_space(found.dump_bytes)
            index += 1
            if found.dump_bytes > self._context.store.admission.dump_bytes_max:
                await self._context.in_thread(found.write_dump, clean_up=found.abandon)
            await self._pacing.wait_for(len(data))

    async def _fetch_slice(self, index: int) -> bytes:
        parts = []
        while True:
            piece = Piece.decode(await self._call(Op.SNAPSHOT_DUMP, SnapshotDump(index)))
            parts.append(piece.verified())
            if len(parts) >= piece.count:
                return b"".join(parts)

    async def _fetch_files(self, found: StagingImport) -> None:
        """Copy the table files that are absent, several pieces at a time."""
        absent, progress = found.absent(), self._progress
        self._require_disk_space(sum(meta.size for meta in absent))
        progress.bytes_total = progress.bytes_done + sum(meta.size for meta in absent)
        if not absent:
            return
        for directory in (os.path.dirname(self._directory), self._directory):
            await self._context.in_thread(partial(self._context.vfs.make_dirs, directory))
        absent.sort(key=lambda meta: -meta.size)  # so that the last pieces are of several files and arrive in parallel
        files = [_File(self._context.vfs, self._directory, meta) for meta in absent]
        step = piece_bytes(self._context.limits)
        pieces = ((file, offset) for file in files for offset in range(0, file.meta.size, step))
        await until_all(*(self._fetch_pieces(pieces) for _ in range(PIECES_IN_FLIGHT)))

    def free_bytes(self) -> int:
        """Return the free bytes beyond the disk's reserve; negative if it is below that."""
        context = self._context
        return context.vfs.free_bytes(os.path.dirname(context.incoming)) - context.store.options.disk_reserve_bytes

    def _require_disk_space(self, size: int) -> None:
        """Leave the disk's reserve alone: a log that cannot be written ends the node, with all its other shards."""
        directory, free = os.path.dirname(self._context.incoming), max(0, self.free_bytes())
        if size > free:
            needed = f"{size:,} more bytes" if free else "room"
            raise DiskFull(f"A snapshot needs {needed} in {directory}, which has {free:,} bytes beyond its reserve.")

    async def _fetch_pieces(self, pieces: Iterator[tuple[_File, int]]) -> None:
        for file, offset in pieces:
            size = min(piece_bytes(self._context.limits), file.meta.size - offset)
            await self._pacing.wait_for(size)
            self._require_disk_space(size)
            piece = Piece.decode(await self._call(Op.SNAPSHOT_FILE, SnapshotFile(file.meta.file_name, offset, size)))
            await self._context.in_thread(partial(file.put, offset, piece))
            self._progress.add(size)
            file.remaining_bytes -= size
            if not file.remaining_bytes:
                await self._context.in_thread(file.finish)


class _File:
    """A file that is assembled from pieces. `put` and `finish` run in threads."""

    def __init__(self, vfs: NodeVfs, directory: str, meta: TableMeta) -> None:
        self._vfs = vfs
        self.meta = meta
        self._path = os.path.join(directory, meta.file_name)
        self.remaining_bytes = meta.size

    def put(self, offset: int, piece: Piece) -> None:
        self._vfs.write_at(self._path + _PART, offset, piece.verified())

    def finish(self) -> None:
        self._vfs.sync_file(self._path + _PART)
        self._vfs.rename(self._path + _PART, self._path)
