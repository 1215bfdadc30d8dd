"""Reads that fail instead of waiting for the disk.

Portable builds of Python, such as conda-forge's, lack `os.RWF_NOWAIT` although the system's C library has `preadv2`.
"""

import errno
import mmap
import os
import sys
from contextlib import suppress
from functools import cache
from typing import Any

with suppress(ImportError):  # Python can be built without it
    import ctypes

FLAG = 8 if sys.platform == "linux" else 0
"""`RWF_NOWAIT`. 0: the system has no such flag."""
UNSUPPORTED = frozenset({errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL, errno.EPERM})
"""The errors with which a system, a file system or a sandbox refuses the flag."""
_CACHESTAT = 451
"""The number of a system call of Linux 6.5, which counts the cached pages of a file."""
_counting_devices: set[int] = set()


def read_into(descriptor: int, buffer: bytearray, offset: int) -> int:
    """Read from the page cache, and return the number of bytes. Raises BlockingIOError if it has none, or OSError."""
    if hasattr(os, "RWF_NOWAIT"):
        return os.preadv(descriptor, (buffer,), offset, FLAG)
    preadv2 = getattr(_libc(), "preadv2", None)
    if preadv2 is None:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    if not buffer:
        return 0
    vector = (ctypes.c_size_t * 2)(ctypes.addressof(ctypes.c_char.from_buffer(buffer)), len(buffer))
    count: int = preadv2(descriptor, vector, 1, ctypes.c_int64(offset), FLAG)
    if count < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return count


def is_refused(path: str) -> bool:
    """Return whether such reads are impossible for this file, which must not be empty."""
    try:
        with open(path, "rb", buffering=0) as file:
            read_into(file.fileno(), bytearray(1), 0)
    except OSError as error:
        return error.errno in UNSUPPORTED
    return False


def has_cachestat(descriptor: int) -> bool:
    """Return whether `cachestat` is known to work for this file. On an overlay it succeeds, but finds no page."""
    try:
        device = os.fstat(descriptor).st_dev
    except OSError:
        return False
    if device not in _counting_devices and _cached_pages(descriptor, 0, 1) is not None:
        with suppress(OSError):
            read_into(descriptor, bytearray(1), 0)  # even a miss adds the page
        if _cached_pages(descriptor, 0, 1):
            _counting_devices.add(device)
    return device in _counting_devices


def _cached_pages(descriptor: int, offset: int, size: int) -> int | None:
    """Return the result of `cachestat`, or None if that fails."""
    libc = _libc()
    if libc is None:
        return None
    numbers = (ctypes.c_uint64 * 7)(offset, size)  # the range, and then the result
    return None if libc.syscall(_CACHESTAT, descriptor, numbers, ctypes.byref(numbers, 16), 0) else int(numbers[2])


def is_absent(descriptor: int, offset: int, size: int, *, by_cachestat: bool = False) -> bool:
    """Return whether the page cache surely lacks some of these bytes. Unlike `read_into`, this starts no read.

    `by_cachestat`: the result of `has_cachestat`. That takes one system call instead of three.
    """
    libc = _libc()
    if libc is None:
        return False
    start = offset - offset % mmap.PAGESIZE
    if by_cachestat and (cached := _cached_pages(descriptor, start, offset + size - start)) is not None:
        return cached * mmap.PAGESIZE < offset + size - start
    length = ctypes.c_size_t(offset + size - start)
    pages = ctypes.create_string_buffer(-(-length.value // mmap.PAGESIZE))
    address = libc.mmap(None, length, mmap.PROT_READ, mmap.MAP_SHARED, descriptor, ctypes.c_int64(start))
    if address == -1:
        return False
    failed = libc.mincore(ctypes.c_void_p(address), length, pages)
    libc.munmap(ctypes.c_void_p(address), length)
    return not failed and 0 in pages.raw


@cache
def _libc() -> Any:
    """Return the C library, or None. With 32 bits, the size of its offsets is unknown."""
    if not FLAG or sys.maxsize < 2**32 or "ctypes" not in sys.modules:
        return None
    try:
        libc = ctypes.CDLL(None, use_errno=True)
    except OSError:  # a static build
        return None
    libc.mmap.restype = ctypes.c_ssize_t
    return libc
