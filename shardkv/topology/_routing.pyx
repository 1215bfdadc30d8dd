# cython: language_level=3, auto_pickle=False, infer_types=True
"""Finds the shards of many keys: twins of `KeyspaceView.routes_of`, `KeyspaceView.by_owner` and `tokens.are_within`.

Optional, see shardkv/platform/kernels.py. Keys are hashed by the same library as there.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from libc.stdint cimport uint64_t as u64
from libc.string cimport memchr

from xxhash import xxh3_64_intdigest

cdef extern from *:
    const unsigned long SOURCE_CRC32  # of this file; defined by hatch_build.py

source_crc32 = SOURCE_CRC32

cdef object hash_of = xxh3_64_intdigest


cdef u64 hash_token(key) except? 0:
    if not isinstance(key, bytes):
        key = bytes(memoryview(key))
    cdef const char *at = PyBytes_AS_STRING(key)
    cdef const char *end = at + PyBytes_GET_SIZE(key)
    opening = <const char *>memchr(at, c"{", end - at)
    if opening:
        closing = <const char *>memchr(opening, c"}", end - opening)
        if closing and closing > opening + 1:
            return hash_of(opening[1 : closing - opening])
    return hash_of(key)


cdef Py_ssize_t position(key, list starts) except -1:
    """Return the number of starts up to the key's token. Their type tells the kind of keyspace."""
    cdef Py_ssize_t low = 0, size = len(starts) + 1, half
    cdef u64 token = 0
    cdef bint is_hashed = size > 1 and isinstance(starts[0], int)
    if is_hashed:
        token = hash_token(key)
    while size > 1:
        half = size >> 1
        start = starts[low + half - 1]
        if is_hashed:
            low += half * (<u64>start <= token)
        elif start <= key:
            low += half
        size -= half
    return low


def routes_of(keys, list starts not None, list routes not None):
    return [routes[position(key, starts)] for key in keys]


def by_owner(keys, list starts not None, list routes not None, list owners not None):
    cdef list found = []
    cdef dict parts = {}
    cdef tuple part
    cdef Py_ssize_t row, count = len(keys)
    for row in range(count):
        at = position(keys[row], starts)
        found.append(routes[at])
        part = parts.get(owners[at])
        if part is None:
            part = parts[owners[at]] = bytearray(count), []
        (<bytearray>part[0])[row] = 1
        (<list>part[1]).append(row)
    return found, parts


def are_within(keys, u64 start, stop):
    cdef u64 last = ~<u64>0 if stop is None else stop - 1
    for key in keys:
        if not start <= hash_token(key) <= last:
            return False
    return True
