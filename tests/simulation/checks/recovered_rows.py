"""The check that a power loss takes a shard back to an earlier state, and not to one that it never had.

If a node finds a row again at its start, it must also find every row that it had applied to that tablet before.
"""

from collections import defaultdict
from contextlib import suppress

from shardkv.errors import StorageError
from shardkv_node.engine.log.entries import as_stored
from shardkv_node.engine.memtable.cells import cell_version
from shardkv_node.engine.rows.columns import DELETE, expand_kinds, expand_u64
from tests.simulation.world import scheduler


class RecoveredRows:
    def __init__(self, cluster):
        self._cluster = cluster
        self._applied = defaultdict(lambda: defaultdict(dict))
        """By node, tablet and key: the logged and the stored version of its last row. They differ for a copied row. The
        stored one is 0 if a compaction may remove the row."""
        cluster.on_node_opened.append(self._check)

    def on_applied(self, rows):
        count, tablets = len(rows.keys), self._applied[scheduler.current().name]
        numbers = [rows.tablets] * count if isinstance(rows.tablets, int) else rows.tablets
        kept = as_stored(rows)
        columns = expand_u64(rows.versions, count), expand_kinds(kept.kinds, count), expand_u64(rows.expiries, count)
        columns = expand_u64(kept.versions, count), *columns
        for number, key, stored, logged, kind, expiry_ms in zip(numbers, rows.keys, *columns, strict=True):
            tablets[number][key] = logged, 0 if kind == DELETE or expiry_ms else stored

    def _check(self, machine):
        applied, tablets = self._applied.pop(machine.name, {}), machine.process._store.catalog.tablets
        if machine.name in self._cluster.copies.lost_nodes or machine.last_used:
            return
        for number in sorted(applied.keys() & tablets.keys()):
            with suppress(StorageError), scheduler.stopped_clock():  # a story may have damaged a table
                rows, tablet = applied[number].items(), tablets[number]
                versions = {key: logged for key, (logged, stored) in rows if stored}
                lost = {key: logged for key, (logged, stored) in rows if stored and raw_version(tablet, key) < stored}
                last = max((version for key, version in versions.items() if key not in lost), default=0)
                if gaps := sorted(key for key, version in lost.items() if version <= last):
                    scheduler.found(f"{machine.name} has recovered version {last:#x}, but not the rows of {gaps[:3]}.")


def raw_version(tablet, key):
    """Return the version of a key's last row, also of a deleted or expired one. 0: it has none."""
    if (cell := tablet._cell(key)) is not None:
        return cell_version(cell)
    stored = tablet.view.tables.find(key)
    return 0 if stored is None else cell_version(stored)
