"""The views of a node."""

from shardkv.topology.view import Topology
from shardkv.wire.messages import MetaTxn
from shardkv_node.runtime.resolver import TopologyWatch


def test_a_predicted_view_does_not_stand_for_the_transactions_of_others():
    views = TopologyWatch()
    views.publish(Topology(revision=5))
    views.predict(MetaTxn([], []), 9)
    views.publish(Topology(revision=7))
    assert (views.newest.revision, views.complete_revision) == (9, 5)
    views.publish(Topology(revision=9))
    assert views.complete_revision == 9
