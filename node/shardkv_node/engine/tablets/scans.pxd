cimport cython

from shardkv_node.engine.tables cimport raw
from shardkv_node.engine.tables.raw cimport u64
from shardkv_node.engine.tablets cimport cursors
from shardkv_node.engine.tablets.cursors cimport ScanCursor, TablesCursor

cdef u64 PUT, PUT_EXPIRING
cdef char _TAG_START
cdef Py_ssize_t UNREAD_ROW_BYTES
cdef object xxh3_64_intdigest

cdef bint _is_before(ScanCursor one, ScanCursor two) noexcept
@cython.locals(moved=ScanCursor, lower=ScanCursor, other=ScanCursor, child=Py_ssize_t)
cdef int _sift_down(list heap, Py_ssize_t place) except -1
@cython.locals(token=u64)
cdef bint _is_stray(ScanCursor cursor, bytes key) except -1
cdef Py_ssize_t _row_bytes(ScanCursor cursor) except -1

@cython.final
cdef class PageMerge:
    cdef object page, rules, now_ms, gaps, hints, keeper
    cdef list heap, keys, values, expiries, versions
    cdef bytes start, stop, frontier, passed
    cdef bint reverse, is_short, has_strays, has_time, needs_values
    cdef Py_ssize_t tablets, limit, bytes_left, examined, examined_max, examined_bytes, dropped_bytes, dropped_max
    cdef Py_ssize_t dead_keys, dead_rows
    cdef u64 time_ms

    cpdef fill(self, list tablets, shards)
    cdef int add_source(self, source, shard, dict kept) except -1
    cdef int add_cursor(self, ScanCursor cursor, shard) except -1
    @cython.locals(cursor=ScanCursor)
    cdef int seek(self, bytes edge) except -1
    cdef int moved(self, bint has_more) except -1
    @cython.locals(cursor=ScanCursor)
    cdef int run(self) except -1
    cdef bint is_spent(self) except -1
    cdef bint can_end_at(self, ScanCursor cursor) except -1
    cdef bint open(self, TablesCursor cursor) except -1
    cdef bytes large_value(self, TablesCursor cursor)
    cdef bint ends_at_miss(self, TablesCursor cursor, miss) except -1
    cdef large_piece(self, TablesCursor cursor)
    @cython.locals(cursor=ScanCursor, closed=TablesCursor, bytes_left=Py_ssize_t, row_bytes=Py_ssize_t)
    cdef list missing_pieces(self, TablesCursor first, list pieces)
    cdef list with_next_rows(self, TablesCursor cursor, list pieces)
    @cython.locals(cursor=TablesCursor, bytes_left=Py_ssize_t, size=Py_ssize_t)
    cdef int keep(self, keeper, list every_cursor, bint is_repeated) except -1
    @cython.locals(key=bytes, size=Py_ssize_t, kept=Py_ssize_t, is_dead=bint)
    cdef bint take(self, ScanCursor cursor) except -1
    cdef int append(self, bytes key, ScanCursor cursor, bytes large_value) except -1
    cdef int drop_hidden(self, ScanCursor cursor) except -1
    cdef void count(self, Py_ssize_t size, Py_ssize_t dropped) noexcept
    cdef u64 now(self) except? 0
    cdef int pass_dead(self, bytes key) except -1
    cdef int note_dead(self, bytes live) except -1
