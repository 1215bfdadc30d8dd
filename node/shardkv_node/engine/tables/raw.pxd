# The functions of raw.py in C.

from cpython.array cimport array
from cpython.bytearray cimport PyByteArray_AS_STRING
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.object cimport Py_SIZE
from libc.stdint cimport uint8_t as u8, uint64_t as u64
from libc.string cimport memcmp, memcpy

cdef struct Text:
    const u8 *at
    Py_ssize_t size

cdef enum:
    TEXT_WORDS = 2

cdef inline Text text_of(bytes data) except *:
    return Text(<const u8 *>data, len(data))

cdef inline Text text_in(bytearray buffer, Py_ssize_t size) noexcept:
    return Text(<const u8 *>PyByteArray_AS_STRING(buffer), size)

cdef inline Text part(Text text, Py_ssize_t start, Py_ssize_t size) noexcept:
    return Text(text.at + start, size)

cdef inline Py_ssize_t size_of(Text text) noexcept:
    return text.size

cdef inline int byte_at(Text text, Py_ssize_t place) noexcept:
    return text.at[place]

cdef inline bytes bytes_of(Text text):
    return text.at[: text.size]

cdef inline bytes joined(Text first, Text second, Text third):
    cdef bytes whole = PyBytes_FromStringAndSize(NULL, first.size + second.size + third.size)
    memcpy(PyBytes_AS_STRING(whole), first.at, first.size)
    memcpy(PyBytes_AS_STRING(whole) + first.size, second.at, second.size)
    memcpy(PyBytes_AS_STRING(whole) + first.size + second.size, third.at, third.size)
    return whole

cdef inline int compare(Text one, Text two) noexcept:
    return memcmp(one.at, two.at, min(one.size, two.size)) or (one.size > two.size) - (one.size < two.size)

cdef inline u64 prefix_of(Text text, Py_ssize_t skipped) noexcept:
    cdef u64 prefix = 0
    cdef Py_ssize_t place
    for place in range(skipped, skipped + 8):
        prefix = prefix << 8 | (text.at[place] if place < text.size else 0)
    return prefix

cdef inline u64 big_endian(Text text, Py_ssize_t start, int width) noexcept:
    cdef u64 number = 0
    cdef int place
    for place in range(width):
        number = number << 8 | text.at[start + place]
    return number

cdef inline u64 little_endian(Text text, Py_ssize_t start, int width) noexcept:
    cdef u64 number = 0
    cdef const u8 *at = text.at + start
    cdef int place
    for place in range(width):
        number |= <u64>at[place] << 8 * place
    return number

cdef inline void write(bytearray buffer, Py_ssize_t place, Text text) noexcept:
    memcpy(PyByteArray_AS_STRING(buffer) + place, text.at, text.size)

cdef inline void write_big_endian(bytearray buffer, Py_ssize_t place, u64 number, int width) noexcept:
    cdef char *at = PyByteArray_AS_STRING(buffer) + place
    cdef int byte
    for byte in range(width):
        at[width - 1 - byte] = <u8>(number >> 8 * byte)

cdef inline void write_little_endian(bytearray buffer, Py_ssize_t place, u64 number, int width) noexcept:
    cdef char *at = PyByteArray_AS_STRING(buffer) + place
    cdef int byte
    for byte in range(width):
        at[byte] = <u8>(number >> 8 * byte)

cdef inline bytes new_memory(Py_ssize_t words):
    return PyBytes_FromStringAndSize(NULL, 8 * words)

cdef inline Text *texts_in(bytes memory, Py_ssize_t word, Py_ssize_t count) except NULL:
    return <Text *>numbers_in(memory, word, TEXT_WORDS * count)

cdef inline u64 *numbers_in(bytes memory, Py_ssize_t word, Py_ssize_t count) except NULL:
    if word < 0 or count < 0 or 8 * (word + count) > len(memory):
        raise IndexError(word + count)
    return <u64 *>PyBytes_AS_STRING(memory) + word

cdef inline u64 item(array numbers, size_t place) except? 0xFFFFFFFFFFFFFFFF:
    if numbers is None or place >= <size_t>Py_SIZE(numbers):
        raise IndexError(place)
    if numbers.ob_descr.itemsize == 4:
        return numbers.data.as_uints[place]
    if numbers.ob_descr.itemsize == 8:
        return numbers.data.as_ulonglongs[place]
    if numbers.ob_descr.itemsize == 2:
        return numbers.data.as_ushorts[place]
    raise TypeError("expected numbers of 16, 32 or 64 bits")

cdef inline int add_count(array counts, size_t place, u64 amount) except -1:
    if counts is None or place >= <size_t>Py_SIZE(counts) or counts.ob_descr.itemsize != 8:
        raise TypeError("expected the result of `new_counts`")
    counts.data.as_ulonglongs[place] += amount
