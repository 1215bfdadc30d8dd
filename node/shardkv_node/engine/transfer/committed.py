"""Writes rows that are already committed and durable elsewhere, in the replication log, with the versions they have.

Invariant: the store's term only rises to that of the rows, never beyond it. Otherwise two stores that follow each other
would raise their terms with every group.
"""

import time
from collections.abc import Callable, Collection, Sequence

from shardkv.base.hybrid_clock import steady_ms
from shardkv.errors import StorageError
from shardkv_node.engine.freezer import Freezer
from shardkv_node.engine.log.entries import RowsEntry
from shardkv_node.engine.log.syncer import Done
from shardkv_node.engine.rows.columns import SEQNO_BITS, deletes_only
from shardkv_node.engine.store_core import StoreCore, StorePart
from shardkv_node.engine.write_admission import WriteAdmission
from shardkv_node.engine.writes.apply import apply_rows

UNSYNCED_BYTES_MAX = 4 * 1024 * 1024
"""With more unsynced data, a sync starts in the background, so that no group, freeze or checkpoint waits long."""


class CommittedRows(StorePart):
    """The side of one store that faces the replication log."""

    def __init__(self, core: StoreCore, admission: WriteAdmission, freezer: Freezer) -> None:
        super().__init__(core)
        self._admission = admission
        self._freezer = freezer

    def last_version(self, number: int) -> int | None:
        """Return the last version in a tablet or its hidden tablet. None: there is no such tablet."""
        return max(self._tablets.last_versions(number)) if number in self._catalog.tablets else None

    def hidden_tablets(self, numbers: Sequence[int], *, create: bool) -> list[int]:
        """Return the hidden tablet of each tablet. A missing one is created, or else returned as 0."""
        tablets = [self._catalog.tablets[number] for number in numbers]
        if create and (without := [tablet for tablet in tablets if tablet.records is None]):
            self._tablets.create_hidden_tablets(without)
        return [0 if tablet.records is None else tablet.records.number for tablet in tablets]

    def accepts(self, retry: Callable[[], None], *, urgent: bool) -> bool:
        """Return whether `apply` may be called now. `urgent`: even during a stall.

        If it is only a group or a freeze that prevents it, `retry` is called after that.
        """
        if not self._groups.idle:
            if retry not in self._groups.waiting:
                self._groups.between_groups(retry)
            return False
        return self._health.may_change_files and (urgent or not self._admission.stalled_for_all)

    def stalled_tablets(self) -> Collection[int]:
        """Return the tablets whose primaries should send no more rows until compaction has caught up."""
        return self._admission.stalled_owners() if self._catalog.behind else ()

    def apply(self, rows: Sequence[RowsEntry], version: int, *, own: bool = False, encoded: bytes = b"") -> None:
        """Log the rows as one group, without waiting for a sync, and make them visible. `version`: at least their
        highest. Raises `StorageError`; the store is then poisoned.

        `own`: this store sequenced them. Only then do they delay its writers, which would otherwise starve: rows from
        other primaries keep coming during the delay. `encoded`: exactly these rows as msgpack, which saves a copy.
        """
        catalog = self._catalog
        if version >> SEQNO_BITS > catalog.state.term:
            catalog.raise_term(version >> SEQNO_BITS)
        self._log.append(rows, self._clock.tick(), encoded)
        if catalog.behind and own:
            self._admission.charge(rows)
        elif catalog.behind:
            self._admission.note_foreign_rows(rows)
        for entry in rows:
            self._groups.active_bytes += apply_rows(entry, catalog.tablets)
        if not self._health.space_until:  # the disk is at its reserve
            self._note_deletes(rows)
        segment = self._log.segment
        if segment.offset - segment.synced_offset > UNSYNCED_BYTES_MAX and not self._log.syncing:
            self._log.sync_soon(lambda _: None)
        self._freezer.freeze_if_full()

    def _note_deletes(self, rows: Sequence[RowsEntry]) -> None:
        for entry in rows:
            if deletes_only(entry.kinds):
                numbers = entry.tablets
                self._admission.tablets_with_deletes.update([numbers] if isinstance(numbers, int) else numbers)

    def sync(self, done: Done) -> None:
        """Call `done` once everything applied so far is on disk, or with the error."""
        self._log.sync_soon(done)

    def take_blocking_sync_s(self) -> float:
        """Return the length of the longest sync of the manifest that has blocked the loop since the last call."""
        seconds = self._catalog.blocking_sync_s
        self._catalog.blocking_sync_s = 0.0
        return seconds

    def next_version(self, above: int) -> int:
        """Use up a version that is higher than `above`. Later writes get higher ones, also after a restart."""
        self._catalog.raise_term(above >> SEQNO_BITS)
        self._groups.last_version = max(self._groups.last_version, above) + 1
        return self._groups.last_version

    def refusal(self, *, deletes_only: bool) -> StorageError | None:
        """Return why the store should get no more rows. `deletes_only`: not even deletes, which may use the reserve."""
        return self._admission.refusal(deletes_only=deletes_only)

    def time_ms(self) -> int:
        return self._clock.time_ms()

    def advance_clock(self, time_ms: int) -> None:
        """Move the expiry clock forward to this time, from where it keeps running."""
        if time_ms > self._clock.time_ms():
            self._clock.now_ms = steady_ms(time_ms, time.time_ns, time.monotonic_ns)
