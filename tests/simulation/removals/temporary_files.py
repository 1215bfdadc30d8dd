"""Temporary files that are not used, or return other data than they got, by edits of the real code."""

from shardkv.base.spill import SpillFile
from shardkv.transport.serving.admission.connection_memory import ConnectionMemory
from shardkv_node.replication.log.storage import Storage

_CHANGED = "Values have changed"
_UNCOUNTED = "memory that no budget counts"
_CORRUPTS = SpillFile.append, "memoryview(data)", "memoryview(bytes(data).replace(b'abc', b'cba'))"

TEMPORARY_FILE_REMOVALS = {
    "spill/groups": ("groups_wait_in_files_through_crashes", _CHANGED, _CORRUPTS),
    "spill/writes": ("writes_wait_for_a_lock_in_files", _CHANGED, _CORRUPTS),
    "spill/peers": ("slow_peers_wait_in_files", _CHANGED, _CORRUPTS),
    "spill/stall": (
        "own_write_passes_the_files_of_a_stalled_node",
        _UNCOUNTED,
        (Storage.apply, "self._is_first_held_back()", "False"),
    ),
    "spill/overdue": ("overdue_write_waits_in_a_file", _UNCOUNTED, (Storage.set_aside, "in chains for", "in () for")),
    "spill/left": (
        "writes_keep_their_room_after_their_sender_has_left",
        _UNCOUNTED,
        (ConnectionMemory.keep_until_answered, "else deadline", "else None"),
    ),
    "spill/checksum": (
        "file_of_a_new_primary_is_damaged",
        _CHANGED,
        (SpillFile._read, "range(0, size,", "range(0, 0,"),
    ),
}
