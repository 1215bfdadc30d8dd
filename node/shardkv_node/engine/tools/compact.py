"""Offline compaction: merges every tablet of a store into one level, and reports the progress."""

import queue
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass

from shardkv_node.engine.files import filenames
from shardkv_node.engine.files.vfs import Vfs
from shardkv_node.engine.manifest.recovery import table_names
from shardkv_node.engine.options import Options
from shardkv_node.engine.store import Store
from shardkv_node.engine.tables.format import FOOTER_BYTES, FORMAT_VERSION, decode_footer

_POLL_INTERVAL_S = 0.2

Progress = Callable[[int, int], None]
"""Called with (bytes merged, bytes to merge)."""


@dataclass(frozen=True, slots=True)
class CompactReport:
    bytes_before: int
    """Size of all tables and log segments."""
    bytes_after: int
    compactions: int


def compact_store(
    vfs: Vfs,
    store: str,
    progress: Progress,
    options: Options | None = None,
    *,
    rewrite_filters: bool = False,
    label_keeps_deletes: Callable[[bytes], bool] | None = None,
) -> CompactReport:
    """Flush the log and compact everything. If it is interrupted or fails, the store stays intact.

    `label_keeps_deletes`: as in `Catalog`.
    Raises `StoreLocked`, `Corruption`, `DiskFull`, and the other errors of opening and compacting a store.
    """
    posted: queue.Queue[Callable[[], None]] = queue.Queue()
    options = options if options is not None else Options()
    with closing(
        Store.open(store, options, post=posted.put, vfs=vfs, label_keeps_deletes=label_keeps_deletes)
    ) as opened:
        before, compactor, total = opened.file_bytes, opened.compactor, 0

        def run_until(is_done: Callable[[], bool]) -> None:
            """Act as the owner of the store. Raises the error that blocks further work."""
            while not is_done():
                problem = opened.admission.refusal(deletes_only=True) or opened.health.background
                if problem is not None:
                    raise problem
                progress(total - compactor.full_bytes, total)
                try:
                    posted.get(timeout=_POLL_INTERVAL_S)()
                except queue.Empty:
                    opened.tick()

        opened.freezer.flush()
        run_until(lambda: opened.maintenance.flushed)
        opened.request_compaction(rewrite_filters=rewrite_filters)
        total = compactor.full_bytes
        run_until(lambda: opened.maintenance.idle)
        progress(total, total)
        return CompactReport(before, opened.file_bytes, compactor.compactions)


def outdated_tables(vfs: Vfs, store: str) -> list[str]:
    """Return the names of the tables of an older format. Raises `Corruption`, `UnsupportedFormat`, `StorageError`."""
    return [
        name for name in table_names(vfs, store) if _format_of(vfs, filenames.table_path(store, name)) < FORMAT_VERSION
    ]


def _format_of(vfs: Vfs, path: str) -> int:
    with closing(vfs.open_read(path)) as file:
        size = file.size()
        return decode_footer(file.pread(max(0, size - FOOTER_BYTES), FOOTER_BYTES), path=path, file_size=size).version
