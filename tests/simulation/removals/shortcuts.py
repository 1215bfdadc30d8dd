"""The rules that spare a transaction checks, syncs and waits, T38 to T41: (scenario, finding, edits)."""

from shardkv.topology.pages import add_watermarks
from shardkv.transactions.cluster import ClusterBackend
from shardkv.transactions.read_watermarks import AttemptMoment, OldKeys
from shardkv.transactions.reads import AttemptReads
from shardkv_node.reads import read_watermarks
from shardkv_node.service import NodeService
from shardkv_node.transactions import commutative_adds, home
from shardkv_node.transactions.early_lock_release import EarlyCommits
from shardkv_node.transactions.home import Home
from shardkv_node.transactions.participants import Participants
from shardkv_node.writes.committer import Committer
from tests.simulation.removals.commits import _returns

UNCHECKED = "unchanged_ranges_and_absent_keys_need_no_check", "checked again"
VANISHES = "key_vanishes_between_two_reads", "never existed"
PARALLEL = "parallel_reads_show_one_state", "never existed"
LATER_LOCK = "first_read_ignores_a_later_lock", "never existed"
PASSED = "no longer locked"
OVERTAKES = "addition_follows_an_early_commit", "An addition overtakes"
COUNTER = "callers_add_to_one_counter"

SHORTCUT_REMOVALS = {
    "T38/used": (*UNCHECKED, _returns(AttemptMoment.follows, False)),
    "T38/first": (*UNCHECKED, (OldKeys.note_page, "page.is_moment and", "False and")),
    "T38/deleted": (*VANISHES, (AttemptMoment.follows, " <= version", "")),
    "T38/generation": (*VANISHES, (AttemptMoment.follows, "generation == known_generation and ", "")),
    "T38/expired-in-memtable": (*VANISHES, _returns(read_watermarks._has_expired_row, False)),
    "T38/expired-in-table": (*VANISHES, (read_watermarks.last_change, "tablet.expiring_tables()", "()")),
    "T38/overdue": (
        "overdue_row_is_compacted",
        "never existed",
        _returns(read_watermarks.WatermarkReader._generation, "tablet.generation"),
    ),
    "T38/all-pages": (*VANISHES, (OldKeys.cover, "moment.pages < self._pages", "False")),
    "T38/all-shards": (*PARALLEL, (add_watermarks, "page.marks + part.marks", "page.marks or part.marks")),
    "T38/one-step": (*PARALLEL, (add_watermarks, " and page.marks == []", "")),
    "T38/sent-after": (
        "answer_arrives_after_a_later_check",
        "never existed",
        (AttemptReads._fetch, "answer, moment)", "answer, self._old.moment)"),
    ),
    "T38/lock-on-key": (*LATER_LOCK, (NodeService._read, "wait is None or", "True or")),
    "T38/lock-in-range": (*LATER_LOCK, (NodeService._make_page, "is_moment = is_one_step", "is_moment = True")),
    "T39/used": (
        "shards_that_are_only_read_store_nothing",
        "only read writes",
        _returns(Participants._needs_row, True),
    ),
    "T39/one-written": (
        "read_shard_checks_before_a_written_one_is_locked",
        PASSED,
        (home._may_commit_early, " or any(participant.keys for _, participant in others)", ""),
    ),
    "T39/absent": (
        "key_moves_between_the_checks_of_two_nodes",
        "never existed",
        (home._may_commit_early, "not has_absent_keys", "True"),
    ),
    "T39/synced": (
        "read_shard_loses_its_power_after_the_commit",
        "outlives the row",
        (Participants._needs_row, " or not is_synced", ""),
    ),
    "T39/confirmed": (
        "deposed_primary_confirms_nothing",
        "accepts an outdated read",
        (Participants.prepare, "if not must_store:", "if False:"),
    ),
    "T40/stuck": ("early_commit_is_stuck_on_full_disks", PASSED, _returns(EarlyCommits._lock_again, None)),
    "T40/partly": (
        "early_commit_with_one_stored_participant_is_stuck",
        PASSED,
        (Home._commit_across, "len(tickets) < len(others)", "False"),
    ),
    "T40/failed": (
        "disk_turns_read_only_under_an_early_commit",
        PASSED,
        (Home._attempt, "locked in self._early.undecided", "False"),
    ),
    "T40/period": (
        "period_ends_while_an_early_commit_is_synced",
        PASSED,
        (Committer.writes_hidden_rows, "write.hidden is not None", "write.hidden"),
    ),
    "T41/used": (COUNTER, "Additions take turns", _returns(commutative_adds.additions_of, "{}")),
    "T41/home": (COUNTER, "Additions conflict", (ClusterBackend.commit, "footprint.home", "None")),
    "T41/sums": (
        "addition_is_overtaken",
        "An addition is lost",
        (Home._write, "if locked.lock.added and", "if False and"),
    ),
    "T41/expired": (
        "counter_expires_with_a_read_row",
        "counter is back",
        (commutative_adds.AddingWrite.complete, "key in self._alive", "False"),
    ),
    "T41/elsewhere": ("callers_add_to_two_counters", "Additions conflict", _returns(commutative_adds.claim_on, None)),
    "T41/closed": (*OVERTAKES, (Home._prepare, "if only_checks:", "if False:")),
    "T41/not-early": (
        "addition_follows_an_early_commit",
        "An addition is lost",
        (home._may_commit_early, "locked.lock.has_shared or ", ""),
    ),
}
