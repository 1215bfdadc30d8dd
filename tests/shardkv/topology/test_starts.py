"""The starts of nodes tell a history from that of a copy."""

import random

import msgspec
from msgspec.structs import replace

from shardkv.topology.documents import NODES, NodeDocument, encode_document
from shardkv.topology.start_history import KnownStarts, all_starts, earlier_starts, kinship, starts_to_store
from shardkv.topology.view import Topology

rng = random.Random(1)


def started(topology, name, *, is_old=False):
    """Return the topology after a node has registered a start."""
    known, key = topology.nodes.get(name), f"{NODES}{name}"
    number = 1 if known is None else known.incarnation + 1
    node = NodeDocument(name, "store", number, "", 0, start_id=rng.randbytes(8).hex())
    if not is_old:
        node = replace(node, earlier_starts=earlier_starts(node, [node.start_id], known, topology.revision_of(key)))
    return topology.with_entries(topology.revision + 1, [(key, encode_document(node))])


def continued(topology, starts):
    for _ in range(starts):
        topology = started(topology, rng.choice("ab"))
    return topology


def test_restarts_keep_a_history_and_two_starts_from_one_copy_do_not():
    for _ in range(30):
        copy = continued(Topology(), rng.randrange(1, 6))
        original, clone = (continued(started(started(copy, "a"), "b"), rng.randrange(5)) for _ in range(2))
        for one, other, expected in ((copy, original, "same"), (copy, clone, "same"), (original, clone, "forked")):
            assert kinship(starts_to_store(one), all_starts(other)) == expected
            assert kinship(starts_to_store(other), starts_to_store(one)) == expected


def test_a_snapshot_of_a_running_node_shows_in_the_revisions():
    snapshot = started(Topology(), "a")
    original = snapshot.with_entries(snapshot.revision + 1, [])
    assert kinship(starts_to_store(original), all_starts(started(snapshot, "a"))) == "forked"
    assert kinship(starts_to_store(original), all_starts(started(original, "a"))) == "same"


def test_too_many_starts_prove_nothing_and_old_nodes_need_no_proof():
    first = later = started(Topology(), "a")
    for _ in range(101):
        assert kinship(starts_to_store(first), all_starts(later)) == "same"
        later = started(later, "a")
    assert kinship(starts_to_store(first), all_starts(later)) == "unknown"
    assert starts_to_store(started(Topology(), "a", is_old=True)) is None


def test_the_stored_form():
    golden = b'{"revision":9,"nodes":{"a":[[1,"0a0b0c0d",0],[2,"01020304",7]]}}'
    assert msgspec.json.encode(KnownStarts(9, {"a": [(1, "0a0b0c0d", 0), (2, "01020304", 7)]})) == golden
