cimport cython

from shardkv_node.engine.tables cimport raw
from shardkv_node.engine.tables.raw cimport Text, u64

@cython.final
cdef class BodyReader:
    cdef bytes kept
    cdef Text body
    cdef Py_ssize_t at

    cdef inline Py_ssize_t skip(self, Py_ssize_t size) except -1
    cdef inline u64 number(self, int width) except? 0xFFFFFFFFFFFFFFFF
    cdef inline Py_ssize_t text_size(self) except -1
    cdef Text text(self) except *
    cdef inline int text_into(self, Text *texts, Py_ssize_t place) except -1
    cdef bint has_integer(self) noexcept
    cdef u64 integer(self) except? 0xFFFFFFFFFFFFFFFF
    @cython.locals(items=Py_ssize_t)
    cdef Py_ssize_t row_count(self) except -1
    cdef int column(self, u64 *numbers, Py_ssize_t first, Py_ssize_t count, int width) except -1

@cython.final
cdef class ParsedRows:
    cdef Py_ssize_t count
    cdef object kept
    cdef bytes memory
    cdef u64 *kinds
    cdef u64 *versions
    cdef u64 *expiries
    cdef Text *keys
    cdef Text *values

    cdef int allocate(self, Py_ssize_t count, object kept) except -1
    cdef int read(self, BodyReader reader, Py_ssize_t first, Py_ssize_t count) except -1
    @cython.locals(low=Py_ssize_t, high=Py_ssize_t)
    cdef Py_ssize_t count_below(self, Text key) noexcept

cdef ParsedRows parse_body(bytes body)
@cython.locals(first=Py_ssize_t)
cdef ParsedRows parse_bodies(bodies)
@cython.locals(first=Py_ssize_t, keys=list, values=list)
cdef ParsedRows parse_entries(entries)
@cython.locals(first=Py_ssize_t, end=Py_ssize_t)
cpdef decode_bodies(bodies, bytes start, Py_ssize_t rows_max)
cdef _packed(u64 *numbers, Py_ssize_t first, Py_ssize_t end, int width)
cdef int _expand(column, u64 *numbers, Py_ssize_t first, Py_ssize_t count, int width) except -1
cdef void _fill(u64 common, u64 *numbers, Py_ssize_t first, Py_ssize_t count) noexcept
cdef int _unpack(Text column, u64 *numbers, Py_ssize_t first, Py_ssize_t count, int width) except -1
