# cython: language_level=3, auto_pickle=False, infer_types=True
"""The hot parts of a write: twins of `apply.apply_rows`, `entries.split_by_tablet`, `dedupe.hashed_parts`,
`cells.put_cell` and `put_group` in log/writer.py. Optional, see shardkv/platform/kernels.py.

Invariant: no Python code runs while the cells of an entry are stored, so other threads never see half of a batch.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.stdint cimport uint8_t as u8, uint64_t as u64
from libc.string cimport memcpy

from google_crc32c import value as crc32c
from xxhash import xxh3_64_digest

cdef extern from *:
    const unsigned long SOURCE_CRC32  # of this file; defined by hatch_build.py

source_crc32 = SOURCE_CRC32

cdef enum:  # as in columns.py and ../memtable
    PUT = 1
    PUT_EXPIRING = 4
    KEY_OVERHEAD_BYTES = 126
    CELL_HEADER_BYTES = 9
    EXPIRING_HEADER_BYTES = 17

cdef enum:  # as in ../log
    ROWS = 9
    PLACE_BYTES = 16
    GROUP_BYTES = 32
    CRC_BYTES = 4

cdef u64 GROUP_MAGIC = 0xB7C01D5E
cdef object digest_of = xxh3_64_digest, crc_of = crc32c

cdef struct Column:
    const u8 *each  # NULL: `common` applies to all rows
    u64 common


cdef Column column_of(object column, Py_ssize_t size) except *:
    if isinstance(column, int):
        return Column(NULL, column)
    if len(<bytes?>column) != size:
        raise ValueError("the columns of an entry differ in length")
    return Column(<const u8 *>(<bytes>column), 0)


cdef inline u64 number_at(Column column, size_t row) noexcept:
    cdef u64 number = 0
    cdef int place
    if not column.each:
        return column.common
    for place in range(8):
        number |= <u64>column.each[8 * row + place] << 8 * place
    return number


cdef inline void put_big_endian(char *at, u64 number) noexcept:
    cdef int place
    for place in range(8):
        at[7 - place] = <u8>(number >> 8 * place)


cdef bint is_list_of_bytes(column) except -1:
    if type(column) is not list:
        return False
    for item in <list>column:
        if type(item) is not bytes:
            return False
    return True


@cython.final
@cython.no_gc
@cython.freelist(64)
cdef class Target:
    """A tablet that gets rows."""

    cdef object tablet, memtable
    cdef tuple dicts
    cdef Py_ssize_t new, taken

    cdef int store(self, bytes key, bytes cell) except -1:
        cdef dict cells = self.dicts[0]
        cdef Py_ssize_t number
        for number in range(1, len(self.dicts)):
            if key in <dict?>self.dicts[number]:
                cells = self.dicts[number]
        before = len(cells)
        cells[key] = cell
        self.taken += len(cell)
        if len(cells) > before:
            self.new += 1
            self.taken += KEY_OVERHEAD_BYTES + len(key)
        return 0


cdef Target target_of(tablet):
    """None: the tablet needs the code in Python."""
    cdef Target target = Target.__new__(Target)
    target.tablet, target.memtable = tablet, tablet.active
    if tablet.cleared is not None or target.memtable.newest_view is not None:
        return None
    target.dicts = target.memtable.dicts
    return target


cdef bytes cell_of(u8 kind, u64 version, u64 expiry, bytes value):
    head = EXPIRING_HEADER_BYTES if kind == PUT_EXPIRING else CELL_HEADER_BYTES
    cell = PyBytes_FromStringAndSize(NULL, head + len(value))
    at = PyBytes_AS_STRING(cell)
    at[0] = kind
    put_big_endian(at + 1, version)
    if kind == PUT_EXPIRING:
        put_big_endian(at + CELL_HEADER_BYTES, expiry)
    memcpy(at + <size_t>head, <const char *>value, len(value))
    return cell


def put_cell(u64 version, bytes value not None):
    return cell_of(PUT, version, 0, value)


cdef inline u8 *put_little_endian(u8 *at, u64 number, int width) noexcept:
    cdef int place
    for place in range(width):
        at[place] = <u8>(number >> 8 * place)
    return at + width


cdef inline u8 *put_tagged(u8 *at, u8 tag, u64 number, int width) noexcept:
    cdef int place
    at[0] = tag
    for place in range(width):
        at[width - place] = <u8>(number >> 8 * place)
    return at + 1 + width


cdef u8 *pack_number(u8 *at, u64 number) noexcept:
    """Write a number in msgpack, in up to 9 bytes. Returns its end."""
    if number < 0x80:
        return put_tagged(at, <u8>number, 0, 0)
    cdef int order = (number > 0xFF) + (number > 0xFFFF) + (number >> 32 > 0)
    return put_tagged(at, 0xCC + order, number, 1 << order)


cdef u8 *pack_lone_text(u8 *at, bytes text) except NULL:
    """Write a list of one byte string in msgpack, in up to 6 more bytes than it has. Returns its end."""
    cdef size_t size = len(text)
    cdef int order = (size > 0xFF) + (size > 0xFFFF)
    at[0] = 0x91
    at = put_tagged(at + 1, 0xC4 + order, size, 1 << order)
    memcpy(at, <const char *>text, size)
    return at + size


def put_group(
    u64 number, u64 offset, u64 hlc, u64 synced, u64 tablet, u64 version, bytes key not None, bytes value not None
):
    # The place comes first, as the header's checksum covers it. A payload has up to 35 bytes besides key and value.
    room = PyBytes_FromStringAndSize(NULL, PLACE_BYTES + GROUP_BYTES + 35 + len(key) + len(value))
    cdef u8 *place = <u8 *>PyBytes_AS_STRING(room)
    cdef u8 *payload = place + PLACE_BYTES + GROUP_BYTES
    payload[0], payload[1], payload[2] = 0x91, 0x97, ROWS  # one entry of seven fields
    cdef u8 *end = pack_lone_text(pack_number(pack_number(payload + 3, tablet), version), key)
    end[0], end[1] = PUT, 0  # no expiry
    end = pack_lone_text(end + 2, value)
    at = put_little_endian(place, number, 8)
    at = put_little_endian(at, offset, 8)
    at = put_little_endian(at, GROUP_MAGIC, 4)
    at = put_little_endian(at, end - payload, 4)
    at = put_little_endian(at, hlc, 8)
    at = put_little_endian(at, synced, 8)
    at = put_little_endian(at, crc_of(payload[: end - payload]), CRC_BYTES)
    put_little_endian(at, crc_of(place[: at - place]), CRC_BYTES)
    return place[PLACE_BYTES : end - place]


def apply_rows(rows, tablets):
    """Returns 0 and changes nothing if a tablet has a view or cleared ranges, or if a column has an unusual type."""
    if not (is_list_of_bytes(rows.keys) and is_list_of_bytes(rows.values)):
        return 0
    cdef list keys = rows.keys, values = rows.values, owners = []
    cdef Py_ssize_t count = len(keys), row, taken = 0
    cdef dict targets = {}
    cdef Target target
    numbers, kept = rows.tablets, (rows.kinds, rows.versions, rows.expiries)
    kinds, versions, expiries = column_of(kept[0], count), column_of(kept[1], 8 * count), column_of(kept[2], 8 * count)
    cdef bint is_one_tablet = isinstance(numbers, int)
    for number in (numbers,) if is_one_tablet else numbers:
        target = targets.get(number)
        if target is None:
            target = targets[number] = target_of(tablets[number])
            if target is None:
                return 0
        owners.append(target)
    if not count or len(values) != count or not (is_one_tablet or len(owners) == count):
        return 0
    for row in range(count):
        kind = kinds.each[row] if kinds.each else <u8>kinds.common
        cell = cell_of(kind, number_at(versions, row), number_at(expiries, row), values[row])
        (<Target>owners[0 if is_one_tablet else row]).store(keys[row], cell)
    cdef object newest = number_at(versions, count - 1)
    for target in targets.values():
        target.tablet.last_version = newest
        if target.new:
            target.memtable.count_puts(target.new, target.taken)
        else:  # as most of a dedupe tablet's writes are: no call for each shard of a batch
            target.memtable.resident_bytes += target.taken
        taken += target.taken
    return taken


cdef object taken_from(object column, list places, size_t width):
    if isinstance(column, int):
        return column
    cdef size_t n, place, count = len(<bytes?>column) // width
    found = PyBytes_FromStringAndSize(NULL, width * len(places))
    for n in range(<size_t>len(places)):
        place = places[n]
        if place >= count:
            raise IndexError(place)
        memcpy(PyBytes_AS_STRING(found) + width * n, PyBytes_AS_STRING(column) + width * place, width)
    return found


def split_by_tablet(rows):
    cdef dict parts = {}
    cdef tuple part
    cdef Py_ssize_t row
    keys, values = rows.keys, rows.values
    for row, number in enumerate(rows.tablets):
        part = parts.get(number)
        if part is None:
            part = parts[number] = [], [], []
        (<list>part[0]).append(row)
        (<list>part[1]).append(keys[row])
        (<list>part[2]).append(values[row])
    return {
        number: type(rows)(
            number,
            taken_from(rows.versions, part[0], 8),
            part[1],
            taken_from(rows.kinds, part[0], 1),
            taken_from(rows.expiries, part[0], 8),
            part[2],
        )
        for number, part in parts.items()
    }


def hashed_parts(tablets, keys, sizes):
    cdef list found = [], digests
    cdef dict by_tablet
    cdef Py_ssize_t start = 0, size, row, write
    for write, size in enumerate(sizes):
        by_tablet = {}
        for row in range(start, start + size):
            digests = by_tablet.get(tablets[row])
            if digests is None:
                digests = by_tablet[tablets[row]] = []
            digests.append(digest_of(keys[row]))
        start += size
        for tablet, digests in by_tablet.items():
            found.append((write, tablet, b"".join(digests)))
    return found
