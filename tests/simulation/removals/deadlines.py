"""What a router does to answer in time, removed by edits of the real code."""

from shardkv_router.forwarding import Forwarder

_LATE = "has no answer at its deadline"

DEADLINE_REMOVALS = {
    "deadline/in-flight": (
        "deadlines_pass_while_all_nodes_are_stopped",
        _LATE,
        (Forwarder._check_frame, "request.is_late(now)", "False"),
    ),
    "deadline/parked": (
        "deadlines_pass_while_all_nodes_are_dead",
        _LATE,
        (Forwarder._check, "if self._expired(row_slice[0]):", "if False:"),
    ),
    "deadline/other-rows": (
        "stopped_node_delays_only_its_own_rows",
        "is answered after",
        (Forwarder._check_frame, "request.answer_some_rows()", "pass"),
    ),
    "deadline/forgotten": (
        "deadlines_pass_while_all_nodes_are_stopped",
        "still holds a request",
        (Forwarder._check_frame, "self.in_flight.pop(frame, None)", "pass"),
    ),
}
