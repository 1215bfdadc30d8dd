cimport cython

from shardkv_node.engine.tables cimport fences, parsed_rows, raw
from shardkv_node.engine.tables.parsed_rows cimport ParsedRows
from shardkv_node.engine.tables.raw cimport Text, u64

cdef bint _is_below(bytes one, bytes two) except -1

cdef class ScanCursor:
    cdef Text key, value
    cdef bytes held, start, stop
    cdef bint is_open, reverse, is_hashed
    cdef Py_ssize_t age, unread_bytes
    cdef object shard
    cdef u64 first_token, last_token, kind, version, expiry

    cdef int enter(self, bytes start, bytes stop, bint reverse, Py_ssize_t age, shard) except -1
    cdef bint seek(self, bytes edge) except -1
    cdef bint advance(self) except -1
    cdef bint read(self) except -1
    cdef bint is_in_range(self) except -1
    cdef bytes edge(self)

cdef class MemoryCursor(ScanCursor):
    cdef list keys
    cdef object get
    cdef bytes cell
    cdef Py_ssize_t row

    cdef bint seek(self, bytes edge) except -1
    cdef bint advance(self) except -1
    cdef bint settle(self) except -1
    cdef bint read(self) except -1

cdef class TablesCursor(ScanCursor):
    cdef object run, indexed, blocks, index, offset, body_blocks, body_offset
    cdef list tables, lows, highs, partition_ends, block_ends
    cdef Py_ssize_t table, number, block, row, next_block
    cdef bytes found_edge, body
    cdef dict passed, large
    cdef ParsedRows rows

    cdef bint seek(self, bytes edge) except -1
    cdef bint skip_to(self, bytes edge) except -1
    cdef bint open(self, hints, bint is_short) except -1
    cdef int find_block(self, bint is_short) except -1
    cdef int find_partition(self, table, Text key, bint is_short) except -1
    @cython.locals(common=bytes)
    cdef Py_ssize_t packed_block(self, Text key) except -1
    cdef absent_piece(self, bint is_short)
    cdef int load(self, hints, bint is_short) except -1
    @cython.locals(size=Py_ssize_t)
    cdef Py_ssize_t charge(self) except -1
    cdef bint advance(self) except -1
    cdef bint settle(self) except -1
    cdef bint leave_block(self) except -1
    @cython.locals(edge=bytes)
    cdef bint leave_packed(self) except -1
    cdef bint read(self) except -1

cdef u64 PUT_EXPIRING
cdef Py_ssize_t CELL_HEADER_BYTES, EXPIRING_HEADER_BYTES, ROWS_DECODED
cdef Py_ssize_t _CURSOR_BYTES, _BODY_BYTES, _PARSED_ROW_BYTES, _DECODED_ENTRY_BYTES
