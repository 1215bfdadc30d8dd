"""The rules of the node's `sizes` package, each as the arguments of a `Removal`."""

from shardkv.control.commands import restore, sizes
from shardkv.topology import history
from shardkv_node.sizes import admission
from shardkv_node.sizes.admission import SizeAdmission
from shardkv_node.sizes.evictor import Evictor
from shardkv_node.sizes.keyspace import KeyspaceSize
from shardkv_node.sizes.service import SizeService
from shardkv_node.sizes.shard import ShardSize
from shardkv_node.transactions.home import Home
from shardkv_node.writes.write_frames import WriteSubmitter
from tests.simulation.checks.invariants import FINDING

EVICTED = "Keys were evicted"
FAILOVER = "primary_of_a_full_keyspace_fails"
FULL = "writes_meet_a_full_keyspace"
PARTS = "room_is_made_by_a_transaction"
SPARED = "cache_holds_a_lock_and_a_queue"
ROOM = "room_is_made_on_another_node"

SIZE_REMOVALS = {
    "Z1": (
        "eviction_is_turned_off_while_one_waits_for_the_disk",
        EVICTED,
        (KeyspaceSize.update, "shard.evictor = None\n            shard.size.candidates.clear()", "pass"),
    ),
    "Z2": (
        "eviction_is_turned_off_while_a_node_misses_the_metadata",
        EVICTED,
        (sizes.confirm_size, ".intersection(primaries)", ".intersection(())"),
    ),
    "Z3/outdated": (
        "metadata_from_before_eviction_was_turned_off_returns",
        EVICTED,
        (history.later_limits, "sorted(names)", "[]"),
    ),
    "Z3/saved": (
        "metadata_is_lost_just_after_eviction_was_turned_off",
        EVICTED,
        (history.ends_eviction, "return True", "pass"),
    ),
    "Z4": (
        "backup_of_a_keyspace_that_evicted_is_restored",
        "removed the limit",
        (restore.swap_some, "limit=replaced.limit, ", ""),
    ),
    "Z5": (
        "oldest_key_is_locked_by_a_transaction",
        "between its check and the commit",
        (Evictor.fill, "claims and self", "False and self"),
    ),
    "Z6": (
        "writers_are_faster_than_the_news_of_their_writes",
        "has grown to",
        (SizeAdmission.is_closed.fget, " or self.grown_bytes > self.step_bytes", ""),
    ),
    "Z7/retry": (
        FULL,
        "retry of an applied write",
        (SizeService._admit_one, "write.refusal = refusal", "write.refusal, write.token = refusal, None"),
    ),
    "Z7/shrinks": (FULL, "that shrinks is refused", (SizeAdmission.refusal, "growth.bytes <= 0 or ", "")),
    "Z7/whole": (FULL, "exceeds the maximum", (Home._commit_across, "(locked, growths)", "(locked, ())")),
    "Z7/reserve": (
        "queue_is_drained_in_a_full_keyspace",
        "has its error",
        (SizeAdmission.refusal, "growth.deletes and", "False and"),
    ),
    "Z7/leases": (
        "queue_is_drained_in_a_full_keyspace",
        "cannot be drained",
        (admission.growth_of_write, "expiry_ms and not value and", "False and"),
    ),
    "Z7/marks": (
        "empty_values_with_a_ttl_need_room",
        "has grown to",
        (admission.growth_of_write, " and is_lease(key, existing)", ""),
    ),
    "Z7/definitions": (
        "table_shrinks_in_a_full_keyspace",
        "is refused",
        (admission.growth_of, "if is_definition(key, size):", "if False:"),
    ),
    "Z10/final": (FAILOVER, "in place of KeyspaceFull", (SizeService._admit_one, "if write.again:", "if False:")),
    "Z10/recorded": (
        "late_copy_of_a_refused_write_finds_room",
        "was applied after its refusal",
        (WriteSubmitter.submit, "not (frame.again and self._committer.sized)", "True"),
    ),
    "Z9/write": (ROOM, "there is room", (SizeService._admit_one, "not item.has_fresh_sizes", "False")),
    "Z9/own-parts": (PARTS, "there is room", (KeyspaceSize._keep_exchanging, "gather(*commits)", "gather()")),
    "Z9/other-parts": (PARTS, "there is room", (KeyspaceSize.answer, "self._commits_in_progress()", "[]")),
    "Z9/commit": (ROOM, "there is room", (SizeService.wait_for_quota, " or keyspace.admission.may_refuse(size)", "")),
    "sizes/count": (
        "cache_stays_full_through_changes_and_faults",
        FINDING,
        (ShardSize.write, "if old_size:", "if old_size > 100:"),
    ),
    "Z11": (
        "old_size_arrives_after_a_newer_one",
        "keeps an old size",
        (KeyspaceSize._on_answer, "self._told.pop(node, None)", "self._told[node] = sizes"),
    ),
    "Z11/total": (
        "old_size_arrives_after_a_newer_one",
        "keeps an old size",
        (KeyspaceSize._on_answer, "self.add_up()", "pass"),
    ),
    "Z12": (
        "cache_exceeds_its_maximum_by_a_few_bytes",
        "free bytes goes on",
        (KeyspaceSize._decide, "if has_asked_all:", "if True:"),
    ),
    "Z13": (SPARED, "was evicted", (Evictor._move_hand, "map(lowest_unevictable.__gt__, kinds)", "repeat(True)")),
    "Z14/refused": (SPARED, "jobs answers", (SizeAdmission.kept_bytes.fget, "self.spared_bytes if", "0 if")),
    "Z14/drained": (SPARED, "be drained", (KeyspaceSize._decide, "admission.spared_bytes) +", "0) +")),
}
