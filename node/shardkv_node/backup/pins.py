"""`Pins`: this node's shards at the moment of a backup. ../snapshots/write_barrier.py says why all agree.

A backup has no hidden rows. It needs none: under the barrier, every transaction is applied in all its shards or in
none.

Invariants: nothing can be read from a primary whose barrier was not confirmed. No row or restore point leaves the node
while a power loss could still take it back.
"""

import asyncio
import errno
from contextlib import closing
from functools import partial

import google_crc32c
from msgspec.structs import replace

from shardkv.errors import Corruption, DiskFull, InvalidArgument, ShardUnavailable, StorageError
from shardkv.wire.backup import DUMP, BackupPiece, BackupPin, BackupPinned, BackupRead, FollowerPin, PinnedShard
from shardkv.wire.frames import encode
from shardkv_node.backup.dump_file import DumpFile
from shardkv_node.backup.replica_pins import BackupReplicas
from shardkv_node.engine.files.vfs import Vfs
from shardkv_node.engine.tables.meta import TableMeta
from shardkv_node.engine.transfer.outgoing import TabletPin
from shardkv_node.replication.log.records import Position
from shardkv_node.runtime.failpoints import failpoint
from shardkv_node.runtime.node_context import NodeContext
from shardkv_node.snapshots.write_barrier import WriteBarrier

DISK_CHECK_INTERVAL_S = 1.0


class Pins:
    """The pinned shards of one connection, and the reading of their files."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._node = context.me().name
        self._loop = asyncio.get_running_loop()
        self._pins: dict[int, TabletPin] = {}
        self._dumps: dict[int, DumpFile] = {}
        self._read_so_far = ("", 0, 0)
        """The path of the table that is being read, the next offset, and the checksum up to there."""
        self._is_readable = False
        self._needs_sync = False
        self._ended = ""

    def _pin_tablets(self, tablets: dict[int, int]) -> None:
        """`tablets`: by shard."""
        for shard, tablet in tablets.items():
            self._pins[shard] = pin = self._context.store.outgoing.pin_tablet(tablet)
            self._dumps[shard] = DumpFile(pin)

    async def _sync(self) -> None:
        """Wait until the barrier is on disk. That can take seconds, so it happens after the writes have resumed."""
        if self._needs_sync:
            store = self._context.store
            if not store.health.poisoned:
                await self._context.synced()
            elif store.log.segment.needs_sync:  # a full disk can still sync; after a failed sync, this raises
                await self._context.in_thread(store.log.segment.sync)
            self._needs_sync = False

    async def describe(self, shard: int) -> PinnedShard:
        await self._sync()
        manifest = replace(self._pinned(shard).manifest, records_version=0, records=[])
        return PinnedShard(encode(manifest), {name: meta.size for name, meta in manifest.files.items()})

    async def read(self, request: BackupRead, size: int) -> BackupPiece:
        await self._sync()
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
        if not self._is_readable or shard not in self._pins:
            raise InvalidArgument(f"Shard {shard} was not pinned and resumed on this connection.")
        return self._pins[shard]

    def _check_open(self) -> None:
        if self._ended:
            raise ShardUnavailable(f"Node {self._node} has ended its part of the backup: {self._ended}.")

    def _is_disk_full(self) -> bool:
        return isinstance(self._context.store.admission.refusal(), DiskFull)

    def _watch(self, *, was_full: bool) -> None:
        """A disk that was full before does not end it: a backup would be impossible when it is needed most."""
        if not was_full and self._is_disk_full():
            self.close("its disk is full")
        elif self._pins and not self._ended:
            self._loop.call_later(DISK_CHECK_INTERVAL_S, partial(self._watch, was_full=was_full))

    def close(self, reason: str = "a call failed") -> None:
        self._ended = self._ended or reason
        for pin in self._pins.values():
            pin.close()


class PrimaryPins(Pins):
    """The pins of a primary. Call `pin`, `resume`, any others, and `close`."""

    def __init__(self, context: NodeContext, replicas: BackupReplicas, request: BackupPin) -> None:
        super().__init__(context)
        self._replicas = replicas
        self._request = request
        self._held = WriteBarrier(
            context, request.routes, b"", None, hold_ms=request.hold_ms, checks_moment=request.checks_moment
        )

    async def pin(self) -> BackupPinned:
        """Hold writes, and pin the shards."""
        pinned = await self._held.take(self._pin_held)
        self._watch(was_full=self._is_disk_full())
        failpoint("backup.pinned")
        return pinned

    def _pin_held(self, tablets: dict[int, int]) -> BackupPinned:
        store = self._context.store
        only_copies = {*tablets.values()} - self._context.committer.replicated  # the replication log is always synced
        self._needs_sync = bool(only_copies) and store.options.durability != "always"
        on_followers = tablets.keys() & self._request.on_followers
        positions = {shard: self._replicas.position_of(tablets[shard]) for shard in sorted(on_followers)}
        if not self._request.is_mark:
            self._pin_tablets({shard: tablet for shard, tablet in tablets.items() if shard not in on_followers})
        versions = [store.tablets.find(tablet).last_version for tablet in tablets.values()]
        return BackupPinned(store.store_id.hex(), store.catalog.state.term, versions, positions)

    async def resume(self) -> None:
        await self._held.release()
        if self._request.is_mark:  # no further call follows
            await self._sync()
        self._is_readable = self._held.is_confirmed
        failpoint("backup.resumed")

    def _watch(self, *, was_full: bool) -> None:
        if self._held.failure:
            self.close(self._held.failure)
        else:
            super()._watch(was_full=was_full)

    def close(self, reason: str = "a call failed") -> None:
        self._held.abandon(reason)
        super().close(reason)


class FollowerPins(Pins):
    """The pins of a follower. The command reads them only if the primaries have since confirmed their barrier."""

    async def pin(self, replicas: BackupReplicas, request: FollowerPin) -> BackupPinned:
        positions = {shard: Position(epoch, version) for shard, epoch, version in request.positions}
        await replicas.pin_at(positions, self._pin_tablets)
        self._is_readable = True
        self._watch(was_full=self._is_disk_full())
        failpoint("backup.pinned")
        store = self._context.store
        return BackupPinned(store.store_id.hex(), store.catalog.state.term)


def _read(vfs: Vfs, path: str, meta: TableMeta, offset: int, size: int) -> BackupPiece:
    with closing(vfs.open_read(path)) as file:
        data = file.pread(offset, size)
    return BackupPiece(data, meta.crc32c if offset + size >= meta.size or len(data) < size else None)
