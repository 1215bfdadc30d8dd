"""The rules by which history and logs are freed (F9, F11, S11, S13, S14, S16), as arguments of `Removal`."""

from shardkv.backup.following import retention_holds
from shardkv.backup.following.series_writer import SeriesWriter
from shardkv_node.replication import follower_lag, log_holds, retention

BEHIND = "log_is_kept_only_for_a_replica_that_is_behind"
LIMITS = retention.Retention._limits
PAUSED = "paused_move_lets_go_of_the_log"
USEFUL = log_holds.LogHolds._is_useful

RETENTION_REMOVALS = {
    "F9/free": (
        "follow_frees_what_it_has_stored",
        "stay on the nodes",
        (retention_holds.confirm, "name in topology.nodes", "False"),
    ),
    "F11": (
        "original_of_a_copied_location_is_given_up",
        "started over",
        (retention_holds._as_tag, "repr(identity)", "''"),
    ),
    "F9/stored": (
        "follow_is_killed_with_changes_that_it_has_not_stored",
        "started over",
        (SeriesWriter._store, "    chunks = ", "    self._stored_cursor = self.watch().cursor\n    chunks = "),
    ),
    "S11/free": (BEHIND, "kept for nobody", (retention.useful_log_bytes, "_are_all_in_sync(node)", "False")),
    "S11/keep": (BEHIND, "needs a full copy", (retention.useful_log_bytes, "_are_all_in_sync(node)", "True")),
    "S13/grows": (
        "log_grows_for_an_absent_replica",
        "needs a full copy",
        (LIMITS, "if self._bytes_grow:", "if False:"),
    ),
    "S13/age": ("log_grows_for_an_absent_replica", "needs a full copy", (LIMITS, "age_s_max = inf", "pass")),
    "S13/set": (
        "log_stays_within_a_limit_that_is_set",
        "exceeds its limit",
        (LIMITS, "if self._bytes_grow:", "if True:"),
    ),
    "S13/small": (
        "limit_below_two_segments_leaves_only_the_newest",
        "exceeds its limit",
        (LIMITS, "if self._bytes_grow:", "if True:"),
    ),
    "S13/room": ("long_log_gives_way_to_other_files", "of a short disk", (LIMITS, "AMPLE * disk_bytes", "0")),
    "S14/paused": (PAUSED, "A paused move keeps", (USEFUL, "and change.paused", "and False")),
    "S14/stalled": (
        "stalled_copy_lets_go_of_the_log",
        "A stalled copy keeps",
        (USEFUL, "not is_paused and not self._is_stalled(hold)", "not is_paused"),
    ),
    "S14/advances": (
        "slow_move_keeps_the_log",
        "A copy that advanced",
        (USEFUL, "not is_paused and not self._is_stalled(hold)", "False"),
    ),
    "S11/behind": (PAUSED, "A paused move keeps", (retention.useful_log_bytes, "shard not in in_sync", "True")),
    "S16": (
        "writes_to_other_shards_cost_an_absent_replica_nothing",
        "needs a full copy",
        (follower_lag.FollowerLag.needed_bytes, "if missed_bytes <=", "if segments.size <="),
    ),
    "S16/lost": (
        "log_that_has_lost_a_missed_write_is_freed",
        "kept for nobody",
        (follower_lag.FollowerLag.needed_bytes, ">= oldest", ">= 0"),
    ),
    "S11/copy": (
        "absent_replica_misses_more_than_a_full_copy",
        "more than a full copy",
        (retention.useful_log_bytes, "max(COPY_BYTES_MIN,", "max(1 << 30,"),
    ),
}
