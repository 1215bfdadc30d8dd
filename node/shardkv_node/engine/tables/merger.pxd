cimport cython

from shardkv_node.engine.tables cimport parsed_rows, raw
from shardkv_node.engine.tables.parsed_rows cimport ParsedRows
from shardkv_node.engine.tables.raw cimport Text, u64

cdef u64 PUT, DELETE, _LOW_HALF
cdef Py_ssize_t BLOCK_ROWS, LARGE_BLOCKS, _ROWS_AT, _BUFFERED_BYTES_MAX
cdef object xxh3_64_intdigest

@cython.final
cdef class MergeRun:
    cdef ParsedRows rows
    cdef Py_ssize_t head, end
    cdef bytes memory
    cdef u64 *numbers
    cdef u64 *prefixes

    cdef void index(self, Py_ssize_t skipped) noexcept
    cdef inline Text key(self, Py_ssize_t place) noexcept
    cdef inline int order(self, Py_ssize_t place, MergeRun other, Py_ssize_t other_place) noexcept
    cdef inline void copy(self, Py_ssize_t place, Py_ssize_t to) noexcept
    @cython.locals(is_right=Py_ssize_t)
    cdef void sort(self, Py_ssize_t low, Py_ssize_t high) noexcept
    cdef Py_ssize_t shared_bytes(self) noexcept

cpdef MergeRun run_of_bodies(bodies, bytes start, bytes stop)
cpdef MergeRun run_of_entries(entries)

@cython.final
cdef class BodyBuffer:
    cdef bytearray data
    cdef Py_ssize_t size

    cdef inline Py_ssize_t grow(self, Py_ssize_t size) except -1
    cdef inline Text contents(self) noexcept
    cdef inline int little_endian(self, u64 number, int width) except -1
    cdef inline int tagged(self, u64 tag, u64 number, int width) except -1
    @cython.locals(order=int)
    cdef inline int text(self, Text text) except -1
    @cython.locals(order=int)
    cdef int column(self, BodyBuffer column, int width) except -1

cdef Py_ssize_t _packed_size(Text text) noexcept

@cython.final
cdef class Merger:
    cdef list sources, runs
    cdef ParsedRows rows
    cdef Py_ssize_t row
    cdef BodyBuffer body, kinds, versions, expiries, hashes
    cdef bint drop_tombstones
    cdef u64 now_ms, min_version, max_version, count, tombstones, expiring, raw_bytes, last_expiry, first_expiry

    @cython.locals(run=MergeRun)
    cdef int advance(self) except -1
    @cython.locals(run=MergeRun, best=MergeRun)
    cdef MergeRun lowest_run(self)
    @cython.locals(count=Py_ssize_t, width=Py_ssize_t, is_plain=bint, is_large=bint, is_long=bint)
    cpdef block(self, Py_ssize_t block_bytes, Py_ssize_t large_bytes=*)
    cdef int add_columns(self, u64 kind, u64 version, u64 expiry) except -1
    cdef bytes end_body(self, Py_ssize_t count, Text long_value)
    @cython.locals(count=u64, key=u64, shift=int)
    cpdef bytes take_filter(self, u64 bits_per_key, u64 multiplier)
