"""`RepeatedKeys`: finds the rows of an import that replace an earlier row.

A temporary SQLite table has a hash of each key, so the memory does not grow with the file. A failure of that table,
such as a full disk, ends the search but not the import.
"""

from __future__ import annotations

import sqlite3
from itertools import chain

from xxhash import xxh3_64_intdigest

from shardkv.units import counted, printable

KEYS_SHOWN = 5
KEY_BYTES_SHOWN = 40
ADVICE = "To keep every row, build the key from more columns, as in --key '{a}:{b}'."
ROWS_PER_INSERT = 333
"""One statement for each row would take twice as long. Older versions of SQLite allow 999 parameters."""
_REPEATED = """
    SELECT start, min(line), max(line), sum(count(*) - 1) OVER () FROM keys
    GROUP BY hash, start HAVING count(*) > 1 ORDER BY min(line) LIMIT ?
"""


class RepeatedKeys:
    """The keys of one run of an import. Close it after use."""

    def __init__(self) -> None:
        self._database = sqlite3.connect("")
        self._database.execute("CREATE TABLE keys (hash, start, line)")
        self._failure: sqlite3.Error | None = None
        self._waiting: list[int | bytearray] = []
        """The fields of rows that are not inserted yet."""

    def add(self, keys: list[bytes], lines: list[int]) -> None:
        """Record stored keys, each with its line."""
        # sqlite3 binds signed integers and bytearrays much faster than bytes.
        hashes = [xxh3_64_intdigest(key) - (1 << 63) for key in keys]
        starts = [bytearray(key[: KEY_BYTES_SHOWN + 1]) for key in keys]
        self._waiting += chain.from_iterable(zip(hashes, starts, lines, strict=True))
        if len(self._waiting) >= 3 * ROWS_PER_INSERT:
            self._insert(ROWS_PER_INSERT)

    def _insert(self, rows_each: int) -> None:
        """Insert the waiting rows that fill statements of this many rows."""
        width = 3 * rows_each
        filled = len(self._waiting) // width * width
        if self._failure is None:
            statement = "INSERT INTO keys VALUES " + ", ".join(["(?, ?, ?)"] * rows_each)
            try:
                self._database.executemany(
                    statement, [self._waiting[at : at + width] for at in range(0, filled, width)]
                )
            except sqlite3.Error as error:
                self._failure = error
        del self._waiting[:filled]

    def report(self, advice: str = ADVICE) -> tuple[int, list[str]]:
        """Return the number of rows that replaced an earlier one, and the lines of a warning."""
        self._insert(1)
        try:
            if self._failure is not None:
                raise self._failure
            found = self._database.execute(_REPEATED, (KEYS_SHOWN,)).fetchall()
        except sqlite3.Error as error:
            return 0, [f"Warning: cannot check for repeated keys: {error}. Set TMPDIR to a folder with free space."]
        if not found:
            return 0, []
        count = found[0][-1]
        warning = [f"Warning: {counted(count, 'row')} repeated a key and replaced an earlier row. For example:"]
        for start, first, last, _ in found:
            key = printable(start[:KEY_BYTES_SHOWN]) + "..." * (len(start) > KEY_BYTES_SHOWN)
            warning.append(f"  {key}: line {last} replaced line {first}")
        return count, [*warning, advice]

    def close(self) -> None:
        """Delete the temporary table."""
        self._database.close()
