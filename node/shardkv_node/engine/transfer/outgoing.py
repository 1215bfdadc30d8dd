"""Tablets of a store that move to another one, which reads their files, dump and tail from a `TabletPin`.

Invariants:
  - writes to a store without pins cost only the check whether there are any;
  - a tail contains every write applied since its pin, in the order of application.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import msgspec

from shardkv.errors import InvalidArgument
from shardkv_node.engine.files import filenames
from shardkv_node.engine.log.entries import RowsEntry, split_by_tablet, split_by_version
from shardkv_node.engine.manifest.manifest import TablesEdit, changed_levels
from shardkv_node.engine.store_core import StoreCore, StorePart
from shardkv_node.engine.tables.meta import TableMeta
from shardkv_node.engine.transfer.memtable_dump import DumpSlice, MemtableDump
from shardkv_node.engine.transfer.tail import TAIL_BYTES_MAX, Tail, TailDigest


class PinManifest(msgspec.Struct, array_like=True, frozen=True):
    """The tables of a pinned tablet. Sent between nodes: add fields only at the end, with a default.

    Level 0 is listed oldest first, the others in key order. A file with two clips is listed twice.
    """

    store_id: bytes
    tablet: int
    label: bytes
    last_version: int
    tables: list[tuple[int, TableMeta]]
    """Level and metadata of each."""
    records_version: int = 0
    """The last version of the dedupe records. 0: there are none."""
    records: list[tuple[int, TableMeta]] = []
    """The same for the dedupe records."""

    @property
    def files(self) -> dict[str, TableMeta]:
        """The files by name, each once."""
        return {meta.file_name: meta for _, meta in (*self.tables, *self.records)}


_decode = msgspec.msgpack.Decoder(PinManifest).decode


def decode_manifest(data: bytes) -> PinManifest:
    """Decode a manifest. Raises `InvalidArgument` if the data is not one, or contradicts itself."""
    try:
        manifest = _decode(data)
        for tables in (manifest.tables, manifest.records):
            changed_levels([], TablesEdit(0, tables, []))
    except (msgspec.MsgspecError, ValueError) as error:
        raise InvalidArgument(f"Invalid manifest of a move: {error}.") from error
    foreign = next((name for name in manifest.files if filenames.parse_table_name(name) is None), None)
    if foreign is not None:
        raise InvalidArgument(f"Invalid manifest of a move: {foreign!r} is not the name of a table.")
    return manifest


class Outgoing(StorePart):
    """The pins of the tablets of one store."""

    def __init__(self, core: StoreCore) -> None:
        super().__init__(core)
        self.pins: dict[int, TabletPin] = {}
        """The open pins, by tablet."""
        self._directory = core.directory
        self._store_id = core.store_id
        self._releaser = core.releaser

    def pin_tablet(self, number: int, *, tail_bytes_max: int = TAIL_BYTES_MAX) -> TabletPin:
        """Pin the current contents of the tablet, and collect later writes in a tail. Close the pin after use.

        Writes, flushes, compactions and a drop of the tablet are possible in the meantime.
        `tail_bytes_max`: a tail that exceeds this is discarded, and the caller must pin again. With 0, the pin
        has no tail, and a tablet can have any number of such pins.
        Raises `InvalidArgument` if the tablet has a tail already. Requires: no group in flight.
        """
        tablet = self._tablets.find(number)
        self._groups.require_idle()
        if tail_bytes_max and number in self.pins:
            raise InvalidArgument(f"Tablet {number} is pinned already.", hint="Close that pin first.")
        parts = [tablet] if tablet.records is None else [tablet, tablet.records]
        pinned = [self._catalog.levels_of(part.number) for part in parts]
        for levels in pinned:
            self._catalog.pin(levels)
        tables = [[(level, meta) for level, metas in enumerate(levels) for meta in metas] for levels in pinned]
        manifest = PinManifest(self._store_id, number, tablet.label, tablet.last_version, tables[0])
        if tablet.records is not None:
            manifest = msgspec.structs.replace(manifest, records_version=tablet.records.last_version, records=tables[1])
        dump = MemtableDump(parts, self._releaser)
        digest = TailDigest()

        def release() -> None:
            if tail_bytes_max:
                del self.pins[number]
            for levels in pinned:
                self._catalog.unpin(levels)

        newest = {False: manifest.last_version, True: manifest.records_version}
        tail = Tail(digest, newest, bytes_max=tail_bytes_max)
        pin = TabletPin(self._directory, manifest, dump, tail, digest, release)
        if tail_bytes_max:
            self.pins[number] = pin
        return pin

    def feed_tails(self, applied: Sequence[RowsEntry]) -> None:
        """Add the rows that were just applied to the tails of their tablets."""
        pinned = {number: (pin, False) for number, pin in self.pins.items()}
        for number, pin in self.pins.items():
            tablet = self._catalog.tablets.get(number)  # None: it was dropped
            if tablet is not None and tablet.records is not None:
                pinned[tablet.records.number] = pin, True
        fed: set[int] = set()
        for rows in applied:
            if pinned.keys().isdisjoint((rows.tablets,) if isinstance(rows.tablets, int) else rows.tablets):
                continue
            for number, part in split_by_tablet(rows).items():
                if number in pinned:
                    pin, records_of = pinned[number]
                    for write in split_by_version(part):
                        pin.tail.add(write, records=records_of)
                    fed.add(pin.tablet)
        self._notify_tails(fed)

    def _notify_tails(self, fed: set[int]) -> None:
        for number in fed:
            pin = self.pins.get(number)  # an earlier callback may have closed it
            if pin is not None and pin.tail.on_write is not None:
                pin.tail.on_write()


@dataclass(slots=True, eq=False)
class TabletPin:
    """A snapshot of a tablet, and all later writes to it, for the store that it moves to.

        manifest     its table files. They remain while the pin is open; `path` returns their paths
        dump         the rows that were only in memory (memtable_dump.py). Request it first, because it costs memory
        tail         the writes since then, in order, limited in bytes (tail.py)
        digest       one number over the whole dump and the part of the tail that was sent (tail.py)

    All of this covers the tablet and its dedupe tablet, even if that is created later. Invariant: files, dump and tail
    together have every write to the tablet exactly once, in the order of versions.

    Once the tablet is fenced, no group is in flight, and the target has the whole tail (`given` == `added`), both
    stores compare `digest.value` and `versions`. Create a pin with `Outgoing.pin_tablet`, and `close` it. Only the
    owner of the store may use it.
    """

    _store: str
    manifest: PinManifest
    """Its versions are those at the time of the pin. Files and dump together have all writes up to them."""
    _dump: MemtableDump
    tail: Tail
    digest: TailDigest
    _release: Callable[[], None]
    closed: bool = False
    _dumped: int = 0

    @property
    def tablet(self) -> int:
        """Number of the tablet."""
        return self.manifest.tablet

    @property
    def versions(self) -> dict[bool, int]:
        """Versions of the newest write so far, to the tablet (False) and to its dedupe records (True)."""
        return self.tail.newest

    @property
    def dump_rows(self) -> int:
        """Approximate number of rows in the dump."""
        return self._dump.rows

    def path(self, file_name: str) -> str:
        """Return the path of a file of the manifest, which can be read while the pin is open."""
        return filenames.table_path(self._store, file_name)

    def dump_slice(self, index: int) -> DumpSlice | None:
        """Return slice `index` of the dump; see `MemtableDump.slice`."""
        found = self._dump.slice(index)
        if found is not None and found.index == self._dumped:
            self._dumped += 1
            self.digest.add(found.hash)
        return found

    def close(self) -> None:
        """Release everything. Idempotent."""
        if not self.closed:
            self.closed = True
            self._dump.close()
            self._release()
