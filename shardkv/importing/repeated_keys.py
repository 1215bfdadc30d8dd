"""`RepeatedKeys`: finds the rows of an import that replace an earlier row.

Each task compresses its keys into a `KeyLog`. They are searched at the end, and only if they did not ascend. Ascending
keys are logged all the same, since a later row may still repeat one of them.

Invariants: a report says whether it covers all rows. A failure of the temporary file, such as a full disk, frees its
space and ends the search, but not the writes.
"""

import math
import os
from array import array
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice, pairwise
from operator import lt, sub
from tempfile import SpooledTemporaryFile

import msgspec
import zstandard
from xxhash import xxh3_64_intdigest, xxh3_128_digest

from shardkv.base.units import counted, printable
from shardkv.limits import MIB

SPACE_BYTES = 256 * MIB
"""The bound on a worker's log, and on temporary space if repeats are accepted: 10 to 30 million keys."""
MEMORY_BYTES = 8 * MIB
"""Up to this size, the temporary file stays in memory."""
CHUNK_KEYS = 4_000
BUCKET_KEYS = 500_000
"""Hashes that are compared in memory at once."""
HASH_BYTES = 8
RECOUNT_MAX = 10_000
"""Up to this many equal hashes, the keys themselves are compared. Among billions of keys, some hashes collide."""
KEYS_SHOWN = 5
KEY_BYTES_SHOWN = 40

_Place = tuple[int, int]
"""An offset and a size in the temporary file."""
_decode = msgspec.msgpack.Decoder(tuple[list[bytes], list[int]]).decode


class KeyLog:
    """The keys of one part, as far as `space_bytes` allow. Without a `sink`, it keeps them, and can be pickled."""

    def __init__(self, space_bytes: float, sink: Callable[[bytes], None] | None = None) -> None:
        self.chunks: list[bytes] = []
        self.rows = 0
        self.logged = 0
        self.ascends = True
        self.first = self.last = b""
        self._space_bytes = space_bytes
        self._sink = sink
        self._keys: list[bytes] = []
        self._lines: list[int] = []

    def add(self, keys: list[bytes], lines: Sequence[int]) -> None:
        """Record stored keys, each with its line."""
        self._keys += keys
        self._lines += lines
        if len(self._keys) >= CHUNK_KEYS:
            self.flush()

    def flush(self) -> None:
        keys, lines = self._keys, self._lines
        if not keys:
            return
        self._keys, self._lines = [], []
        self.rows += len(keys)
        self.ascends = self.ascends and self.last < keys[0] and all(map(lt, keys, islice(keys, 1, None), strict=False))
        self.first = self.first or keys[0]
        self.last = keys[-1]
        if self._space_bytes <= 0:
            return
        longest = KEY_BYTES_SHOWN + 2 * HASH_BYTES
        if max(map(len, keys)) > longest:
            keys = [key[:KEY_BYTES_SHOWN] + xxh3_128_digest(key) if len(key) > longest else key for key in keys]
        # Without its position, a line is usually the same number for all rows, which takes no space.
        chunk = zstandard.compress(
            msgspec.msgpack.encode((keys, list(map(sub, lines, range(len(lines)), strict=False)))), 1
        )
        self._space_bytes -= len(chunk) + HASH_BYTES * len(keys)
        if self._space_bytes >= 0:
            self.logged += len(keys)
            (self._sink or self.chunks.append)(chunk)


@dataclass(frozen=True)
class Repeats:
    count: int
    unchecked: int
    """Rows that the search has not covered."""
    lines: list[str]
    """What it has found, for the user."""


class RepeatedKeys:
    """The keys of one run of an import. Close it after use. `check_all`: without a bound."""

    def __init__(self, *, check_all: bool = False) -> None:
        self.space_bytes = math.inf if check_all else SPACE_BYTES
        self._file = SpooledTemporaryFile(MEMORY_BYTES)  # noqa: SIM115
        self._failure: OSError | None = None
        self._logs: list[KeyLog] = []
        self._chunks: list[tuple[str, _Place]] = []

    def local_log(self, space_bytes: float, label: str) -> KeyLog:
        """Return the log of a task in this process. It needs no `take`."""
        self._logs.append(KeyLog(space_bytes, lambda chunk: self._keep(label, chunk)))
        return self._logs[-1]

    def take(self, log: KeyLog, label: str) -> None:
        """Add the flushed log of a task. `label`: the words before its line numbers."""
        self._logs.append(log)
        for chunk in log.chunks:
            self._keep(label, chunk)
        log.chunks = []

    def forget(self, logs: Sequence[KeyLog] | None = None) -> None:
        """Remove some logs, or all. Requires: they have added no chunks."""
        self._logs = [] if logs is None else [log for log in self._logs if log not in logs]

    def _keep(self, label: str, chunk: bytes) -> None:
        if self._failure is None:
            try:
                self._chunks.append((label, self._write(chunk)))
            except OSError as error:
                self._failure = error
                self.close()

    def _write(self, data: bytes) -> _Place:
        return self._file.seek(0, os.SEEK_END), self._file.write(data)

    def _read(self, place: _Place) -> bytes:
        self._file.seek(place[0])
        return self._file.read(place[1])

    def ascend(self) -> bool:
        """Return whether the order of the keys proves that none is repeated."""
        for log in self._logs:
            log.flush()
        spans = sorted((log.first, log.last) for log in self._logs if log.rows)
        return all(log.ascends for log in self._logs) and all(one[1] < two[0] for one, two in pairwise(spans))

    def report(self, *, in_order: bool = True) -> Repeats:
        """Count the rows that replaced another. `in_order`: whether the rows were stored in the order of the logs."""
        if self.ascend():
            return Repeats(0, 0, [])
        rows = sum(log.rows for log in self._logs)
        logged = sum(log.logged for log in self._logs)
        lines = []
        try:
            if self._failure is not None:
                raise self._failure
            count, hashes = self._count(logged)
            if count:
                lines.append(f"{counted(count, 'row')} repeated a key and replaced an earlier row. For example:")
                lines += self._examples(hashes, in_order=in_order)
        except OSError as error:
            problem = f"Cannot check for repeated keys: {error.strerror}."
            return Repeats(0, rows, [f"{problem} Set TMPDIR to a folder with free space."])
        if logged < rows:
            lines.append(
                f"The count of repeated keys has reached its bound, and left out {rows - logged:,} of "
                f"{counted(rows, 'row')}. To lift the bound, pass --check-all-keys."
            )
        return Repeats(count, rows - logged, lines)

    def _logged(self) -> Iterator[tuple[str, list[bytes], list[int]]]:
        for label, place in self._chunks:
            yield label, *_decode(zstandard.decompress(self._read(place)))

    def _buckets(self, count: int) -> Iterator[Iterator[array[int]]]:
        """Divide the hashes of all keys into this many buckets, and yield the pieces of each."""
        places: list[list[_Place]] = [[] for _ in range(count)]
        waiting = [array("Q") for _ in range(count)]
        for _, keys, _ in self._logged():
            for hashed in map(xxh3_64_intdigest, keys):
                waiting[hashed % count].append(hashed)
            for own, hashes in zip(places, waiting, strict=True):
                if len(hashes) >= CHUNK_KEYS:
                    own.append(self._write(hashes.tobytes()))
                    del hashes[:]
        for own, hashes in zip(places, waiting, strict=True):
            own.append(self._write(hashes.tobytes()))
            yield (array("Q", self._read(place)) for place in own)

    def _count(self, logged: int) -> tuple[int, set[int]]:
        """Return the number of repeats, and the hashes of as many repeated keys as fit into memory."""
        count = 0
        repeated: set[int] = set()
        for pieces in self._buckets(1 + logged // BUCKET_KEYS):
            seen = Counter[int]()
            for piece in pieces:
                seen.update(piece)
            if more := seen.total() - len(seen):
                count += more
                repeated.update(
                    islice((each for each in seen if seen[each] > 1), max(BUCKET_KEYS, RECOUNT_MAX) - len(repeated))
                )
        if 0 < count <= RECOUNT_MAX:
            found = Counter(key for _, keys, _ in self._logged() for key in keys if xxh3_64_intdigest(key) in repeated)
            return found.total() - len(found), {xxh3_64_intdigest(key) for key in found if found[key] > 1}
        return count, repeated

    def _examples(self, hashes: set[int], *, in_order: bool) -> Iterator[str]:
        firsts: dict[bytes, str] = {}
        lasts: dict[bytes, str] = {}
        for label, keys, lines in self._logged():
            if len(firsts) == KEYS_SHOWN and firsts.keys().isdisjoint(keys):
                continue
            for at, key in enumerate(keys):
                if key in firsts:
                    lasts[key] = f"{label} {lines[at] + at}"
                elif len(firsts) < KEYS_SHOWN and xxh3_64_intdigest(key) in hashes:
                    firsts[key] = f"{label} {lines[at] + at}"
        for key in filter(lasts.__contains__, firsts):
            shown = printable(key[:KEY_BYTES_SHOWN]) + "..." * (len(key) > KEY_BYTES_SHOWN)
            yield f"  {shown}: {lasts[key]} {'replaced' if in_order else 'and'} {firsts[key]}"

    def close(self) -> None:
        """Delete the temporary file."""
        with suppress(OSError):
            self._file.close()
