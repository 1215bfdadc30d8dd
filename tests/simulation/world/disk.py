"""The disk of a node: real files, with a record of what is not durable yet, a speed, and a limit on their size.

After a power loss, a file has what was synced and some sectors of the rest, and a directory has the names that were
synced and the first few of the later changes.

With `read_s`, reads of tables are slow, unless a small page cache has their sectors.
"""

import errno
import math
import os
from contextlib import suppress
from functools import partial

from shardkv_node.engine.files.vfs import FileSystem, OsVfs, storage_error
from shardkv_node.engine.log.syncer import ThreadSyncer
from tests.simulation.world import scheduler, threads
from tests.simulation.world.program_threads import Event, Queue
from tests.simulation.world.scheduler import rng

QUEUE_DEPTH = 128
SECTOR_BYTES = 512
PLENTY_BYTES = 1 << 40
DISK_RESERVE_BYTES = 8 << 20


class Disk:
    def __init__(self, trash, sync_s):
        self.name = "disk"
        self.size_bytes = PLENTY_BYTES
        self.is_crowded = False
        """Whether its node reports no room above the reserve. It still takes writes: a story has too little data to
        bring a disk close to its reserve and keep it there."""
        self.sync_s = sync_s
        """The usual time of a sync, at most."""
        self.slow_s = 0.0
        """What each sync takes in addition."""
        self.hangs_until = 0.0
        self.read_s = 0.0
        """The time of a read that misses the page cache. QUEUE_DEPTH of them overlap. 0: no read misses it."""
        self.cached_s = 0.5
        """How long the page cache keeps a sector."""
        self.reads_on_loop = 0
        """How often the event loop would have waited for a table."""
        self._queue = []
        """When each read that is under way ends."""
        self._read_at = {}
        """By file and sector: when its last read from the disk ends."""
        self.room = None
        """Free bytes. None: plenty."""
        self.on_operation = None
        """Called before each change."""
        self.fails = None
        """Called with the operation and the path before each write and sync. Returns whether that fails."""
        self.failed_at = -math.inf
        """When `fails` has last let an operation fail."""
        self.was_slow_until = 0.0
        self.blocks_until = 0.0
        """All syncs of a callback, such as a start, are as slow as the first. So they can outlast the fault."""
        self.synced = []
        """All that was written to logs, and then synced."""
        self._trash = trash
        self._unsynced = {}
        """By inode."""
        self._undo = {}
        """By directory: for each change of a name that is not durable, the call that takes it back."""

    def wait_for_sync(self, path):
        """Block the caller for the time of one sync."""
        seconds = rng.uniform(0.1, 1) * self.sync_s + self.slow_s + max(0, self.hangs_until - scheduler.peek())
        if seconds > self.sync_s:
            self.was_slow_until = max(self.was_slow_until, scheduler.peek() + seconds)
        if thread := threads.current():
            thread.sleep(seconds)
        elif "/tables" not in path:  # a real node writes tables in worker processes
            scheduler.block(seconds)
            if self.slow_s:
                self.blocks_until = scheduler.peek()

    def start_read(self, path, offset, size):
        """Start to read what the page cache lacks of these bytes. Returns the seconds until it has them all."""
        if not self.read_s:
            return 0.0
        now = scheduler.peek()
        if absent := self.absent_sectors(path, offset, size):
            self._queue = [end for end in self._queue if end > now]
            starts = now
            if len(self._queue) >= QUEUE_DEPTH:  # the caller waits for room, even if it only announces the read
                starts = self._queue[-QUEUE_DEPTH]
                self.reads_on_loop += not threads.current()
            self._queue.append(starts + self.read_s)
            self._read_at.update(dict.fromkeys(absent, starts + self.read_s))
        return max([now, *(self._read_at[each] for each in _sectors(path, offset, size))]) - now

    def absent_sectors(self, path, offset, size):
        """Return those that are neither in the page cache nor on their way."""
        if not self.read_s:
            return []
        oldest = scheduler.peek() - self.cached_s
        return [each for each in _sectors(path, offset, size) if self._read_at.get(each, -math.inf) < oldest]

    def has_synced(self, data):
        return any(data in each for each in reversed(self.synced))

    def maybe_fail(self, operation, path):
        if self.fails is not None and self.fails(operation, path):
            scheduler.note(f"I/O ERROR: {operation} {path}")
            self.failed_at = scheduler.peek()
            error = OSError(errno.EIO, os.strerror(errno.EIO))
            raise storage_error(operation, path, error) from error

    def allocate(self, operation, path, size):
        self.maybe_fail(operation, path)
        if self.room is not None and size > 0:
            if size > self.room:
                error = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
                raise storage_error(operation, path, error) from error
            self.room -= size

    def written(self, path, offset):
        """Record that a file is not durable from `offset` on. Returns its record."""
        inode = os.stat(path).st_ino
        if inode not in self._unsynced:
            self._unsynced[inode] = _Unsynced(os.open(path, os.O_RDWR), offset)
        return self._unsynced[inode]

    def forget(self, record):
        if self._unsynced.pop(os.fstat(record.descriptor).st_ino, None):
            os.close(record.descriptor)

    def changed(self, path, undo):
        self._undo.setdefault(os.path.dirname(os.path.normpath(path)), []).append(undo)

    def keep_aside(self, path):
        """Return the call that puts the file back, after it was deleted or replaced."""
        if not os.path.exists(path):
            return lambda: None
        kept = os.path.join(self._trash, str(next(scheduler.serial)))
        os.link(path, kept)
        return partial(os.rename, kept, path)

    def sync_names(self, directory):
        changes = self._undo.get(os.path.normpath(directory), [])
        covered = changes.copy()
        self.wait_for_sync(directory)
        changes[:] = [undo for undo in changes if undo not in covered]

    def settle(self, keep=1.0):
        """Make everything durable, or lose it, as a power loss does. `keep`: the chance of each piece."""
        for changes in self._undo.values():
            kept = next((count for count in range(len(changes)) if rng.random() >= keep), len(changes))
            for undo in reversed(changes[kept:]):
                with suppress(FileNotFoundError):  # its directory was deleted
                    undo()
        for record in self._unsynced.values():
            if keep < 1:
                record.tear(keep)
            os.close(record.descriptor)
        self._undo, self._unsynced = {}, {}


class _Unsynced:
    def __init__(self, descriptor, synced):
        self.descriptor, self.synced, self.end, self.synced_size = descriptor, synced, synced, synced

    def tear(self, keep):
        start, size = self.synced, self.synced_size
        while start < self.end:
            stop = min(self.end, (start // SECTOR_BYTES + 1) * SECTOR_BYTES)
            if rng.random() < keep:
                size = max(size, stop)
            else:
                os.pwrite(self.descriptor, bytes(stop - start), start)
            start = stop
        os.ftruncate(self.descriptor, size)


class SimulatedVfs(OsVfs):
    """The access of one process to a disk. It changes nothing once the process is dead."""

    def __init__(self, disk, loop):
        self.disk, self._loop = disk, loop

    def operate(self):
        if self.disk.on_operation is not None and not self._loop.dead:
            self.disk.on_operation()
        if self._loop.dead:
            raise scheduler.Killed

    def _check_in_place(self, path):
        pass

    def create(self, path):
        self.operate()
        self.disk.maybe_fail("create", path)
        file = super().create(path)
        self.disk.changed(path, partial(os.unlink, path))
        return _File(self, file)

    def open_read(self, path):
        return _Table(self.disk, path) if path.endswith(".sst") else super().open_read(path)

    def rename(self, source, target):
        self.operate()
        self.disk.maybe_fail("rename", source)
        put_back = self.disk.keep_aside(target)
        super().rename(source, target)
        self.disk.changed(target, lambda: (os.rename(target, source), put_back()))

    def link(self, source, target):
        self.operate()
        linked = super().link(source, target)
        self.disk.changed(target, partial(os.unlink, target))
        return linked

    def remove(self, path):
        self.operate()
        put_back = self.disk.keep_aside(path)
        super().remove(path)
        self.disk.changed(path, put_back)

    def make_dirs(self, path):
        self.operate()
        super().make_dirs(path)

    def remove_tree(self, directory):
        self.operate()
        super().remove_tree(directory)

    def sync_dir(self, directory):
        self.operate()
        self.disk.maybe_fail("sync", directory)
        self.disk.sync_names(directory)

    def free_bytes(self, directory):
        return self.disk.size_bytes if self.disk.room is None else self.disk.room

    def file_system(self, directory):
        free_bytes = self.free_bytes(directory)
        return FileSystem(
            self.disk.name,
            self.disk.size_bytes,
            min(free_bytes, DISK_RESERVE_BYTES) if self.disk.is_crowded else free_bytes,
        )

    def takes_writes(self, directory):
        self.disk.wait_for_sync(directory)
        return self.free_bytes(directory) >= 1 << 20

    def write_at(self, path, offset, data):
        self.operate()
        self.disk.allocate("write", path, len(data))
        if not os.path.exists(path):
            self.disk.changed(path, partial(os.unlink, path))
        super().write_at(path, offset, data)
        record = self.disk.written(path, 0)
        record.end = max(record.end, offset + len(data))

    def sync_file(self, path):
        self.operate()
        self.disk.maybe_fail("sync", path)
        self.disk.wait_for_sync(path)
        super().sync_file(path)
        self.disk.forget(self.disk.written(path, math.inf))


def _sectors(path, offset, size):
    return [(path, sector) for sector in range(offset // SECTOR_BYTES, (offset + size - 1) // SECTOR_BYTES + 1)]


class _Table:
    """A table that is open for reading."""

    def __init__(self, disk, path):
        self._disk, self._file, self.path = disk, OsVfs().open_read(path), path
        self.size, self.close = self._file.size, self._file.close
        self._serves_requests = False
        """Until then it counts as the input of a job, which a real node reads in a worker process."""

    def is_absent(self, offset, size):
        self._serves_requests = True
        return bool(self._disk.absent_sectors(self.path, offset, size))

    def pread_cached(self, offset, size):
        self._serves_requests = True
        return None if self._disk.start_read(self.path, offset, size) else self._file.pread(offset, size)

    def announce(self, offset, size):
        self._disk.start_read(self.path, offset, size)

    def pread(self, offset, size):
        if self._serves_requests and (seconds := self._disk.start_read(self.path, offset, size)):
            if thread := threads.current():
                thread.sleep(seconds + 1e-6)
            else:  # it takes no time, since the checks read the same files, and must not change the story
                self._disk.reads_on_loop += 1
        return self._file.pread(offset, size)


class _File:
    def __init__(self, vfs, file):
        self._vfs, self._file, self._record = vfs, file, vfs.disk.written(file.path, 0)
        self.path, self.offset, self._size = file.path, 0, 0
        self._unsynced = []
        """What was written since the last sync, unless it is a table."""

    def _grow(self, operation, size):
        self._vfs.operate()
        self._vfs.disk.allocate(operation, self.path, size - self._size)
        self._size = max(self._size, size)

    def write(self, data):
        self._grow("write to", self.offset + len(data))
        self._file.write(data)
        if "/tables" not in self.path:
            self._unsynced.append(bytes(data))
        self.offset = self._record.end = self._file.offset

    def reserve(self, size):
        self._grow("reserve space for", size)
        self._file.reserve(size)

    def write_zeros(self, start, stop):
        self._vfs.operate()
        self._file.write_zeros(start, stop)

    def trim(self):
        self._vfs.operate()
        self._file.trim()
        self._size = self.offset

    def sync(self):
        self._vfs.operate()
        record, offset, size = self._record, self.offset, self._size
        covered, self._unsynced = self._unsynced, []
        self._vfs.disk.maybe_fail("sync", self.path)
        self._vfs.disk.wait_for_sync(self.path)
        self._vfs.disk.synced += covered
        record.synced, record.synced_size = max(record.synced, offset), size

    def close(self):
        self._file.close()


class Syncer(ThreadSyncer):
    """The real syncer on a simulated thread."""

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self._queue, self._wake, self._thread = Queue(), Event(), threads.Thread(self._run)
