cimport cython

from shardkv_node.engine.tables cimport point_reads, raw

cdef int PUT, PUT_EXPIRING
cdef Py_ssize_t CELL_HEADER_BYTES, EXPIRING_HEADER_BYTES, ROW_HITS, ROW_MISSES, ROW_OVERHEAD_BYTES, LARGE_VALUE_BYTES

@cython.locals(row=Py_ssize_t)
cpdef list get_rows(tablets, numbers, keys, Py_ssize_t size)
@cython.locals(frozen=tuple)
cdef _look_up(tablet, key, bint may_share, bint needs_value)
@cython.locals(row=Py_ssize_t, cached=dict)
cpdef list values_of(tablet, view, keys, cells, clock)
cdef _cached_or_found(tablet, view, dict cached, counts, key, bint needs_value)
@cython.locals(used_bytes=Py_ssize_t, bytes_max=Py_ssize_t, marks=bytearray, h=Py_ssize_t, slot=Py_ssize_t, mark=int)
cdef bint _is_worth_caching(caches, bytes key, Py_ssize_t size) except -1
@cython.locals(kind=int)
cdef _value_of(bytes cell, tablet, clock, bint may_share)
