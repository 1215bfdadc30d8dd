"""Background scrub: re-reads all tables at a limited rate, to find damage while other copies still exist.

A daemon thread reads a slice, updates a checksum (both in C) and sleeps. It only needs the list of tables, changes
nothing, and nothing waits for it, so a slow disk slows down only the scrub. It has the normal priority: while a thread
waits for a core, it may hold the interpreter.
Damage is logged as `table_corrupt` and listed in `findings`.

Invariants: a damaged table is reported only if it is still in use after the check, not if a compaction has removed it;
any thread may read `findings`.
"""

import logging
import os
import threading
import time
from collections.abc import Callable, Sequence

import google_crc32c

from shardkv.errors import Corruption, StorageError
from shardkv_node.engine.files import filenames
from shardkv_node.engine.files.damage import Damage
from shardkv_node.engine.files.threads import start_thread
from shardkv_node.engine.files.vfs import Vfs
from shardkv_node.engine.tables.meta import TableMeta
from shardkv_node.engine.tables.walk import TableWalk

log = logging.getLogger(__name__)

START_DELAY_S = 60.0
"""Delay after an open, which is busy enough. Short-lived programs never run a scrub."""
PASS_INTERVAL_S = 3600.0
"""Minimum time between the starts of two passes, so that small stores are not read constantly."""
SLICE_BYTES = 256 * 1024
_JOIN_S = 2.0


class Scrub:
    """The scrub of one store. `bytes_per_s` 0: off.

    `tables` returns the current tables, and `is_used` whether a file name is among them. The thread calls both.
    """

    def __init__(
        self,
        vfs: Vfs,
        directory: str,
        *,
        bytes_per_s: int,
        tables: Callable[[], Sequence[TableMeta]],
        is_used: Callable[[str], bool],
        start_delay_s: float = START_DELAY_S,
        pass_interval_s: float = PASS_INTERVAL_S,
    ) -> None:
        self._vfs = vfs
        self._directory = directory
        self.bytes_per_s = bytes_per_s
        """May be changed while the scrub runs, but not to or from 0."""
        self._tables = tables
        self._is_used = is_used
        self._start_delay_s = start_delay_s
        self._pass_interval_s = pass_interval_s
        self._slice_bytes = max(4096, min(SLICE_BYTES, bytes_per_s // 4))
        self._closed = threading.Event()
        self._thread: threading.Thread | None = None
        self._bytes = self._tables_read = self._passes = 0
        self.findings: dict[str, StorageError] = {}
        """Damaged tables that are still in use, by file name, with the error of their last check."""

    def start(self) -> None:
        """Start the thread, unless the scrub is off. The first pass starts after the delay."""
        if self.bytes_per_s and self._thread is None:
            self._thread = start_thread(self._run, "shardkv-scrub")

    def close(self) -> None:
        """Stop after the current slice. Safe to call twice."""
        self._closed.set()
        if self._thread is not None and self._thread is not threading.current_thread():
            self._thread.join(_JOIN_S)

    def report(self, error: Exception | None) -> None:
        """Add a finding if this error, from a read or a job, is damage in a table."""
        if isinstance(error, Corruption):
            name = os.path.basename(error.detail.get("path", ""))
            if name not in self.findings and self._is_used(name):
                self.findings[name] = error

    def check(self, meta: TableMeta) -> bool:
        """Re-read one table now, at full speed, in any thread. Returns False if it is damaged and still in use."""
        try:
            self._read(meta, paced=False)
        except StorageError as error:
            self._add_finding(meta, error)
        return meta.file_name not in self.findings

    def forget_replaced(self) -> None:
        """Drop the findings of tables that are no longer in use."""
        for name in list(self.findings):
            if not self._is_used(name):
                self.findings.pop(name, None)

    def stats(self) -> dict[str, int]:
        """Return what was read since the store was opened, and the number of damaged tables."""
        return {
            "scrub_bytes": self._bytes,
            "scrub_tables": self._tables_read,
            "scrub_passes": self._passes,
            "scrub_corrupt_tables": len(self.findings),
        }

    def _run(self) -> None:
        pause_s = self._start_delay_s
        while not self._closed.wait(pause_s):
            started = time.monotonic()
            if not self._pass():
                return
            self._passes += 1
            pause_s = max(0.0, started + self._pass_interval_s - time.monotonic())

    def _pass(self) -> bool:
        """Check all current tables. The first pass starts at a random one. Returns False if the store was closed."""
        metas = sorted(self._tables(), key=lambda meta: meta.file_name)
        first = time.time_ns() % len(metas) if metas and not self._passes else 0
        for meta in metas[first:] + metas[:first]:
            try:
                if not self._read(meta):
                    return False
                self.findings.pop(meta.file_name, None)
            except StorageError as error:
                self._add_finding(meta, error)
            self._tables_read += 1
        self.forget_replaced()
        return True

    def _read(self, meta: TableMeta, *, paced: bool = True) -> bool:
        """Re-read one table at the configured rate. Returns False if the store was closed. Raises `StorageError`."""
        path = filenames.table_path(self._directory, meta.file_name)
        file = self._vfs.open_read(path)
        try:
            crc = offset = 0
            while data := file.pread(offset, self._slice_bytes):
                crc = google_crc32c.extend(crc, data)
                offset += len(data)
                self._bytes += len(data)
                if paced and self._closed.wait(len(data) / self.bytes_per_s):
                    return False
        finally:
            file.close()
        if offset != meta.size:
            raise Corruption("Wrong size of a table", path=path, offset=0, expected=meta.size, got=offset)
        if crc != meta.crc32c:
            raise self._locate_damage(path, meta, crc)
        return True

    def _locate_damage(self, path: str, meta: TableMeta, crc: int) -> Corruption:
        """Return the error with the offset of the damaged block, or 0 if no single block is damaged."""
        found = next((step for step in TableWalk(self._vfs, path).steps() if isinstance(step, Damage)), None)
        problem, offset = ("Bad checksum of a table", 0) if found is None else ("Damage", found.offset)
        return Corruption(problem, path=path, offset=offset, expected=f"{meta.crc32c:08x}", got=f"{crc:08x}")

    def _add_finding(self, meta: TableMeta, error: StorageError) -> None:
        if not self._is_used(meta.file_name):
            return
        self.findings[meta.file_name] = error
        offset = error.offset if isinstance(error, Corruption) else 0
        log.error("table_corrupt file=%s offset=%d problem=%r", meta.file_name, offset, error.message)
