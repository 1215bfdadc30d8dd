"""A term that is granted after a loss lies above every term that any node has used."""

import pytest
from msgspec.structs import replace

from shardkv.control.recovery.terms import TERM_MAX, grant_term, granted_term, skip_terms
from shardkv.control.shards.meta_txn import MetaTxnBuilder
from shardkv.errors import InvalidArgument
from tests.shardkv.control.replica_world import ReplicaWorld


def granting(world, term):
    builder = MetaTxnBuilder(world.book.topology)
    grant_term(builder, term)
    return builder.txn()


def recovered_term(world, node, **arguments):
    world.down.add(node)
    reply = world.ask("recover", lost=[node], **arguments)
    assert granted_term(world.book.topology) == reply["term"]
    return min(world.book.shard(each.shard).term_min for each in reply["shards"])


def test_a_grant_counts_after_its_shards_are_gone():
    world = ReplicaWorld("abc", replicas=1)
    world.apply(granting(world, 70_000))
    assert recovered_term(world, "n1") > 70_000


def test_the_starts_of_a_lost_node_count_on_top_of_a_grant():
    world = ReplicaWorld("abc", replicas=1)
    world.apply(granting(world, 70_000))
    world.book.put(**{"nodes/n1": replace(world.book.topology.nodes["n1"], term=75_000)})
    assert recovered_term(world, "n1") > 75_000


def test_a_recovery_does_not_continue_with_a_term_that_was_overtaken():
    world = ReplicaWorld("abc", replicas=1)
    first = recovered_term(world, "n1")
    world.apply(granting(world, 70_000))
    assert recovered_term(world, "n2", term=first) > 70_000


def test_the_counter_never_goes_back():
    world = ReplicaWorld("abc")
    late = granting(world, 5)
    assert world.apply(granting(world, 9)) and not world.apply(late)
    assert world.apply(granting(world, 5)) and granted_term(world.book.topology) == 9
    with pytest.raises(InvalidArgument, match="no versions left"):
        granting(world, TERM_MAX)


def test_restores_do_not_use_up_the_terms():
    terms = [0]
    for _ in range(300_000):
        terms.append(skip_terms(terms[-1], 65_536))
    assert terms[1] == 65_536 and terms[1_801] - terms[1_800] >= 1_000 and terms[-1] < TERM_MAX - 500_000
    assert 255 * 65_536 < skip_terms(255 * 65_536, 65_536) < TERM_MAX


def test_the_term_of_a_backup_counts_even_if_its_restore_is_discarded():
    world = ReplicaWorld("abc", replicas=1)
    shape = {"partition": "hash", "shards": 1, "replicas": 1}
    world.ask("restore_begin", staging="restore-1", target="t", source="s", term=70_000, **shape)
    world.ask("drop_keyspace", name="restore-1")
    assert recovered_term(world, "n1") > 70_000
