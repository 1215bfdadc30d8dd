"""The rules for keys that many transactions share, from T42 on: (scenario, finding, edits)."""

from shardkv.control.balance import load_split
from shardkv.transactions import buffered_write
from shardkv.transactions.attempt import Attempt
from shardkv.transactions.cluster import ClusterBackend
from shardkv.transactions.retries import Retries
from shardkv.transport.serving.guard import Guard
from shardkv_node.engine.writes import dedupe
from shardkv_node.shard_changes import key_groups
from shardkv_node.transactions import appends, home
from shardkv_node.transactions.commutative_adds import AddingWrite
from shardkv_node.transactions.locking import Locker
from shardkv_router.snapshots import Snapshots
from tests.simulation.removals.commits import _returns

OUTDATED = "first_read_of_a_block_is_outdated"
SOLD = "callers_sell_a_stock", "not sold exactly"
DROPPED = "sale_is_followed_by_another_write_of_its_stock", "A bound is dropped"

BUSY_KEY_REMOVALS = {
    "T42/used": (
        "blocks_write_one_key_outside_their_homes",
        "only writes conflicts",
        (Attempt.commit, "if self.turns is None", "if True"),
    ),
    "T42/first-id": (
        "read_of_a_waiting_block_becomes_outdated",
        "restored keyspace",
        (ClusterBackend.commit, "footprint.first_id is None and ", ""),
    ),
    "T42/outdated": (
        "block_has_read_the_key_in_its_way",
        "reserves its keys",
        (Attempt._repeating_commit, "if version is None or", "if True or"),
    ),
    "T43/used": (
        "blocks_make_one_read_beside_writers",
        "only read of a block conflicts",
        (Attempt.reading, "if self.turns is None", "if True"),
    ),
    "T43/unreserved": (OUTDATED, "keeps writers out", (Retries.wait_for_turn, "may_skip and is_early", "False")),
    "T43/repeats": (OUTDATED, "too often", (Attempt._repeating_first_read, "conflicts <= UNRESERVED_READS", "True")),
    "T43/slow": (OUTDATED, "starves", (Retries.wait_for_turn, "may_skip and is_early", "may_skip")),
    "T43/ended": (
        "blocks_make_one_read_beside_writers",
        "Writers wait",
        (Attempt._repeating_first_read, "self._started_reads == 1", "False"),
    ),
    "T43/first": (
        "blocks_make_two_reads_beside_writers",
        "never existed",
        (Attempt._repeating_first_read, "self._started_reads > 1 or ", ""),
    ),
    "T44/checked": (*SOLD, _returns(buffered_write._within_bounds, "amount.by")),
    "T44/sequenced": (*SOLD, (AddingWrite.complete, "found[0], amount)", "found[0], amount.split()[0])")),
    "T45/added": (*DROPPED, (buffered_write._total, "Amount(by, least, most)", "Amount(by)")),
    "T45/put": (*DROPPED, (buffered_write.combined, "earlier.is_bounded", "False")),
    "T46/used": ("stock_is_sold_out", "makes another shard write", _returns(home._have_reads, True)),
    "T46/reads": ("stock_is_sold_out", "hides a conflict", _returns(home._have_reads, False)),
    "T48": ("callers_append_to_one_log", "take turns", (Locker.lock, "locked.stand_ins.union(", "frozenset(")),
    "T49/record": ("append_is_sent_again", "appends twice", (dedupe.record_of, "write.sent_keys or ", "")),
    "T49/version": (
        "append_is_sent_again",
        "gets the version",
        (home.Home.commit, "if write.versions is None else", "if True else"),
    ),
    "T50": ("callers_append_if_a_log_is_empty", "phantom entry", (appends.stamp, "if other is not lock", "if False")),
    "T51": ("append_has_read_another_shard", "but not the entry", (home._may_commit_early, "locked.stand_ins or ", "")),
    "T52/empty": (
        "log_has_an_imported_entry",
        "lands below",
        (Locker._check_end_of_log, "if page.keys and", "if False and"),
    ),
    "T52/one-shard": ("log_is_split_after_its_end", "wrong shard", _returns(appends.require_one_shard, None)),
    "T53": ("user_may_write_only_the_stand_ins", "without the right", (Guard._check_commit, " + logs", "")),
    "Y4/log": ("log_is_tailed_on_a_standby", "has missed an entry", (Snapshots._whole_moment, "[keyspace]", "[]")),
    "T55": (
        "named_log_has_a_generation_that_its_writer_has_not_seen",
        "below the end",
        (Attempt.commit_to_log, "self.require(versions)", "pass"),
    ),
    "T54/named": (
        "busy_named_log_is_sampled_for_a_split",
        "would be split at",
        (key_groups.group_of, "tag_range(key)", "None"),
    ),
    "T54/stored": (
        "busy_log_is_sampled_for_a_split",
        "would be split at",
        (load_split.find_load_split, "in call.stored", "in call.tokens"),
    ),
    "T54/plain": (
        "busy_log_has_a_busy_key_below_its_entries",
        "would be split at",
        (key_groups.group_of, "is_stand_in(key)", "False"),
    ),
}
