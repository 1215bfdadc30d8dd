"""A disk behind a page cache that has only what was announced."""

from shardkv_node.engine.files.vfs import OsVfs


class FetchedFile:
    """A file on a disk that has completed each announced read at once."""

    def __init__(self, file):
        self.pread, self.size, self.close, self.path = file.pread, file.size, file.close, file.path
        self.fetched = bytearray(file.size())

    def is_absent(self, offset, size):
        return False

    def pread_cached(self, offset, size):
        return None if 0 in self.fetched[offset : offset + size] else self.pread(offset, size)

    def announce(self, offset, size):
        assert 0 <= offset < offset + size <= len(self.fetched)
        self.fetched[offset : offset + size] = b"\1" * size


class FetchingVfs(OsVfs):
    def open_read(self, path):
        return FetchedFile(super().open_read(path))
