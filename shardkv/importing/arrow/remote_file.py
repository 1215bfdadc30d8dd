"""`RemoteFile`: an object in S3 as a file that fetches neighboring bytes together. It holds one such span at a time."""

import io
from bisect import bisect_right
from collections.abc import Callable, Iterable
from operator import attrgetter

from shardkv.limits import KIB, MIB

SMALL_BYTES = MIB
"""A file up to this size is fetched whole."""
SPAN_BYTES = 4 * MIB
GAP_BYTES = 256 * KIB
"""Fetching this much in vain is faster than another request."""


class RemoteFile(io.RawIOBase):
    """`read_at` takes a length and an offset."""

    def __init__(self, read_at: Callable[[int, int], bytes], size: int) -> None:
        self._read_at = read_at
        self._size = size
        self._position = 0
        self._spans = [range(size)] if size <= SMALL_BYTES else []
        self._held = range(0)
        self._data = b""

    def expect(self, pieces: Iterable[range] | None = None) -> None:
        """Announce the bytes that will be read in order. Default: all."""
        if self._size <= SMALL_BYTES:
            return
        if pieces is None:
            pieces = (range(at, min(at + SPAN_BYTES, self._size)) for at in range(0, self._size, SPAN_BYTES))
        spans = self._spans
        spans.clear()
        for piece in sorted(pieces, key=attrgetter("start")):
            if spans and piece.start - spans[-1].stop <= GAP_BYTES and piece.stop - spans[-1].start <= SPAN_BYTES:
                spans[-1] = range(spans[-1].start, piece.stop)
            else:
                spans.append(piece)

    def readable(self) -> bool:
        return True

    def read(self, size: int = -1) -> bytes:
        start = self._position
        stop = self._size if size < 0 else min(start + size, self._size)
        if stop <= start:
            return b""
        self._position = stop
        after = bisect_right(self._spans, start, key=attrgetter("start"))
        span = self._spans[after - 1] if after else range(0)
        if stop > span.stop or span.start < self._held.start:  # going back would fetch whole spans again and again
            return self._read_at(stop - start, start)
        if span != self._held:
            self._data = self._read_at(len(span), span.start)
            self._held = span
        return self._data[start - span.start : stop - span.start]

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._position = offset + (0, self._position, self._size)[whence]
        return self._position
