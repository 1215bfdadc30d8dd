cimport cython

from shardkv_node.engine.tables cimport fences, parsed_rows, raw, system_calls
from shardkv_node.engine.tables.fences cimport Fences
from shardkv_node.engine.tables.raw cimport u64

cdef u64 PUT_EXPIRING, _LOW_HALF, _ONE
cdef Py_ssize_t CELL_HEADER_BYTES, EXPIRING_HEADER_BYTES, CHECK_BYTES
cdef Py_ssize_t BLOCKS_READ, BYTES_READ, FALSE_POSITIVES, REJECTIONS, ROWS_DECODED
cdef object xxh3_64_intdigest, crc32c

@cython.locals(absent=int)
cpdef bint is_absent(file, u64 offset, Py_ssize_t size) except -1
@cython.locals(descriptor=int)
cpdef bint is_cached(file, u64 offset, Py_ssize_t size) except -1
@cython.locals(descriptor=int, flags=int)
cpdef bytes read(files, path, u64 offset, Py_ssize_t size)
cpdef bytes find_in_body(bytes body, bytes key)
@cython.locals(framed=bytes, expected=object)
cdef bytes _in_block(blocks, u64 offset, Py_ssize_t size, checksum, bytes key)
@cython.locals(packed=Fences)
cdef _in_partition(table, slot, bytes key, bint needs_value)
@cython.locals(parts=tuple, h=u64, mask=u64, multiplier=u64, high=u64, word=u64, rejections=u64, false_positives=u64)
cpdef find(tables, bytes key, counts, bint needs_value)
