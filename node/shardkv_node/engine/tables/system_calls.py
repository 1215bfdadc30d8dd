"""Reads that a compiled kernel makes by itself, past the methods of the file. system_calls.pxd has them.

In the interpreter that would gain nothing. So each function answers that it cannot tell, as in C after an error, and
its caller asks the file (files/vfs.py).
"""


def pread(descriptor: int, offset: int, size: int, flags: int) -> bytes | None:
    """Return the bytes that could be read. They are fewer if the `flags` forbid waiting for them. None: ask."""
    return None


def count_cached(descriptor: int, offset: int, size: int, flags: int) -> int:
    """Return how many bytes `pread` would return. -1: ask."""
    return -1


def lacks_pages(descriptor: int, offset: int, size: int, by_cachestat: int) -> int:
    """Return whether the page cache lacks this piece, like `no_wait.is_absent`. -1: ask."""
    return -1
