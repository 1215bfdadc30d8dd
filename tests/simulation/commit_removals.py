"""The servers' rules of TRANSACTIONS.md, clause by clause: (scenario, finding, edits), as in removals.py."""

from shardkv_node.changes.change_task import SplitMergeTask
from shardkv_node.changes.reconciler import Reconciler
from shardkv_node.changes.replica_changes import ReplicaSplitMerge
from shardkv_node.claims.queue import ClaimQueue
from shardkv_node.claims.table import ClaimTable, LockWait
from shardkv_node.long_calls import RangeSteps
from shardkv_node.replication.core.primary import Primary
from shardkv_node.transactions import home, locking, parts
from shardkv_node.transactions.home import Home
from shardkv_node.transactions.leased_claims import LeasedClaims
from shardkv_node.transactions.locking import Locker
from shardkv_node.transactions.parts import Parts
from shardkv_node.transactions.shards import Shards


def _returns(function, value):
    return function, ":\n    ", f":\n    return {value}\n    "


TORN, TWICE, MISSED = "is torn", "applied twice", "misses an acknowledged commit"
LOCKED, OUTDATED = "writes_wait_for_what_a_part_has_read", "outdated_reads_are_refused"
EXPIRY, BETWEEN = "rows_expire_between_prepare_and_finish", "reads_come_between_commit_and_finish"
AGAIN, DEPOSED = "commit_is_sent_again", "deposed_primary_confirms_nothing"
FROZEN, ENDING = "client_freezes_with_many_reservations", "reservations_end_with_their_request_or_period"
_DRAIN = "await self._context.transactions.drain(self.step.shards)"

COMMIT_REMOVALS = {
    "T1/reads": (LOCKED, "lock of a key", (Locker.lock, "{*part.read_keys}", "set()")),
    "T1/ranges": (LOCKED, "lock of a range", (Locker.lock, "part.ranges, owner", "[], owner")),
    "T1/writes": (BETWEEN, MISSED, (Locker.lock, "{*part.keys}", "set()")),
    "T2/versions": (OUTDATED, "outdated read commits", _returns(Locker._check_versions, None)),
    "T2/phantoms": (OUTDATED, "phantom commits", _returns(Locker._check_range, None)),
    "T2/sums": (EXPIRY, "counter restarts", (Locker._compute, "if row is None else row[0]", "")),
    "T2/confirmed": (DEPOSED, "current read outdated", (Locker.lock, "await self._shards.confirm([period])", "pass")),
    "T2/bad-sum": (OUTDATED, "hides a conflict", _returns(home._rank, 0)),
    "T3/locked": ("lease_expires_before_its_holder_commits", "reads as expired", _returns(Locker._lock_expiring, None)),
    "T3/kept": (EXPIRY, "expired row returns", (locking.write_of, 'DELETE, b""', "PUT, values[place]")),
    "T3/stuck": (
        "lease_expires_while_a_commit_is_stuck",
        "reads as expired",
        (Home._write, "min(locked.expiring.values(), default=0)", "0"),
    ),
    "T4/writes": (LOCKED, "overtakes", _returns(ClaimTable.admit, "writes")),
    "T4/conditions": (
        "conditional_put_meets_a_lock",
        "condition holds",
        (ClaimTable.admit, "_claim_of(write)", "Claim(Purpose.WRITE, write.tablet, exclusive={*write.keys})"),
    ),
    "T4/in-flight": ("put_is_in_flight_when_a_part_is_checked", "is lost", _returns(ClaimTable._wait_for_group, None)),
    "T5/reads": (BETWEEN, "A get misses", _returns(LockWait.locked_rows, {})),
    "T5/scans": (BETWEEN, "A scan misses", _returns(LockWait.for_range, None)),
    "T5/counts": (BETWEEN, "count or delete misses", (RangeSteps._page, "if tablet in claims.queues", "if False")),
    "T5/later": (
        "lease_expires_while_a_read_waits",
        "can starve",
        (ClaimQueue.locks_for_reads, "lock.number <= since", "True"),
    ),
    "T5/ttl": (
        "lease_expires_while_a_read_waits",
        "reads as expired",
        (ClaimQueue.locks_for_reads, " or lock.has_ttl", ""),
    ),
    "T6/part": ("power_fails_on_a_prepared_part", TORN, (Parts._store, ", sync=True", "")),
    "T6/record": ("power_fails_on_the_home", TORN, (Home._write, "hidden, hidden is not None", "hidden, False")),
    "T6/finish": ("power_fails_on_a_finished_part", TORN, (Parts._end, "bool(write.keys)", "False")),
    "T7/loaded": ("part_is_served_again_after_a_restart", MISSED, _returns(Parts.restore, None)),
    "T7/earlier-writes": (
        "period_ends_while_a_part_is_synced",
        TORN,
        (Reconciler._serve, "self._context.committer.writes_hidden_rows(tablet)", "False"),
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
    "T10/final": (AGAIN, "late copy commits", (Home._refuse, "isinstance(error, FINAL_REFUSALS)", "False")),
    "T10/repeat": (AGAIN, TWICE, (Home._commit_across, "if write.is_repeat:", "if False:")),
    "T10/whole": (AGAIN, TWICE, (home._with_id, "frame.again, True", "frame.again, False")),
    "T11/ticket": ("prepare_and_finish_arrive_twice", TWICE, (parts._parts_of, "if ticket is None:", "if True:")),
    "T11/repeated": ("finish_is_lost", TORN, (Home._finish, "if not left:", "if True:")),
    "T11/resumed": ("home_restarts_with_a_record", TORN, _returns(Home.restore, None)),
    "T11/confirmed": (DEPOSED, "part that it lacks", (Parts.finish, "if absent:", "if False:")),
    "T12/reserve": (
        "disk_fills_between_prepare_and_finish",
        "is left",
        (Parts._end, "bool(write.keys), True", "bool(write.keys), False"),
    ),
    "T12/size": ("node_holds_too_many_parts", "too many parts", (Parts._store, "> STORED_BYTES_MAX", "< 0")),
    "T13/ask": ("home_stays_down", "is left", _returns(Parts._ask, None)),
    "T13/running": (
        "part_asks_while_another_is_slow",
        TORN,
        (Home.answer, "request.attempt in state.running", "False"),
    ),
    "T13/record": (
        "part_asks_while_the_home_has_an_old_route",
        TORN,
        (Home.answer, "request.attempt in state.committed", "False"),
    ),
    "T13/confirmed": (DEPOSED, "attempt dead", (Home.answer, "await self._shards.confirm([period])", "pass")),
    "T14/split": ("range_split_meets_a_part", TORN, (SplitMergeTask._fence, _DRAIN, "pass")),
    "T14/replicas": ("replicated_split_meets_a_part", TORN, (ReplicaSplitMerge._fence, _DRAIN, "pass")),
    "T14/engine": (
        "merge_meets_a_part",
        "refuses the FINISH",
        (SplitMergeTask._rewrite_after, "await last_rows()", "pass"),
    ),
    "T14/records": ("merge_meets_a_record", TORN, (Shards._is_quiet, " or state.committed", "")),
    "T14/refuses": ("commits_keep_coming_during_a_split", "keep a split", _returns(Shards.require_undrained, None)),
    "T16/brief": (DEPOSED, "confirms a check", (LeasedClaims.claim, "    if is_brief:", "    if False:")),
    "T16/released": (DEPOSED, "confirms a lock", (LeasedClaims.release, "await self._shards.confirm(checked)", "pass")),
    "T16/expired": ("lease_expires_during_a_check", "confirms an expired row", _returns(Locker.expired_key, None)),
    "T19/lease": (FROZEN, "blocks a writer", _returns(LeasedClaims._run_out, None)),
    "T19/client": (FROZEN, "blocks a writer", (LeasedClaims._run_out, "self._claims.refuse(waiting)", "pass")),
    "T19/deadline": (ENDING, "end of its request", (LeasedClaims._reserve, "claim, timeout_s)", "claim, None)")),
    "T19/connection": (ENDING, "end of its request", _returns(LeasedClaims.on_gone, None)),
    "T19/period": (ENDING, "outlasts its period", _returns(ClaimTable.end_period, None)),
    "T20/replaced": (
        "commit_replaces_its_reservations",
        "its commit",
        (Locker.lock_to_commit, "if owner:", "if False:"),
    ),
}
