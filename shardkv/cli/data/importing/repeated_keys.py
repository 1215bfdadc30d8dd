"""`RepeatedKeys`: finds the rows of an import that replace an earlier row.

A temporary SQLite table has a hash of each key, so the memory does not grow with the file. A failure of that table,
such as a full disk, ends the search but not the import.
"""

from __future__ import annotations

import sqlite3

from xxhash import xxh3_64_digest

from shardkv.cli.options import printable
from shardkv.units import counted

KEYS_SHOWN = 5
KEY_BYTES_SHOWN = 40
ADVICE = "To keep every row, build the key from more columns, as in --key '{a}:{b}'."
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

    def add(self, keys: list[bytes], lines: list[int]) -> None:
        """Record stored keys, each with its line."""
        if self._failure is None:
            rows = zip(map(xxh3_64_digest, keys), [key[: KEY_BYTES_SHOWN + 1] for key in keys], lines, strict=True)
            try:
                self._database.executemany("INSERT INTO keys VALUES (?, ?, ?)", rows)
            except sqlite3.Error as error:
                self._failure = error

    def report(self, advice: str = ADVICE) -> tuple[int, list[str]]:
        """Return the number of rows that replaced an earlier one, and the lines of a warning."""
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
