"""The rules of TRANSACTIONS.md, clause by clause: (scenario, finding, edits), as in __init__.py."""

from shardkv.transactions.cluster import ClusterBackend
from shardkv.transactions.footprint import Footprint
from shardkv.transactions.pinned_rows import PinnedRows
from shardkv.transactions.read_watermarks import OldKeys
from shardkv.transactions.reads import AttemptReads
from shardkv.transactions.retries import Retries
from shardkv_node.engine.writes import hidden_keys
from shardkv_node.reads.long_calls import RangeSteps
from shardkv_node.reads.many_scans import ManyScans
from shardkv_node.replication.core.primary import Primary
from shardkv_node.shard_changes.change_task import SplitMergeTask
from shardkv_node.shard_changes.reconciler import Reconciler
from shardkv_node.shard_changes.replica_changes import ReplicaSplitMerge
from shardkv_node.snapshots.write_barrier import WriteBarrier
from shardkv_node.transactions import home, locking, participants
from shardkv_node.transactions.home import Home
from shardkv_node.transactions.leased_claims import LeasedClaims
from shardkv_node.transactions.locking import Locker
from shardkv_node.transactions.participants import Participants
from shardkv_node.transactions.reserved_reads import ReservedRead
from shardkv_node.transactions.shards import Shards
from shardkv_node.transactions.slow_peers import SlowPeers
from shardkv_node.writes.claims.queue import Claim, ClaimQueue
from shardkv_node.writes.claims.table import ClaimTable, LockWait
from shardkv_router.claims import Claims


def _returns(function, value):
    return function, ":\n    ", f":\n    return {value}\n    "


TORN, TWICE, MISSED = "is torn", "applied twice", "misses an acknowledged commit"
LOCKED, OUTDATED = "writes_wait_for_what_a_participant_has_read", "outdated_reads_are_refused"
SWAP = "keyspace_is_replaced_during_an_attempt"
LATE_TTL = "ttls_start_at_the_commit_although_a_participant_is_late"
EXPIRY, BETWEEN = "rows_expire_between_prepare_and_finish", "reads_come_between_commit_and_finish"
AGAIN, DEPOSED = "commit_is_sent_again", "deposed_primary_confirms_nothing"
FROZEN, ENDING = "client_freezes_with_many_reservations", "reservations_end_with_their_request_or_period"
OVERDUE, OTHERS = "reserved_row_outlives_its_ttl", "other_transactions_meet_an_overdue_row"
EARLIER, RUN_OUT = "overdue_row_meets_an_earlier_call_and_a_barrier", "reservation_ends_before_its_rows_are_read"
COUNTING, LONG = "functions_count_keys_that_expire", "long_function_meets_transfers"
HOT, ENDS_EARLY = "slow_function_on_hot_keys", "calls_end_early_with_reservations"
IN_DOUBT, LINGERS = "waiters_for_a_commit_in_doubt_let_others_pass", "finish_shares_a_sync_unless_it_is_awaited"
_DRAIN = "await self._context.transactions.drain(self.step.shards)"

COMMIT_REMOVALS = {
    "T1/reads": (LOCKED, "lock of a key", (Locker.lock, "{*participant.read_keys}", "set()")),
    "T1/ranges": (LOCKED, "lock of a range", (Locker.lock, "participant.ranges, owner", "[], owner")),
    "T1/writes": (BETWEEN, MISSED, (Locker.lock, "{*participant.keys}", "set()")),
    "T2/versions": (OUTDATED, "outdated read commits", _returns(Locker._check_versions, None)),
    "T2/phantoms": (OUTDATED, "phantom commits", _returns(Locker._check_range, None)),
    "T2/sums": (EXPIRY, "counter restarts", (Locker._compute, "if row is None else row[0]", "")),
    "T2/confirmed": (DEPOSED, "current read outdated", (Locker.lock, "await self._shards.confirm([period])", "pass")),
    "T2/bad-sum": (OUTDATED, "hides a conflict", _returns(home._rank, 0)),
    "T3/locked": ("lease_expires_before_its_holder_commits", "reads as expired", _returns(Claim.keep_alive, None)),
    "T3/checked": ("lease_expires_during_a_check", "reads as expired", _returns(Claim.keep_alive, None)),
    "T3/restored": (
        "overdue_part_is_served_again_after_a_restart",
        "reads as expired",
        (Participants.restore, "in stored.expiring", "in ()"),
    ),
    "T3/shared": (
        "far_off_ttl_delays_no_reader",
        "far from its expiry",
        (Claim.keep_alive, "value, version,", "self.exclusive.add(key)\n    value, version,"),
    ),
    "T3/kept": (EXPIRY, "expired row returns", (locking.write_of, 'DELETE, b""', "PUT, values[place]")),
    "T3/stuck": (
        "lease_expires_while_a_commit_is_stuck",
        "reads as expired",
        (Home._write, "if locked.lock.alive", "if False"),
    ),
    "T4/writes": (LOCKED, "overtakes", _returns(ClaimTable.admit, "items")),
    "T4/conditions": (
        "conditional_put_meets_a_lock",
        "condition holds",
        (ClaimTable._claims_needed, "write.touched_keys", "write.keys"),
    ),
    "T4/turns": ("put_passes_a_queue_of_reservations", "whole queue", (ClaimQueue.add_write, "if second", "if False")),
    "T4/place": (
        "plain_calls_keep_their_place_behind_slow_commits",
        "loses its place",
        (ClaimTable._limit_wait, "claim.is_in_doubt or", "True or"),
    ),
    "T4/in-flight": (
        "put_is_in_flight_when_a_participant_is_checked",
        "is lost",
        _returns(ClaimTable._wait_for_group, None),
    ),
    "T5/reads": (BETWEEN, "A get misses", _returns(LockWait.locked_rows, {})),
    "T5/many scans": (BETWEEN, "many ranges", (ManyScans._answer, "if self._claims.queues:", "if False:")),
    "T5/scans": (BETWEEN, "A scan misses", _returns(LockWait.for_range, None)),
    "T5/counts": (BETWEEN, "count or delete misses", (RangeSteps.page, "elif is_claimed:", "elif False:")),
    "T5/later": (
        "lease_expires_while_a_read_waits",
        "can starve",
        (ClaimQueue.locks_for_reads, "lock.number <= since", "True"),
    ),
    "T6/part": ("power_fails_on_a_prepared_participant", TORN, (Participants._store, ", sync=True", "")),
    "T6/record": ("power_fails_on_the_home", TORN, (Home._write, "hidden, hidden is not None", "hidden, False")),
    "T6/finish": ("power_fails_on_a_finished_participant", TORN, (Participants._end, "bool(write.keys)", "False")),
    "T7/loaded": ("participant_is_served_again_after_a_restart", MISSED, _returns(Participants.restore, None)),
    "T7/earlier-writes": (
        "period_ends_while_a_participant_is_synced",
        TORN,
        (Reconciler._serve, "self._context.committer.writes_hidden_rows(tablet)", "False"),
    ),
    "T7/withdrawn": (
        "period_ends_while_the_deletion_of_a_record_is_queued",
        "without a record",
        (Shards._forget, "self._context.committer.withdraw_queued(period.tablet)", "pass"),
    ),
    "T7/stuck": ("commit_is_stuck_on_full_disks", "declared dead", (Home.answer, "not period.is_settled", "False")),
    "T7/late-batch": (
        "commit_is_stuck_on_full_disks",
        "is not loaded",
        (Primary._on_applied, "leader.phase is Phase.READING", "False"),
    ),
    "T8/period": (
        "home_starts_another_period_during_prepare",
        TORN,
        (Home._write, "period.require_open()", "pass"),
        (Shards.submit, "period.require_open()", "pass"),
    ),
    "T8/tickets": (OUTDATED, "outdated read commits", (Home._prepare, "if errors:", "if False:")),
    "T9": (
        "home_does_not_learn_the_outcome_of_its_write",
        TORN,
        (Home._commit_across, "may_commit and isinstance(error, OutcomeUnknown)", "False"),
    ),
    "T10/refusal": (AGAIN, "has committed is refused", (Home.commit, "not (frame.again and frame.sessions)", "True")),
    "T10/final": (AGAIN, "late copy commits", (Home._refuse, "is_final(error)", "False")),
    "T10/repeat": (AGAIN, TWICE, (Home._commit_across, "if write.is_repeat:", "if False:")),
    "T10/whole": (AGAIN, TWICE, (home._with_id, "frame.again, True", "frame.again, False")),
    "T11/ticket": (
        "prepare_and_finish_arrive_twice",
        TWICE,
        (participants._participants_of, "if ticket is None:", "if True:"),
    ),
    "T11/repeated": ("finish_is_lost", TORN, (Home._finish, "if not left:", "if True:")),
    "T11/resumed": ("home_restarts_with_a_record", TORN, _returns(Home.restore, None)),
    "T11/confirmed": (DEPOSED, "prepare record that it lacks", (Participants.finish, "if absent:", "if False:")),
    "T12/reserve": (
        "disk_fills_between_prepare_and_finish",
        "is left",
        (Participants._end, "bool(write.keys), True", "bool(write.keys), False"),
    ),
    "T12/size": (
        "node_holds_too_many_participants",
        "too many prepare records",
        (Participants._store, "> STORED_BYTES_MAX", "< 0"),
    ),
    "T13/ask": ("home_stays_down", "is left", _returns(Participants._ask, None)),
    "T13/running": (
        "participant_asks_while_another_is_slow",
        TORN,
        (Home.answer, "request.attempt in state.running", "False"),
    ),
    "T13/record": (
        "participant_asks_while_the_home_has_an_old_route",
        TORN,
        (Home.answer, "request.attempt in state.committed", "False"),
    ),
    "T13/confirmed": (DEPOSED, "attempt dead", (Home.answer, "await self._shards.confirm([period])", "pass")),
    "T14/split": (
        "range_split_meets_a_participant",
        TORN,
        (SplitMergeTask._rewrite_after, "await last_rows()", "pass"),
    ),
    "T14/replicas": ("replicated_split_meets_a_participant", TORN, (ReplicaSplitMerge._fence, _DRAIN, "pass")),
    "T14/engine": (
        "merge_meets_a_participant",
        "refuses the FINISH",
        (SplitMergeTask._rewrite_after, "await last_rows()", "pass"),
        (SplitMergeTask._rewrite, "await self._fence()", f"{_DRAIN}; await self._fence()"),
    ),
    "T14/records": ("merge_meets_a_record", TORN, (Shards.is_quiet, " or state.committed", "")),
    "T14/refuses": ("commits_keep_coming_during_a_split", "keep a split", _returns(Shards.require_undrained, None)),
    "T15": ("audits_meet_transfers", "The total is", (AttemptReads._check, "version != versions[key]", "False")),
    "T15/kept": (
        "function_outlasts_its_reservation",
        "The total is",
        (AttemptReads._check, " or key in self._kept_keys", ""),
    ),
    "T16/absent": (
        "absent_key_comes_and_goes_between_reads",
        "in neither key",
        (AttemptReads._check, " or not all(map(versions.__getitem__, earlier))", ""),
    ),
    "T16/ranges": ("scans_meet_transfers", "The total is", (AttemptReads._check, "yield check, self._timeout_s", "")),
    "T16/brief": (DEPOSED, "confirms a check", (LeasedClaims.claim, "    if is_brief:", "    if False:")),
    "T16/released": (DEPOSED, "confirms a lock", (LeasedClaims.release, "await self._shards.confirm(checked)", "pass")),
    "T36": ("overlapping_reads_meet_writes", "not repeatable", _returns(Footprint._require_found_keys, None)),
    "T37/reads": (SWAP, "before a read", _returns(AttemptReads.require_one_keyspace, None)),
    "T37/keys": (SWAP, "a check of keys", (AttemptReads._check, " | WANT_FIRST_IDS", "")),
    "T37/ranges": (SWAP, "a check of a range", (LeasedClaims._participants_of, "raise keyspace_replaced()", "pass")),
    "T37/snapshot": (SWAP, "before a snapshot", (AttemptReads.pin, "self._pinned.first_id", "None")),
    "T37/commit": (SWAP, "before the commit", (Home.commit, "raise keyspace_replaced()", "pass")),
    "T37/reserved": (SWAP, "reserved rows", (ClusterBackend.reserve, "rows.first_id", "None")),
    "T19/lease": (FROZEN, "blocks a writer", _returns(LeasedClaims._run_out, None)),
    "T19/client": (FROZEN, "blocks a writer", (LeasedClaims._run_out, "self._claims.refuse(waiting)", "pass")),
    "T19/deadline": (ENDING, "end of its request", (LeasedClaims._reserve, "claim, timeout_s)", "claim, inf)")),
    "T19/connection": (ENDING, "end of its request", _returns(LeasedClaims.on_gone, None)),
    "T19/period": (ENDING, "outlasts its period", _returns(ClaimTable.end_period, None)),
    "T20/replaced": (
        "commit_replaces_its_reservations",
        "its commit",
        (Locker.lock_to_commit, "if owner:", "if False:"),
    ),
    "T20/reserved": (HOT, "calls have failed", (Retries.begin, "self._reserve(self._attempt.footprint)", "()")),
    "T20/redis": (
        "redis_commands_read_keys_that_expire",
        "MGET of expiring keys failed",
        (Retries.begin, "self._reserve(self._attempt.footprint)", "()"),
    ),
    "T20/release": (ENDS_EARLY, "A call has ended", (Retries.end, "self._backend.release()", "()")),
    "T20/cancel": (ENDS_EARLY, "A call has ended", (Retries._reserve, "except BaseException:", "except ():")),
    "T20/expiring": (COUNTING, "do not take turns", _returns(Locker.keys_expiring_soon, "set()")),
    "T21/lingers": (LINGERS, "groups on a participant", _returns(Participants._is_awaited, True)),
    "T21/awaited": (LINGERS, "FINISH that lingers", _returns(ClaimTable.note_waiter, None)),
    "T22/used": ("old_keys_are_read_in_one_round", "2 rounds instead of 1", _returns(OldKeys.cover, False)),
    "T22": (
        "audits_meet_transfers",
        "The total is",
        (OldKeys.note_read, "known.get(watermark[0], _NO_WATERMARK)[1]", "watermark[1]"),
    ),
    "T23/read": (COUNTING, "fails while keys expire", (ClusterBackend._read_reserved, "if not (", "if True or (")),
    "T23/kept": (OVERDUE, "reads as expired", (ReservedRead._read, "if expiry_ms:", "if False:")),
    "T23/passed-on": (OVERDUE, "expiry is a conflict", _returns(Locker._take_over_rows, None)),
    "T23/renewed": (RUN_OUT, "does not restart", _returns(LeasedClaims._renew, None)),
    "T23/once": (RUN_OUT, "renewed twice", (LeasedClaims._renew, "if not lease.is_renewed", "if True")),
    "T23/again": (RUN_OUT, "two moments", (Claims._read, "if len(by_node(participants)) > 1 and", "if False and")),
    "T23/confirmed": (
        "deposed_primary_returns_no_reserved_rows",
        "without the followers",
        (LeasedClaims.read, "await self._shards.confirm(", "("),
    ),
    "T24/pinned": (LONG, "quadratic", (AttemptReads.verify, "if self._may_pin and", "if False and")),
    "T24/compared": (LONG, "The total is", (PinnedRows.compare, "self._versions[key] != version", "False")),
    "T25": (
        "function_reads_expiring_keys_one_by_one",
        "attempts",
        (ClusterBackend.reserve, "if is_outgrown and", "if False and"),
    ),
    "T26/gets": (OVERDUE, "in a get", _returns(LockWait._overdue_rows, {})),
    "T26/ranges": (OVERDUE, "in a scan", _returns(ClaimTable.holders_in_range, [])),
    "T26/commits": (OTHERS, "in a commit", _returns(Locker._require_expired, None)),
    "T26/failures": (OTHERS, "in a commit", (Locker._check_versions, "if row is None and self", "if False and self")),
    "T26/reservations": (OTHERS, "in a reservation", _returns(ReservedRead._require_expired, None)),
    "T26/later-calls": (EARLIER, "waits for a later one", (ClaimTable.end_later_calls, "> started_at", "is None")),
    "T26/barriers": (EARLIER, "in a snapshot", _returns(WriteBarrier._locks_on_overdue_rows, [])),
    "T27/patience": ("commits_on_a_slow_disk", "fails on a slow disk", _returns(SlowPeers.patience_s, 0)),
    "T27/behind": ("hung_participant_holds_no_key_of_the_home", "for a hung one", _returns(SlowPeers.is_behind, False)),
    "T29": (
        "callers_take_the_head_of_an_expiring_queue",
        "fails while keys expire",
        (ClusterBackend.reserve, "if self._open_scans:", "if False:"),
    ),
    "T35/commit": (
        LATE_TTL,
        "TTLs of a commit differ",
        (Participants._end, "time is not None and prepared_ms", "False"),
    ),
    "T35/clocks": (
        LATE_TTL,
        "TTLs of a commit differ",
        (Participants._end, "on_clock_of_participant(prepared_ms)", "clock_ms"),
    ),
    "T35/move": (
        "participant_with_a_ttl_moves_to_a_clock_that_is_ahead",
        "A move changes a TTL",
        (hidden_keys.shifted_prepare_record, "+= by_ms", "+= 0"),
    ),
    "T28": (IN_DOUBT, "that does not have it", _returns(ClaimTable.set_doubt, None)),
}
