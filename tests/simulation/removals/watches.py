"""Each rule of WATCH.md, removed by edits of the real code. __init__.py makes a `Removal` of each.

An entry has the scenario, a part of what it finds, and the edits: each a function, a text in it, and its replacement.
That versions are never reused (W4) is the rule P2 of replication, whose tests remove it.
"""

from shardkv.client.blocking.watch import Watch
from shardkv.client.core import watch as client
from shardkv.client.core.watch import WatchPlan
from shardkv.client.core.watch_groups import WatchGroup
from shardkv.client.core.watch_state import WatchState
from shardkv.control.balance import balancer
from shardkv.transport.serving.server_connection import ServerConnection
from shardkv_node.engine.writes import history, history_rows
from shardkv_node.engine.writes.history import History, Recorder
from shardkv_node.transactions.shards import Shards
from shardkv_node.watch import history_manager, history_sizes, reader
from shardkv_node.watch.call import WatchCall
from shardkv_node.watch.expiries import Expiries, NearTimers
from shardkv_node.watch.history_maintainer import HistoryMaintainer
from shardkv_node.watch.open_ranges import OpenRanges
from shardkv_node.watch.pruning import Pruning
from shardkv_node.watch.rate_limiter import HistoryRateLimiter
from shardkv_node.watch.reader import HistoryReader
from shardkv_node.watch.retention_holds import RetentionHolds
from shardkv_node.watch.thinning import ThinningPasses
from shardkv_node.watch.waiting import Waiting
from shardkv_router import watching
from shardkv_router.protocols.redis import pipeline_batches

GAP, DUPLICATE, BEHIND = "got a gap", "got a duplicate", "has not seen the last write"
EXPIRED, NOT_EXPIRED = "expired without a reason", "has not expired"
RESTARTS, HASH = "watch_continues_after_restarts", "watch_through_splits_and_merges_by_hash"
UPPER, LOST_WRITE = "only_the_upper_shard_of_a_merge_is_watched", "cursor_has_passed_a_lost_write"
LISTED, EXPIRY = "rows_change_while_they_are_listed", "keys_expire_unless_they_are_deleted_or_extended"
DEPOSED, LOCKED = "deposed_primary_is_asked_to_continue_a_watch", "key_is_locked_while_it_is_listed_and_expires"
AGAIN, CUT_OFF = "watch_catches_up_again_and_again", "watch_loses_and_regains_all_routers"
MANY, OWN_KEEP = "many_keys_expire_one_after_the_other", "long_keep_holds_only_its_own_range"
IDLE, NOT_FREE = "waiters_of_every_kind_cause_no_writes_and_few_calls", "Waiting is not free"
OPEN, UNWATCHED = "open_range_outlives_its_primary_and_ends_after_its_last_use", "recorded without a watch"
FOLLOWER = "follower_of_two_primaries_has_too_much_history"
SECOND, STARTED_OVER = "second_follow_is_stopped", "started over"
ONCE, TOO_MUCH = "halves_count_their_history_once", "counts for too much"
PRUNED = "nearly_empty_half_prunes_the_history_and_is_merged_again"
TAIL = "watched_tail_moves_without_the_history_of_its_parent"

_Update = history._Update
_LATE = "changes, self.late = getattr(self, 'late', {}), changes\n    history_writes:"
_PENDING = "if key in getattr(self, 'pending', ()):\n        return self.pending[key] or None\n    records ="
_TO_THE_HEAD = "return [replace(part, position=self._history.position(), after=None)]\n        raise cursor_expired("


def _returns(function, value):
    return function, ":\n    ", f":\n    return {value}\n    "


WATCH_REMOVALS = {
    "W1/same-batch": (RESTARTS, GAP, (Recorder.record, "history_writes:", _LATE)),
    "W1/last-wins": (RESTARTS, "no node has made", _returns(history._in_order, "sorted(changes)")),
    "W2/load-ranges": (RESTARTS, EXPIRED, _returns(history_manager._may_have_rows, False)),
    "W3/link-on-add": (
        "start_of_a_recording_is_lost",
        GAP,
        (_Update.finish, "self._ranges.bounds != before.bounds", "bool(ended)"),
    ),
    "W3/end-marker": (
        "range_ends_and_is_recorded_again",
        NOT_EXPIRED,
        (_Update.finish, "before.beyond(self._ranges)", "[]"),
    ),
    "W4/chain-check": (
        "history_outgrows_its_limit",
        NOT_EXPIRED,
        (HistoryReader._after_joint, "raise cursor_expired(", _TO_THE_HEAD),
    ),
    "W4/version-links": (
        LOST_WRITE,
        NOT_EXPIRED,
        (_Update._append, "self.version + 1", "self._end + 1"),
        (_Update._link, "self._next_version()", "self._end + 1"),
    ),
    "W5/joints": (HASH, EXPIRED, (_Update._join, "in tokens.items():", "in ():")),
    "W5/token-filter": (HASH, DUPLICATE, _returns(HistoryReader._with_token, "changes")),
    "W5/equal-parts": (HASH, "FINDING A ", _returns(watching._continues, "one.high == other.low")),
    "W6/merge-head": (UPPER, EXPIRED, (history_rows.merged_row, "_merged_head(sides, boundary)", "sides[0]")),
    "W6/merge-timers": (UPPER, BEHIND, (history_rows.merged_row, "return sides[bool(", "return sides[0 and (")),
    "W6/merge-ranges": (UPPER, EXPIRED, (history_rows.merged_row, "RecordedRanges.decode(sides[1]).entries", "()")),
    "W7/applied-only": (
        "primary_dies_with_a_pending_write",
        "not committed",
        (
            Recorder.record,
            "update.finish()",
            "update.finish(); history.pending = getattr(history, 'pending', {}) | update.rows",
        ),
        (History.get, "records =", _PENDING),
    ),
    "W7/synced-only": ("power_fails_after_an_unsynced_write_was_watched", EXPIRED, _returns(WatchCall._show, None)),
    "W7/confirm-start": (
        "deposed_primary_is_asked_to_start_a_watch",
        "has started",
        (WatchCall._start, "self._confirm(period)", "pass"),
    ),
    "W7/confirm-listing": (
        DEPOSED,
        "has listed",
        (WatchCall._read, "self._confirm(period)\n    elif", "pass\n    elif"),
    ),
    "W7/confirm-head": (
        DEPOSED,
        "has confirmed",
        (WatchCall._read, "self._confirm(period)\n        self._pages", "self._pages"),
    ),
    "W7/confirm-expired": (DEPOSED, EXPIRED, (WatchCall._visit, "self._confirm(period)", "pass")),
    "W8/after": (RESTARTS, GAP, _returns(client._inside, "page.following[0]")),
    "W8/after-exists": (
        LOST_WRITE,
        NOT_EXPIRED,
        (HistoryReader.follow, "if taken and ORDER(link.changes[taken - 1]) == after:", "if True:"),
    ),
    "W9/list-at-head": (
        LISTED,
        DUPLICATE,
        (
            WatchCall._read,
            "if part.position != head or part.after is not None:",
            "if part.frontier is None and (part.position != head or part.after):",
        ),
    ),
    "W9/hide-unlisted": (LISTED, DUPLICATE, (HistoryReader._select, "part.frontier is not None", "False")),
    "W10/jump-to-tail": (RESTARTS, GAP, (Waiting.remove, "return self._tail", "return self._history.position()")),
    "W10/wake-on-end": ("range_of_a_waiting_call_ends", NOT_EXPIRED, (Waiting._reaches, "if link.ended:", "if False:")),
    "W11/timers": (EXPIRY, "wrong or missing", _returns(_Update.set_timers, None)),
    "W11/clear-timer": (EXPIRY, "did not expire", (_Update.set_timers, "kind == watch.DELETE", "False")),
    "W11/review-in-order": (
        "expired_key_is_written_in_the_group_of_its_review",
        "did not expire",
        (_Update._review, "{change[1] for change in self._changes}", "set()"),
    ),
    "W12/index-first": (EXPIRY, "wrong or missing", _returns(HistoryMaintainer.index, None)),
    "W14": (
        "idle_watchers_outnumber_the_limits_on_requests",
        "stop other requests",
        _returns(ServerConnection.let_wait, None),
    ),
    "W15": ("history_outgrows_its_limit", EXPIRED, _returns(HistoryMaintainer._release_waiters, None)),
    "W16": ("watch_takes_no_connection_of_its_client", "has taken", (Watch._connect, "uncounted(", "acquire(")),
    "W32": ("redis_clients_count_a_watched_key", "has missed", _returns(Shards.require_unwatched, None)),
    "W33": (
        "redis_pipelines_repeat_a_watched_key",
        "has missed",
        (pipeline_batches._run_of_sets, "= WANT_EACH_VALUE", "= 0"),
    ),
    "W17/listings": (LOCKED, "was listed", (WatchCall._read, "maintainer.reader.unlisted(request, part)", "None")),
    "W17/reviews": (LOCKED, "has expired", (_Update._review, "is_locked(history.tablet.number, key)", "False")),
    "W18/wait": (
        "watch_catches_up_right_after_commits",
        "lacks an acknowledged write",
        (WatchCall._read, "maintainer.reader.keys_of(request, part)", "None"),
    ),
    "W18/hold": (
        "watch_catches_up_while_locks_follow_each_other",
        "does not catch up",
        (WatchCall._run, "self._request.confirm and", "False and"),
    ),
    "W19": (
        "watch_catches_up_while_it_lists",
        "lacks initial rows",
        (WatchPlan._take_confirmations, " and page.part.frontier is None", ""),
        (WatchPlan.is_caught_up.fget, "self._is_ready_due or ", ""),
    ),
    "W20/probe": (
        AGAIN,
        "holds many calls",
        (WatchPlan.catch_up, "return number", "self._groups = [WatchGroup(self._parts())]\n    return number"),
    ),
    "W20/wake": (AGAIN, "has not noticed", (Watch._start_round, "self._send(connection)", "pass")),
    "W21/report": (CUT_OFF, "hides", (WatchPlan._on_failure, "for problem in problems", "for problem in ()")),
    "W21/log": ("watches_past_the_limit_say_so", "log hides", _returns(WatchPlan._log_missing, None)),
    "W21/return": (
        CUT_OFF,
        "stay missing",
        (WatchPlan._wait_ms, "group.clock_s is None", "False"),
        (WatchPlan._wait_ms, "group.missing", "False"),
    ),
    "W22": (
        "answer_waits_in_the_socket_or_on_the_node",
        "wrong TTL",
        (WatchGroup.compare_clocks, "max(self.clock_s, lowest_s)", "lowest_s"),
    ),
    "W23": (
        "new_watches_of_a_saved_cursor_poll_without_waiting",
        "has no event",
        (Watch.start, "plan.has_first_answers", "True"),
    ),
    "W38": (
        "watches_start_while_the_kind_changes",
        "expired before its start",
        (WatchPlan.on_error, "isinstance(error, CursorExpired)", "False"),
    ),
    "W24/near": (MANY, "reads too many timers", (NearTimers.add, "ordered[self.capacity][0]", "ordered[0][0] + 1")),
    "W24/horizon": (
        MANY,
        "wrong or missing",
        (Expiries.keep_sweeping, "elif due_ms", "elif not self._swept_ms and due_ms"),
        (Expiries.keep_sweeping, "sleep(due_ms,", "sleep(inf,"),
    ),
    "W25/beat": (MANY, "writes too often", _returns(HistoryRateLimiter.beat, None)),
    "W25/budget": (
        "sweeps_of_all_shards_share_one_budget",
        "take too much",
        (HistoryRateLimiter._charge, "/ SHARE", "* 0"),
    ),
    "W26/thin": (OWN_KEEP, "outlive their keep", _returns(ThinningPasses.next, "inf, None")),
    "W26/mark": (OWN_KEEP, NOT_EXPIRED, (ThinningPasses.thin, "[*link.ended, *gaps]", "link.ended")),
    "W26/free": ("operator_frees_one_range", "is not freed", _returns(ThinningPasses._can_free, False)),
    "W27": (FOLLOWER, "too much history", _returns(history_manager.HistoryManager.on_limit, None)),
    "W28": (
        "shard_returns_while_a_program_waits_for_an_event",
        "returns nothing",
        (WatchState._has_news, "self._is_awaited and ", ""),
    ),
    "W29": (
        "watch_starts_inside_a_wider_range_and_outlives_it",
        GAP,
        (history_rows.RecordedRanges.keeping, " and self._has_too_many_keeps", ""),
    ),
    "W34/open": (IDLE, NOT_FREE, (OpenRanges.next_end_ms, "if is_extension", "if False")),
    "W34/close": (OPEN, UNWATCHED, (HistoryMaintainer._keep_up, "close=closed", "close=()")),
    "W34/narrow": (OPEN, UNWATCHED, (history_rows.RecordedRanges.keeping, "(may_share_open or", "(True or")),
    "W35/calls": (IDLE, NOT_FREE, (WatchPlan._wait_ms, "if group.renews", "if False")),
    "W35/renew": (OPEN, EXPIRED, (WatchCall._renew, "maintainer.record(self._request, now_ms)", "pass")),
    "W36/node": (ONCE, TOO_MUCH, (history_sizes.counted_once, "size * largest[chain] // totals[chain]", "size")),
    "W36/merge": (
        ONCE,
        TOO_MUCH,
        (history_rows._merged_head, "max(size, chains.get(shard, 0))", "size + chains.get(shard, 0)"),
    ),
    "W37/prune": (PRUNED, "keeps the history", _returns(Pruning.is_due.fget, False)),
    "W37/after": (PRUNED, EXPIRED, (reader._after_skip, "after = None  #", "pass  #")),
    "W37/tokens": (
        "trimmed_half_is_merged_with_one_that_has_shed",
        NOT_EXPIRED,
        (reader._after_skip, "unknown or not runs", "not runs"),
    ),
    "W37/older": (
        "halves_shed_nothing_beside_an_older_process",
        "An older primary",
        _returns(history_manager.HistoryManager._knows_skip_rows, True),
    ),
    "W37/tail": (TAIL, "has moved the history", _returns(balancer._shedding_shards, "set()")),
    "W37/files": (TAIL, "has moved the history", (Pruning.free_files, "store.request_compaction(", "bool(")),
    "W30/trim": (
        "follow_is_killed_with_changes_that_it_has_not_stored",
        STARTED_OVER,
        (HistoryMaintainer._keep_ms, "self._holds.keep_ms(key)", "0"),
    ),
    "W30/thin": (SECOND, STARTED_OVER, (ThinningPasses._keep_ms, "self._holds.keep_ms(key)", "0")),
    "W30/each": (
        SECOND,
        STARTED_OVER,
        (
            RetentionHolds.keep_ms,
            "self._first_needed.get(reader, CHANGES)",
            "max([CHANGES, *self._first_needed.values()])",
        ),
    ),
}
