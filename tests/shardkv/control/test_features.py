"""Transactions and watches wait for the last old process, and then keep old ones out."""

import pytest
from msgspec.structs import replace

from shardkv.control.state.features import FeatureGate
from shardkv.errors import InvalidArgument, VersionMismatch
from shardkv.topology.documents import NodeDocument, RouterDocument, encode_document
from shardkv.topology.view import Topology
from shardkv.wire.features import FEATURES, REPLICATION, TRANSACTIONS, WATCH
from shardkv.wire.hello import Identity, check_hello


def topology(router_features):
    node, router = NodeDocument("n1", "s", 1, "n1:1", 1, features=FEATURES), RouterDocument("r1", "r1:1", 1)
    documents = {"nodes/n1": node, "routers/r1": replace(router, features=router_features)}
    return Topology().with_entries(1, [(key, encode_document(each)) for key, each in documents.items()])


def test_a_feature_is_enabled_once_all_processes_have_it_and_stays_so():
    stored = []
    gate = FeatureGate(on_enabled=stored.append)
    gate.update(Topology())
    gate.update(topology(REPLICATION))
    with pytest.raises(InvalidArgument, match="without transactions and snapshots: r1"):
        gate.require(TRANSACTIONS)
    for features in (FEATURES, FEATURES, REPLICATION):
        gate.update(topology(features))
        gate.require(TRANSACTIONS), gate.require(WATCH)
    assert stored == [TRANSACTIONS | WATCH]


def test_only_old_nodes_and_routers_are_refused():
    me = Identity("node", "n1", required_features=TRANSACTIONS)
    check_hello(me, Identity("client", "old").hello())
    for role in ("node", "router"):
        check_hello(me, Identity(role, "new").hello())
        check_hello(Identity("node", "n1"), old := Identity(role, "old").hello(features=0))
        with pytest.raises(VersionMismatch, match="'old' runs a version without transactions"):
            check_hello(me, old)
