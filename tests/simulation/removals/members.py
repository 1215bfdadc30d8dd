"""The rules for a change of members, and for unsynced rows: (scenario, finding, edits), as in __init__.py."""

from shardkv_node.backup.pins import Pins, PrimaryPins
from shardkv_node.replication.core import rollback_detection
from tests.node.replication.membership.scopes import FIXES

GONE = "Acknowledged keys are gone"

MEMBER_REMOVALS = {
    "P18/moved": (
        "primary_is_rolled_back_while_its_witness_is_moved",
        GONE,
        *FIXES["P18 a witness counts while it is moved"][2:],
    ),
    "P18/drained": (
        "primary_is_rolled_back_while_its_witness_is_drained",
        GONE,
        (rollback_detection.awaited_witnesses, "settings.away_ms", "0"),
    ),
    "synced-barrier": (
        "power_fails_after_a_backup",
        "the power loss took",
        (Pins._sync, "if self._needs_sync", "if False"),
    ),
    "synced-barrier/full": (
        "backup_of_a_node_whose_disk_takes_no_writes",
        "A full node cannot be backed up",
        (Pins._sync, "if not store.health.poisoned", "if True"),
    ),
    "synced-barrier/poisoned": (
        "backup_of_a_node_whose_disk_takes_no_writes",
        "the power loss took",
        (Pins._sync, "elif store.log.segment.needs_sync", "elif False"),
    ),
    "synced-barrier/restore-point": (
        "power_fails_after_a_restore_point",
        "the power loss took",
        (PrimaryPins.resume, "if self._request.is_mark", "if False"),
    ),
}
