# Increments the counts of read_counts.py.

from cpython.array cimport array

cdef enum:
    ROW_HITS, ROW_MISSES, REJECTIONS, FALSE_POSITIVES, BLOCKS_READ, BYTES_READ, ROWS_DECODED


cdef inline int add_count(array counts, Py_ssize_t place, u64 amount) except -1:
    if place >= len(counts) or counts.ob_descr.itemsize != 8:
        raise TypeError("expected the result of `new_counts`")
    counts.data.as_ulonglongs[place] += amount
    return 0
