"""`Upload`: receives the files of one shard of a backup, and installs them as its tablet.

Invariant: the tablet is created complete, by one manifest edit, and only for a shard that awaits an upload here.
"""

import os
from functools import partial

import google_crc32c

from shardkv.control.shards.node_steps import label_on
from shardkv.errors import DiskFull, InvalidArgument, ShardUnavailable
from shardkv.wire.backup import DUMP, RestoreBegin, RestoreWrite
from shardkv_node.backup.dump_file import read_slices
from shardkv_node.backup.size_checks import check_table_sizes, unit_bytes_max
from shardkv_node.engine.transfer.pin_manifest import decode_manifest
from shardkv_node.engine.transfer.staging import StagingImport
from shardkv_node.runtime.failpoints import failpoint
from shardkv_node.runtime.node_context import NodeContext


class Upload:
    """Call `begin`, `write` for each piece, `install`, and in any case `remove_files`."""

    def __init__(self, context: NodeContext, request: RestoreBegin) -> None:
        self._context = context
        self._store = context.store
        self._node = context.me().name
        self._shard, self._size = request.shard, request.size
        self._manifest = decode_manifest(request.layout)
        self._unwritten = {DUMP, *self._manifest.files}
        self._directory = os.path.join(context.incoming, f"{request.shard}-{os.urandom(4).hex()}")
        self._crc32c = 0
        self._offsets: dict[str, int] = {}
        """Bytes received, by file."""

    def _missing_label(self) -> bytes | None:
        """Return the label of the tablet to create. None: it exists."""
        shard = self._context.views.newest.shards.get(self._shard)
        if shard is None or shard.node != self._node or shard.dropped or not shard.awaits_upload:
            raise ShardUnavailable(f"Node {self._node} awaits no upload of shard {self._shard}.")
        label = label_on(self._node, shard)
        return None if self._store.tablets.labelled(label) else label

    async def begin(self) -> bool:
        """Return whether the files are needed. Raises DiskFull if they would leave no room for writes."""
        if self._missing_label() is None:
            return False
        await self._context.in_thread(self._make_directory)
        return True

    def _make_directory(self) -> None:
        free = self._context.vfs.free_bytes(self._store.directory) - self._store.options.disk_reserve_bytes
        if self._size > free:
            raise DiskFull(
                f"Node {self._node} has room for {max(free, 0):,} bytes, but shard {self._shard} needs {self._size:,}.",
                hint="Free some space, and run the restore again.",
            )
        for directory in (self._context.incoming, self._directory):
            self._context.vfs.make_dirs(directory)

    async def write(self, request: RestoreWrite) -> None:
        if request.name not in self._unwritten:
            raise InvalidArgument(f"Shard {self._shard} lacks no file {request.name!r}.")
        self._store.admission.require()
        await self._context.in_thread(partial(self._append, request))
        failpoint("restore.write")

    def _append(self, request: RestoreWrite) -> None:
        path, piece = os.path.join(self._directory, request.name), request.piece
        self._crc32c = google_crc32c.extend(self._crc32c, piece.data)
        offset = self._offsets.get(request.name, 0)
        self._context.vfs.write_at(path, offset, piece.data)
        self._offsets[request.name] = offset + len(piece.data)
        if piece.crc32c is not None:
            if piece.crc32c != self._crc32c:
                raise ShardUnavailable(f"File {request.name} was damaged on its way to node {self._node}.")
            if request.name != DUMP:
                self._context.vfs.sync_file(path)
            self._unwritten.remove(request.name)
            self._crc32c = 0

    async def install(self) -> None:
        if self._unwritten:
            raise InvalidArgument(f"Shard {self._shard} still lacks the file {min(self._unwritten)}.")
        store, number = self._store, 0
        found = store.incoming.begin_staging(self._directory, self._manifest)

        def install() -> None:
            nonlocal number
            if (label := self._missing_label()) is not None:
                number = store.tablets.reserve_numbers(2)
                store.incoming.install_snapshot(found, number, label)

        try:
            await self._context.in_thread(partial(self._fetch, found), clean_up=found.abandon)
            failpoint("restore.fetched")
            async with self._context.changing_tablets:
                await self._context.between_groups(install)
        finally:
            if not (number and number in store.tablets.labels) and not store.health.poisoned:
                found.abandon()
        failpoint("restore.installed")

    def _fetch(self, found: StagingImport) -> None:
        vfs, bytes_max = self._context.vfs, unit_bytes_max(self._context.limits)
        for name, meta in self._manifest.files.items():
            check_table_sizes(vfs, os.path.join(self._directory, name), meta, bytes_max)
        for each in read_slices(vfs, os.path.join(self._directory, DUMP), bytes_max):
            found.add_slice(each)
            if found.dump_bytes > self._store.admission.dump_bytes_max:
                found.write_dump()
        found.fetch()

    async def remove_files(self) -> None:
        await self._context.after_threads(partial(self._context.vfs.remove_tree, self._directory))
