"""`Cut`: this node's shards at the moment of a backup.

The command pins all nodes, and resumes them only when all have answered. No node commits a write between its pin and
its resume, so together the pins are the cluster at the moment of the last one.

Invariants: writes are held for at most HOLD_S. Nothing can be read from a cut whose hold ended early, or whose shards
another node may have served in the meantime.
"""

from __future__ import annotations

import asyncio
import errno
from contextlib import closing
from functools import partial

import google_crc32c
from msgspec.structs import replace

from shardkv.errors import Corruption, DiskFull, InvalidArgument, ShardUnavailable, StorageError
from shardkv.wire.backup import DUMP, BackupPiece, BackupPinned, BackupRead, PinnedShard
from shardkv.wire.frames import encode, shard_of
from shardkv_node.backup.dump_file import DumpFile
from shardkv_node.engine.files.vfs import Vfs
from shardkv_node.engine.tables.meta import TableMeta
from shardkv_node.engine.transfer.outgoing import TabletPin
from shardkv_node.runtime.failpoints import failpoint
from shardkv_node.runtime.node_context import NodeContext, called_back

HOLD_S = 0.5
DISK_CHECK_INTERVAL_S = 1.0


class Cut:
    """The pins of one connection. Call `pin`, `resume`, any others, and `close`."""

    def __init__(self, context: NodeContext, routes: list[int]) -> None:
        self._context = context
        self._routes = routes
        self._node = context.me().name
        self._loop = asyncio.get_running_loop()
        self._pins: dict[int, TabletPin] = {}
        self._dumps: dict[int, DumpFile] = {}
        self._hold: asyncio.TimerHandle | None = None
        self._confirmed = False
        self._read_so_far = ("", 0, 0)
        """The path of the table that is being read, the next offset, and the checksum up to there."""
        self._ended = ""

    async def pin(self) -> BackupPinned:
        """Hold writes, and pin the shards. A served shard has no pending batch once the current group has ended."""
        context = self._context
        self._tablets()
        self._hold = self._loop.call_later(HOLD_S, self.close, f"not all nodes were pinned within {HOLD_S:g} s")
        await called_back(context.committer.hold)
        await context.between_groups(self._pin_tablets)
        if not self._is_disk_full():  # otherwise, a backup would be impossible when it is needed most
            self._watch_disk()
        failpoint("backup.pinned")
        return BackupPinned(context.store.store_id.hex(), context.store.catalog.state.term)

    def _pin_tablets(self) -> None:
        for shard, tablet in self._tablets().items():
            self._pins[shard] = pin = self._context.store.outgoing.pin_tablet(tablet)
            self._dumps[shard] = DumpFile(pin)

    def _tablets(self) -> dict[int, int]:
        """Return the tablet of each shard. Raises the error that a request for one of them would get."""
        self._check_open()
        ownership = self._context.ownership
        for error in ownership.refusals(self._routes).values():
            raise error
        return {shard_of(route): ownership.tablets[route] for route in self._routes}

    async def resume(self) -> None:
        """End the hold, and confirm, as for a read, that this node was the primary throughout."""
        committer = self._context.committer
        replicated = committer.replicated.intersection(self._tablets().values())
        self._end_hold()
        failpoint("backup.resumed")
        if replicated:
            confirmed: asyncio.Future[bool] = self._loop.create_future()
            committer.replicas.confirm(replicated, confirmed.set_result)
            if not await asyncio.shield(confirmed):
                raise ShardUnavailable(f"The followers of node {self._node} did not confirm that it is the primary.")
        self._confirmed = True

    def describe(self, shard: int) -> PinnedShard:
        manifest = replace(self._pinned(shard).manifest, records_version=0, records=[])
        return PinnedShard(encode(manifest), {name: meta.size for name, meta in manifest.files.items()})

    async def read(self, request: BackupRead, size: int) -> BackupPiece:
        pin = self._pinned(request.shard)
        try:
            if request.name == DUMP:
                failpoint("backup.dump")
                return await self._dumps[request.shard].read(request.offset, size)
            meta = pin.manifest.files.get(request.name)
            if meta is None:
                raise InvalidArgument(f"File {request.name!r} is not part of shard {request.shard}.")
            failpoint("backup.table")
            return await self._read_table(pin.path(request.name), meta, request.offset, size)
        finally:
            self._check_open()  # the dump of a closed pin ends early

    async def _read_table(self, path: str, meta: TableMeta, offset: int, size: int) -> BackupPiece:
        """Report damage to the store, so that a healthy replica takes over."""
        try:
            piece = await self._context.in_thread(partial(_read, self._context.vfs, path, meta, offset, size))
            if not offset:
                self._read_so_far = (path, 0, 0)
            if self._read_so_far[:2] == (path, offset):
                crc32c = google_crc32c.extend(self._read_so_far[2], piece.data)
                self._read_so_far = (path, offset + len(piece.data), crc32c)
                if piece.crc32c not in (None, crc32c):
                    expected, got = f"{meta.crc32c:08x}", f"{crc32c:08x}"
                    raise Corruption("Bad checksum of a table", path=path, offset=0, expected=expected, got=got)
        except StorageError as error:
            if isinstance(error, Corruption) or getattr(error.__cause__, "errno", None) in (errno.EIO, errno.ENOENT):
                self._context.store.scrub.findings.setdefault(meta.file_name, error)
            raise
        return piece

    def _pinned(self, shard: int) -> TabletPin:
        self._check_open()
        if not self._confirmed or shard not in self._pins:
            raise InvalidArgument(f"Shard {shard} was not pinned and resumed on this connection.")
        return self._pins[shard]

    def _check_open(self) -> None:
        if self._ended:
            raise ShardUnavailable(f"Node {self._node} has ended its part of the backup: {self._ended}.")

    def _is_disk_full(self) -> bool:
        return isinstance(self._context.store.admission.refusal(), DiskFull)

    def _watch_disk(self) -> None:
        if not self._ended:
            if self._is_disk_full():
                self.close("its disk is full")
            self._loop.call_later(DISK_CHECK_INTERVAL_S, self._watch_disk)

    def _end_hold(self) -> None:
        if self._hold is not None:
            self._hold.cancel()
            self._hold = None
            self._context.committer.release()

    def close(self, reason: str = "a call failed") -> None:
        self._ended = self._ended or reason
        self._end_hold()
        for pin in self._pins.values():
            pin.close()


def _read(vfs: Vfs, path: str, meta: TableMeta, offset: int, size: int) -> BackupPiece:
    with closing(vfs.open_read(path)) as file:
        data = file.pread(offset, size)
    return BackupPiece(data, meta.crc32c if offset + size >= meta.size or len(data) < size else None)
