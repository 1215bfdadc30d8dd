"""A node whose tables are on a disk that the test controls, behind an empty page cache."""

import asyncio
import threading
from contextlib import asynccontextmanager
from dataclasses import dataclass

from shardkv.errors import StorageError
from shardkv.limits import Limits
from shardkv.transport.serving.server import Server
from shardkv.wire.hello import Identity
from shardkv_node.disk_reads import DiskReads
from shardkv_node.engine.files.vfs import OsVfs
from shardkv_node.engine.options import Options
from shardkv_node.engine.store import Store
from shardkv_node.engine.writes.write_request import WriteRequest
from shardkv_node.ownership import Ownership
from shardkv_node.service import NodeService
from shardkv_node.writes.committer import Committer
from tests.worlds.echo_server import Raw
from tests.worlds.waiting import async_until


class ColdDisk(OsVfs):
    def __init__(self):
        self.cached = set()
        """The reads that the page cache can answer."""
        self.keeps = True
        """Whether it keeps what was read."""
        self.is_broken = False
        self.answers = threading.Event()
        """While it is clear, the reads of threads hang."""
        self.answers.set()
        self.hangs_from = 0
        """Reads below this offset never hang."""
        self.in_flight = set()
        """The reads that were announced or started, and have not ended."""
        self.most_in_flight = 0
        self.reads_on_loop = 0

    def has(self, path, offset, size):
        """Return whether these bytes are within a cached read."""
        if (path, offset, size) in self.cached:
            return True
        return any(name == path and at <= offset <= at + length - size for name, at, length in self.cached.copy())

    def open_read(self, path):
        file = super().open_read(path)
        return _Table(self, file) if path.endswith(".sst") else file


class _Table:
    def __init__(self, disk, file):
        self._disk, self._file = disk, file
        self.path, self.size, self.close = file.path, file.size, file.close

    def is_absent(self, offset, size):
        return not self._disk.has(self.path, offset, size)

    def pread_cached(self, offset, size):
        return self._file.pread(offset, size) if self._disk.has(self.path, offset, size) else None

    def announce(self, offset, size):
        disk = self._disk
        disk.in_flight.add((self.path, offset, size))
        disk.most_in_flight = max(disk.most_in_flight, len(disk.in_flight))

    def pread(self, offset, size):
        disk, read = self._disk, (self.path, offset, size)
        if threading.current_thread() is threading.main_thread():
            disk.reads_on_loop += not disk.has(*read)
            return self._file.pread(offset, size)
        self.announce(offset, size)
        assert offset < disk.hangs_from or disk.answers.wait(60)
        disk.in_flight.discard(read)
        if disk.is_broken:
            raise StorageError(f"Could not read {self.path}: Input/output error.")
        if disk.keeps:
            disk.cached.add(read)
        return self._file.pread(offset, size)


@dataclass
class ColdNode:
    disk: ColdDisk
    store: Store
    ownership: Ownership
    tablet: int
    client: Raw = None
    service: NodeService = None
    now_ms: int = 1_800_000_000_000

    def write(self, rows, kind=1, expiry_ms=0):
        """Write rows past the service, which needs no disk for that."""
        write = WriteRequest(self.tablet, [*rows], kind, [*rows.values()], expiry_ms)
        self.store.writer.apply_group(self.store.writer.log_group([write]))

    async def flush(self):
        """Move all rows into tables, and out of the row cache."""
        self.store.freezer.freeze()
        await async_until(lambda: self.store.maintenance.idle)
        for tablet in self.store.catalog.tablets.values():
            tablet.rows.clear()
        self.disk.reads_on_loop = 0

    async def ask(self, request):
        self.client.send(request)
        return await self.client.reply()


@asynccontextmanager
async def cold_node(directory, rows, limits=None):
    """Serve shard 1 at epoch 1, with these rows in a table."""
    disk, ownership, limits = ColdDisk(), Ownership("node-1"), limits or Limits()
    node = ColdNode(disk, None, ownership, 0)
    options = Options(workers=0, durability="os", block_bytes=256, scrub_bytes_per_s=0, l0_compaction_trigger=8)
    post = asyncio.get_running_loop().call_soon_threadsafe
    node.store = store = Store.open(str(directory), options, post=post, vfs=disk, now_ms=lambda: node.now_ms)
    node.tablet = store.tablets.create(b"1")
    ownership.serve(1, 1, node.tablet)
    node.write(rows)
    await node.flush()
    reads = DiskReads(store)
    service = NodeService(store, ownership, Committer(store, on_fatal=print, limits=limits), limits, disk=reads)
    server = Server(service, me=lambda: Identity("node", "node-1"), limits=limits)
    node.service, server.read_at_once = service, service.read_at_once
    node.client = Raw(await server.listen("127.0.0.1", 0))
    await node.client.connect()
    try:
        yield node
    finally:
        disk.answers.set()
        await server.drain(grace_s=0)
        await reads.close()
        store.close()
