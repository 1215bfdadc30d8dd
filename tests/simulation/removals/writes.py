"""Promises about writes, removed by edits of the real code. They show that the checks of these promises work."""

from shardkv.client.core.atomic_batch import OneShardBatchCall, bound_to_one_shard
from shardkv.control.recovery import survivors
from shardkv_node.engine.log.store_log import StoreLog
from shardkv_node.engine.writes import dedupe
from shardkv_node.engine.writes.sequencing import _Sequencer
from shardkv_node.replication.core.primary import Primary
from shardkv_node.replication.log import recovery
from shardkv_node.replication.log.storage import Storage
from shardkv_node.writes.committer import Committer
from shardkv_router.protocols.redis import group_commit

WRITE_REMOVALS = {
    "redis-group-commit/hurried": (
        "one_redis_client_of_a_counter_needs_a_lost_shard",
        "got an error",
        (group_commit._serve, "name.is_mixed and", "False and"),
    ),
    "applied-once": (
        "replies_are_lost",
        "applied twice",
        (_Sequencer.add, "if before is None else", "if before is None or not write.want_existed else"),
    ),
    "applied-once/record": (
        "write_arrives_twice",
        "applied twice",
        (dedupe.find, "if record is None or", "if True or"),
    ),
    "applied-once/known-rows": (
        "write_arrives_in_parts",
        "never applied",
        (dedupe.known_rows, "if not record.keys:", "if True:"),
    ),
    "applied-once/stale-write": (
        "write_arrives_after_the_next_of_its_session",
        "applied twice",
        (dedupe.stale_write_error, "if number == record.number:", "if True:"),
    ),
    "atomic-batch/one-shard": (
        "batch_meets_a_full_disk",
        "half applied",
        (bound_to_one_shard, "len(rows.keys) > 1", "False"),
    ),
    "atomic-batch/unknown-outcome": (
        "reply_of_a_batch_is_lost_and_its_shard_splits",
        "applied twice",
        (OneShardBatchCall._may_have_been_applied, "bool(self.unknown)", "False"),
    ),
    "synced": (
        "ledger_on_single_copies",
        "has synced it",
        (Committer._commit, "self._must_sync or group.sync", "group.sync"),
    ),
    "synced-on-replicas": (
        "ledger_on_three_replicas",
        "has synced it",
        (Storage.when_durable, "self.segments.synced == self.segments.appended", "True"),
        (Storage.is_durable, "not count or", "True or"),
    ),
    "confirmed-afterward": (
        "ledger_on_three_replicas",
        "has answered a later request",
        (Primary._result_of, "in leader.required", "in leader.required[:1]"),
    ),
    "recovered": (
        "ledger_on_three_replicas",
        "would lose the batch",
        (recovery.skip_applied, " and chain.pending[0].link.previous.version < last_version", ""),
    ),
    "best-remaining-copy": (
        "returning_replica_has_the_last_copy_of_a_split_shard",
        "deleted the last copy",
        (survivors.after_loss, "if parents:", "if False:"),
    ),
    "sync-overtakes-interval": (
        "seats_are_booked_between_scheduled_syncs",
        "No progress",
        (StoreLog.start_sync, "if self._syncs and not delay_s", "if False"),
    ),
}
