"""Temporary files that return other data than they got, by edits of the real code."""

from shardkv.platform.spill import SpillFile

_CHANGED = "Values have changed"
_CORRUPTS = SpillFile.append, "memoryview(data)", "memoryview(bytes(data).replace(b'abc', b'cba'))"

TEMPORARY_FILE_REMOVALS = {
    "spill/groups": ("groups_wait_in_files_through_crashes", _CHANGED, _CORRUPTS),
    "spill/writes": ("writes_wait_for_a_lock_in_files", _CHANGED, _CORRUPTS),
    "spill/peers": ("slow_peers_wait_in_files", _CHANGED, _CORRUPTS),
    "spill/checksum": (
        "file_of_a_new_primary_is_damaged",
        _CHANGED,
        (SpillFile._read, "range(0, size,", "range(0, 0,"),
    ),
}
