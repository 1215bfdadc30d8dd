"""The rules of TRANSACTIONS.md about waiting, removed by edits of the real code: see watches.py."""

from shardkv.client.blocking import dialer
from shardkv.client.blocking.transport import BlockingTransport
from shardkv.transport import staggered_connect
from shardkv.transport.serving.admission.open_requests import OpenRequests
from shardkv_node.transactions.leased_claims import LeasedClaims
from shardkv_node.writes import write_frames
from shardkv_node.writes.claims import in_doubt_locks
from shardkv_router import scanner
from shardkv_router.forwarding import Forwarder

STARVES, DELAYED, MATES = "starve the holder", "healthy node is delayed", "wait for others of their frame"
FROZEN, PARTIAL = (
    "calls_for_a_frozen_node_outnumber_connections_and_slots",
    "partial_results_by_hash_beside_a_commit_in_doubt",
)
BEHIND_BULK = "waits for bulk writers"
NOT_FOUND = "healthy router is not found"

_WAITS_FOR_THE_POOL = (
    BlockingTransport._exchange_with_router,
    "connection = self._routers.acquire(timeout_s, deadline)\n        if connection is None:",
    "connection = None\n"
    "        while connection is None:\n"
    "            time.sleep(0.01)\n"
    "            connection = self._routers.acquire(timeout_s, deadline)\n"
    "        if False:",
)
_KEEPS_SLOTS = (OpenRequests.set_aside_if_stalled, "if room > 0 and", "if False and")

WAITING_REMOVALS = {
    "T19/busy": (
        "busy_client_lets_a_reservation_run_out",
        "loses its places",
        (LeasedClaims._run_out, " and is_silent", ""),
    ),
    "T30/hot-key": ("threads_outnumber_the_connections_on_a_hot_key", STARVES, _WAITS_FOR_THE_POOL),
    "T30/frozen-node": (FROZEN, DELAYED, _WAITS_FOR_THE_POOL),
    "T31/hot-key": ("reservations_outnumber_the_request_slots", STARVES, _KEEPS_SLOTS),
    "T31/frozen-node": (FROZEN, DELAYED, _KEEPS_SLOTS),
    "T32/direct": ("row_of_a_shared_frame_is_locked", MATES, (write_frames.is_shared, "is_of_client and", "False and")),
    "T32/routed": (
        "row_of_a_shared_frame_is_reserved",
        MATES,
        (Forwarder._send, "row_slices[0][0].is_shared", "False"),
    ),
    "T32/parked": ("row_of_a_shared_frame_is_for_a_dead_node", MATES, (Forwarder._check, "[*self._parked, ", "[")),
    "T33/skip": (PARTIAL, "other rows", (scanner.Scanner._request_page, "limit=limit", "limit=limit, partial=False")),
    "T33/hide": (PARTIAL, "other rows", (in_doubt_locks._remove, "key not in keys", "True")),
    "T33/name": (PARTIAL, "other keys missing", (in_doubt_locks.PartialWait._name, "self.problems.append(", "(")),
    "T34/overlap": (
        "most_addresses_lead_to_a_frozen_router",
        NOT_FOUND,
        (staggered_connect.overlap_after_s, "return min(", "return ATTEMPT_TIMEOUT_S or min("),
    ),
    "T34/ping": (
        "router_of_an_admin_freezes",
        NOT_FOUND,
        (dialer.Dialer.connect, "self._has_several_routers and not self.patient", "False"),
    ),
    "O10/direct": (
        "put_beside_bulk_writers_on_replicas",
        BEHIND_BULK,
        (write_frames.WriteSubmitter.submit, "elif connection.is_bulk or", "elif False and"),
    ),
    "O10/routed": ("put_beside_bulk_writers_through_a_router", BEHIND_BULK, (Forwarder.place, " | WANT_TURN", "")),
}
