"""The rules of shardkv/standby/STANDBY.md, in the form of __init__.py."""

from shardkv.backup import consistent_snapshot
from shardkv.backup.following import end_tracker, follow, promotion_watch, series_maintenance, series_writer
from shardkv.backup.location.promotions import PromotionRecords
from shardkv.client.core.cluster_bond import ClusterBond
from shardkv.control.commands import roles
from shardkv.control.status import role_status
from shardkv.standby import (
    copies,
    creating,
    divergence_check,
    expiry,
    peer_monitor,
    promotion,
    promotion_records,
    steps,
    stopping,
    switching,
)
from shardkv.standby.applier import Applier, note_undone
from shardkv.standby.overwrite_check import OverwriteCheck
from shardkv.standby.peer_monitor import PeerMonitor
from shardkv.standby.positions import Positions
from shardkv.standby.replication_lag import ReplicationLag
from shardkv.standby.running import StandbyRun
from shardkv.standby.source import StandbySource
from shardkv.standby.switching import _Switch
from shardkv.standby.writer import SoleWriter
from shardkv.topology import role_changes, start_history
from shardkv.topology.role import RoleDocument
from shardkv_node.process import NodeProcess
from shardkv_node.watch.reader import HistoryReader
from shardkv_node.writes.committer import Committer
from shardkv_router.snapshots import Snapshots

DIFFERS, CHANGED, SUM, BOTH = "differs from", "has changed the standby", "wrong sum", "Both sites"
_PROGRAMS, _READ = "programs_try_to_change_a_standby", "standby_is_read_within_a_moment"
_HALF, _RETURN = "source_and_applier_are_lost_within_a_moment", "source_returns_after_a_promotion"
_REHEARSAL, _SWITCH = "standby_rehearses_and_is_promoted_from_a_copy", "sites_switch_there_and_back"
_NOT_UNDONE = note_undone, "is_undone = True", "is_undone = False"
_SKIP_GAP = "setattr(position, 'point' if position.point else 'copy', end.name)"
_LAST_WAIT = (
    "self._freeze(theirs)\n            _wait_for_points(theirs, applier.source, applier.catch_up, self._limit.check)"
)
_BY_POINTS = "source_sees_a_promotion_only_in_the_changes_of_the_other_site"
_UNTOLD, _TWO = "promotion_without_the_location_is_repeated", "two_standbys_are_promoted_and_one_is_withdrawn"
_CHAIN, _CHAIN_AGE = "standby_of_a_standby_is_promoted", "source_of_a_standby_stops_following_its_own_source"
_CLOCK_AHEAD, _LATE = "clock_of_the_standby_was_ahead", "objects_arrive_late_and_in_any_order"
_NODE_DOWN, _REAL = "standby_gets_a_keyspace_while_a_node_is_down", "source_is_lost_during_a_rehearsal"
_EMPTIED, _UNHEARD = (
    "source_is_emptied_to_follow_an_unrelated_cluster",
    "promotion_is_undone_before_it_stops_its_source",
)
_PUT_BACK = "source_is_put_back_and_repeats_its_versions"
GIVEN_UP, FALLEN = "given up its data", "has fallen"
OLD, ACCEPTED, HIDES, LOW = "An old record", "An accepted promotion", "status hides", "too low"
_DEMOTE = "self._site.set_role(__import__('msgspec').structs.replace(role, state='standby', keyspace='p', peer='x'))"

STANDBY_REMOVALS = {
    "Y1": (
        "standby_misses_changes_that_are_pruned_and_a_restore",
        DIFFERS,
        (Applier._plan, "position.copy = end.name", _SKIP_GAP),
    ),
    "Y1/loss": ("standby_loses_a_disk", DIFFERS, (Applier._check_identity, 'point="", ', "")),
    "Y2": (_PROGRAMS, CHANGED, (Committer._commit, "refuse_others(self.role, items)", "items")),
    "Y2/commands": (_PROGRAMS, CHANGED, (roles.check_writer, "raise role.refusal()", "pass")),
    "Y2/id": (
        "frozen_applier_wakes_after_its_successor",
        DIFFERS,
        (SoleWriter.__init__, "os.urandom(", "bytes("),
        (
            SoleWriter._new_client,
            "return client",
            "client._sessions._session_numbers = iter(range(int.from_bytes(os.urandom(3)), 2**32))\n    return client",
        ),
    ),
    "Y2/ended": (
        "frozen_applier_wakes_after_a_promotion",
        "An old applier",
        (SoleWriter.__init__, "WRITER_MARK + ", "bytes(len(WRITER_MARK)) + "),
    ),
    "Y2/replicas": (
        "frozen_applier_wakes_before_it_adds_replicas",
        "An old applier",
        (SoleWriter.set_replicas, ", writer=self.id", ""),
    ),
    "Y2/confirm": ("node_of_the_source_misses_the_freeze", BOTH, (roles.confirm_role, "unreported & in_sync", "()")),
    "Y3": (_HALF, SUM, (Applier._apply, "self._save()", "")),
    "Y3/snapshot": (
        "standby_is_put_back_while_its_applier_runs",
        DIFFERS,
        (SoleWriter.write_positions, ", expected=expected", ""),
    ),
    "Y3/sync": ("standby_without_syncs_loses_power", DIFFERS, (Committer._commit, "group.sync = True", "pass")),
    "Y3/drop": (
        "range_is_written_while_its_drop_waits_for_a_shard",
        DIFFERS,
        (steps._is_cleared, "return ", "return 0 and "),
    ),
    "Y4": (_READ, SUM, (Snapshots._whole_moment, "[keyspace]", "[]")),
    "Y4/after": (
        "step_of_a_standby_starts_during_a_snapshot",
        SUM,
        (Snapshots._pin_under_barrier, "raise between_moments()", "pass"),
    ),
    "Y4/backup": (_READ, SUM, (consistent_snapshot._whole_moment, ", keyspaces):", ", []):")),
    "Y4/transactions": (_READ, SUM, (RoleDocument.check_transactions, "raise error", "pass")),
    "Y5": (_SWITCH, "has fallen", (NodeProcess._follow_role, "role.term_min", "0")),
    "Y5/expiry": (_RETURN, "lost its expiry", (SoleWriter.write, "any(expiries)", "False")),
    "Y6": (_HALF, SUM, (promotion._check_whole, "positions.between(topology)", "[]")),
    "Y6/first": (
        "standby_is_promoted_before_its_first_copy",
        "An empty standby",
        (promotion.complete_positions, "not positions.is_complete", "False"),
    ),
    "Y6/applier": (_RETURN, "has undone", (StandbyRun.run, "# Y6", f"\n                {_DEMOTE}")),
    "Y7": (_RETURN, BOTH, (promotion_records.write_records, "records.add(", "(")),
    "Y7/lock": (
        "source_finds_a_record_in_a_copy_while_it_waits_for_the_lock",
        BOTH,
        (follow.follow, "holds_lock = False\n        read_records()", "holds_lock = False"),
    ),
    "Y7/copy": (_REHEARSAL, BOTH, (promotion_watch.judge, "if not record.id:", "if True:")),
    "Y7/lag": (
        "source_sees_a_promotion_in_a_location_that_always_lags",
        BOTH,
        (PeerMonitor._fetch_role, " or role.changes == end.role_changes", ""),
    ),
    "Y7/points": (_BY_POINTS, BOTH, (PeerMonitor.read_location, "self._heed_promotion(", "(")),
    "Y7/owed": (
        "record_of_a_promotion_can_be_written_only_later",
        BOTH,
        (PeerMonitor.tell_sources, "if is_owed", "if False"),
    ),
    "Y7/untold": (_UNTOLD, "without the location has", (PeerMonitor._heed_promotion, "claim.stops", "True")),
    "Y7/chain": (_CHAIN, BOTH, (promotion._new_claim, "upstream.origins", "upstream.origins[:1]")),
    "Y7/accepted": (_BY_POINTS, ACCEPTED, (role_changes.reopen, "if each.term]", "if False]")),
    "Y7/unread": (
        "source_is_reopened_before_it_has_read_a_record",
        ACCEPTED,
        (stopping._unread_promotions, "role.followed_into", "()"),
    ),
    "Y7/later": (
        "source_is_reopened_before_its_standby_is_promoted",
        BOTH,
        (promotion_watch.judge, "role.since_by_old_rule", "role.since"),
    ),
    "Y7/taken-over": (
        "source_takes_over_again_from_its_promoted_standby",
        OLD,
        (promotion_watch.judge, "is_taken_over(role.taken_over,", "is_taken_over({},"),
        (promotion_watch.judge, "and is_mutual", "and False"),  # the claim of the switch would cover it
    ),
    "Y7/mutual": (
        "both_sites_are_promoted_after_an_interrupted_switch",
        "stopped each other",
        (promotion_watch.judge, "and is_mutual", "and False"),
    ),
    "Y7/withdrawn": (
        "promotion_is_undone_before_the_source_hears_of_it",
        OLD,
        (creating.create, "_withdraw(", "("),
    ),
    "Y7/withdrawn-points": (
        "promotion_is_withdrawn_but_its_last_restore_points_remain",
        OLD,
        (creating._withdraw, "ours.promotion_locations", "[]"),
    ),
    "Y7/followed-late": (
        "promotion_is_withdrawn_but_its_last_restore_points_remain",
        OLD,
        (RoleDocument.lacks_location, " or self.promotion", ""),
    ),
    "Y7/withdrawn-again": (
        "withdrawal_is_interrupted_and_repeated",
        OLD,
        (roles.set_role, "before.promotion_locations", "[]"),
    ),
    "Y7/withdrawn-after-switch": (
        "promotion_is_withdrawn_after_a_failed_switch",
        OLD,
        (roles.set_role, "before.promotion_locations", "[]"),
    ),
    "Y7/emptied": (
        "former_source_is_emptied_and_its_copy_is_cancelled",
        BOTH,
        (role_changes.become_standby, " taken_over={},", ""),
    ),
    "Y7/others": (
        _TWO,
        BOTH,
        (PromotionRecords.withdraw, "each.key != record.key", "False"),
        (PromotionRecords.refresh, "self._list()", "pass"),
    ),
    "Y7/rehearsal": (_REHEARSAL, "A rehearsal has", (promotion.promote, "if not is_rehearsal:", "if True:")),
    "Y7/old-record": (
        "promotion_of_0_8_0_keeps_its_rule",
        "An upgrade",
        (promotion_watch.judge, "== tag", "== record.tag"),
    ),
    "Y7/old-reopening": (
        "reopening_by_0_8_0_keeps_its_rule",
        "An upgrade",
        (promotion_watch.judge, "role.since_by_old_rule", "0"),
    ),
    "Y7/by-hand": ("writes_are_stopped_by_hand", BOTH, (role_changes.resume, "role.is_stopped_by_hand", "True")),
    "Y8": (_SWITCH, "is lost", (_Switch.hand_over, _LAST_WAIT, "self._freeze(theirs)")),
    "Y8/thaw": ("follow_dies_during_a_switch", "No site", (role_changes.cancel_switch, "== writer", "is None")),
    "Y8/timeout": ("location_hangs_during_a_switch", "No site", (_Switch.hand_over, "self._limit.start(", "(")),
    "Y8/successor": (
        "promotion_of_a_lost_third_site_would_stop_a_switch",
        "No site",
        (switching._check_lossless, "stopping_promotions(standby, positions)", "()"),
    ),
    "Y9": ("applier_stops_unnoticed", "hides the lag", (role_status._standby, "if is_plausible", "if True")),
    "Y10": ("client_meets_its_old_site_again", "has returned", (ClusterBond._is_successor, "is_later and ", "")),
    "Y10/rehearsal": (
        _REHEARSAL,
        "has used a rehearsal",
        (role_changes.open_for_writes, "ancestors=[] if is_rehearsal else ", "ancestors="),
    ),
    "Y10/chain": (
        _CHAIN,
        "do not move",
        (Positions.upstream, "{*origins, *source.ancestors, *further.ancestors}", "[role.peer]"),
    ),
    "Y10/source": (
        "client_starts_while_the_source_is_down",
        "stays",
        (ClusterBond.look_for_successor, '"standby"', "0"),
    ),
    "Y10/repeat": (
        "client_loses_its_site_before_an_answer",
        "twice",
        (ClusterBond.check_repeats, "self.moved_at >= started", "False"),
    ),
    "Y11": (_BY_POINTS, HIDES, (PeerMonitor.read_location, "self._note_state(", "(")),
    "Y11/second": (_TWO, "does not name", (promotion_records.siblings_in, "not is_past(each)", "False")),
    "Y11/first": (_TWO, HIDES, (PeerMonitor.read_location, "self._read_siblings(", "(")),
    "Y12": ("follow_stops_with_its_clock_ahead", LOW, (role_status._site, "summary.age_ms or 0", "0")),
    "Y12/first-read": (
        "follow_stops_with_its_clock_ahead",
        LOW,
        (ReplicationLag.note_ends, "recorded = set()", "recorded, self._read_at = set(), self._read_at or read_at"),
    ),
    "Y12/lease": (
        "clock_of_the_standby_steps_back_after_its_applier_has_died",
        LOW,
        (SoleWriter.write_positions, "(LEASE_ROW, AGE_ROW)", "(LEASE_ROW,)"),
    ),
    "Y12/keyspace": (
        "new_keyspace_waits_for_its_backup",
        LOW,
        (Applier.advance, "[*positions.followed, *ends]", "ends"),
        (Applier.advance, "for name in positions.followed)", "for name in ends)"),
    ),
    "Y12/chain": (_CHAIN_AGE, LOW, (follow.BackupFollower._store_moment, "snapshot.data_at", "snapshot.started")),
    "Y12/incomplete": (
        _CHAIN_AGE,
        "given up",
        (series_writer._source_ms, "snapshot.summary.taken_ms", "snapshot.taken_ms"),
    ),
    "Y12/order": (
        "keyspace_is_dropped_while_the_clock_of_follow_is_ahead",
        DIFFERS,
        (StandbySource._newest, "* has_revisions", "* 0"),
    ),
    "Y13": (_CLOCK_AHEAD, "hides lost keys", (expiry.note_early_expiry, "if position.early_ms:", "if False:")),
    "Y13/switch": (
        "clock_of_the_standby_is_ahead_during_a_switch",
        "has lost a key",
        (switching._check_lossless, "if early is not None:", "if False:"),
    ),
    "Y14": (
        "site_that_has_taken_over_is_told_to_follow_its_stopped_source",
        "No site",
        (creating.create, "check.check_deletion()", "pass"),
    ),
    "Y14/circle": (
        "site_that_has_taken_over_is_told_to_follow_its_new_standby",
        "No site",
        (OverwriteCheck.check_deletion, "self.check_no_circle()", "pass"),
    ),
    "Y14/rehearsal": (
        "rehearsal_is_ended_at_the_wrong_site",
        "No site",
        (creating.create, "check.check_deletion()", "pass"),
    ),
    "Y14/old-points": (
        "source_is_told_to_follow_old_restore_points_of_its_standby",
        "No site",
        (OverwriteCheck._check_followed_source, "if not self._are_fresh:", "if False:"),
    ),
    "Y14/tested": (
        "source_is_told_to_follow_a_standby_of_its_rehearsal",
        "No site",
        (Positions.upstream, "{*source.tested}", "set()"),
    ),
    "Y15": (_LATE, "stands still", (StandbySource.arrived, "last_arrived(self.objects, end.stored)", "None")),
    "Y15/gap": (_LATE, "copies again", (Applier._step, "if whole is None:", "if True:")),
    "Y16": (
        _NODE_DOWN,
        "cannot take over",
        (copies.possible_replicas, "wanted == 1:\n        return 1", "True:\n        return wanted"),
    ),
    "Y16/replicas": (_NODE_DOWN, "too few replicas", (Applier.advance, "self._add_replicas(name)", "")),
    "Y17": (_REAL, "unasked", (promotion.standby_role, "if accepts_rehearsal:", "if True:")),
    "Y17/keyspaces": (_REAL, "cannot take over", (Applier._follow_definitions, "own.role.is_rehearsal", "False")),
    "Y17/chain": (
        "source_of_a_standby_rehearses",
        "writes of a test",
        (Applier._must_hold, "has_started_rehearsal or ", ""),
    ),
    "Y18": (_EMPTIED, GIVEN_UP, (divergence_check._is_unrelated, "had.isdisjoint(has)", "False")),
    "Y18/cancelled": (
        "emptied_source_is_made_an_ordinary_cluster",
        GIVEN_UP,
        (divergence_check._is_unrelated, " and now.emptied <= before.emptied", ""),
    ),
    "Y19": (
        "promotion_is_undone_after_it_has_issued_versions",
        FALLEN,
        (stopping._term_above_rivals, "return ", "return 0 and "),
    ),
    "Y19/withdrawn": (_UNHEARD, FALLEN, (roles.note_rival, "if has_ended and", "if False and")),
    "Y19/reopened": (
        "reopened_source_is_stopped_after_all",
        FALLEN,
        (PeerMonitor._note_state, "theirs.term_min >= role.term_min", "False"),
    ),
    "Y19/sibling": (
        "second_standby_is_promoted_after_the_first",
        FALLEN,
        (promotion._new_claim, "0 if is_past", "0 if True"),
    ),
    "Y20": (_PUT_BACK, GIVEN_UP, (divergence_check.reason_to_pause, 'history == "forked"', "False"), _NOT_UNDONE),
    "Y20/follow": (
        _PUT_BACK,
        GIVEN_UP,
        (series_maintenance.resume_series, "(reason := why_no_proof(", "0 and (reason := why_no_proof("),
        (
            divergence_check.reason_to_pause,
            'history == "forked"',
            "history == 'forked' and not _continues_a_series(positions, points)",
        ),
        _NOT_UNDONE,
    ),
    "Y20/running": (
        "source_is_put_back_to_a_snapshot_of_its_running_nodes",
        GIVEN_UP,
        (start_history._kinship_of, "if has_missed_a_start", "if False"),
        _NOT_UNDONE,
    ),
    "Y20/beyond-head": ("running_source_is_put_back_at_once", GIVEN_UP, _NOT_UNDONE),
    "Y20/lasting": (
        "pause_outlasts_the_series_that_was_undone",
        GIVEN_UP,
        (note_undone, "if points.undone and", "position.is_undone = False\n        if points.undone and"),
    ),
    "Y20/skipped": (
        "running_source_is_put_back_at_once_and_takes_writes",
        GIVEN_UP,
        (HistoryReader._is_undone, "return bool(keys) and", "return False and"),
    ),
    "Y20/keyspace": (
        "running_source_is_put_back_to_just_before_a_new_keyspace",
        GIVEN_UP,
        (end_tracker.SeriesEndTracker.check_keyspaces, "counter is not None", "False"),
    ),
    "Y20/last-history": (
        "source_is_put_back_by_many_revisions",
        "raises no alert",
        (StandbySource._of_last_history, '!= "forked"', '!= ""'),
    ),
    "Y8/record": (
        "source_is_put_back_to_before_a_switch",
        BOTH,
        (switching._leave_record, "write_records(own_id, claim, location, Upstream()).untold", "False"),
    ),
    "Y8/yielded": (
        "former_source_rehearses_right_after_a_switch",
        OLD,
        (role_changes.yield_to_standby, "{role.peer: term}", "{}"),
    ),
    "Y11/restored": (
        "lost_source_is_restored_beside_its_successor",
        HIDES,
        (peer_monitor._is_rebuilt_beside, "return term", "return 0 and term"),
    ),
    "Y11/third": (
        "source_switches_to_a_third_site_before_it_is_told",
        "outlasted its cause",
        (PeerMonitor.read_location, "self._note_third_site(", "("),
    ),
}
