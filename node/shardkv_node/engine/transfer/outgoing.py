"""Snapshots of tablets for another store, which reads their files and their dump from a `TabletPin`."""

from collections.abc import Callable
from dataclasses import dataclass

import msgspec

from shardkv_node.engine.files import filenames
from shardkv_node.engine.store_core import StoreCore, StorePart
from shardkv_node.engine.transfer.memtable_dump import DumpSlice, MemtableDump
from shardkv_node.engine.transfer.pin_manifest import PinManifest


class Outgoing(StorePart):
    """The pins of the tablets of one store."""

    def __init__(self, core: StoreCore) -> None:
        super().__init__(core)
        self._directory = core.directory
        self._store_id = core.store_id
        self._releaser = core.releaser

    def pin_tablet(self, number: int) -> TabletPin:
        """Pin the current contents of the tablet. Close the pin after use. Requires: no group in flight.

        Writes, flushes, compactions, other pins and a drop of the tablet are possible in the meantime.
        """
        tablet = self._tablets.find(number)
        self._groups.require_idle()
        parts = [tablet] if tablet.records is None else [tablet, tablet.records]
        pinned = [self._catalog.levels_of(part.number) for part in parts]
        for levels in pinned:
            self._catalog.pin(levels)
        tables = [[(level, meta) for level, metas in enumerate(levels) for meta in metas] for levels in pinned]
        manifest = PinManifest(self._store_id, number, tablet.label, tablet.last_version, tables[0])
        if tablet.records is not None:
            manifest = msgspec.structs.replace(manifest, records_version=tablet.records.last_version, records=tables[1])
        dump = MemtableDump(parts, self._releaser)

        def release() -> None:
            for levels in pinned:
                self._catalog.unpin(levels)

        return TabletPin(self._directory, manifest, dump, release)


@dataclass(slots=True, eq=False)
class TabletPin:
    """A snapshot of a tablet and of its hidden tablet.

        manifest     their table files. These remain while the pin is open; `path` returns their paths
        dump         the rows that were only in memory (memtable_dump.py). Request it first, because it costs memory

    Create a pin with `Outgoing.pin_tablet`, and `close` it. Only the owner of the store may use it.
    """

    _store: str
    manifest: PinManifest
    """The tables and versions at the time of the pin. Files and dump together have all writes up to those versions."""
    _dump: MemtableDump
    _release: Callable[[], None]
    closed: bool = False

    def path(self, file_name: str) -> str:
        """Return the path of a file of the manifest, which can be read while the pin is open."""
        return filenames.table_path(self._store, file_name)

    def dump_slice(self, index: int) -> DumpSlice | None:
        """Return slice `index` of the dump; see `MemtableDump.slice`."""
        return self._dump.slice(index)

    def close(self) -> None:
        """Release everything. Idempotent."""
        if not self.closed:
            self.closed = True
            self._dump.close()
            self._release()
