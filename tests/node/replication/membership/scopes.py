"""The scopes that are searched completely, and the edits that each must lead to a finding."""

from typing import NamedTuple

from shardkv.control.shards import replicas
from shardkv_node.replication.core import rollback_detection
from shardkv_node.replication.core.membership import Membership
from tests.node.replication.membership import accepted


class Scope(NamedTuple):
    faults: int
    fault_kinds: tuple = ("stop", "wipe", "late", "cut", "rollback")
    operations: int = 1
    operation_kinds: tuple = ("move", "split", "handover", "replicas")
    nodes: int = 3
    replicas: int = 3
    behind: int = 0
    """The number of followers that start outside the ISR."""


SCOPES = {
    "one-fault": Scope(1, nodes=4),
    "split-or-handover": Scope(2, operation_kinds=("split", "handover")),
    "five-replicas": Scope(2, ("stop", "wipe"), operation_kinds=("replicas",), nodes=5, replicas=5),
    "three-faults": Scope(3, ("stop", "wipe", "late", "cut"), operations=0),
    "three-faults-with-rollback": Scope(3, ("stop", "wipe", "rollback"), operations=0),
    "move-with-one-behind": Scope(2, ("wipe", "rollback"), operation_kinds=("move",), nodes=4, behind=1),
    "replicas-twice": Scope(3, ("wipe", "late"), operations=2, operation_kinds=("replicas",)),
    "only-copy": Scope(2, ("stop", "wipe", "late", "cut"), replicas=1),
}

_DROP_PRIMARY = """if len({*self._answering_members(document)} - {document.node}) + 1 >= document.min_isr:
        document = documents.with_isr(document, {*document.isr} - {document.node})
    return "takeovers","""
_DROP_TARGET = """if change.target != shard.node and len(shard.isr) > shard.min_isr:
        return change.target
    learners ="""

# Each has its scope, the finding, and edits of functions, as in tests/worlds/edits.py.
FIXES = {
    "P18 a witness counts while it is moved": (
        "move-with-one-behind",
        "LOST",
        (
            rollback_detection.awaited_witnesses,
            "in intact and",
            "in {*intact} - {document.change and document.change.leaving} and",
        ),
    ),
    "P8 an abort removes a learner": (
        "move-with-one-behind",
        "LOST",
        (replicas.spare_replica, "learners =", _DROP_TARGET),
    ),
    "P8 a takeover only appoints": (
        "three-faults-with-rollback",
        "LOST",
        (Membership._take_over, 'return "takeovers",', _DROP_PRIMARY),
    ),
    "P8 an answer is no proof": (
        "three-faults-with-rollback",
        "LOST",
        (Membership._change_isr, "self.synced_members(leader) & ", ""),
    ),
    "P8 an empty node does not count": (
        "three-faults-with-rollback",
        "THIN",
        (Membership._answering_members, "documents.intact_members(document, node.topology.nodes)", "document.isr"),
        (Membership.synced_members, ".intersection(intact)", ""),
    ),
    "P8 a move counts no failed member": ("move-with-one-behind", "LOST", (Membership.synced_members, " - failed", "")),
    "P24 an entry keeps its store": (
        "replicas-twice",
        "LOST",
        (replicas.with_learners, "else replicas[0].disk", "else primary.disk"),
    ),
    # An exception that no trace needs any more must go.
    "accepted thin ISR": ("only-copy", "THIN", (accepted.excuses_thin_isr, "or len(", "and len(")),
    "accepted recovery": (
        "only-copy",
        "STUCK",
        (accepted.gives_only_copy_to_dead_disk, "txn not in state.late", "True"),
    ),
    "accepted loss": (
        "three-faults-with-rollback",
        "LOST",
        (accepted.remaining_witnesses, "if has_outdated_proof", "if False"),
    ),
}
