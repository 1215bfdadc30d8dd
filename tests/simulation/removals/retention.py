"""The rules by which history and replication logs are freed (F9 and S11), each as the arguments of a `Removal`."""

from shardkv.backup.following import confirming
from shardkv.backup.following.series_writer import SeriesWriter
from shardkv_node.replication import retention

BEHIND = "log_is_kept_only_for_a_replica_that_is_behind"

RETENTION_REMOVALS = {
    "F9/free": ("follow_frees_what_it_has_stored", "stay on the nodes", (confirming.confirm, "& HOLDS", "& 0")),
    "F9/stored": (
        "follow_is_killed_with_changes_that_it_has_not_stored",
        "started over",
        (SeriesWriter._store, "    chunks = ", "    self._stored_cursor = self.watch().cursor\n    chunks = "),
    ),
    "S11/free": (BEHIND, "kept for nobody", (retention.useful_log_bytes, "_are_all_in_sync(node)", "False")),
    "S11/keep": (BEHIND, "needs a full copy", (retention.useful_log_bytes, "_are_all_in_sync(node)", "True")),
    "S11/copy": (
        "absent_replica_misses_more_than_a_full_copy",
        "more than a full copy",
        (retention.useful_log_bytes, "max(COPY_BYTES_MIN,", "max(1 << 30,"),
    ),
}
