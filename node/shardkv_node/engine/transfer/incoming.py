"""Tablets that move into a store from another one.

The steps are `begin_staging`, `install_staging`, `stage` for each batch of the tail, `StoreLog.sync_soon`
and `adopt_staging`: see staging.py.

Invariants:
  - a staging tablet is installed by one group of manifest edits: it is complete, or nothing has changed;
  - a staging tablet accepts only the writes of `stage`, and its rows are not visible in any other tablet.
"""

from __future__ import annotations

from shardkv_node.engine.freezer import Freezer
from shardkv_node.engine.rows.columns import shifted
from shardkv_node.engine.store_core import StoreCore, StorePart
from shardkv_node.engine.store_tablets import with_dedupe_tablet
from shardkv_node.engine.transfer.outgoing import PinManifest
from shardkv_node.engine.transfer.staging import Staging, StagingImport
from shardkv_node.engine.transfer.tail import TailBatch
from shardkv_node.engine.write_admission import WriteAdmission
from shardkv_node.engine.writes.apply import apply_rows

STAGED_UNSYNCED_BYTES = 1024 * 1024
"""With more unsynced data than this after a staged batch, a sync is started in durability mode `always`."""


class Incoming(StorePart):
    """The staging tablets of one store."""

    def __init__(self, core: StoreCore, admission: WriteAdmission, freezer: Freezer) -> None:
        super().__init__(core)
        self._admission = admission
        self._freezer = freezer

    def begin_staging(
        self, directory: str, manifest: PinManifest, *, before: Staging | None = None, shift_ms: int = 0
    ) -> StagingImport:
        """Start to import a tablet. `manifest`: from its pin. `directory`: the place for its files.

        `before`: the staging tablet of an earlier round from this directory; its verified files are not read again.
        `shift_ms`: how far this clock is ahead of the source's. Expiries are shifted by it, so that TTLs keep their
        length.
        Raises the error of `WriteAdmission.refusal`.
        """
        self._admission.require()
        verified = set() if before is None else set(before.verified)
        return StagingImport(self._core, directory, manifest, verified, shift_ms)

    def install_staging(self, found: StagingImport, label: bytes, *, before: Staging | None = None) -> Staging:
        """Create the staging tablet from the fetched files; durable on return. Requires: no group in flight.

        `before`: the staging tablet of the previous round. The same edit drops it, so that exactly one of them exists.
        On failure, the fetched files are deleted now or at the next open.
        """
        number = self._catalog.state.next_tablet
        self._install(found, number, label, 0 if before is None else before.number, found.highest_term + 1)
        self._tablets.fence(number)
        return Staging(number, found)

    def install_snapshot(self, found: StagingImport, number: int, label: bytes, *, replaced: int = 0) -> None:
        """Create a tablet from the fetched files; durable on return. Requires: no group in flight.

        `number`: the first of two from `reserve_numbers`. `replaced`: a tablet that the same edit drops. The store's
        term only rises to that of the rows: call `CommittedRows.next_version` before sequencing writes to the tablet.
        """
        self._install(found, number, label, replaced, found.highest_term)
        if replaced:
            self._tablets.on_drop(replaced)

    def _install(self, found: StagingImport, number: int, label: bytes, replaced: int, term: int) -> None:
        dropped = with_dedupe_tablet(self._tablets.find(replaced)) if replaced else []
        try:
            self._health.require_open()
            self._groups.require_idle()
            term_edits = self._catalog.term_edits(term)
            files = self._catalog.files
            files.adopt([files.open(meta) for meta in {meta.file_name: meta for meta in found.metas}.values()])
        except BaseException:
            found.abandon()
            raise
        tablet = self._tablets.new(number, label, found.manifest.last_version)
        created = [(tablet, found.levels)]
        if found.manifest.records_version:
            records = self._tablets.new_dedupe_tablet(tablet, tablet.number + 1, found.manifest.records_version)
            created.append((records, found.records))
        self._tablets.change(created, dropped, [*term_edits, self._catalog.numbers_after(found.metas)])
        self._maintenance.schedule()

    def stage(self, staging: Staging, batch: TailBatch) -> None:
        """Log and apply the writes of the batch that the staging tablet does not have yet.

        They are not synced on return: call `StoreLog.sync_soon`, or rely on the durability mode; in `always`, the next
        group syncs them. As before a group, check `WriteAdmission.stalled` and `delay_s` first.

        Raises the error of `WriteAdmission.refusal`, `StorageError` (the store is then poisoned), or `InvalidArgument`,
        without any change, for a batch that does not continue the previous one. Requires: no group in flight.
        """
        self._admission.require()
        self._groups.require_idle()
        tablet = self._tablets.find(staging.number)
        writes = staging.news_of(batch)
        if not writes:
            return
        self._catalog.raise_term(max(write.term for write in writes) + 1)
        if tablet.records is None and any(write.records for write in writes):
            self._tablets.create_dedupe_tablets([tablet])
        numbers = [tablet.number, 0 if tablet.records is None else tablet.records.number]
        rows = [write.rows(numbers[write.records]) for write in writes]
        for entry in rows:
            entry.expiries = shifted(entry.expiries, staging.shift_ms)
        size = self._log.append(rows, self._clock.tick())
        self._admission.backpressure.note_group(size, self._catalog.most_level0_tables)
        for entry in rows:
            self._groups.active_bytes += apply_rows(entry, self._catalog.tablets)
        staging.note(writes)
        segment = self._log.segment
        if self._options.durability == "always" and segment.offset - segment.synced_offset > STAGED_UNSYNCED_BYTES:
            # Sync now, in the background, so that no group or freeze has to wait for it later.
            self._log.sync_soon(lambda _: None)
        self._freezer.freeze_if_full()

    def adopt_staging(self, number: int, label: bytes) -> None:
        """Give a staging tablet its final label and let it accept writes; durable on return.

        This also works after a restart, and can be repeated.
        """
        tablet = self._tablets.find(number)
        self._catalog.relabel(with_dedupe_tablet(tablet), label)
        tablet.fenced = False
