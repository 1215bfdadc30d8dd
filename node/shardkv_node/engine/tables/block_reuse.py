"""Lets a compaction copy the stored form of a large block whose rows it leaves unchanged, instead of compressing it.

A large value has a block to itself, so that is nearly every block of such a table.

Invariant: a stored form is used only for a body that is equal, byte for byte, to the one it was decompressed to.
"""

from xxhash import xxh3_64_intdigest

BODY_BYTES_MIN = 16 * 1024
BYTES_MAX = 32 * 1024 * 1024
"""Beyond this, the oldest are forgotten: their rows were replaced, or have joined other blocks."""


class ReusableBlocks:
    """The large blocks of one codec that a job has read, and not written yet."""

    def __init__(self, codec: int) -> None:
        self.codec = codec
        self.bytes_max = BYTES_MAX
        self._blocks: dict[int, tuple[bytes, bytes]] = {}
        self._bytes = 0

    def add(self, body: bytes, framed: bytes) -> None:
        """`framed`: its codec and compressed body, whose checksum was verified."""
        name = xxh3_64_intdigest(body[:BODY_BYTES_MIN])
        self._pop(name)
        self._blocks[name] = body, framed
        self._bytes += len(body)
        while self._bytes > self.bytes_max:
            self._pop(next(iter(self._blocks)))

    def take(self, body: bytes) -> bytes | None:
        known, framed = self._pop(xxh3_64_intdigest(body[:BODY_BYTES_MIN]))
        return framed if known == body else None

    def _pop(self, name: int) -> tuple[bytes, bytes]:
        found = self._blocks.pop(name, (b"", b""))
        self._bytes -= len(found[0])
        return found
