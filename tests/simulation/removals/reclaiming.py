"""The rules by which dead rows leave the disk (engine/reclaimer.py), each as the arguments of a `Removal`."""

from shardkv_node.engine.compaction import picker
from shardkv_node.engine.reclaimer import Reclaimer

DELETED, STAY = "large_values_are_deleted_beside_a_trickle_of_writes", "stay on the disks"

RECLAIM_REMOVALS = {
    "reclaim/expired": (
        "events_with_a_ttl_keep_coming",
        STAY,
        (picker.pick_expired, "if is_dead and", "if False and"),
        (Reclaimer._request_merge, "if number in", "if False and number in"),
    ),
    "reclaim/merge": (DELETED, STAY, (Reclaimer._request_merge, "if number in", "if False and number in")),
    "reclaim/flush": (DELETED, STAY, (Reclaimer.tick, "self._is_flush_due()", "False")),
    "reclaim/below": (
        "expired_table_hides_older_rows",
        "has returned",
        (picker.pick_expired, "for other in older", "for other in ()"),
    ),
}
