"""What keeps a fault from spreading, removed by edits of the real code."""

from shardkv.client.aio.transport import AsyncTransport
from shardkv.client.blocking.dialer import _Search
from shardkv.client.core.cluster_bond import ClusterBond
from shardkv.control.jobs import healing
from shardkv.servers.metadata.admin_handlers import AdminHandlers
from shardkv.transport.serving.server_connection import ServerConnection
from shardkv_node.engine.catalog import Catalog
from shardkv_node.engine.write_admission import WriteAdmission
from shardkv_node.replication.core import shipping
from shardkv_node.replication.core.membership import Membership
from shardkv_node.replication.host import NodeHost
from shardkv_node.sizes.keyspace import KeyspaceSize
from shardkv_router.isolation_detector import IsolationDetector
from shardkv_router.new_keyspaces import NewKeyspaces
from shardkv_router.node_calls import NodeLinks
from shardkv_router.protocols.text_connection import TextConnection

_CUT_OFF = "router_is_cut_off_with_its_machine"
_OLD_CLIENTS = "old_clients_leave_a_router_that_is_cut_off"
_ALL_ALIKE = "clients_stay_if_no_router_is_better_off"
_SILENT = "hurried_clients_are_served_if_the_other_router_is_silent"
_ONE_ADDRESS = "clients_with_one_address_are_served_by_a_router_that_is_cut_off"

OUTAGE_REMOVALS = {
    "damage/apart": (
        "only_copy_is_damaged_under_steady_writes",
        "stops the writes of another",
        (Catalog.set_damaged, "self.damaged, damaged", "self.damaged, {}"),
    ),
    "damage/evictions": (
        "oldest_shard_of_a_cache_is_damaged",
        "stops the writes of its cache",
        (KeyspaceSize._evict, "evictor.rest()", "pass"),
    ),
    "damage/primary": (
        "damaged_primary_is_needed",
        "stays the primary",
        (healing._choose_successor, "if primary not in damaged:", "if True:"),
    ),
    "S15/holds": (
        "stalled_follower_is_needed",
        "stops the writes of another",
        (NodeHost.follow_lag, "in self._stalled_followers():", "in ():"),
    ),
    "S15/learner": (
        "follower_cannot_compact_a_shard",
        "stops the writes of another",
        (shipping.can_learn, "not in learner.peer.stalled", "not in ()"),
    ),
    "S15/removes": (
        "follower_cannot_compact_a_shard",
        "waits for a follower",
        (Membership._dispensable, "sick | stalled, sick", "sick, sick"),
    ),
    "S15/even-load": (
        "primary_is_stalled_too",
        "removes a follower",
        (shipping.Shipping._note_stalled, "if self._node.storage.stalled_shards()", "if False"),
    ),
    "S15/old-primary": (
        "old_primary_ignores_a_stall",
        "pile up",
        (WriteAdmission.note_foreign_rows, "for entry in rows:", "for entry in ():"),
    ),
    "wrong-address/all-must-answer": (
        "clients_wait_for_their_router_beside_another_cluster",
        "strays",
        (ClusterBond.check, "clusters == {found}", "clusters - {None} == {found}"),
    ),
    "cut-off/closes": (
        _CUT_OFF,
        "stays",
        (IsolationDetector._send_clients_away, "if not self.has_alternative:", "if True:"),
    ),
    "cut-off/late-hello": (_CUT_OFF, "stays", (IsolationDetector._look_for_alternative, "HELLO_DELAY_S", "0.0")),
    "cut-off/no-alternative": (
        _ALL_ALIKE,
        "sent away",
        (IsolationDetector._send_clients_away, "self.has_alternative", "self._links.cut_off"),
    ),
    "cut-off/hurried-asyncio": (_SILENT, "locked out", (AsyncTransport._identity, "=True", "=False")),
    "cut-off/hurried": (_SILENT, "locked out", (_Search._attempt, "HURRIED_S", "0.0")),
    "cut-off/says-so": (_CUT_OFF, "blames others", (NodeLinks.explained, "if not self.cut_off:", "if True:")),
    "cut-off/advice": (
        "router_without_metadata_advises_no_loss",
        "The router says",
        (NodeLinks._remedy, "if not self.has_metadata():", "if False:"),
    ),
    "cut-off/stuck": (_OLD_CLIENTS, "old client stays", (IsolationDetector._waits_in_vain, "STUCK_S,", "100,")),
    "cut-off/watches": (
        _OLD_CLIENTS,
        "watch of an old client",
        (IsolationDetector._waits_in_vain, "connection.has_watched", "False"),
    ),
    "cut-off/redis": (_ONE_ADDRESS, "stays connected", (TextConnection.send_away, "= True", "= False")),
    "cut-off/refusal": (
        _ONE_ADDRESS,
        "has become another error",
        (ServerConnection.send_away, "if self._requests.by_id or self._requests.waiting:", "if True:"),
    ),
    "cut-off/all-alike": (
        "routers_stay_ready_if_none_is_better_off",
        "No router is ready",
        (IsolationDetector._may_serve, '"cut_off"', '"other"'),
    ),
    "keyspace/new": (
        "keyspace_is_used_at_once",
        "refuses a new keyspace",
        (NewKeyspaces.hold, "if not self._meta.connected:", "if True:"),
    ),
    "keyspace/dropped": (
        "keyspace_is_created_again",
        "refuses a new keyspace",
        (AdminHandlers._wait_until_in_force, "await self._access.wait_for_users()", "pass"),
    ),
    "status/handover": (
        "status_follows_a_handover",
        "looks degraded",
        (AdminHandlers._status, "if lacks_reports and", "if False and"),
    ),
    "status/own-pauses": (
        "metadata_process_is_starved",
        "blames healthy processes",
        (AdminHandlers._status, "status = without_blame(status, self._me().name, paused_s)", "pass"),
    ),
}
