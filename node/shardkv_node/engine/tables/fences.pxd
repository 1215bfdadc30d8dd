cimport cython

from shardkv_node.engine.tables cimport parsed_rows, raw
from shardkv_node.engine.tables.parsed_rows cimport BodyReader
from shardkv_node.engine.tables.raw cimport Text, u64

@cython.locals(low=Py_ssize_t, high=Py_ssize_t)
cdef Py_ssize_t bisect(list keys, Text key, int side) except -1
@cython.locals(size=Py_ssize_t)
cdef Py_ssize_t _shared_bytes(Text one, Text two) noexcept

@cython.final
cdef class Fences:
    cdef u64 *prefixes
    cdef u64 *entries
    cdef Py_ssize_t count, skipped
    cdef bytes common, memory
    cdef list last_keys
    cdef dict large

    @cython.locals(low=Py_ssize_t, high=Py_ssize_t)
    cdef Py_ssize_t find(self, Text key) except -1
    cdef u64 offset(self, Py_ssize_t block) noexcept
    cdef u64 size(self, Py_ssize_t block) noexcept
    cdef u64 checksum(self, Py_ssize_t block) noexcept

@cython.locals(low=Py_ssize_t, high=Py_ssize_t)
cdef Py_ssize_t packed_block(bytes fences, bytes fence, int side) except -1
cdef bytes fence_after(Text key, Py_ssize_t skipped, Py_ssize_t size)
cdef void _write_fence(bytearray zeros, Py_ssize_t place, Text key, Py_ssize_t skipped, Py_ssize_t size) noexcept
@cython.locals(total=u64)
cdef u64 size_before(sizes, Py_ssize_t block) except? 0xFFFFFFFFFFFFFFFF
cdef int _padded(Text key, Py_ssize_t place) noexcept
@cython.locals(reader=BodyReader, count=Py_ssize_t, block=Py_ssize_t, size=Py_ssize_t, memory=bytes)
cpdef packed_fields(bytes body, bytes last_key, Py_ssize_t size_max)
