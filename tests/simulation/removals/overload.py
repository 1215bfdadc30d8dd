"""The rules of OVERLOAD.md, removed by edits of the real code. waiting.py has O10."""

from shardkv.client.aio.flow.permit import Permit
from shardkv.client.aio.flow.queued_call import QueuedCall
from shardkv.client.aio.flow.queued_transaction import QueuedTransaction
from shardkv.client.aio.flow.task_age import task_age
from shardkv.client.aio.flow.window import Window
from shardkv.client.aio.flow.windows import Windows, measure
from shardkv.client.aio.request_batcher import RequestBatcher, SentFrame
from shardkv.transactions.retries import Retries
from shardkv.transport.scan_throttle import Throttle
from shardkv.transport.serving.admission.open_requests import OpenRequests
from shardkv.transport.serving.admission.wait_queue import WaitQueue
from shardkv.transport.serving.admission.waiting_room import WaitingRoom
from shardkv.transport.serving.frame_connection import FrameConnection
from shardkv_node.reads.read_confirmation import ReadGate
from shardkv_node.transactions.home import Home
from shardkv_node.writes.lane_admission import LaneStages
from shardkv_node.writes.write_queue import WriteQueue

FLOOD, HUNG = "flood_of_reads_that_need_every_node", "deadlines_pass_in_the_queue_of_a_hung_disk"
READS, SPARING = "quick_reads_beside_large_ones", "router_spares_an_overloaded_node"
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
    "O1": (FLOOD, "costs more than the excess", (WaitingRoom.admit, "if queue is not None:", "if False:")),
    "O2": ("short_scans_beside_a_report", QUICK, (WaitQueue.lets_pass, "if self.stage.limit == inf", "if True")),
    "O2/hurried": (
        "quick_commits_beside_many_clients",
        "is refused",
        (WaitQueue.add, "self._hurried[caller] = None", "pass"),
    ),
    "O3": (
        "quick_writes_beside_large_ones",
        LATE,
        (WaitingRoom.note_short_timeout, "if queue is not None", "if False"),
    ),
    "O4": (READS, LATE, (FrameConnection.collect, "rows_max = inf", "pass")),
    "O5": (READS, "is refused", (WaitQueue._takes_late, "entry.needed_max_s", "inf")),
    "O6": (SPARING, "must refuse", (WaitQueue._rank, "rank_of(request) if", "0.0 if")),
    "O7": (SPARING, "must refuse", (Throttle.admits, "return ", "return True or ")),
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
    "O10/plain": (
        "quick_commits_beside_batches_of_many_clients",
        "is refused",
        (LaneStages._rows_before_commits, "queue.claimed_rows()", "queue.rows() - queue._bulk_bytes / ROW_BYTES"),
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
        "burst_of_batches_on_a_slow_link",
        "A slow link ends calls",
        (Window.try_enter, "if self.queue or", "if False and"),
    ),
    "O14/nodes": (
        "burst_waits_for_a_frozen_node_through_a_router",
        "A frozen node delays",
        (Windows.nodes_of, "return _nodes_of_keys(request.keys, view)", "return frozenset()"),
    ),
    "O14/many": (
        "calls_for_many_nodes_share_a_queue_with_those_for_a_frozen_one",
        "A frozen node delays",
        (Windows.alternatives, "return [WindowName(", "return [name._replace(nodes='')] or [WindowName("),
    ),
    "O14/size": (
        "small_calls_pass_a_burst_of_large_ones",
        "waits for a bulk job",
        (measure, "size, (rows", "size, 0 and (rows"),
    ),
    "O14/key": (
        "batches_wait_for_one_key",
        "Busy keys delay",
        (QueuedCall._narrow, "if key in sent:", "if False:"),
    ),
    "O14/keys": (
        "commits_wait_for_many_different_keys",
        "Busy keys delay",
        (Permit.mark, "if self.is_brief", "if False"),
    ),
    "O14/shard": (
        "batches_wait_for_an_unavailable_shard",
        "An unavailable shard delays",
        (Permit.__post_init__, "self.is_brief = ", "self.is_brief = False and "),
    ),
    "O14/lease": (
        "job_keeps_its_lease_beside_a_burst",
        "until its lease has ended",
        (QueuedCall.__init__, "LEASE_ENDS_AT.get()", "inf"),
    ),
    "O15": ("many_callers_behind_a_slow_link", "too small", (Window.note_answer, "self._size += cost", "pass")),
    "O15/delay": (
        "program_stays_responsive_while_it_sends_a_burst",
        "stands still",
        (Window.note_answer, "+ DELAY_TARGET_S", "+ inf"),
    ),
    "O15/cancelled": (
        "overload_of_a_slow_link_that_the_program_cancels",
        "more than the excess",
        (Permit.end, "and self.requests:", "and False:"),
    ),
    "O16": (
        "burst_waits_for_a_frozen_node",
        "keeps its waiters",
        (Window.note_failure, "- self._timeout_s / 2", "- 1000 * self._timeout_s"),
    ),
    "O16/watch": (
        "burst_of_watches_starts",
        "Calls of a burst fail",
        (QueuedCall._take, "window.try_enter(cost)", "window.try_enter(cost := 0)"),
    ),
    "O16/start": (
        "burst_takes_longer_to_start_than_a_timeout",
        "first calls of a burst fail",
        (RequestBatcher._flush, "pending.deadline += late_s", "pass"),
    ),
    "O16/replies": (
        "burst_of_batches_with_large_replies",
        "A slow link ends calls",
        (SentFrame.move_deadline, "self.deadline += held_up_s", "pass"),
    ),
    "O17": (
        "client_is_offered_three_times_what_it_can_send",
        "long backlog",
        (Window.refuses, "return is_overdue", "return False"),
    ),
    "O17/cancelled": (
        "overload_of_batches_that_the_program_cancels",
        "more than the excess",
        (QueuedCall._note_given_up, "in self._queues", "in ()"),
    ),
    "O17/over": (
        "one_cancelled_call_before_bursts_that_fit",
        "keeps up refuses",
        (Window.refuses, "if keeps_up or", "if"),
    ),
    "O17/later": (
        "overload_of_commits_whose_reads_are_quick",
        "long backlog",
        (QueuedTransaction._queues_ahead, "if not (later", "if True or not (later"),
    ),
    "O17/begun": (
        "burst_of_jobs_with_several_calls_finishes",
        "refused halfway",
        (Window.refuses, "began_at >= self._closed_at", "True"),
    ),
    "O17/children": (
        "overload_from_a_task_that_is_part_of_the_burst",
        "long backlog",
        (task_age, "if not children.are_complete:", "if True:"),
    ),
    "O17/key": (
        "some_calls_of_a_function_overload_a_key",
        "A busy key ends calls",
        (QueuedTransaction._foresee, "name.obstacle or nodes", "name.obstacle if name.obstacle in keys else nodes"),
    ),
    "O17/both": (
        "overload_of_a_key_by_shared_and_exclusive_reservations",
        "long backlog",
        (QueuedTransaction._reserve, "if key is not None and self._is_refused", "if False and self._is_refused"),
    ),
    "O17/class": (
        "calls_with_a_long_timeout_beside_an_overload_of_their_key",
        "a queue that they do not need",
        (QueuedTransaction._queues_for, "self._class, key", "(4, False), key"),
    ),
    "O18/moves": (
        "burst_on_one_key_outlasts_its_first_reservations",
        "ends its waiters",
        (QueuedTransaction._reserve, "queue.moved_at = now()", "pass"),
    ),
    "O18": (
        "burst_on_two_keys_comes_at_once",
        "Losers crowd out",
        (QueuedTransaction._reserve, "if self._may_hold:", "if True:"),
    ),
    "O19": (
        "burst_of_transfers_between_three_of_a_few_accounts",
        "Calls of a burst fail",
        (QueuedTransaction._send_in_order, "if position.ahead:", "if False:"),
    ),
    "O19/found": (
        "burst_of_transfers_between_many_accounts",
        "Calls of a burst fail",
        (Retries.end, "if self.is_in_burst and", "if False and"),
    ),
}
