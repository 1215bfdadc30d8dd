"""Tablets that come into a store as snapshots (staging.py), or as the stagings of a split or merge.

Invariant: a snapshot is installed by one group of manifest edits: it is complete, or nothing has changed.
"""

from shardkv_node.engine.store_core import StoreCore, StorePart
from shardkv_node.engine.store_tablets import with_hidden_tablet
from shardkv_node.engine.transfer.pin_manifest import PinManifest
from shardkv_node.engine.transfer.staging import StagingImport
from shardkv_node.engine.write_admission import WriteAdmission


class Incoming(StorePart):
    """The incoming tablets of one store."""

    def __init__(self, core: StoreCore, admission: WriteAdmission) -> None:
        super().__init__(core)
        self._admission = admission

    def begin_staging(self, directory: str, manifest: PinManifest, *, shift_ms: int = 0) -> StagingImport:
        """Start to import a tablet. `manifest`: from its pin. `directory`: the place for its files.

        `shift_ms`: how far this clock is ahead of the source's. Expiries are shifted by it, so that TTLs keep their
        length.
        Raises the error of `WriteAdmission.refusal`.
        """
        self._admission.require()
        return StagingImport(self._core, directory, manifest, shift_ms)

    def install_snapshot(self, found: StagingImport, number: int, label: bytes, *, replaced: int = 0) -> None:
        """Create a tablet from the fetched files; durable on return. Requires: no group in flight.

        `number`: the first of two from `reserve_numbers`. `replaced`: a tablet that the same edit drops. The store's
        term only rises to that of the rows: call `CommittedRows.next_version` before sequencing writes to the tablet.
        On failure, the fetched files are deleted now or at the next open.
        """
        dropped = with_hidden_tablet(self._tablets.find(replaced)) if replaced else []
        try:
            self._health.require_open()
            self._groups.require_idle()
            term_edits = self._catalog.term_edits(found.highest_term)
            files = self._catalog.files
            files.adopt([files.open(meta) for meta in {meta.file_name: meta for meta in found.metas}.values()])
        except BaseException:
            found.abandon()
            raise
        tablet = self._tablets.new(number, label, found.manifest.last_version)
        created = [(tablet, found.levels)]
        if found.manifest.records_version:
            records = self._tablets.new_hidden_tablet(tablet, tablet.number + 1, found.manifest.records_version)
            created.append((records, found.records))
        self._tablets.change(created, dropped, [*term_edits, self._catalog.numbers_after(found.metas)])
        self._maintenance.schedule()
        if replaced:
            self._tablets.on_drop(replaced)

    def adopt_staging(self, number: int, label: bytes, *, waits: bool = True) -> None:
        """Give a staging tablet its final label and let it accept writes. `waits`: as for `Catalog.commit`.

        This also works after a restart, and can be repeated.
        """
        tablet = self._tablets.find(number)
        self._catalog.relabel(with_hidden_tablet(tablet), label, waits=waits)
        tablet.fenced = False
