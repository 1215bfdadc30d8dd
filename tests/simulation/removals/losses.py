"""The rules of `restore --lost` (F8), and of old copies: (scenario, finding, edits), as in __init__.py."""

from shardkv.backup.following.series_writer import SeriesWriter
from shardkv.backup.restoring.lost_keys import _states_before
from shardkv.backup.restoring.lost_shards import LostShards
from shardkv.backup.restoring.states import KeyspaceState
from shardkv.control.recovery import rebuilding
from shardkv.control.shards import shard_changes
from shardkv_node.engine.catalog import Catalog
from shardkv_node.engine.split_merge.ingest_behind import IngestBehind
from shardkv_node.transactions.home import Home
from shardkv_node.transactions.locking import Locker

RESHAPED = "only_copies_are_lost_and_their_shards_reshaped"
MISSING = "did not bring back"

LOSS_REMOVALS = {
    "reused-id": (
        "outdated_metadata_gives_out_shard_ids_without_a_witness",
        "deleted the last copy",
        (rebuilding.reused_id, "if each.id in bounds and", "if False and"),
    ),
    "F8/before": (RESHAPED, MISSING, (KeyspaceState.is_before, "< loss.term", ">= 0")),
    "F8/passed-on": (RESHAPED, MISSING, (shard_changes._inherited_losses, "for loss in each.losses", "for loss in ()")),
    "F8/newer": (
        RESHAPED,
        "back from",
        (IngestBehind._finish, "*self._saved_runs(), *runs_of(above)", "*runs_of(above), *self._saved_runs()"),
    ),
    "F8/deletes": (RESHAPED, "deleted since", (Catalog.keeps_deletes, "return self", "return False and self")),
    "F8/ranges": (RESHAPED, "deleted since", (IngestBehind._deleted_ranges, ", *found", ",")),
    "T56/ranges": (RESHAPED, "deleted since", (Locker.lock_to_commit, "if participant.deleted_ranges:", "if False:")),
    "T56/keys": (RESHAPED, "deleted since", (Home._delete_lost_keys, "if absent:", "if False:")),
    "F8/older": (
        "shard_continues_from_a_replica_that_was_behind",
        MISSING,
        (LostShards._begin, "min(self.versions.at(start), last_before_loss)", "0"),
    ),
    "F8/earlier": (
        "second_loss_takes_the_keys_that_were_put_back",
        MISSING,
        (_states_before, "_lacking(state, together)", "[]"),
    ),
    "F8/moment": (
        "second_loss_comes_before_the_next_moment",
        MISSING,
        (SeriesWriter.store_moment, "losses_of(snapshot.topology, self.keyspace)", "[]"),
    ),
    "F8/lacking": (
        "second_loss_takes_the_keys_that_were_put_back",
        MISSING,
        (shard_changes.losses_after, "in underlay.earlier", "in ()"),
    ),
}
