"""The tables that recovery writes if the log has more rows than fit into one set of memtables.

Invariant: they become part of the store all at once, with the manifest that ends the recovery. Until then the log has
their rows, so a crash leaves only unreferenced files.
"""

from collections.abc import Callable, Iterable

import google_crc32c

from shardkv_node.engine.files import filenames
from shardkv_node.engine.files.vfs import Vfs
from shardkv_node.engine.manifest.manifest import ManifestState
from shardkv_node.engine.memtable.cells import unpack_cells
from shardkv_node.engine.memtable.memtable import Memtable
from shardkv_node.engine.tables.merger import Merger, run_of_entries
from shardkv_node.engine.tables.meta import TableOptions
from shardkv_node.engine.tables.output import TableOutput


def open_output(
    vfs: Vfs, directory: str, state: ManifestState, options: TableOptions, random_bytes: Callable[[int], bytes]
) -> TableOutput:
    """Return the writer of these tables."""
    job_id = _job_prefix(state) + random_bytes(2).hex()
    tables = filenames.table_directory(directory)
    return TableOutput(vfs, tables, job_id=job_id, file_number=state.next_file, options=options)


def remove_leftovers(vfs: Vfs, directory: str, state: ManifestState, names: Iterable[str]) -> None:
    """Delete the tables among `names` that interrupted recoveries of this state wrote, so that they cannot pile up.

    Other unreferenced tables must stay for now: the edit that has replaced them may not be on disk yet.
    """
    for name in sorted(set(names) - state.table_names()):
        number, job_id = filenames.parse_table_name(name) or (0, "")
        if number >= state.next_file and job_id.startswith(_job_prefix(state)):
            vfs.remove(filenames.table_path(directory, name))


def _job_prefix(state: ManifestState) -> str:
    """Return the half of the job id that all attempts share. The term rises once one of them succeeds."""
    return f"{google_crc32c.value(state.store_id + b'%d' % state.term):08x}"[:4]


def write_memtable(output: TableOutput, tablet: int, memtable: Memtable) -> None:
    """Write all rows to tables of their own, including deletes and expired rows."""
    parts = [unpack_cells(list(cells), list(cells.values())) for cells in memtable.parts() if cells]
    source = iter([run_of_entries(parts)])
    output.add_merged(tablet, Merger([source], drop_tombstones=False, now_ms=0), lambda _: None)
