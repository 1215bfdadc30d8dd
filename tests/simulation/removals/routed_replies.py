"""The parts of O13, O14 and O16 that a router keeps for an asyncio client, removed by edits of the real code."""

from shardkv.transport.serving.admission.open_requests import OpenRequests
from shardkv_router.client_request import ClientRequest
from shardkv_router.forwarding import Forwarder
from shardkv_router.node_calls import NodeCalls
from shardkv_router.page_memory import PageMemory
from shardkv_router.read_credits import ReadCredits

SLOW_LINK = "A slow link ends calls"

ROUTED_REPLY_REMOVALS = {
    "O13/aside": (
        "large_batches_pass_a_frozen_node_through_a_router",
        "A frozen node",
        (OpenRequests.at_limit, "0 if self.are_forwarded else large_aside", "large_aside"),
    ),
    "O13/nodes": (
        "client_requests_more_than_it_may_leave_unread",
        "for one client",
        (ReadCredits.is_full, "return node in by_node", "return False and node in by_node"),
    ),
    "O13/sent": (
        "gets_of_one_frame_pass_a_frozen_node_through_a_router",
        "values that it has sent",
        (ClientRequest.answer_some_rows, "if self.is_shared and", "if False and"),
    ),
    "O14/scans": (
        "scans_wait_for_an_unavailable_shard_through_a_router",
        "An unavailable shard delays",
        (NodeCalls.new_wait, "IS_BRIEF.get()", "False"),
    ),
    "O16/router": (
        "batches_cross_a_slow_link_behind_a_router",
        SLOW_LINK,
        (Forwarder._check_frame, "_pause_timeouts(frame, frame.row_slices, now)", "pass"),
    ),
    "O16/owed": (
        "stream_of_gets_crosses_a_slow_link_behind_a_router",
        SLOW_LINK,
        (Forwarder._check_credits, "_pause_timeouts(pending, pending.waiting, now)", "pass"),
    ),
    "O16/pages": (
        "scans_cross_a_slow_link_behind_a_router",
        SLOW_LINK,
        (PageMemory.wait_while_arriving, "if added_s > 0 and", "if False and"),
    ),
}
