"""The rules of OVERLOAD.md, removed by edits of the real code. waiting.py has O10."""

from shardkv.client.aio.queued_transaction import _QueuedRequest
from shardkv.client.aio.send_pace import SendPace
from shardkv.client.aio.window import KeyLine, Window
from shardkv.client.aio.windows import QueuedCall, QueuedRequests
from shardkv.transport.frame_connection import FrameConnection
from shardkv.transport.open_requests import OpenRequests
from shardkv.transport.restraint import Restraint
from shardkv.transport.waiting_line import WaitingLine
from shardkv.transport.waiting_room import WaitingRoom
from shardkv_node.reads.read_gate import ReadGate
from shardkv_node.transactions.home import Home
from shardkv_node.writes.lane_stages import LaneStages
from shardkv_node.writes.write_queue import WriteQueue

FLOOD, HUNG = "flood_of_reads_that_need_every_node", "deadlines_pass_in_the_queue_of_a_hung_disk"
READS, SPARING = "quick_reads_beside_large_ones", "client_spares_an_overloaded_node_and_no_other"
UNSTARTED, LATE, QUICK = "has never started", "Quick calls time out", "uick call"

_COUNTS_AS_LOAD = (
    Home._prepare,
    "answer = await call",
    "stage = self._context.committer.stages.commits\n"
    "        stage.used = lambda: float('inf')\n"
    "        answer = await call\n"
    "        stage.used = self._context.committer.stages._rows_before_commits",
)

OVERLOAD_REMOVALS = {
    "O1": (FLOOD, "costs more than the excess", (WaitingRoom.admit, "if line is not None:", "if False:")),
    "O2": ("short_scans_beside_a_report", QUICK, (WaitingLine.lets_pass, "if self.stage.limit == inf", "if True")),
    "O2/hurried": (
        "quick_commits_beside_many_clients",
        "is refused",
        (WaitingLine.add, "self._hurried[caller] = None", "pass"),
    ),
    "O3": ("quick_writes_beside_large_ones", LATE, (WaitingRoom.note_short_timeout, "if line is not None", "if False")),
    "O4": (READS, LATE, (FrameConnection.collect, "rows_max = inf", "pass")),
    "O5": (READS, "is refused", (WaitingLine._takes_late, "entry.needed_max_s", "inf")),
    "O6": (SPARING, "must refuse", (WaitingLine._rank, "rank_of(request) if", "0.0 if")),
    "O7": (SPARING, "must refuse", (Restraint.admits, "return ", "return True or ")),
    "O7/router": ("router_spares_an_overloaded_node", "must refuse", (Restraint.admits, "return ", "return True or ")),
    "O8": ("quick_calls_beside_commits_with_a_slow_node", QUICK, _COUNTS_AS_LOAD),
    "O9/queue": (HUNG, UNSTARTED, (WriteQueue.add, "self._alarm.set(", "(")),
    "O9/margin": (HUNG, UNSTARTED, (FrameConnection.collect, "and self._server.keeps_margin", "and False")),
    "O9/commit": (
        "deadlines_pass_while_a_commit_waits_for_another_node",
        UNSTARTED,
        (Home._send_prepare, "min(patience_s, left_s)", "patience_s"),
    ),
    "O10/commits": (
        "large_commits_beside_a_bulk_load",
        "waits for a bulk load",
        (LaneStages._rows_before_commits, "min(", "max("),
    ),
    "O11": (
        "reads_pass_more_writes_for_a_hung_disk_than_a_connection_holds",
        "A read waits behind",
        (WriteQueue.add, "self._check_backlog()", "pass"),
    ),
    "O12": (
        "reads_of_small_values_wait_for_slow_followers",
        "bytes of replies",
        (ReadGate._send, "|= held.is_full", "= False"),
    ),
    "O13": (
        "client_requests_more_than_it_may_leave_unread",
        "for one client",
        (OpenRequests.at_limit, "or reply_bytes * scale", "or False and reply_bytes * scale"),
    ),
    "O14": (
        "client_has_more_batches_than_it_can_send",
        "outlasts its timeout",
        (Window.try_enter, "if not self._has_room or", "if False and"),
    ),
    "O14/start": (
        "crowd_with_a_queue_timeout_takes_longer_to_start_than_a_timeout",
        "first calls of a crowd fail",
        (QueuedCall._try_enter, "if self.patience_s and", "if False and"),
    ),
    "O15": ("many_callers_behind_a_slow_link", "too small", (Window.note_answer, "elif self.waiting", "elif False")),
    "O15/pace": (
        "program_stays_responsive_while_it_sends_a_crowd",
        "stands still",
        (SendPace.note_sent, "if took_s > 0", "if False"),
    ),
    "O15/busy": (
        "program_that_is_busy_in_each_tick_sends_a_crowd",
        "holds back",
        (Window._end_tick, "self._advance()", "self._advance_soon()"),
    ),
    "O16/fresh": (
        "client_is_offered_three_times_what_it_can_send",
        "last moment",
        (Window._is_late, "return is_shedding", "return False"),
    ),
    "O16/requests": (
        "crowd_of_transactions_needs_a_timeout_for_each_request",
        "fit into their timeouts",
        (QueuedCall._rank, "HEAD_START_SHARE", "1000"),
    ),
    "O16/counts": (
        "crowd_of_long_counts_takes_turns",
        "keep others from their turn",
        (QueuedRequests.wait, "elif isinstance(call, CountCall):", "elif False:"),
    ),
    "O16/lease": (
        "job_keeps_its_lease_beside_a_crowd",
        "until its lease has ended",
        (QueuedCall._rank, "LEASE_ENDS_AT.get()", "inf"),
    ),
    "O17/started": (
        "crowd_on_two_keys_takes_seconds_to_start",
        "Losers crowd out",
        (_QueuedRequest._wait_for_window, "self._has_started or ", ""),
    ),
    "O17": (
        "crowd_waits_for_a_frozen_node_through_a_router",
        "A frozen node delays",
        (Window._check_silence, "self._silences += 1", "return"),
    ),
    "O17/key": (
        "patient_crowd_of_blind_commits_on_one_key_delays_no_other",
        "A busy key delays",
        (_QueuedRequest._wait_for_window, "if keys := _first_keys_of(request):", "if False:"),
    ),
    "O18/nested": (
        "holder_of_a_busy_key_reads_it_in_a_nested_transaction",
        "waits behind those",
        (_QueuedRequest._busy_key_of, "self._is_nested or ", ""),
    ),
    "O18/awaited": (
        "holder_of_a_busy_key_waits_for_a_task_that_reads_it",
        "waits behind those",
        (_QueuedRequest._wait_for_busy_key, "may_pass=type(request) is Read", "may_pass=False"),
    ),
    "O18/held": (
        "holder_of_a_busy_key_waits_for_a_task_that_reads_it",
        "waits behind those",
        (KeyLine._watch_holder, "self._start_newest(now)", "pass"),
    ),
    "O18/readers": (
        "hurried_readers_of_a_busy_key_share_a_function_with_its_writers",
        "only read a busy key",
        (KeyLine.holds_back, "(1 - LAST_SHARE)", "0.01"),
    ),
    "O18": (
        "crowd_on_two_keys_comes_at_once",
        "Losers crowd out",
        (_QueuedRequest._wait_to_reserve, "if conflict_key is None", "if True"),
    ),
}
