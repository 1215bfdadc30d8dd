"""The rules of shardkv/standby/STANDBY.md, in the form of __init__.py."""

from shardkv.backup import cut
from shardkv.backup.following.successor import SuccessorWatch
from shardkv.client.core.cluster_bond import ClusterBond
from shardkv.control.commands import roles
from shardkv.control.status import role_status
from shardkv.standby import promotion, running, steps
from shardkv.standby.applier import Applier
from shardkv.standby.running import StandbyRun
from shardkv.standby.switching import _Switch
from shardkv.standby.writer import SoleWriter
from shardkv.topology.role import RoleDocument
from shardkv_node.process import NodeProcess
from shardkv_node.writes.committer import Committer
from shardkv_router.snapshots import Snapshots

DIFFERS, CHANGED, SUM, BOTH = "differs from", "has changed the standby", "wrong sum", "Both sites"
_PROGRAMS, _READ = "programs_try_to_change_a_standby", "standby_is_read_within_a_moment"
_HALF, _RETURN = "source_and_applier_are_lost_within_a_moment", "source_returns_after_a_promotion"
_REHEARSAL, _SWITCH = "standby_rehearses_and_is_promoted_from_a_copy", "sites_switch_there_and_back"
_SKIP_GAP = "setattr(position, 'mark' if position.mark else 'copy', end.name)"
_LAST_WAIT = "self._freeze(theirs)\n            _wait_for_marks(theirs, applier.source, applier.catch_up)"
_DEMOTE = "self._site.set_role(replace(role, state='standby', keyspace='p', peer='x'))"

STANDBY_REMOVALS = {
    "Y1": (
        "standby_misses_changes_that_are_pruned_and_a_restore",
        DIFFERS,
        (Applier._plan, "position.copy = end.name", _SKIP_GAP),
    ),
    "Y1/loss": ("standby_loses_a_disk", DIFFERS, (Applier._check_identity, 'mark="", ', "")),
    "Y2": (_PROGRAMS, CHANGED, (Committer._commit, "refuse_others(self.read_only, items)", "items")),
    "Y2/commands": (_PROGRAMS, CHANGED, (roles.check_writer, "raise role.refusal()", "pass")),
    "Y2/id": (
        "frozen_applier_wakes_after_its_successor",
        DIFFERS,
        (SoleWriter.__init__, "os.urandom(WRITER_BYTES)", "bytes(WRITER_BYTES)"),
        (
            SoleWriter._new_client,
            "return client",
            "client._sessions._session_numbers = iter(range(int.from_bytes(os.urandom(3)), 2**32))\n    return client",
        ),
    ),
    "Y2/confirm": ("node_of_the_source_misses_the_freeze", BOTH, (roles.confirm_role, "unreported & in_sync", "()")),
    "Y3": (_HALF, SUM, (Applier._apply, "self._save()", "")),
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
        (Snapshots._cut, "raise between_moments()", "pass"),
    ),
    "Y4/backup": (_READ, SUM, (cut._whole_moment, ", keyspaces):", ", []):")),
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
    "Y7": (_RETURN, BOTH, (promotion._tell_source, "write_promotion(", "(")),
    "Y7/old": (_RETURN, "An old record", (SuccessorWatch._yield_if_replaced, "role.since", "0")),
    "Y7/withdrawn": (
        "promotion_is_undone_before_the_source_hears_of_it",
        "An old record",
        (running.create, "withdraw_promotion(", "("),
    ),
    "Y7/copy": (_REHEARSAL, "A copied record", (SuccessorWatch._yield_if_replaced, "self._context.tag", "record.tag")),
    "Y7/rehearsal": (_REHEARSAL, "A rehearsal has", (promotion.promote, "if not is_rehearsal:", "if True:")),
    "Y8": (_SWITCH, "is lost", (_Switch.hand_over, _LAST_WAIT, "self._freeze(theirs)")),
    "Y8/thaw": ("follow_dies_during_a_switch", "No site", (_Switch.hand_over, "self._thaw(theirs)", "")),
    "Y9": ("applier_stops_unnoticed", "hides the lag", (role_status._standby, "age_s > BEHIND_AFTER_S", "False")),
    "Y10": ("client_meets_its_old_site_again", "has returned", (ClusterBond._is_successor, "is_later and ", "")),
    "Y10/rehearsal": (_REHEARSAL, "has used a rehearsal", (promotion.open_standby, "[] if is_rehearsal else ", "")),
    "Y10/repeat": (
        "client_loses_its_site_before_an_answer",
        "twice",
        (ClusterBond.check_repeats, "self.moved_at >= started", "False"),
    ),
}
