"""The rules of changes of kind, each as the arguments of a `Removal`."""

from shardkv.control.commands import repartition
from shardkv.control.state import repartitions
from shardkv.topology.view import Topology
from shardkv_node.engine.log.entries import as_stored
from shardkv_node.repartition import copier
from shardkv_node.repartition.service import RepartitionService
from shardkv_node.replication.host import NodeHost
from shardkv_node.shard_changes.reconciler import Reconciler

BESIDE = "kind_changes_beside_versions_retries_and_readers"
ABSENT = "only_an_absent_node_knows_the_new_kind"
_TARGET, _SERVICE = copier._Target, RepartitionService

KIND_REMOVALS = {
    "K1": (BESIDE, "other versions", (_TARGET.rows_of, "(values, versions)", "(values, [*map(bool, versions)])")),
    "K1/deletes": (
        "copied_rows_of_a_key_have_rising_versions",
        "go back",
        (
            as_stored,
            "unpack_from(values[place])",
            "unpack_from(values[place]) if values[place][8] == PUT else (versions[place], DELETE)",
        ),
    ),
    "K2": (
        "kind_changes_under_writes_to_copied_keys",
        "has missed a write",
        (copier._CopiedShard.take_changed, "self.tablet.changed or set()", "set()"),
    ),
    "K3": (
        "kind_changes_across_a_restart",
        "A deleted key is back",
        (repartition.owners_of, "(shard.epoch, shard.node, topology.nodes[shard.node].incarnation)", "0"),
    ),
    "K4": (
        "old_primary_misses_the_commit_of_a_kind",
        "lost in the switch",
        (Topology.is_sealed, "keyspace in self.repartitions", "False"),
    ),
    "K4/takeover": (
        "follower_takes_over_before_the_commit_of_a_kind",
        "lost in the switch",
        (NodeHost.follow_seal, "is_sealed = ", "is_sealed = leader.epoch == 1 and "),
    ),
    "K5": (BESIDE, "applied again", (_TARGET.rows_of, "in batch.records]", "in ()]")),
    "K6": ("batch_of_a_copy_arrives_late", "late batch", (_TARGET.send, "again = True", "again = False")),
    "K7": (
        "kind_does_not_change_without_room_or_with_a_loss",
        "while a loss is open",
        (repartitions.obstacle, "topology.pending_loss_term", "lambda shard: 0"),
    ),
    "K8": (ABSENT, "gone back", (Reconciler._ends_repartition, "before[shard.id].starts_empty", "False")),
    "K9": (ABSENT, "gone back", (repartitions.held_in_doubt, "not all(map(is_proven, doubted))", "False")),
    "K10": (
        "kind_changes_between_different_clocks",
        "other TTLs",
        (_TARGET.measure_clock, "self._shift_ms =", "_ ="),
        (_TARGET.pass_clock, "if must_agree and", "if False and"),
    ),
    "K11": (
        "kind_changes_beside_a_prepared_participant",
        "The transaction is torn",
        (_SERVICE._drain, "transactions.is_quiet", "bool"),
        (_SERVICE._send_last_rows, "Slots(self._context.store.tablets.find(tablet)).prepared", "False"),
    ),
}
