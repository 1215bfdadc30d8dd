"""What `check_members` refuses. The simulations show that it accepts every document of the real code."""

import pytest
from msgspec.structs import replace

from shardkv.control.shards import replicas
from shardkv.topology.documents import Change, NodeDocument, ShardDocument

NODES = {name: NodeDocument(name, f"store-{name}", 1, "", 0) for name in "ABCDEF"}


def shard_on(names):
    return replicas.placed(ShardDocument(1, "default", 0, None, 1, ""), [NODES[name] for name in names])


def moving(names, leaving):
    """Return a shard whose move to F has only its commit left."""
    shard = replicas.with_learners(shard_on(names), NODES["A"], [NODES["F"]])
    change = Change(id="move", kind="move", job=1, source_incarnation=1, target="F", leaving=leaving)
    return replicas.with_isr(replace(shard, change=change), shard.holders)


WHOLE = shard_on("ABC")
BEHIND = replicas.with_isr(WHOLE, "AB")
WRONG = {
    "P8 only the primary has synced": (WHOLE, BEHIND, "A"),
    "P8 the member that leaves is counted": (WHOLE, BEHIND, "AC"),
    "P8 a takeover removes the primary": (WHOLE, replicas.appointed(replicas.with_isr(WHOLE, "BC"), NODES["B"]), ""),
    "P8 a move leaves only its target": (moving("ABC", "A"), replicas.moved(moving("ABC", "A"), "B"), ""),
    "P9 a learner joins unsynced": (BEHIND, WHOLE, "AB"),
    "P3 a learner is appointed": (BEHIND, replicas.appointed(WHOLE, NODES["C"]), "ABC"),
    "P3 the epoch stays": (WHOLE, replace(WHOLE, node="B"), "ABC"),
    "P10 another node disowns a replica": (WHOLE, replicas.disowned(WHOLE, NODES["C"], NODES["A"]), "AB"),
    "P24 another store": (shard_on("A"), replicas.placed(WHOLE, [replace(NODES["A"], store_id="empty")]), "A"),
}


@pytest.mark.parametrize("case", WRONG)
def test_a_document_that_breaks_a_rule_is_refused(case):
    with pytest.raises(AssertionError, match=case.split()[0]):
        replicas.check_members(*WRONG[case])


def test_a_repaired_only_copy_stays_intact_when_it_gains_replicas():
    before, repaired = shard_on("A"), replace(NODES["A"], repairs=1)
    after = replicas.with_learners(before, repaired, [NODES["B"], NODES["C"]])
    replicas.check_members(before, after, ())
    assert replicas.intact_members(after, NODES | {"A": repaired}) == ["A"]


def test_without_enough_proof_a_move_replaces_only_a_silent_member():
    shard = moving("ABCDE", "B")
    assert replicas.moved(shard, "ABF") is None
    assert "B" not in replicas.moved(shard, "ABCF").holders
    assert "B" not in replicas.moved(shard, "AF").holders
