"""Removals for write barriers (T17, T18), slow machines and `backup follow` (F1 to F7, F10, F12 to F16)."""

from shardkv.backup.consistent_snapshot import BarrierBudget
from shardkv.backup.create import _BackupRun
from shardkv.backup.followers import Followers
from shardkv.backup.following.follow import BackupFollower
from shardkv.backup.following.series_maintenance import back_up_series, start_series
from shardkv.backup.following.series_writer import SeriesWriter
from shardkv.backup.location.changes_format import Versions
from shardkv.backup.location.series import StoredChanges
from shardkv.backup.restoring.diff_restore import restore_differences
from shardkv.backup.restoring.replay import ChangesReplay
from shardkv.backup.restoring.scratch import Scratch
from shardkv.backup.restoring.upload import dump_of
from shardkv.client.core import watch_groups
from shardkv.wire.barrier_timeouts import BarrierTimeout
from shardkv_node.backup.replica_pins import BackupReplicas
from shardkv_node.snapshots.service import SnapshotService
from shardkv_node.snapshots.write_barrier import HoldBudget, WriteBarrier
from shardkv_node.watch.reader import HistoryReader
from shardkv_node.writes.claims.queue import ClaimQueue
from shardkv_router.retry import Wait
from shardkv_router.snapshots import Snapshots

HALF, TWO = "half a transaction", "two moments"
_RIVALS = "chain(locks, writes)"
_RELEASE = "[self._context.committer.claims.release(claim) for claim in self._claims]"
_ONE_BY_ONE = """async def alone(owned):
            await self._calls.call_once(owned, Op.CUT, raw(plan), answer_by)
            await self._calls.call_once(owned, Op.END_CUT, raw(EndBarrier(name.id)), answer_by)
        await gather_all([*map(alone, by_node.values())])
        return plan"""

BARRIER_REMOVALS = {
    "T17/locks": ("snapshot_comes_between_commit_and_finish", HALF, (ClaimQueue._rivals, _RIVALS, "writes")),
    "T17/backup": ("backup_comes_between_commit_and_finish", HALF, (ClaimQueue._rivals, _RIVALS, "writes")),
    "T17/group": ("barrier_meets_a_group_in_flight", TWO, (ClaimQueue._rivals, _RIVALS, "locks")),
    "T17/writes": ("pin_is_late", TWO, (WriteBarrier.take, "*self._range", 'b"", b""')),
    "T17/reservations": (
        "barrier_meets_a_reservation",
        "for a reservation",
        (ClaimQueue._rivals, _RIVALS, "self.holders"),
    ),
    "T17/share": (
        "snapshots_without_end_leave_writers_most_of_the_time",
        "have held up",
        (HoldBudget.wait_s, "-self._left_s", "0"),
    ),
    "T17/slow": ("snapshot_beside_slow_commits", "fails on slow disks", (BarrierTimeout.note, "GROWTH *", "0 *")),
    "T17/frozen": (
        "snapshot_after_a_patient_one_met_a_frozen_node",
        "long after a failover",
        (Snapshots._next_hold_s, "hold_s <= HOLD_S", "True"),
    ),
    "T17/doubt": (
        "barrier_does_not_wait_longer_for_a_commit_in_doubt",
        "holds writes",
        (WriteBarrier._extend, "claim.is_in_doubt", "False"),
    ),
    "T27/parked": ("mset_on_slow_replicas", "MSET fails", (Wait.restart, "< inf", "< 0")),
    "T18/all": (
        "pin_is_late",
        TWO,
        (Snapshots._pin_under_barrier, "answers = await call_all(Op.CUT, raw(plan))", _ONE_BY_ONE),
    ),
    "T18/held": ("pin_is_later_than_the_others_wait", TWO, (WriteBarrier._time_out, "self.abandon(", f"{_RELEASE}, (")),
    "T18/confirmed": (
        "deposed_primary_takes_a_barrier",
        "confirms a barrier",
        (WriteBarrier.release, "committer.replicated.", "set()."),
    ),
    "T18/spare-position": (
        "spares_have_the_rows_and_the_clock_of_their_primaries",
        "A spare differs",
        (BackupReplicas.pin_at, "if pending:", "if False:"),
        (BackupReplicas.pin_at, "not chain.has_applied(position)", "False"),
    ),
    "T18/spare-clock": (
        "spares_have_the_rows_and_the_clock_of_their_primaries",
        "A spare differs",
        (SnapshotService._on_pin_spare, ", primary.time_ms", ""),
    ),
    "T19/barrier": ("router_dies_during_a_barrier", "blocks writes", (WriteBarrier.take, "(HOLD_S,", "(60,")),
}

LACKS, BETWEEN = "lacks a write", "transaction_comes_between_a_restore_point_and_its_changes"
SUFFERED = "has suffered"
IDLE, LOST_CACHE = "idle_times_are_restored", "keyspace_is_unavailable_and_another_is_created"
DROPS, WRONG_DROP, WAITS = "moments_lie_between_drops", "wrong about a drop", "waits for the data of others"
_NO_CHANGES = BackupFollower._store_moment, "writer.store_changes(snapshot)", "pass"

FOLLOW_REMOVALS = {
    "F1/order": (
        "writes_come_during_the_first_backup",
        LACKS,
        (start_series, "writers[name].watch()", "pass"),
        (SeriesWriter.begin, "self._store(None)", "pass"),
        _NO_CHANGES,
    ),
    "F1/again": (
        "keyspace_is_replaced_while_follow_is_down",
        "was replaced",
        (SeriesWriter.can_continue, "header.identities == {self.keyspace: self.identity} and ", ""),
        (SeriesWriter.resume, "header.cursors[self.keyspace]", "self._cursor"),
    ),
    "F2/barrier": ("restore_point_comes_between_commit_and_finish", HALF, (ClaimQueue._rivals, _RIVALS, "writes")),
    "F2/caught-up": (BETWEEN, LACKS, (SeriesWriter._catch_up, "while not watch.is_caught_up", "while False")),
    "F3/point": (BETWEEN, "after its restore point", (ChangesReplay._add, " <= point_versions.at(token)", "")),
    "F3/backup": (
        "backup_is_taken_while_follow_is_down",
        LACKS,
        (StoredChanges._first_needed, "bisect_left(points, 1, key=is_later)", "len(points)"),
    ),
    "F4/deletes": ("prefix_is_put_back", "wrong keys", (restore_differences, "writes.delete(new[0])", "pass")),
    "F4/prefix": ("prefix_is_put_back", "wrong keys", (restore_differences, "(current, prefix)", '(current, b"")')),
    "F4/proof": ("scratch_is_replaced", SUFFERED, (restore_differences, "    prove()", "    pass")),
    "F4/written": (
        "scratch_is_written_to_and_moved",
        SUFFERED,
        (Scratch._doubt, '"" if swap_checks', '"" if True or switch'),
    ),
    "F4/restarted": (
        "scratch_is_written_to_and_its_directory_put_back",
        SUFFERED,
        (Scratch._doubt, "before.get(name) != after.get(name)", "False"),
    ),
    "F5/idle": (IDLE, "stores objects", (SeriesWriter.store_moment, "self._end is not None and", "False and")),
    "F5/versions": (
        IDLE,
        LACKS,
        (SeriesWriter.store_moment, " and before.keyspaces == point.keyspaces", ""),
        (SeriesWriter.store_moment, "first=before.first", "first=before.first, keyspaces=before.keyspaces"),
        (SeriesWriter.store_moment, " and not has_moved", ""),
    ),
    "F5/cursor": (
        "key_expires_before_a_long_idle_time",
        "started over",
        (SeriesWriter.store_moment, " and not has_moved", ""),
    ),
    "F6/own-barrier": (LOST_CACHE, "has a gap", (BackupFollower._store_moment, "[writer.keyspace]", "None")),
    "F6/backup": (LOST_CACHE, "what it lacks", (back_up_series, "keyspaces=keyspaces", "keyspaces=None")),
    "F7": (
        "barriers_of_follow_time_out",
        "have held up",
        (BarrierBudget.wait_s, "self._paid_at - time.monotonic()", "0"),
    ),
    "F9/ended": (
        "follow_starts_over_in_a_location_that_was_moved",
        "stay on the nodes",
        (start_series, "if name in predecessors and", "if False and"),
    ),
    "F10/position": (
        "follower_is_backed_up_under_writes",
        LACKS,
        (BackupReplicas.pin_at, "if pending:", "if False:"),
        (BackupReplicas.pin_at, "not chain.has_applied(position)", "False"),
    ),
    "F10/choice": (
        "unchanged_cluster_is_backed_up_after_a_rolling_restart",
        "bytes again",
        (Followers.connect, "if best != shard.node:", "if False:"),
    ),
    "F10/memory": (
        "new_primary_has_in_memory_what_the_location_has_in_tables",
        "bytes again",
        (BackupReplicas.list_tables, "store.tablets.size(chain.tablet).memtable_bytes", "0"),
    ),
    "F10/progress": (
        "backup_outlasts_restarts",
        "makes progress has failed",
        (_BackupRun._copy_node, "self._snapshots_without_progress = 0", "pass"),
    ),
    "F12/changes": ("history_would_overflow_during_the_first_backup", "started over", _NO_CHANGES),
    "F12/rows": ("keyspace_is_created_during_a_nightly_backup", WAITS, (start_series, "if name in new:", "if False:")),
    "F12/interim": (
        "restored_keyspace_waits_only_for_its_own_backup",
        WAITS,
        (back_up_series, "if urgent &", "if set() &"),
    ),
    "F13": (
        "writers_are_faster_than_follow",
        "during a burst",
        (SeriesWriter._catch_up, "_has_passed(page, point_versions)", "False"),
    ),
    "F13/passed": (
        "writers_are_faster_than_follow",
        LACKS,
        (SeriesWriter._catch_up, "_has_passed(page, point_versions)", "True"),
    ),
    "F14": (DROPS, "started over", (HistoryReader.follow, "request.with_drops", "False")),
    "F14/tables": (DROPS, WRONG_DROP, (ChangesReplay._replayed, "left.clipped(drop.start, drop.stop)", "left")),
    "F14/dump": (DROPS, WRONG_DROP, (dump_of, "in saved.later.drops", "in ()")),
    "F14/changes": (DROPS, WRONG_DROP, (ChangesReplay._add, "if rows.drops and", "if False and")),
    "F14/ids": (
        "drop_is_the_only_change_after_a_backup",
        WRONG_DROP,
        (Versions.includes, "if self.shards and", "if False and"),
    ),
    "F15": (
        "users_change_after_the_backup",
        "old users",
        (SeriesWriter.store_moment, "== (backup, documents)", "is not None"),
    ),
    "F16": ("moment_of_many_shards", "compares its shards", (watch_groups._near, "slice(first, stop)", "slice(None)")),
}
