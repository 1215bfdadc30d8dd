"""The file format of log segments and manifests, which have the same framing.

Grammar (integers are little-endian; crc is crc32c):

    file          = header group* reserve
    reserve       = 0:u8*                          only in the last segment: space allocated before it is written
    header        = magic[8] format:u32 store_id[16] number:u64 previous_number:u64 previous_end:u64 crc:u32
                    crc covers the header's bytes before it
    group         = magic:u32 payload_bytes:u32 hlc:u64 synced_offset:u64 payload_crc:u32 header_crc:u32 payload
                    payload_crc covers the payload; header_crc covers place, then the group header's bytes before it
    place         = number:u64 offset:u64          number of the file, offset of the group in it; not written
    payload       = msgpack array of entries (entries.py; ../manifest for a manifest), or nothing in a sync mark

Reasons:
  - Header and payload have separate checksums: a damaged length is detected, and a damaged payload does not hide the
    groups after it.
  - The header checksum covers the place, so a group at the wrong offset (a duplicated or stale disk block) is invalid.
  - `synced_offset` says how much of this file was on disk when the group was written. Invalid bytes below it are
    damage, not a write that never completed: this distinguishes a damaged file from a torn tail.
  - A sync mark is a group without payload. It is appended after a sync if no other group follows within a moment, so
    that the last group of an idle log is covered too.
  - `previous_number` and `previous_end` chain the segments: the previous segment is valid up to `previous_end`, and
    anything after it is ignored. Both are 0 in the first segment and in every manifest.
  - The last segment may be longer than its contents, because a sync is cheaper if the file length does not change. No
    group starts with zeros, so a reader finds the end. A clean close truncates the reserve.
  - A file is written as *.tmp with its header, synced, and then renamed, so a header is never torn.
  - `hlc` is a hybrid clock reading (milliseconds since 1970 << 16 | counter) that increases from group to group.

The magic numbers and this layout are on disk and must not change. A new layout needs a new format version.

Worked example: segment 2 of the store 000102...0f. Segment 1 ended at 56. One write (tablet 1, number 7 of term 1,
put "k" = "v") at clock 0x0000000100000000, followed by the sync mark that covers it:

    0000  73 68 6b 76 6c 6f 67 0a 01 00 00 00 00 01 02 03   header
    0010  04 05 06 07 08 09 0a 0b 0c 0d 0e 0f 02 00 00 00
    0020  00 00 00 00 01 00 00 00 00 00 00 00 38 00 00 00
    0030  00 00 00 00 34 b1 84 1e
    0038  5e 1d c0 b7 17 00 00 00 00 00 00 00 01 00 00 00   group
    0048  38 00 00 00 00 00 00 00 5e 96 33 19 73 3b 50 57
    0058  91 97 09 01 cf 00 00 01 00 00 00 00 07 91 c4 01
    0068  6b 01 00 91 c4 01 76
    006f  5e 1d c0 b7 00 00 00 00 01 00 00 00 01 00 00 00   mark
    007f  6f 00 00 00 00 00 00 00 00 00 00 00 41 ce 6e 03
"""

import struct

LOG_MAGIC = b"shkvlog\n"
MANIFEST_MAGIC = b"shkvman\n"
FORMAT_VERSION = 1

GROUP_MAGIC = 0xB7C01D5E
GROUP_MAGIC_BYTES = GROUP_MAGIC.to_bytes(4, "little")

PAYLOAD_BYTES_MAX = 1 << 30
"""Maximum size of a group. Callers write much smaller ones."""

HEADER = struct.Struct("<8sI16sQQQ")
HEADER_CRC = struct.Struct("<I")
HEADER_BYTES = HEADER.size + HEADER_CRC.size

GROUP = struct.Struct("<IIQQI")
GROUP_CRC = struct.Struct("<I")
WHOLE_GROUP = struct.Struct("<IIQQII")
"""GROUP followed by GROUP_CRC."""
GROUP_BYTES = WHOLE_GROUP.size

PLACE = struct.Struct("<QQ")
PLACED_GROUP = struct.Struct("<QQIIQQI")
"""PLACE and the fields of GROUP, in the byte order that `header_crc` covers."""

NO_SEGMENT = 0
"""Stands for "no previous segment"; segment numbers start at 1."""
