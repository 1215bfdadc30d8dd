"""The tablets of a store: creates and drops them, measures them, and rejects writes to them.

A tablet whose writes have ids also has a *hidden tablet*, which remembers these ids (writes/dedupe.py).

Invariants:
  - a tablet number that the manifest has synced is never reused, not even after a crash;
  - each change is one group of manifest edits: when the call returns, it is durable; if it fails, nothing has changed.
    With `waits=False`, it is durable only after `Catalog.when_synced`, and the caller must not rely on it before.
"""

from collections.abc import Callable, Iterable, Sequence

from shardkv.base.shared_map import SharedMap
from shardkv.errors import InvalidArgument
from shardkv_node.engine.catalog import Catalog
from shardkv_node.engine.log.store_log import StoreLog
from shardkv_node.engine.manifest.manifest import Edit, NumbersEdit
from shardkv_node.engine.manifest.recovery import RecoveredStore
from shardkv_node.engine.memtable.memtable import Memtable
from shardkv_node.engine.store_health import StoreHealth
from shardkv_node.engine.tables.meta import TableMeta
from shardkv_node.engine.tablets.size import TabletSize, middle_of, size_of
from shardkv_node.engine.tablets.tablet import Tablet
from shardkv_node.engine.writes.group_state import GroupState


class StoreTablets:
    """The tablets of one store."""

    def __init__(
        self, catalog: Catalog, log: StoreLog, health: StoreHealth, groups: GroupState, time_ms: Callable[[], int]
    ) -> None:
        self.on_drop: Callable[[int], None] = lambda number: None
        """Called with the number of each tablet that `drop` has dropped."""
        self.on_tables_gone: Callable[[], None] = lambda: None
        """Called after each change that drops tablets, whose tables may have stalled the writers."""
        self._by_number = catalog.tablets
        self._catalog = catalog
        self._health = health
        self._log = log
        self._groups = groups
        self._time_ms = time_ms
        link_hidden_tablets(catalog.tablets, catalog.tablets.values())

    def find(self, number: int) -> Tablet:
        """Return the tablet. Raises `InvalidArgument` if there is none, and `StoreClosed`."""
        tablet = self._by_number.get(number)
        if tablet is None or self._health.closed:
            self._health.require_open()
            raise InvalidArgument(f"This store has no tablet {number}.", detail={"tablet": number})
        return tablet

    @property
    def labels(self) -> SharedMap[int, bytes]:
        """Label of each tablet by its number, without hidden tablets."""
        return self._catalog.labels

    def labelled(self, label: bytes) -> list[int]:
        """Return the numbers of the tablets with this label, oldest first."""
        return sorted(number for number, found in self.labels.items() if found == label)

    # --- create and drop ---

    def create(self, label: bytes) -> int:
        """Create an empty tablet and return its number, which was never used in this store. Durable on return."""
        return self.create_many([label])[0]

    def create_many(self, labels: Sequence[bytes], *, waits: bool = True) -> list[int]:
        """Create an empty tablet for each label by one edit, and return their numbers."""
        self._health.require_open()
        created = [self.new(number, label, 0) for number, label in enumerate(labels, self._catalog.state.next_tablet)]
        self.change([(tablet, []) for tablet in created], waits=waits)
        return [tablet.number for tablet in created]

    def reserve_numbers(self, count: int) -> int:
        """Reserve this many tablet numbers, and return the first. Only the manifest may store them before
        `Catalog.when_synced`."""
        first = self._catalog.state.next_tablet
        self._catalog.commit([NumbersEdit(self._catalog.state.next_file, first + count)], waits=False)
        return first

    def drop(self, *numbers: int, waits: bool = True) -> None:
        """Drop tablets with one sync, and delete their data. Requires: no group in flight."""
        self._health.require_open()
        self._groups.require_idle()
        self.change([], [each for number in numbers for each in with_hidden_tablet(self.find(number))], waits=waits)
        for number in numbers:
            self.on_drop(number)

    def new(self, number: int, label: bytes, last_version: int) -> Tablet:
        """Return a tablet without rows in memory. `change` adds it to the store."""
        return Tablet(number, label, last_version, Memtable(), clock=self._time_ms)

    def change(
        self,
        created: Sequence[tuple[Tablet, Sequence[Sequence[TableMeta]]]],
        dropped: Sequence[int] = (),
        extra_edits: Sequence[Edit] = (),
        *,
        waits: bool = True,
    ) -> None:
        """Create and drop tablets by one atomic group of edits: see `Catalog.change_tablets`."""
        self._catalog.change_tablets(created, dropped, self._log.position, extra_edits, waits=waits)
        link_hidden_tablets(self._by_number, [tablet for tablet, _ in created])
        if dropped:
            self.on_tables_gone()

    # --- hidden tablets ---

    def ensure_hidden_tablets(self, numbers: set[int]) -> None:
        """Create the missing hidden tablets of these tablets, except fenced ones; durable on return."""
        tablets = [self._by_number[number] for number in numbers if number in self._by_number]
        without = [tablet for tablet in tablets if tablet.records is None and not tablet.fenced]
        if without:
            self.create_hidden_tablets(without)

    def create_hidden_tablets(self, tablets: Sequence[Tablet]) -> None:
        """Create the hidden tablets of these tablets, which have none; durable on return."""
        first = self._catalog.state.next_tablet
        self.change([(self.new_hidden_tablet(tablet, number, 0), []) for number, tablet in enumerate(tablets, first)])

    def new_hidden_tablet(self, tablet: Tablet, number: int, last_version: int) -> Tablet:
        """Return a hidden tablet for this tablet, without rows in memory. `change` adds it to the store."""
        return Tablet(number, tablet.label, last_version, Memtable(), clock=self._time_ms, records_of=tablet.number)

    # --- size and versions ---

    def size(self, number: int) -> TabletSize:
        """Estimate the size of the tablet: see tablets/size.py."""
        return size_of(self.find(number))

    def middle_key(self, number: int) -> bytes | None:
        """Return the key that splits the tablet into halves of about equal size.

        None if the tablet is too small, which means that its data blocks and memtables end with the same key.
        """
        return middle_of(self.find(number))

    def in_tables(self, number: int) -> bool:
        """Whether all writes to the tablet are in tables. If not, flush and wait for `Maintenance.on_progress`."""
        return self._groups.in_flight is None and self.find(number).in_tables

    def last_versions(self, number: int) -> tuple[int, int]:
        """Return the last version in the tablet and in its hidden tablet; 0 if there is none."""
        tablet = self.find(number)
        return tablet.last_version, 0 if tablet.records is None else tablet.records.last_version

    def flushed_versions(self, number: int) -> tuple[int, int]:
        """Return what `last_versions` does, but only for data in tables."""
        tablets = self._catalog.state.tablets
        parts = [tablets[part].flushed_version for part in with_hidden_tablet(self.find(number))]
        return parts[0], parts[1] if len(parts) > 1 else 0

    # --- fences ---

    def fence(self, number: int) -> None:
        """Reject writes to the tablet with `ShardUnavailable` until `Splitter.lift_fence`.

        Writes that are already logged are still applied, and reads continue. A fence does not survive a restart.
        """
        self.find(number).fenced = True

    def is_fenced(self, number: int) -> bool:
        """Whether writes are rejected, because of `fence` or the last phase of a split or merge."""
        return self.find(number).fenced


def recovered_tablets(recovered: RecoveredStore, time_ms: Callable[[], int]) -> dict[int, Tablet]:
    """Return the tablets found when the store was opened, by number, without their tables."""
    return {
        number: Tablet(
            number,
            tablet.label,
            recovered.last_versions[number],
            recovered.memtables[number],
            clock=time_ms,
            records_of=tablet.records_of,
        )
        for number, tablet in recovered.state.tablets.items()
    }


def link_hidden_tablets(tablets: dict[int, Tablet], new: Iterable[Tablet]) -> None:
    """Link each of the new tablets that is a hidden tablet to its data tablet."""
    for tablet in new:
        if tablet.records_of in tablets:
            tablets[tablet.records_of].records = tablet


def with_hidden_tablet(tablet: Tablet) -> list[int]:
    """Return the numbers of the tablet and of its hidden tablet, if it has one."""
    return [tablet.number] if tablet.records is None else [tablet.number, tablet.records.number]
